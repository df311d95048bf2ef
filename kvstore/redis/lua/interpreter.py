"""The sandbox of scripts: Lua 5.1 through `lupa`, with Redis's API and libraries.

Each run gets fresh tables for its globals and libraries, so no state leaks to the next script. A
script has no access to files, modules or Python. It cannot load bytecode, which could escape the
sandbox.
"""

from collections.abc import Callable, Sequence
from hashlib import sha1
from typing import Any, Final

from lupa import lua51

from kvstore.redis.errors import RedisError
from kvstore.redis.lua import bit, cjson, cmsgpack, struct
from kvstore.redis.lua.compiler import compiled
from kvstore.redis.lua.jobs import MEMORY_BYTES_MAX
from kvstore.redis.lua.values import NULL, LuaFault, text
from kvstore.redis.protocol.replies import (
    VERSION,
    Keyed,
    Map,
    Members,
    Pairs,
    Status,
    Truth,
    format_float,
)

ITEM_BYTES: Final = 32
"""The memory charged for each value that is converted to Python, in addition to its text."""

NESTING_MAX: Final = 1_000
"""Limit on the nesting of tables. It also stops the conversion of a table that contains itself."""

INTEGER_MIN: Final = -(2**63)

_PRELUDE: Final = b"""
local call, set_protocol, run_function, functions, null, version, most_bytes = ...
local pcall, error, type, pairs, setfenv = pcall, error, type, pairs, setfenv
local byte, concat, loadstring, count = string.byte, table.concat, loadstring, collectgarbage
local globals = {}
for name, value in pairs(_G) do globals[name] = value end
for _, name in ipairs {'python', 'os', 'io', 'package', 'require', 'module', 'dofile', 'loadfile',
                       'debug', 'newproxy', 'print', 'getfenv', 'setfenv', '_G'} do
    globals[name] = nil
end
string.dump = nil

local function copy(old)
    local new = {}
    for name, value in pairs(old) do new[name] = value end
    return new
end
getmetatable('').__index = copy(string)
getmetatable('').__metatable = false

local function new_globals()
    local own = copy(globals)
    for name, value in pairs(own) do
        if type(value) == 'table' then own[name] = copy(value) end
    end
    own._G = own
    function own.loadstring(text, name)
        if byte(text, 1) == 27 then return nil, 'bytecode cannot be loaded' end
        local run, fault = loadstring(text, name)
        return run and setfenv(run, own), fault
    end
    function own.load(read, name)
        local parts = {}
        for part in read do
            if part == '' then break end
            parts[#parts + 1] = part
        end
        return own.loadstring(concat(parts), name)
    end
    return own
end

local function with_text(fine, fault, ...)
    if not fine and type(fault) == 'table' and fault.err then fault = fault.err end
    return fine, fault, ...
end
function globals.pcall(...) return with_text(pcall(...)) end
function globals.collectgarbage(what) return what == 'count' and count('count') or 0 end

-- Arguments are copied before Python sees them, so they are counted here.
local function fits(...)
    local left = most_bytes
    for _, value in pairs({...}) do
        if type(value) == 'string' then left = left - #value end
    end
    return left >= 0
end

local function checked(fine, ...)
    if fine then return ... end
    error((...), 3)
end
for path in functions:gmatch('%S+') do
    local library, name = path:match('(.+)%.(.+)')
    globals[library] = globals[library] or {}
    globals[library][name] = function(...)
        if not fits(...) then error('not enough memory', 2) end
        return checked(run_function(path, ...))
    end
end
globals.cjson.null = null

local redis = {LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
         REDIS_VERSION = version, REDIS_VERSION_NUM = 0x07000f,
         REPL_NONE = 0, REPL_SLAVE = 1, REPL_REPLICA = 1, REPL_AOF = 2, REPL_ALL = 3,
         sha1hex = globals.hash.sha1hex}
globals.redis, globals.hash = redis, nil
local function call_checked(...)
    if not fits(...) then return {err = 'ERR not enough memory'} end
    return call(...)
end
function redis.pcall(...) return call_checked(...) end
function redis.call(...)
    local answer = call_checked(...)
    if type(answer) == 'table' and answer.err then error(answer, 0) end
    return answer
end
function redis.error_reply(text) return {err = text} end
function redis.status_reply(text) return {ok = text} end
function redis.log() end
function redis.replicate_commands() return true end
function redis.set_repl() end
function redis.setresp(version)
    if not set_protocol(tonumber(version)) then error('RESP version must be 2 or 3.', 0) end
end
function redis.breakpoint() return false end

return function(script, keys, argv)
    local own = new_globals()
    own.KEYS, own.ARGV = keys, argv
    return pcall(setfenv(loadstring(script), own))
end
"""


