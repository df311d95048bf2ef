"""Recognises private keys, which `publish` must not hand to the readers of a model.

A name proves little: ``vocab.key`` may be a vocabulary, and ``id_rsa`` has no suffix. So the
content decides. A private key is a small text file with a key in the PEM format (RFC 7468), which
OpenSSH, OpenPGP and the JSON credentials of cloud providers also use. Large and binary files are
weights or data, even if they quote a key. Only PKCS #12 bundles are recognised by their names. A
file that holds just an access token counts as a private key too.
"""

import re
from pathlib import Path
from typing import Final

from kvstore.errors import TOKEN_PATTERN
from kvstore.models.stored import StoredFile

KEY_FILE_BYTES_MAX: Final = 65_536
"""Size limit of a key file. A key with its chain of certificates has about 10 KB."""

_BUNDLE_SUFFIXES: Final = (".p12", ".pfx")

_PEM_KEY: Final = re.compile(
    rb"""
    -----BEGIN[ A-Z0-9]*\ PRIVATE\ KEY(\ BLOCK)?-----
    (\s | \\[rn] | [A-Za-z-]+:[^\n\\]*)*+  # line ends, also escaped as in JSON, and headers
    [A-Za-z0-9+/]{40}  # a key, and not a placeholder
    """,
    re.VERBOSE,
)


def is_private_key(name: str, file: Path | StoredFile | bytes) -> bool:
    """Return whether a file that is to be published as ``name`` contains a private key."""
    if name.lower().endswith(_BUNDLE_SUFFIXES):
        return True
    try:
        content = _content_if_small(file)
    except FileNotFoundError:  # it was just deleted, which the snapshot reports
        return False
    if re.fullmatch(TOKEN_PATTERN.encode(), content.strip()):
        return True
    return b"\0" not in content and _PEM_KEY.search(content) is not None


def _content_if_small(file: Path | StoredFile | bytes) -> bytes:
    if isinstance(file, bytes):
        return file if len(file) <= KEY_FILE_BYTES_MAX else b""
    if isinstance(file, Path):
        return file.read_bytes() if file.stat().st_size <= KEY_FILE_BYTES_MAX else b""
    with file.open() as value:
        return value.read() if value.size <= KEY_FILE_BYTES_MAX else b""
