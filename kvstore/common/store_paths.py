"""Paths of files in the store, as `kvstore cp`, fsspec, checkpoints and `publish` take them.

``kv://runs/7`` and ``kv:runs/7`` both name the key ``runs/7``. A path never names a cluster. The
address of a cluster also begins with ``kv://``, so a path that looks like one is not written to.
"""

import re
from collections.abc import Iterable
from typing import Final

from kvstore.common.setting_values import PORT_DEFAULT, ip_address
from kvstore.errors import BadRequest

PREFIX: Final = "kv://"
SHORT_PREFIX: Final = "kv:"


def key_of(path: str) -> str | None:
    """Return the key that a path names, or None if it is not a path in the store.

    >>> key_of("kv://runs/7"), key_of("kv:runs/7"), key_of("kv:////runs/7"), key_of("./kv:runs")
    ('runs/7', 'runs/7', '//runs/7', None)
    """
    for prefix in (PREFIX, SHORT_PREFIX):
        if path.startswith(prefix):
            return path.removeprefix(prefix)
    return None


def check_names_no_cluster(key: str, seeds: Iterable[str]) -> None:
    """Refuse to write to the path ``kv://KEY`` if its first part is the address of a cluster.

    That is an IP address or ``localhost`` with a port, or one of ``seeds``, the addresses in the
    client's URL. Other names, such as ``run:7``, are ordinary parts of a key.

    Raises:
        BadRequest: the path begins with an address.
    """
    first, _, rest = key.partition("/")
    hosts = first.partition("?")[0].rpartition("@")[2]  # without settings, and without a token
    known = {seed.lower() for seed in seeds}
    if any(_is_address(host.strip().lower(), known) for host in hosts.split(",")):
        raise BadRequest(
            f"this path begins with the address {hosts!r}, but a path names only a key: write"
            f" {PREFIX + (rest or 'KEY')!r}, and name the cluster with KVSTORE_URL={PREFIX}{hosts}"
            " (or with --url of a command, or the storage option 'cluster' of fsspec)"
        )


def _is_address(text: str, known: set[str]) -> bool:
    if with_port := re.fullmatch(r"(.+):[0-9]+", text):
        host = with_port[1].strip("[]")
        return text in known or host == "localhost" or ip_address(host) is not None
    return f"{text}:{PORT_DEFAULT}" in known