class Interpreter:
    """A sandboxed Lua interpreter that runs Redis scripts, one at a time.

    Args:
        call: A function that runs a Redis command for the script, as for ``redis.call``.
    """

    def __init__(self, call: Callable[[Sequence[Any]], Any]) -> None:
        self._lua = lua51.LuaRuntime(
            encoding=None,
            max_memory=MEMORY_BYTES_MAX,
            register_eval=False,
            register_builtins=False,
            attribute_filter=_no_attributes,
            unpack_returned_tuples=True,
        )
        self._call = call
        self._protocol = 2
        """The RESP version of the replies that the script gets; see ``redis.setresp``."""
        self._bytes_left = 0
        """Remaining budget for conversions. Lua shares equal strings, but Python copies each."""
        self._null = self._lua.globals()[b"newproxy"]()
        self._run = self._lua.globals()[b"loadstring"](compiled(_PRELUDE))(
            self._redis_call,
            self._set_protocol,
            self._run_function,
            b" ".join(_FUNCTIONS),
            self._null,
            VERSION.encode(),
            MEMORY_BYTES_MAX,
        )

    @property
    def is_large(self) -> bool:
        """Whether the Lua state uses so much memory that it should be replaced."""
        return int(self._lua.get_memory_used()) > MEMORY_BYTES_MAX // 8

    def run(self, source: bytes, keys: Sequence[bytes], argv: Sequence[bytes]) -> Any:
        """Run a script and return its answer.

        Raises:
            RedisError: the script failed.
        """
        self._protocol = 2
        try:
            tables = self._lua.table_from(keys), self._lua.table_from(argv)
            results = self._run(compiled(source), *tables)
            if results is True:
                return None
            fine, answer, *_ = results
            if fine:
                self._bytes_left = MEMORY_BYTES_MAX
                return self._answer(answer, 0)
        except RecursionError:
            answer = b"tables are nested too deeply"
        except MemoryError:
            answer = b"not enough memory"
        if lua51.lua_type(answer) == "table":
            answer = answer[b"err"]
        fault = answer.decode(errors="replace") if isinstance(answer, bytes) else str(answer)
        raise RedisError(fault if fault.split(" ")[0].isupper() else f"ERR {fault}")

    def _set_protocol(self, version: Any) -> bool:
        if version in (2, 3):
            self._protocol = int(version)
        return version in (2, 3)

    def _count(self, value: Any) -> None:
        """Subtract the size of a Lua value from the memory budget for conversions to Python.

        Raises:
            MemoryError: the budget is used up.
        """
        self._bytes_left -= ITEM_BYTES + (len(value) if isinstance(value, bytes) else 0)
        if self._bytes_left < 0:
            raise MemoryError

    def _redis_call(self, *arguments: Any) -> Any:
        try:
            answer = self._call([_argument(one) for one in arguments])
            return self._to_lua(_reply(answer, self._protocol))
        except RedisError as error:
            return self._to_lua({b"err": str(error).encode(errors="replace")})

    def _run_function(self, path: bytes, *arguments: Any) -> Any:
        """Call a library function, such as cjson.encode, for a script.

        Like Lua's ``pcall``, return True and the results, or False and an error message.
        """
        self._bytes_left = MEMORY_BYTES_MAX
        try:
            result = _FUNCTIONS[path](*[self._to_python(one, 0) for one in arguments])
            results = result if isinstance(result, tuple) else (result,)
            return (True, *[self._to_lua(one) for one in results])
        except RecursionError:
            return False, b"tables are nested too deeply"
        except MemoryError:
            return False, b"not enough memory"
        except (LuaFault, TypeError, ValueError, OverflowError) as error:
            return False, str(error).encode(errors="replace")

    def _to_python(self, value: Any, depth: int) -> Any:
        """Convert a Lua value to Python. The module `values` documents the type mapping."""
        self._count(value)
        if value is None or isinstance(value, bytes | int | float):
            return value
        kind = lua51.lua_type(value)
        if kind != "table":
            return NULL if kind == "userdata" else value
        if depth > NESTING_MAX:
            raise RecursionError
        return {
            self._to_python(key, depth + 1): self._to_python(item, depth + 1)
            for key, item in value.items()
        }

    def _to_lua(self, value: Any) -> Any:
        match value:
            case str():
                return value.encode()
            case list():
                return self._lua.table_from([self._to_lua(one) for one in value])
            case dict():
                items = {self._to_lua(key): self._to_lua(one) for key, one in value.items()}
                return self._lua.table_from(items)
            case _:
                return self._null if value is NULL else value

    def _answer(self, value: Any, depth: int) -> Any:
        """Convert a script's return value to a reply, by the rules of Redis."""
        self._count(value)
        if isinstance(value, bytes):
            return value
        if isinstance(value, bool) and self._protocol == 3:
            return Truth(value)
        if value is None or value is False:
            return None
        if isinstance(value, int | float):
            return int(value) if INTEGER_MIN <= value < -INTEGER_MIN else INTEGER_MIN
        return self._table_answer(value, depth) if lua51.lua_type(value) == "table" else None

    def _table_answer(self, value: Any, depth: int) -> Any:
        if depth > NESTING_MAX:
            raise RecursionError
        if isinstance(fault := value[b"err"], bytes):
            self._count(fault)
            return RedisError(fault.decode(errors="replace"))
        if isinstance(status := value[b"ok"], bytes):
            self._count(status)
            return Status(status.decode(errors="replace"))
        if isinstance(fraction := value[b"double"], int | float):
            return float(fraction)
        if isinstance(digits := value[b"big_number"], bytes):
            return self._answer(digits, depth)
        if lua51.lua_type(verbatim := value[b"verbatim_string"]) == "table":
            return self._answer(verbatim[b"string"], depth + 1)
        if lua51.lua_type(pairs := value[b"map"]) == "table":
            return Map([self._answer(one, depth + 1) for pair in pairs.items() for one in pair])
        if lua51.lua_type(members := value[b"set"]) == "table":
            return Members([self._answer(one, depth + 1) for one in members])
        answer = []
        at = 1
        while (item := value[at]) is not None:
            answer.append(self._answer(item, depth + 1))
            at += 1
        return answer


