"""The parts of a table that need no I/O. `docs/internals/tables.md` explains how a table works."""
