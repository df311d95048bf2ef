"""Bugs to plant in the ordered index. `tests.storage.test_ordered_index` plants more."""

from kvstore.cluster.replication import indexed
from kvstore.storage.ordered_index import IndexState, OrderedIndex
from tests.simulation.planted.registry import Search, plant


def change_batches(patch, changed):
    """Pass the changes and the dropped generations of each batch through a function."""
    good = OrderedIndex.before_write

    def bad(index, batch, changes, dropped):
        good(index, batch, *changed(index, changes, dropped))

    patch.setattr(OrderedIndex, "before_write", bad)


@plant(Search.PHANTOMS)
def index_ignores_writes_during_its_build(patch):
    """Writes change the index only once it is ready."""
    change_batches(
        patch,
        lambda index, changes, dropped: (changes * (index.state is IndexState.READY), dropped),
    )


@plant(Search.PHANTOMS)
def index_ignores_batches_that_drop_a_slot(patch):
    """The last page of a copy gets no rows, because its batch has a range delete."""
    change_batches(patch, lambda index, changes, dropped: ([] if dropped else changes, dropped))


@plant(Search.PHANTOMS)
def index_forgets_dropped_slots(patch):
    """The rows of a dropped generation are never swept."""
    change_batches(patch, lambda index, changes, dropped: (changes, []))


@plant(Search.PHANTOMS)
def index_is_ready_after_a_restart(patch):
    """A restart during the build takes the stored rows for a complete index."""
    good = OrderedIndex._load

    def bad(index, get):
        good(index, get)
        if index.is_maintained:
            index._enter(IndexState.READY)

    patch.setattr(OrderedIndex, "_load", bad)


@plant(Search.PHANTOMS)
def index_is_read_during_its_build(patch):
    """A page uses an index that is not complete."""
    good = OrderedIndex.first_keys

    def bad(index, *arguments, **options):
        state = index.state
        index.state = IndexState.READY if index.is_maintained else state
        try:
            return good(index, *arguments, **options)
        finally:
            index.state = state

    patch.setattr(OrderedIndex, "first_keys", bad)


@plant(Search.PHANTOMS)
def index_cuts_off_long_pages(patch):
    """A page with too many keys for the index seems to end after those that were read."""
    good = indexed.KeyQuery

    def bad(prefixes, low, high, count, reverse):
        return good(prefixes, low, high, min(count, len(prefixes)), reverse)

    patch.setattr(indexed, "KeyQuery", bad)
