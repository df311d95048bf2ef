"""Files of models, and a client that lets a test act between two requests."""

import json
import struct
import threading


def safetensors(**tensors):
    header, at = {}, 0
    for name, data in tensors.items():
        header[name] = {"dtype": "U8", "shape": [len(data)], "data_offsets": [at, at + len(data)]}
        at += len(data)
    head = json.dumps(header).encode()
    return struct.pack("<Q", len(head)) + head + b"".join(tensors.values())


def content(folder):
    """Return all files of a folder by their names."""
    return {
        path.relative_to(folder).as_posix(): path.read_bytes()
        for path in folder.rglob("*")
        if path.is_file()
    }


class Watched:
    """A client that calls a function before each request of a registry."""

    def __init__(self, db, before):
        self._db, self._before, self._lock = db, before, threading.Lock()

    def __getattr__(self, name):
        found = getattr(self._db, name)
        if name not in ("get", "put", "open", "update", "scan_page", "put_many", "delete_many"):
            return found

        def call(*arguments, **options):
            with self._lock:
                self._before(name, *arguments)
            return found(*arguments, **options)

        return call
