"""The parts of a table that need no I/O. `kvstore.recipes.aio.table` explains how a table works."""
