"""Access tokens: what the cluster stores of them, and how a node recognises them.

A token is ``ID.SECRET``. A node finds the token's entry by the id. Of the secret, the cluster
stores only the SHA-256 hash. A slow hash would add no protection: it slows down guessing, and
nobody can guess a secret of 256 random bits.

All tokens of a cluster are one document in the system slot, changed by compare-and-set like the
topology. Every node with a certificate reads it once a second (`node.security_updates`).
"""

import hmac
import secrets
from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final

import msgspec

from kvstore.cluster.limits import KEY_BYTES_MAX, NAME_BYTES_MAX
from kvstore.errors import BadRequest

TOKENS_MAX: Final = 1_000
PREFIXES_MAX: Final = 100
"""Limit on a token's read prefixes, and separately on its write prefixes."""

_ID_BYTES: Final = 6
_SECRET_BYTES: Final = 32
_FORMAT: Final = 1


class Token(msgspec.Struct, frozen=True, array_like=True):
    """The stored entry of an access token: its permissions, and the hash of its secret.

    Attributes:
        read: The key prefixes that the token can read. The empty prefix matches every key.
        write: The key prefixes that the token can write. An ordinary token with no prefixes in
            either list can still read the cluster's status and metrics.
        expires: The expiry as Unix time in seconds, by the nodes' clocks; 0 for no expiry.
        backup: Whether the token can read snapshots, for backups.
    """

    id: str
    name: str
    secret_hash: bytes
    read: tuple[bytes, ...] = ()
    write: tuple[bytes, ...] = ()
    admin: bool = False
    expires: int = 0
    created: int = 0
    backup: bool = False

    def is_expired(self, now_s: float) -> bool:
        """Return whether the token has expired at this Unix time."""
        return bool(self.expires) and now_s >= self.expires


class TokenList(msgspec.Struct, frozen=True, array_like=True):
    """All access tokens of a cluster, as stored in its replicated metadata (the system slot)."""

    format: int = _FORMAT
    tokens: tuple[Token, ...] = ()

    def named(self, name: str) -> Token | None:
        """Return the token with this name, or None; O(tokens)."""
        return next((token for token in self.tokens if token.name == name), None)


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(TokenList)


def encode_tokens(tokens: TokenList) -> bytes:
    """Encode a token list as MessagePack."""
    return _ENCODER.encode(tokens)


def decode_tokens(data: bytes | memoryview | msgspec.Raw) -> TokenList:
    """Decode a list of access tokens from MessagePack.

    Raises:
        ValueError: the data is not a token list, or has the format of a later release.
    """
    tokens = _DECODER.decode(data)
    if tokens.format != _FORMAT:
        raise ValueError(f"the list of tokens has format {tokens.format}; this release reads 1")
    return tokens


