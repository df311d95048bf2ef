"""The access rules for the two kinds of keys in the model registry that prefixes cannot separate.

A token is limited to a model by key prefixes that contain the model's name. But the key of a
revision's *file list*, and of a *lease* on its files, has only the revision's id, which begins with
random digits and ends with a hash of the name (`kvstore.model_keys`). So a permission for the
prefix of a model's parts also covers that model's file lists and leases.

Nodes apply these rules, and not the registry, because the registry runs in the caller's process.
The keys cannot be renamed to fit a prefix: programs of earlier releases look for them nowhere else.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from kvstore import model_keys

_PARTS: Final = model_keys.PARTS.encode()
_LEASES: Final = model_keys.LEASES.encode()

KEY_PREFIXES: Final = (model_keys.FILES.encode(), _LEASES)
"""These rules concern only keys with one of these prefixes."""


class _Models(NamedTuple):
    """The models of the model registry that an access token's key prefixes grant access to.

    Attributes:
        owners: The hashes of the names of the models that are granted one by one, each by its own
            prefix, ``model-files:parts/NAME:``.
        has_broader_prefix: Whether the token has a prefix that can match several models, such as
            ``model-files:`` or ``model-files:parts/lla``.
    """

    owners: frozenset[str]
    has_broader_prefix: bool


def covers(prefixes: tuple[bytes, ...], key: bytes) -> bool:
    """Return whether a token's permission for one model also covers the store key `key`.

    A token gets access to the model NAME through the key prefix ``model-files:parts/NAME:``. But
    two kinds of the model's records are not under that prefix: file lists, which name the files of
    a revision, and leases, which protect a revision from deletion. The keys of these records
    contain a hash of the model's name.

    So the result is True if `key` contains such a hash, and the token's `prefixes` include the
    prefix of the model with that hash.
    """
    owner = model_keys.owner_of_key(key)
    return owner is not None and owner in _models_of(prefixes).owners


def may_write(read: tuple[bytes, ...], write: tuple[bytes, ...], key: bytes) -> bool:
    """Return whether an access token can write `key`, a file list or lease of the model registry.

    A file list names the files of a model's revision, and a lease protects a revision from
    deletion. `read` and `write` are the token's key prefixes. A *model prefix*,
    ``model-files:parts/NAME:``, grants access to one model.

    The key of a file list or lease contains a hash that identifies its model. Keys from earlier
    releases lack the hash. The first rule that matches applies:

    1. `key` has no hash: it must be under a write prefix.
    2. `write` has the model prefix of the key's model: allowed.
    3. `key` is a lease on a model that the token can download: it must be under a write prefix.
    4. `write` has model prefixes of other models, and no wider prefix for the parts of several
       models: refused.
    5. Otherwise, `key` must be under a write prefix.

    Rule 4 exists because a token for one model needs write prefixes for all file lists and leases
    to delete revisions from earlier releases. Those prefixes must not let it change the newer
    revisions of other models.
    """
    owner = model_keys.owner_of_key(key)
    if owner is None:
        return key.startswith(write)
    writable = _models_of(write)
    if owner in writable.owners:
        return True
    readable = _models_of(read)
    may_download = readable.has_broader_prefix or owner in readable.owners
    is_download_lease = key.startswith(_LEASES) and may_download
    is_limited_to_other_models = bool(writable.owners) and not writable.has_broader_prefix
    if is_limited_to_other_models and not is_download_lease:
        return False
    return key.startswith(write)


@lru_cache(maxsize=1_024)
def _models_of(prefixes: tuple[bytes, ...]) -> _Models:
    """Find the models that key prefixes name. A model's prefix is ``model-files:parts/NAME:``."""
    names = [each.removeprefix(_PARTS) for each in prefixes if each.startswith(_PARTS)]
    owners = frozenset(model_keys.owner_of_name(name[:-1]) for name in names if name.endswith(b":"))
    covers_all_parts = _PARTS.startswith(prefixes)
    has_incomplete_name = any(b":" not in name for name in names)
    return _Models(owners, has_broader_prefix=covers_all_parts or has_incomplete_name)
