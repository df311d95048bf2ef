"""Arguments for unpacking archives."""

from __future__ import annotations

import tarfile

AS_DATA = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}
"""Lets an archive create nothing but ordinary files; some Pythons 3.11 do not know this filter."""
