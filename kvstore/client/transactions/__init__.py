"""Transactions over the keys of one tag: `attempts` decides, `aio` and `sync` run the function."""
