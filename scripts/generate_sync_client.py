"""Generate the blocking modules of the package from their asyncio sources: change only those.

    python scripts/generate_sync_client.py

`SOURCES` lists the sources: a module ``aio.py`` becomes ``sync.py`` beside it, and each module of a
folder ``aio/`` one of the same name in ``sync/``. The script removes ``async`` and ``await`` and
replaces the names that differ. In a source, write:

==============================  ================================================
``AsyncThing``, ``async_thing`` names that are ``Thing`` and ``thing`` in the blocking module
``await asyncio.sleep(1)``      becomes ``time.sleep(1)``
``await asyncio.to_thread(f)``  becomes ``f()``
``import asyncio``              becomes ``import time``, or nothing if unused
``kvstore.models.aio``          a module of another source: ``kvstore.models.sync``
==============================  ================================================

What a thread and a task do in different ways stands in a module of its own, once under each name,
such as `kvstore.recipes.concurrency`.

``--check`` changes nothing, and fails if a file is out of date; `make lint` calls it.
"""

import re
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
CLIENT: Final = "kvstore/client/aio.py"
SOURCES: Final = (
    CLIENT,
    "kvstore/client/transactions/aio.py",
    "kvstore/models/aio",
    "kvstore/recipes/aio",
)

_FIRST_LINE: Final = "# Generated from {} by scripts/generate_sync_client.py.\n"

_CALL: Final = r"(?:[^()]|\([^()]*\))*"
_BALANCED: Final = rf"(?:[^()]|\({_CALL}\))*"
"""Matches arguments with calls in calls."""

_OF_ALL: Final = (
    (rf"\bawait uncancelled\(({_BALANCED}?)(?:, limit_s=\w+\s*)?\)", r"\1"),
    (r" \| Awaitable\[(?:[^][]|\[[^][]*\])*\]", ""),
    (r"\bAwaitable\[((?:[^][]|\[[^][]*\])*)\]", r"\1"),
    (r"\basyncio\.to_thread\(([\w.]+)(, )?", r"\1("),
    (r"\bawait a(?=next\()", ""),
    (r"\bimport asyncio\n", "import time\n"),
    (r"\bawait |\basync ", ""),
    (r"\b__a(enter|exit)__", r"__\1__"),
    (r"\bAsync(?=[A-Z])", ""),
    (r"\b(kvstore\.[\w.]+)\.aio\b", r"\1.sync"),
    (r"\basync_(?=\w)", ""),
    (r"\basyncio\.sleep\b", "time.sleep"),
    (r"\bfor (\w+) in (.*):\n +yield \1\n", r"yield from \2\n"),
)
"""Regular expressions and what stands in their place, applied in this order."""

_DOCSTRING: Final = '''\
"""The blocking client: one method for each operation, run by `kvstore.client.driver`.

A client is safe to use from several threads and after a fork.
"""
'''

_MAPPING: Final = '''    @overload
    def mapping(self, prefix: str = "", *, type: None = None) -> KeyMapping[Any]: ...

    @overload
    def mapping[V](self, prefix: str = "", *, type: TypeForm[V]) -> KeyMapping[V]: ...

    def mapping(self, prefix: str = "", *, type: Any = None) -> KeyMapping[Any]:
        """Return the keys below a prefix as a `MutableMapping`.

        Every access asks the cluster. For a copy write ``dict(mapping.items())``. With `type` the
        values are converted, as by `get`.
        """
        return KeyMapping(self, prefix, converter(type))

'''

_OF_THE_CLIENT: Final = (
    (r"(?s)\A\"{3}.*?\"{3}\n", _DOCSTRING),
    (r"\bconnect_async\b", "connect"),
    (r"transport\.streams\b", "transport.sockets"),
    (r"\bStreamTransport\b", "SocketTransport"),
    (r"Make an asyncio client", "Make a client"),
    (
        r"store, for asyncio\. Made by `kvstore\.connect`",
        "store. Made by `kvstore.connect` or `kvstore.open`",
    ),
    (r"\bOpening\[(\w+)\]", r"\1"),
    (rf"\bOpening\(({_BALANCED})\)", r"\1"),
    (r"\bOpening,\s", ""),
    (r"from inspect import markcoroutinefunction\n", ""),
    (r"\nmarkcoroutinefunction\(.*\n", ""),
    (
        r"(?=from kvstore\.client\.scanning\.walk )",
        "from kvstore.client.mapping import KeyMapping\n",
    ),
    (r"(?=    def _each\()", _MAPPING),
)
"""Applied to the client after `_OF_ALL`."""


def targets() -> dict[Path, str]:
    """Return the source of each generated file."""
    found = {}
    for source in SOURCES:
        target = (ROOT / source).with_name("sync" + Path(source).suffix)
        if Path(source).suffix:
            found[target] = source
        else:
            found |= {target / each.name: f"{source}/{each.name}" for each in files(ROOT / source)}
    return found


def files(folder: Path) -> list[Path]:
    """List the modules of a folder."""
    return sorted(folder.glob("*.py"))


def generated(source: str) -> str:
    """Return the blocking twin of an asyncio module."""
    text = (ROOT / source).read_text()
    for pattern, replacement in _OF_ALL:
        text = re.sub(pattern, replacement, text)
    for pattern, replacement in _OF_THE_CLIENT if source == CLIENT else ():
        text, count = re.subn(pattern, replacement, text)
        assert count, f"{source} has no {pattern!r} any more: correct this script"
    text = _FIRST_LINE.format(source) + text
    for command in ("check --fix --quiet --select=I,F401", "format"):
        ruff = [sys.executable, "-m", "ruff", *command.split(), f"--stdin-filename={source}", "-"]
        text = subprocess.run(ruff, input=text, capture_output=True, text=True, check=True).stdout
    return text


def main() -> None:
    """Write all generated files, or check them."""
    sources = targets()
    orphans = [
        path
        for folder in {path.parent for path in sources}
        if folder.name == "sync"
        for path in files(folder)
        if path not in sources
    ]
    if sys.argv[1:] == ["--check"]:
        stale = [path for path, source in sources.items() if not is_current(path, source)]
        if stale or orphans:
            names = ", ".join(str(path.relative_to(ROOT)) for path in stale + orphans)
            sys.exit(f"out of date: {names}; run python scripts/generate_sync_client.py")
        return
    for path in orphans:
        path.unlink()
    for path, source in sources.items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(generated(source))


def is_current(path: Path, source: str) -> bool:
    """Whether a generated file is what its source gives now."""
    return path.exists() and path.read_text() == generated(source)


if __name__ == "__main__":
    main()
