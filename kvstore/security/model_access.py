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
    """The models in the registry to which an access token's key prefixes grant access.

    Attributes:
        owners: The hash of each model name for which the token has the exact prefix,
            ``model-files:parts/NAME:``.
        has_broader_prefix: Whether the token also has a prefix that ends before a complete model
            name, and so can match other models.
    """

    owners: frozenset[str]
    has_broader_prefix: bool


def covers(prefixes: tuple[bytes, ...], key: bytes) -> bool:
    """Return whether `key` is a file list or lease of a model that a token has access to.

    In the model registry, a file list names a revision's files, and a lease protects them from
    deletion. Their keys contain only a hash of the model's name, so they cannot be matched against
    the token's key prefixes (`prefixes`). Instead, the token must have the model's own prefix,
    ``model-files:parts/NAME:``.
    """
    owner = model_keys.owner_of_key(key)
    return owner is not None and owner in _models_of(prefixes).owners


def may_write(read: tuple[bytes, ...], write: tuple[bytes, ...], key: bytes) -> bool:
    """Return whether an access token may write `key`, a key of the model registry.

    `read` and `write` are the key prefixes that the token permits. Normally `key` must be under a
    write prefix. Other rules apply to file lists (which name a revision's files) and leases (which
    protect those files from deletion), if the key shows which model it belongs to:

    - A token that may write that model may write the key.
    - A token that may write only other models may not, even if a write prefix matches. (Such a
      token may have the prefix of all file lists, for revisions made by earlier releases.)
    - As an exception, a matching write prefix is enough for a lease on a model that the token may
      download.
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
