"""Compiles scripts, and reads the flags in their first line."""

from hashlib import sha1
from typing import Final

from lupa import lua51

from kvstore.redis.errors import RedisError
from kvstore.redis.lua.jobs import MEMORY_BYTES_MAX
from kvstore.redis.storage.cursors import BoundedCache

_FLAGS: Final = b"no-writes allow-oom allow-stale no-cluster allow-cross-slot-keys".split()

_BYTECODE: Final = BoundedCache[bytes](1_000)


def flags_of(source: bytes) -> list[bytes]:
    """Return the flags of a script that begins with ``#!lua flags=...``.

    Raises:
        RedisError: the shebang line is invalid.
    """
    if not source.startswith(b"#!"):
        return []
    if b"\n" not in source:
        raise RedisError("ERR Invalid script shebang")
    engine, *options = source[: source.index(b"\n")].split()
    if engine != b"#!lua":
        raise RedisError(f"ERR Unexpected engine in script shebang: {_shown(engine)}")
    flags = []
    for option in options:
        if not option.startswith(b"flags="):
            raise RedisError(f"ERR Unknown lua shebang option: {_shown(option)}")
        flags += [flag for flag in option.removeprefix(b"flags=").split(b",") if flag]
    for flag in flags:
        if flag not in _FLAGS:
            raise RedisError(f"ERR Unexpected flag in script shebang: {_shown(flag)}")
    return flags


def compile_script(source: bytes) -> bytes:
    """Return a script as bytecode.

    Raises:
        RedisError: the source is not valid Lua, or compiling it exceeds the memory limit.
    """
    flags_of(source)
    if source.startswith(b"#!"):
        source = source[source.index(b"\n") :]
    compiler = lua51.LuaRuntime(encoding=None, max_memory=MEMORY_BYTES_MAX)
    compile_ = compiler.eval(
        b"function(source) local run, fault = loadstring(source, '@user_script') "
        b"return run and string.dump(run), fault end"
    )
    try:
        code, fault = (None, b"bytecode") if source.startswith(b"\x1b") else compile_(source)
    except lua51.LuaMemoryError:
        code = None
        fault = b"not enough memory"
    if code is None:
        reason = fault.decode(errors="replace")
        raise RedisError(f"ERR Error compiling script (new function): {reason}")
    return bytes(code)


def compiled(source: bytes) -> bytes:
    """Return a script's bytecode, from a cache of recently compiled scripts if possible."""
    name = sha1(source).digest()
    code = _BYTECODE.get(name)
    if code is None:
        code = compile_script(source)
        _BYTECODE.put(name, code)
    return code


def _shown(text: bytes) -> str:
    return text[:64].decode(errors="replace")