def create_token(
    tokens: TokenList,
    name: str,
    *,
    read: Iterable[bytes] = (),
    write: Iterable[bytes] = (),
    admin: bool = False,
    backup: bool = False,
    metrics: bool = False,
    expires: int = 0,
    now_s: int,
) -> tuple[TokenList, str]:
    """Create an access token; return the updated list, and the token's text, ``ID.SECRET``.

    The list stores only a hash of the secret. Expired tokens are removed from it.

    Args:
        tokens: The cluster's current tokens.
        name: A unique name for the new token.
        read: The key prefixes that the token can read.
        write: The key prefixes that the token can write.
        admin: Whether the token has all permissions.
        backup: Whether the token is for backups. Such a token can read all keys, and can read the
            snapshots from which backups are made.
        metrics: Whether the token is for monitoring. This grants nothing, because every token can
            read the cluster's status and metrics. It only turns off the error for a token that
            would allow nothing else.
        expires: The expiry as Unix time in seconds; 0 for no expiry.
        now_s: The current Unix time.

    Raises:
        BadRequest: the name is taken or invalid, the token would allow nothing or would already
            have expired, or there are too many tokens or prefixes.
    """
    readable = _minimal_prefixes([*read, b""] if backup else read)
    writable = _minimal_prefixes(write)
    if not name or not name.isprintable() or " " in name or len(name.encode()) > NAME_BYTES_MAX:
        raise BadRequest(
            f"a token's name must have 1 to {NAME_BYTES_MAX} bytes, printable and without spaces"
        )
    if tokens.named(name) is not None:
        raise BadRequest(
            f"there is a token {name!r} already, and its secret cannot be shown again: revoke it "
            "first, or choose another name"
        )
    if not (admin or metrics or readable or writable):
        raise BadRequest(
            "this token allows nothing: give --read PREFIX, --write PREFIX, --metrics, --backup "
            "or --admin"
        )
    if any(
        len(scope) > PREFIXES_MAX or max(map(len, scope), default=0) > KEY_BYTES_MAX
        for scope in (readable, writable)
    ):
        raise BadRequest(
            f"a token can have at most {PREFIXES_MAX} prefixes of {KEY_BYTES_MAX} bytes"
        )
    if expires and expires <= now_s:
        raise BadRequest("this token would have expired already")
    kept = tuple(token for token in tokens.tokens if not token.is_expired(now_s))
    if len(kept) >= TOKENS_MAX:
        raise BadRequest(
            f"this cluster has reached its limit of {TOKENS_MAX:,} tokens: revoke some"
        )
    identifier = secrets.token_hex(_ID_BYTES)
    secret = secrets.token_urlsafe(_SECRET_BYTES)
    created = Token(
        id=identifier,
        name=name,
        secret_hash=_hash(secret),
        read=readable,
        write=writable,
        admin=admin,
        expires=expires,
        created=now_s,
        backup=backup,
    )
    return TokenList(tokens=(*kept, created)), f"{identifier}.{secret}"


def revoke_token(tokens: TokenList, name: str) -> TokenList:
    """Remove a token by its name.

    Raises:
        BadRequest: there is none of this name.
    """
    if tokens.named(name) is None:
        names = ", ".join(token.name for token in tokens.tokens) or "none"
        raise BadRequest(f"there is no token {name!r}; there are: {names}")
    return TokenList(tokens=tuple(token for token in tokens.tokens if token.name != name))


class TokenTable:
    """An index of the cluster's tokens by id, for authenticating callers."""

    def __init__(self, tokens: TokenList | None = None) -> None:
        self._by_id = {token.id: token for token in (tokens or TokenList()).tokens}

    def __iter__(self) -> Iterator[Token]:
        return iter(self._by_id.values())

    def find(self, text: str, now_s: float) -> Token | None:
        """Return the stored entry for the token `text`; None if the token is wrong or expired."""
        token = self.recognise(text)
        return None if token is None or token.is_expired(now_s) else token

    def recognise(self, text: str) -> Token | None:
        """Return the entry of a token even if it has expired; None if id or secret is wrong.

        This takes the same time for every wrong token, because a hash is compared even if no token
        has this id.
        """
        identifier, _, secret = text.partition(".")
        token = self._by_id.get(identifier)
        expected = token.secret_hash if token is not None else bytes(sha256().digest_size)
        is_right = hmac.compare_digest(_hash(secret), expected)
        return token if is_right else None

    def name_of(self, text: str) -> str:
        """Return the name of the token `text` (``ID.SECRET``), without checking its secret.

        The result is empty if no token has that id.
        """
        token = self._by_id.get(text.partition(".")[0])
        return token.name if token is not None else ""

    def changes(self, tokens: TokenList) -> tuple[list[str], list[str]]:
        """Return the names of the tokens that a newer list adds, and of those it removes."""
        newer = {token.id: token for token in tokens.tokens}
        made = [token.name for id_, token in newer.items() if id_ not in self._by_id]
        return made, [token.name for id_, token in self._by_id.items() if id_ not in newer]

    def is_valid(self, token: Token, now_s: float) -> bool:
        """Return whether a token that was accepted earlier is still listed and not expired."""
        return self._by_id.get(token.id) == token and not token.is_expired(now_s)


def _minimal_prefixes(prefixes: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return the prefixes sorted, without those that a shorter prefix already covers."""
    kept: list[bytes] = []
    for prefix in sorted(prefixes):
        if not kept or not prefix.startswith(kept[-1]):
            kept.append(prefix)
    return tuple(kept)


def _hash(secret: str) -> bytes:
    return sha256(secret.encode("utf-8", "surrogateescape")).digest()