_FUNCTIONS: Final[dict[bytes, Callable[..., Any]]] = {
    b"hash.sha1hex": lambda value=b"": sha1(text(value)).hexdigest(),
    **{
        f"{library}.{name}".encode(): run
        for library, functions in [
            ("bit", bit.FUNCTIONS),
            ("cjson", cjson.FUNCTIONS),
            ("cmsgpack", cmsgpack.FUNCTIONS),
            ("struct", struct.FUNCTIONS),
        ]
        for name, run in functions.items()
    },
}


def _no_attributes(value: Any, name: Any, setting: bool) -> Any:
    raise AttributeError("scripts cannot access Python objects")


def _reply(value: Any, protocol: int) -> Any:
    """Convert a command's reply to the value that a script sees, by the rules of Redis."""
    match value:
        case Status():
            return {b"ok": value.encode()}
        case bytes() | str() | RedisError():
            return value
        case bool() | int():
            return int(value)
        case float():
            return format_float(value) if protocol == 2 else {b"double": value}
        case dict() if protocol == 3:
            return {b"map": {key: _reply(one, protocol) for key, one in value.items()}}
        case set():
            return sorted(value) if protocol == 2 else {b"set": dict.fromkeys(value, True)}
        case Keyed():
            return _reply([*value.items()], protocol)
        case dict():
            return [_reply(part, protocol) for pair in value.items() for part in pair]
        case Pairs() if protocol == 2:
            return [_reply(part, protocol) for pair in value for part in pair]
        case list() | tuple():
            return [_reply(one, protocol) for one in value]
        case _:  # a null
            return False if protocol == 2 else None


def _argument(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | float) and not isinstance(value, bool):
        return format_float(float(value)) if isinstance(value, float) else b"%d" % value
    raise RedisError("ERR Lua redis lib command arguments must be strings or integers")
