"""The sandboxed Lua interpreter for `EVAL`, which can access only the keys of its run.

Each script gets a fresh interpreter, so no state carries over to the next script. Interpreters run
in a separate process (`script_process.py`), because killing the process is the only way to stop a
script that never finishes.
"""

import hashlib
import struct
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

from lupa.lua51 import LuaError, LuaRuntime, lua_type
from msgpack import UnpackException

from shardkv.limits import KIB, MIB
from shardkv.redis.commands.arguments import Args, parse_at_least
from shardkv.redis.commands.blocking import WouldBlock
from shardkv.redis.commands.keys import parse_database
from shardkv.redis.commands.lua_arguments import Arguments, to_number, to_text
from shardkv.redis.commands.lua_libraries import LIBRARIES, NULL, BooleanKey, Function
from shardkv.redis.commands.sorting import sort_in_script
from shardkv.redis.data.replies import (
    OK,
    Encoded,
    ErrorReply,
    Map,
    NamedPairs,
    NullArray,
    Pairs,
    Reply,
    SetReply,
    SimpleString,
    encode,
    format_float,
)
from shardkv.redis.data.rows import RowNotLoaded, Rows

MEMORY_BYTES_MAX: Final = 64 * MIB
CACHED_SCRIPTS_MAX: Final = 128
CACHED_SCRIPT_BYTES_MAX: Final = 128 * KIB
DEPTH_MAX: Final = 100
"""Maximum nesting depth of a table that is passed out of the interpreter."""
RESULTS_MAX: Final = 7_900
"""Maximum number of values that a library function returns. Lua's C stack has 8,000 slots."""
PRECOMPILED: Final = b"\x1b"
"""First byte of Lua bytecode, which is rejected because the interpreter does not verify it."""
KNOWN: Final = b"+"
"""Replaces the hash of a cached script in the arguments of `SCRIPT EXISTS`."""
VERSION: Final = "7.0.15"
FLAGS: Final = frozenset(
    {b"", b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"}
)
LIBRARY_ERRORS: Final = (
    ValueError, TypeError, AttributeError, OverflowError, RecursionError, MemoryError, struct.error,
    UnpackException,
)  # fmt: skip

# Sets up the globals that scripts can see, and removes everything else, in particular `python`,
# `io`, `os` and `debug`.
PRELUDE: Final = rb"""
local host, libraries, null, version = ...
local error, type, select, byte, concat = error, type, select, string.byte, table.concat
local loadstring_, getinfo, clock = loadstring, debug.getinfo, os.clock
local match, tonumber, modf, unpack_ = string.match, tonumber, math.modf, unpack
local pcall_, xpcall, rawget = pcall, xpcall, rawget
local seen = {}
for name in ([[_G _VERSION assert collectgarbage coroutine error getmetatable ipairs math next pairs
    pcall rawequal rawget rawset select setmetatable string table tonumber tostring type unpack
    xpcall]]):gmatch('%S+') do seen[name] = true end
for name in pairs(_G) do if not seen[name] then _G[name] = nil end end
string.dump = nil
package = nil

function loadstring(text, name)
    if type(text) ~= 'string' or byte(text) == 27 then return nil, 'text expected' end
    if name ~= nil and type(name) ~= 'string' and type(name) ~= 'number' then
        error("bad argument #2 to 'loadstring' (string expected, got " .. type(name) .. ")", 2)
    end
    -- The parser does not protect the chunk's name from the garbage collector (CVE-2025-49844).
    -- Strings are interned, so passing exactly the name that it will use keeps that one alive.
    return loadstring_(text, match(name or text, '^%Z*'))
end
function load(pieces, name)
    local all = {}
    for piece in pieces do
        if piece == '' then break end
        all[#all + 1] = piece
    end
    return loadstring(concat(all), name)
end
os = {clock = clock}

-- Lua 5.1 computes the number of results in a C int, which can overflow (CVE-2025-46817). The
-- built-in function only receives plain numbers that were checked here.
local RESULTS_MAX, INDEX_MAX = 8000, 2^31 - 2
local function index(given, default, position)
    if given == nil then return default end
    local number = tonumber(given)
    if number == nil or number ~= number then
        error("bad argument #" .. position .. " to 'unpack' (number expected, got "
            .. (number and 'nan' or type(given)) .. ")", 3)
    end
    return (modf(number))
end
function unpack(list, first, last)
    if type(list) ~= 'table' then
        error("bad argument #1 to 'unpack' (table expected, got " .. type(list) .. ")", 2)
    end
    first, last = index(first, 1, 2), index(last, #list, 3)
    if first > last then return end
    if last - first + 1 >= RESULTS_MAX then error('too many results to unpack', 2) end
    if first < -INDEX_MAX or last > INDEX_MAX then error('index out of range in unpack', 2) end
    if last - first < 2 then return unpack_(list, first, last) end
    -- The two extra arguments would otherwise take the stack slots of two results.
    return rawget(list, first), rawget(list, first + 1), unpack_(list, first + 2, last)
end

local function caught(is_done, ...)  -- Return a failed command's error text, as Redis 7.0 does.
    local text = not is_done and type((...)) == 'table' and rawget((...), 'err')
    if text then return false, text end
    return is_done, ...
end
function pcall(...) return caught(pcall_(...)) end

-- Calls a Python function. Many arguments would fill the C stack, so they are passed in a table.
local function invoke(act, ...)
    local count = select('#', ...)
    if count > 1000 then return act(count, {...}) end
    return act(nil, ...)
end
local function checked(is_done, ...)
    if is_done then return ... end
    error((...), 3)
end
for library, functions in pairs(libraries) do
    local found = {}
    for name, act in pairs(functions) do
        found[name] = function(...) return checked(invoke(act, ...)) end
    end
    _G[library] = found
end
cjson.null = null

redis = {LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_SLAVE = 1, REPL_REPLICA = 1, REPL_AOF = 2, REPL_ALL = 3,
    REDIS_VERSION = version, REDIS_VERSION_NUM = 0x07000f}
local call = host.call
function redis.pcall(...)
    local is_done, found = invoke(call, ...)
    if is_done then return found end
    return {err = found}
end
function redis.call(...)
    local is_done, found = invoke(call, ...)
    if is_done then return found end
    error({err = found}, 0)
end
local BAD_REPLY = 'ERR wrong number or type of arguments'
function redis.error_reply(text)
    if type(text) ~= 'string' then return {err = BAD_REPLY} end
    if byte(text) == 45 then text = text:sub(2) end
    return {err = text:find(' ') and text or 'ERR ' .. text}
end
function redis.status_reply(text)
    if type(text) ~= 'string' then return {err = BAD_REPLY} end
    return {ok = text}
end
local sha1hex, setresp = host.sha1hex, host.setresp
function redis.sha1hex(...)
    if select('#', ...) ~= 1 then error('wrong number of arguments', 2) end
    return checked(invoke(sha1hex, ...))
end
function redis.setresp(version) return checked(invoke(setresp, version)) end
function redis.log(level, text)
    if text == nil then error('redis.log() requires two arguments or more.', 2) end
    level = tonumber(level)
    if not level or level < 0 or level > 3 then error('Invalid debug level.', 2) end
end
function redis.replicate_commands() return true end
function redis.set_repl(to)
    to = tonumber(to)
    if not to or to < 0 or to > 3 then error('Invalid replication flags.', 2) end
end
function redis.debug() end
function redis.breakpoint() return false end

setmetatable(_G, {
    __index = function(_, name)
        if name == 'debug' then return nil end  -- lupa looks this up and must not get an error.
        error("Script attempted to access nonexistent global variable '"
            .. tostring(name) .. "'", 2)
    end,
    __newindex = function() error('Attempt to modify a readonly table', 2) end,
    __metatable = false,
})
local rawset, _G = rawset, _G
return function(script, keys, arguments, seed)
    math.randomseed(seed)
    rawset(_G, 'KEYS', keys)
    rawset(_G, 'ARGV', arguments)
    local line
    local is_done, found = xpcall(script, function(failure)
        for level = 2, 20 do  -- A tail call leaves no frame, so the line may remain unknown.
            local place = getinfo(level, 'Sl')
            if not place then break end
            if place.source == '@user_script' then line = place.currentline break end
        end
        return failure
    end)
    return is_done, found, line
end
"""


CommandLookup: TypeAlias = Callable[[str, int], tuple[Callable[[Rows, Args], Reply], bool]]
"""Maps a command's name and word count to its implementation and whether it writes.

It raises `ErrorReply` if scripts cannot call the command.
"""


def eval_script(rows: Rows, args: Args, find: CommandLookup, *, may_write: bool) -> Reply:
    """Run a script and return its reply.

    Args:
        args: The script's source, the number of keys, the keys and the script's arguments.
    """
    return _new_interpreter().run(rows, args, find, may_write)


_ready: Final[list["Interpreter"]] = []
_bytecode: Final[dict[tuple[bytes, bytes], bytes]] = {}
"""The compiler's output by chunk name and source, oldest first. No client can supply bytecode."""


def prewarm_interpreter() -> None:
    """Create the next script's interpreter in advance, which takes longer than most scripts."""
    if not _ready:
        _ready.append(Interpreter())


def _new_interpreter() -> "Interpreter":
    return _ready.pop() if _ready else Interpreter()


class Interpreter:
    """A Lua interpreter for a single run of one script."""

    def __init__(self) -> None:
        self._rows: Rows | None = None
        self._find: CommandLookup | None = None
        self._may_write = False
        self._protocol = 2
        lua = self._lua = LuaRuntime(
            encoding=None,
            source_encoding=None,
            attribute_filter=_deny_attribute,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            max_memory=MEMORY_BYTES_MAX,
        )
        self._dump = lua.eval(b"string.dump")
        self._is_same = lua.eval(b"rawequal")
        self._text_of = lua.eval(b"tostring")
        self._null = lua.eval(b"newproxy()")
        host = {
            b"call": self._guarded(self._call),
            b"sha1hex": self._guarded(lambda text: _sha1(to_text(text) or b"")),
            b"setresp": self._guarded(self._set_protocol),
        }
        libraries = {
            library.encode(): lua.table_from(
                {
                    name.encode(): self._guarded(self._with_conversion(name, f))
                    for name, f in functions.items()
                }
            )
            for library, functions in LIBRARIES.items()
        }
        self._run = self._load(PRELUDE, b"=prelude")(
            lua.table_from(host), lua.table_from(libraries), self._null, VERSION.encode()
        )

    def run(self, rows: Rows, args: Args, find: CommandLookup, may_write: bool) -> Reply:
        """See `eval_script`."""
        text, *words = args
        count = parse_at_least(words[0], 0, "ERR Number of keys can't be negative")
        if count > len(words) - 1:
            raise ErrorReply("ERR Number of keys can't be greater than number of args")
        keys, rest = words[1 : count + 1], words[count + 1 :]
        self._rows = rows
        self._find = find
        self._may_write = may_write
        tables = self._lua.table_from(keys), self._lua.table_from(rest)
        script = self.compile_script(text)
        succeeded, found, line = self._run(script, *tables, rows.rng.getrandbits(31))
        if rows.missing:  # The script may have caught the error.
            raise RowNotLoaded
        if succeeded:
            return self._lua_to_reply(found)
        raise self._error_reply(found, text, line)

    def compile_script(self, text: bytes) -> Any:
        """Compile a script. Raise `ErrorReply` if it is invalid."""
        if text[:2] == b"#!":
            head, _, rest = text.partition(b"\n")
            engine, *flags = head[2:].split() or [b""]
            if engine != b"lua":
                raise ErrorReply(f"ERR Could not find scripting engine '{_to_text(engine)}'")
            for flag in flags:
                self._apply_shebang_flag(flag)
            text = b"\n" + rest
        if text[:1] == PRECOMPILED:
            raise ErrorReply("ERR Error compiling script: text expected")
        try:
            return self._load(text, b"@user_script")
        except LuaError as error:
            message = error.args[0] if error.args else b""
            shown = _to_text(message) if isinstance(message, bytes) else str(message)
            raise ErrorReply(f"ERR Error compiling script (new function): {shown}") from None

    def _load(self, text: bytes, name: bytes) -> Any:
        """Return the function for a source text, which is compiled only on its first use."""
        code = _bytecode.get((name, text))
        if code is not None:
            return self._lua.compile(code, name=name, mode=b"b")
        function = self._lua.compile(text, name=name)
        if len(text) <= CACHED_SCRIPT_BYTES_MAX:
            if len(_bytecode) >= CACHED_SCRIPTS_MAX:
                del _bytecode[next(iter(_bytecode))]
            _bytecode[name, text] = self._dump(function)
        return function

    def _apply_shebang_flag(self, flag: bytes) -> None:
        name, _, flags = flag.partition(b"=")
        if name != b"flags":
            raise ErrorReply(f"ERR Unknown lua shebang option: {_to_text(flag)}")
        if unknown := set(flags.split(b",")) - FLAGS:
            raise ErrorReply(f"ERR Unexpected flag in script shebang: {_to_text(min(unknown))}")
        if b"no-writes" in flags.split(b","):
            self._may_write = False

    # Calls from scripts

    def _guarded(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function so that it returns a success flag to Lua instead of raising.

        An exception must not reach Lua, because it would expose a Python object to the script.
        """

        def wrapper(count: int | None, *args: Any) -> tuple[Any, ...]:
            try:
                if count is not None:  # See `invoke` in the prelude.
                    args = tuple([args[0][at] for at in range(1, count + 1)])
                found = function(*args)
            except ErrorReply as error:
                return False, error.text.encode("utf-8", "surrogateescape")
            except RowNotLoaded:
                return False, b"ERR key has not been loaded yet"
            except LIBRARY_ERRORS as error:
                return False, str(error).encode("utf-8", "surrogateescape")
            return (True, *found) if isinstance(found, tuple) else (True, found)

        return wrapper

    def _with_conversion(self, name: str, function: Function) -> Callable[..., Any]:
        """Wrap a library function so that it converts its arguments and results for Lua."""

        def wrapper(*args: Any) -> Any:
            found = function(Arguments(name, [self._lua_to_plain(arg) for arg in args]))
            if isinstance(found, tuple):
                if len(found) > RESULTS_MAX:
                    raise ValueError("stack overflow (too many results)")
                return tuple([self._plain_to_lua(each) for each in found])
            return self._plain_to_lua(found)

        return wrapper

    def _call(self, *words: Any) -> Any:
        if not words:
            raise ErrorReply("ERR Please specify at least one argument for this redis lib call")
        rows, find = self._rows, self._find
        assert rows is not None and find is not None, "a script must be running"
        if rows.missing:
            raise RowNotLoaded
        name, *args = [_to_argument(word) for word in words]
        command_name = _to_text(name).lower()
        if command_name in KEYLESS_COMMANDS:
            if len(args) != ARGUMENT_COUNTS.get(command_name, len(args)):
                raise ErrorReply("ERR Wrong number of args calling Redis command from script")
            return self._reply_to_lua(KEYLESS_COMMANDS[command_name](rows, args))
        command, writes = find(command_name, len(words))
        if writes and not self._may_write:
            raise ErrorReply("ERR Write commands are not allowed from read-only scripts.")
        if command_name in ("sort", "sort_ro"):
            return self._reply_to_lua(sort_in_script(rows, args, may_store=writes))
        try:
            return self._reply_to_lua(command(rows, args))
        except WouldBlock as wait:
            return self._reply_to_lua(wait.empty)

    def _set_protocol(self, version: Any) -> None:
        chosen = to_number(version)
        if chosen not in (2, 3):
            raise ValueError("RESP version must be 2 or 3.")
        self._protocol = 2 if chosen == 2 else 3

    # Conversion between Python and Lua

    def _reply_to_lua(self, reply: Reply) -> Any:
        """Convert a command's reply to a Lua value."""
        match reply:
            case None | NullArray():
                return None if self._protocol == 3 else False
            case bool():
                return reply if self._protocol == 3 else int(reply)
            case float():
                if self._protocol == 3:
                    return self._lua.table_from({b"double": reply})
                return format_float(reply)
            case SimpleString():
                return self._lua.table_from({b"ok": reply.text})
            case ErrorReply():
                return self._lua.table_from({b"err": reply.text.encode("utf-8", "replace")})
            case dict() | NamedPairs() | Pairs() | SetReply() if self._protocol == 3:
                return self._to_lua_resp3(reply)
            case dict():
                return self._list_to_lua([each for pair in reply.items() for each in pair])
            case Pairs():
                return self._list_to_lua([each for pair in reply for each in pair])
            case list() | tuple():
                return self._list_to_lua(reply)
        return reply

    def _list_to_lua(self, items: Any) -> Any:
        return self._lua.table_from([self._reply_to_lua(each) for each in items])

    def _to_lua_resp3(self, reply: Any) -> Any:
        if isinstance(reply, Pairs):
            return self._list_to_lua([list(pair) for pair in reply])
        if isinstance(reply, SetReply):
            name, found = b"set", dict.fromkeys(reply, True)
        else:
            name = b"map"
            found = {key: self._reply_to_lua(each) for key, each in dict(reply).items()}
        return self._lua.table_from({name: self._lua.table_from(found)})

    def _lua_to_plain(self, value: Any, depth: int = 0) -> Any:
        """Convert a Lua value to a plain Python value for the libraries."""
        kind = lua_type(value)
        if kind is None:
            return value
        if kind == "userdata" and self._is_same(value, self._null):
            return NULL
        if kind != "table":
            raise ValueError(f"Cannot serialise {kind}: type not supported")
        if depth == DEPTH_MAX:
            raise ValueError(f"Cannot serialise, excessive depth ({depth + 1})")
        return {
            BooleanKey(key) if isinstance(key, bool) else key: self._lua_to_plain(each, depth + 1)
            for key, each in value.items()
        }

    def _plain_to_lua(self, value: Any) -> Any:
        if value is NULL:
            return self._null
        if isinstance(value, dict):
            return self._lua.table_from(
                {key: self._plain_to_lua(each) for key, each in value.items()}
            )
        return value

    def _lua_to_reply(self, value: Any, depth: int = 0) -> Reply:
        """Convert a script's return value to a reply."""
        if isinstance(value, bool) and self._protocol == 3:
            return value
        if value is None or value is False:
            return None
        if isinstance(value, int | float):
            return int(value) if abs(value) < 2**63 else -(2**63)
        if isinstance(value, bytes):
            return value
        if lua_type(value) != "table":
            return None
        if depth == DEPTH_MAX:
            raise ErrorReply("ERR reached lua stack limit")
        # Python would confuse the key `true` with 1.
        found = {key: each for key, each in value.items() if key is not True}
        if isinstance(found.get(b"err"), bytes):
            return ErrorReply(_to_text(found[b"err"]))
        if isinstance(found.get(b"ok"), bytes):
            return SimpleString(found[b"ok"].replace(b"\r", b" ").replace(b"\n", b" "))
        if isinstance(found.get(b"double"), int | float):
            return float(found[b"double"])
        if lua_type(found.get(b"map")) == "table":
            items = found[b"map"].items()
            to_reply = self._lua_to_reply
            return Map([(to_reply(k, depth + 1), to_reply(v, depth + 1)) for k, v in items])
        if isinstance(digits := found.get(b"big_number"), bytes):
            return Encoded(encode(digits), b"(%b\r\n" % b" ".join(digits.splitlines()))
        if lua_type(found.get(b"verbatim_string")) == "table":
            fields = dict(found[b"verbatim_string"].items())
            kind, text = fields.get(b"format"), fields.get(b"string")
            if isinstance(kind, bytes) and isinstance(text, bytes):
                return Encoded(encode(text), b"=" + encode(b"%-3.3b:%b" % (kind, text))[1:])
        if lua_type(found.get(b"set")) == "table":
            return SetReply([self._lua_to_reply(key, depth + 1) for key in found[b"set"]])
        items = []
        while (each := found.get(len(items) + 1)) is not None:  # Stop at the first nil.
            items.append(self._lua_to_reply(each, depth + 1))
        return items

    def _error_reply(self, error: Any, script: bytes, line: int | None) -> ErrorReply:
        """Return the error reply for a script that failed."""
        sha = _sha1(script).decode()
        location = f", on @user_script:{line}" if line else ""
        text: Any = error
        if lua_type(error) == "table":
            text = dict(error.items()).get(b"err")
            if not isinstance(text, bytes):
                text = b"ERR unknown error"
        else:
            text = b"ERR " + (text if isinstance(text, bytes) else self._text_of(text))
        return ErrorReply(f"{_to_text(text)} script: {sha}{location}.")


def _time(rows: Rows, args: Args) -> Reply:
    seconds, micros = divmod(int(rows.now * 1_000_000), 1_000_000)
    return [b"%d" % seconds, b"%d" % micros]


def _select(rows: Rows, args: Args) -> Reply:
    """Select a database until the script ends. The next command uses its connection's again."""
    rows.db = parse_database(args[0])
    return OK


def _ping(rows: Rows, args: Args) -> Reply:
    if len(args) > 1:
        raise ErrorReply("ERR wrong number of arguments for 'ping' command")
    return args[0] if args else SimpleString(b"PONG")


ARGUMENT_COUNTS: Final = {"echo": 1, "select": 1, "time": 0}
KEYLESS_COMMANDS: Final[Mapping[str, Callable[[Rows, Args], Reply]]] = {
    "echo": lambda rows, args: args[0],
    "ping": _ping,
    "select": _select,
    "time": _time,
}
"""Commands that scripts may call although they do not operate on specific keys."""


def _deny_attribute(of: object, name: object, is_setting: bool) -> object:
    """Deny all attribute access, so that scripts cannot reach anything through Python objects."""
    raise AttributeError("not available")


def _to_argument(value: Any) -> bytes:
    """Convert a Lua value to a command argument."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | float) and not isinstance(value, bool):
        return format_float(value)
    raise ErrorReply("ERR Lua redis lib command arguments must be strings or integers")


def _sha1(text: bytes) -> bytes:
    return hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()


def _to_text(text: bytes) -> str:
    return text.decode("utf-8", "surrogateescape")


def script(rows: Rows, args: Args) -> Reply:
    """Handle `SCRIPT`. The script cache (`scripts.py`) has already resolved the hashes."""
    word, *words = args
    match word.upper(), len(words):
        case b"LOAD", 1:
            _new_interpreter().compile_script(words[0])
            return _sha1(words[0])
        case b"EXISTS", count if count:
            return [int(text == KNOWN) for text in words]
        case b"FLUSH", 0 | 1 if not words or words[0].upper() in (b"SYNC", b"ASYNC"):
            return OK
        case b"KILL", 0:
            raise ErrorReply("NOTBUSY No scripts in execution right now.")
        case b"HELP", 0:
            return [SimpleString(b"SCRIPT (EXISTS | FLUSH | KILL | LOAD) ...")]
    raise ErrorReply(
        f"ERR unknown subcommand or wrong number of arguments for '{_to_text(word)}'. "
        "Try SCRIPT HELP."
    )
