"""The key layout of models, shared by the registry and by the access control of nodes.

The record of a model and its parts have its name in their keys. The lists and leases of a revision
have only the revision's id there. So the id ends with a digest of the model's name, its *owner*. It
begins with random digits, which name the folders of copies.
"""

import hashlib
import re
import secrets
from typing import Final

INDEXES: Final = "model:"
FILES: Final = "model-files:"
PARTS: Final = f"{FILES}parts/"
LEASES: Final = "model-users:"
SERVICE: Final = "model-service:{all}:"

_ID: Final = "[0-9a-f]{12}8[0-9a-f]{3}([0-9a-f]{16})"
"""Pattern of a revision id; the group is the digest of the model's name. Earlier releases used
UUIDs of version 4, which have a 4 in the place of the 8."""

_KEY_OF_REVISION: Final = re.compile(rf"model-(?:files|users):\{{{_ID}\}}".encode())


def replica_key(model: str, replica: str) -> str:
    """Return the key of the record that describes one serving replica of a model."""
    return f"{SERVICE}replica:{model}:{replica}"


def owner_of_name(name: bytes) -> str:
    """Return a hash of a model's name, as 16 hex digits.

    The id of each new revision of the model ends with this hash (`new_files_id`). So the id shows
    which model owns the revision.
    """
    return hashlib.sha256(name).hexdigest()[:16]


def new_files_id(name: str) -> str:
    """Generate the id for a new revision of a model: random digits plus the hash of `name`."""
    random = secrets.token_hex(8)
    return f"{random[:12]}8{random[13:]}{owner_of_name(name.encode())}"


def owner_of_id(files_id: str) -> str | None:
    """Return the last 16 hex digits of a revision's id, which are a hash of its model's name.

    Returns None for an id that an earlier ringkv release made: such an id contains no hash.
    """
    found = re.fullmatch(_ID, files_id)
    return found[1] if found else None


def owner_of_key(key: bytes) -> str | None:
    """Return the hash of the name of the model that a store key belongs to.

    This works for the keys of a revision's file list and leases, which contain the revision's id.
    That id ends with the hash. Returns None for any other key, and for an id without a hash.
    """
    found = _KEY_OF_REVISION.match(key)
    return found[1].decode() if found else None
