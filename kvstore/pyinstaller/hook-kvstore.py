# ruff: noqa: N999 - PyInstaller prescribes the name
"""Names the files and the lazily imported modules that PyInstaller cannot find by itself."""

from pathlib import Path

_ENGINE_DEFAULTS = "storage/rocksdb_defaults"

datas = [(str(Path(__file__).parents[1] / _ENGINE_DEFAULTS), f"kvstore/{_ENGINE_DEFAULTS}")]
hiddenimports = [
    "kvstore.backup.opened",
    "kvstore.backup.timeline",
    "kvstore.client.aio",
    "kvstore.client.transport.in_process",
    "kvstore.embedded.aio",
    "kvstore.embedded.store",
    "kvstore.hash_ring",
]
