"""Bugs to plant in the marks, the builds and the guard of tables."""

from kvstore.node.routing.table_guard import TableGuard
from kvstore.recipes.aio.table_builder import AsyncTableBuilder
from kvstore.recipes.aio.table_writer import AsyncTableWriter
from tests.simulation.planted.registry import Search, plant


async def _nothing(*_):
    pass


@plant(Search.TABLES)
def marks_survive_a_build(patch):
    """A writer goes on by a definition that lacks the new index."""
    patch.setattr(AsyncTableBuilder, "_delete_marks", _nothing)


@plant(Search.TABLES)
def assumed_entries_are_not_checked(patch):
    """A write takes the unique entry of another record."""
    patch.setattr(AsyncTableWriter, "assume_absent", lambda *_: None)


@plant(Search.TABLES)
def returning_node_gets_no_names(patch):
    """A node that was away during a build does not guard that table."""
    patch.setattr(TableGuard, "on_connection", lambda *_: None)
