"""The access rules for the two kinds of keys in the model registry that prefixes cannot separate.

A token is limited to a model by key prefixes that contain the model's name. But the key of a
revision's *file list*, and of a *lease* on its files, has only the revision's id, which begins with
random digits and ends with a hash of the name (`kvstore.common.model_keys`). So a permission for
the prefix of a model's parts also covers that model's file lists and leases.

Nodes apply these rules, and not the registry, because the registry runs in the caller's process.
The keys cannot be renamed to fit a prefix, because stored revisions have these keys.
"""

from functools import lru_cache
from typing import Final, NamedTuple

from kvstore.common import model_keys

_PARTS: Final = model_keys.PARTS.encode()
_LEASES: Final = model_keys.LEASES.encode()

KEY_PREFIXES: Final = (model_keys.FILES.encode(), _LEASES)
"""These rules concern only keys with one of these prefixes."""


class _Models(NamedTuple):
    """The models of the model registry that an access token's key prefixes grant access to.

    Attributes:
        owners: Hashes of model names. Each prefix ``model-files:parts/NAME:`` of the token adds
            the hash of NAME.
        has_broader_prefix: Whether the token has a prefix that can match several models, such as
            ``model-files:`` or ``model-files:parts/lla``.
    """

    owners: frozenset[str]
    has_broader_prefix: bool


def covers(prefixes: tuple[bytes, ...], key: bytes) -> bool:
    """Return whether an access token may access `key` through its permission for a single model.

    Permission for a model extends to the file lists and leases of its revisions, although their
    keys lie outside of the model's key prefix. For any other kind of key, the result is False.

    Args:
        prefixes: The token's key prefixes. ``model-files:parts/NAME:`` grants the model NAME.
        key: The store key to check.
    """
    owner = model_keys.owner_of_key(key)
    # A key from an earlier release does not identify its model, so its `owner` is None.
    return owner is not None and owner in _models_of(prefixes).owners


def may_write(read: tuple[bytes, ...], write: tuple[bytes, ...], key: bytes) -> bool:
    """Return whether an access token may write the model registry's metadata record `key`.

    The purpose of this check is to keep a token for one model from changing other models.

    Args:
        read: The key prefixes that the token may read.
        write: The key prefixes that the token may write.
        key: The key of a model revision's list of files, or of a lease that protects the revision
            from deletion.
    """
    owner = model_keys.owner_of_key(key)
    if owner is None:  # a key from an earlier release does not identify its model
        return key.startswith(write)
    writable = _models_of(write)
    if owner in writable.owners:
        return True
    readable = _models_of(read)
    may_download = readable.has_broader_prefix or owner in readable.owners
    # A download writes a lease, so a token can need leases on models that it may only read.
    is_download_lease = key.startswith(_LEASES) and may_download
    is_limited_to_other_models = bool(writable.owners) and not writable.has_broader_prefix
    # To delete revisions from earlier releases, a token for one model needs write prefixes for all
    # file lists and leases. Those prefixes must not let it change the newer revisions of other
    # models.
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
