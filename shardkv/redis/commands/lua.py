"""The sandboxed Lua interpreter for `EVAL`, which can access only the keys of its run.

Each script gets a fresh interpreter, so no state carries over to the next script. Interpreters run
in a separate process (`script_process.py`), because killing the process is the only way to stop a
script that never finishes.
"""

import hashlib
import struct
from collections.abc import Callable, Mapping
from typing import Any, Final

from lupa.lua51 import LuaError, LuaRuntime, lua_type
from msgpack import UnpackException

from shardkv.common.limits import KIB, MIB
from shardkv.redis.commands.arguments import Args, parse_at_least
from shardkv.redis.commands.blocking import WouldBlock
from shardkv.redis.commands.keys import parse_database
from shardkv.redis.commands.lua_arguments import Arguments, Opaque, to_text
from shardkv.redis.commands.lua_libraries import (
    DEPTH_MAX,
    LIBRARIES,
    MSGPACK_DEPTH_MAX,
    NULL,
    BoxedKey,
    Function,
    as_key,
)
from shardkv.redis.commands.sorting import sort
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

# Sets up the globals that scripts can see, which exclude in particular `python`, `io` and `debug`.
PRELUDE: Final = rb"""
local host, libraries, null, version = ...
local byte, match, concat = string.byte, string.match, table.concat
local abs, floor, modf, getinfo = math.abs, math.floor, math.modf, debug.getinfo
local globals = {os = {clock = os.clock}}
for name in ([[_VERSION assert collectgarbage coroutine error gcinfo getmetatable ipairs math
    rawequal select setmetatable string table tonumber tostring type
    xpcall]]):gmatch('%S+') do globals[name] = _G[name] end

local function expected(kind, position, name, found)
    return ("bad argument #%d to '%s' (%s expected, got %s)"):format(position, name, kind, found)
end

-- Lua has no read-only tables, so a script gets an empty proxy in place of each.
local originals = {}
local function refuse() error('Attempt to modify a readonly table', 2) end
local function readonly(original)
    local proxy = setmetatable({}, {__index = original, __newindex = refuse, __metatable = false})
    originals[proxy] = original
    return proxy
end
for name, act in pairs({next = next, pairs = pairs, rawget = rawget, rawset = rawset}) do
    globals[name] = function(given, ...)
        if type(given) ~= 'table' then error(expected('table', 1, name, type(given)), 2) end
        if name == 'rawset' and originals[given] then return refuse() end
        return act(originals[given] or given, ...)
    end
end
local environment = readonly(globals)

function globals.loadstring(text, name)
    if type(text) ~= 'string' or byte(text) == 27 then return nil, 'text expected' end
    if name ~= nil and type(name) ~= 'string' and type(name) ~= 'number' then
        error(expected('string', 2, 'loadstring', type(name)), 2)
    end
    -- The parser does not protect the chunk's name from the garbage collector (CVE-2025-49844).
    -- Strings are interned, so passing exactly the name that it will use keeps that one alive.
    local chunk, failure = loadstring(text, match(name or text, '^%Z*'))
    if chunk then return setfenv(chunk, environment) end
    return nil, failure
end
function globals.load(pieces, name)
    local all = {}
    for piece in pieces do
        if piece == '' then break end
        all[#all + 1] = piece
    end
    return globals.loadstring(concat(all), name)
end

-- Redis replaces the C library's generator with rand48. Its state has two halves of 24 bits, so
-- that every product is exact.
local high, low
local function int32(number) return (number % 2^32 + 2^31) % 2^32 - 2^31 end
local function integer(given, position, name)
    local number = tonumber(given) or error(expected('number', position, name, type(given)), 3)
    return abs(number) < 2^63 and int32(modf(number)) or 0
end
function math.randomseed(seed)
    seed = integer(seed, 1, 'randomseed') % 2^32
    high, low = floor(seed / 2^8), seed % 2^8 * 2^16 + 0x330E
end
function math.random(...)
    local product, count = low * 0xECE66D + 11, select('#', ...)
    high, low = (high * 0xECE66D + low * 0x5DE + floor(product / 2^24)) % 2^24, product % 2^24
    local fraction = (high * 2^7 + floor(low / 2^17)) % (2^31 - 1) / (2^31 - 1)
    if count == 0 then return fraction end
    if count > 2 then error('wrong number of arguments', 2) end
    local first = count == 2 and integer((...), 1, 'random') or 1
    local last = integer(select(count, ...), count, 'random')
    if first > last then
        error("bad argument #" .. count .. " to 'random' (interval is empty)", 2)
    end
    return floor(fraction * int32(last - first + 1)) + first
end

-- Lua 5.1 computes the number of results in a C int, which can overflow (CVE-2025-46817). The
-- built-in function only receives plain numbers that were checked here.
local RESULTS_MAX, INDEX_MAX = 8000, 2^31 - 2
local function index(given, default, position)
    if given == nil then return default end
    local number = tonumber(given)
    if number == nil or number ~= number then
        error(expected('number', position, 'unpack', number and 'nan' or type(given)), 3)
    end
    return (modf(number))
end
function globals.unpack(list, first, last)
    if type(list) ~= 'table' then error(expected('table', 1, 'unpack', type(list)), 2) end
    first, last = index(first, 1, 2), index(last, #list, 3)
    if first > last then return end
    if last - first + 1 >= RESULTS_MAX then error('too many results to unpack', 2) end
    if first < -INDEX_MAX or last > INDEX_MAX then error('index out of range in unpack', 2) end
    if last - first < 2 then return unpack(list, first, last) end
    -- The two extra arguments would otherwise take the stack slots of two results.
    return rawget(list, first), rawget(list, first + 1), unpack(list, first + 2, last)
end

local function caught(is_done, ...)  -- Return a failed command's error text, as Redis 7.0 does.
    local text = not is_done and type((...)) == 'table' and (...).err
    if type(text) == 'string' or type(text) == 'number' then return false, text end
    return is_done, ...
end
function globals.pcall(...) return caught(pcall(...)) end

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
    globals[library] = found
end
local cjson, cmsgpack = globals.cjson, globals.cmsgpack
getmetatable(null).__tostring = function() return 'userdata: (nil)' end
cjson.null, cjson._NAME, cjson._VERSION = null, 'cjson', '2.1.0'
cmsgpack._NAME, cmsgpack._VERSION = 'cmsgpack', 'lua-cmsgpack 0.4.0'

local redis = {LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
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
function redis.error_reply(text, ...)
    if type(text) ~= 'string' or select('#', ...) > 0 then return {err = BAD_REPLY} end
    if byte(text) == 45 then text = text:sub(2) end
    local code, rest = match(text:find(' ') and text or 'ERR ' .. text, '^(.- )[\r\n]*(.-)[\r\n]*$')
    return {err = code .. rest}
end
function redis.status_reply(text, ...)
    if type(text) ~= 'string' or select('#', ...) > 0 then return {err = BAD_REPLY} end
    return {ok = text}
end
local function demand(is_true, text) if not is_true then error({err = 'ERR ' .. text}) end end
function redis.sha1hex(...)
    demand(select('#', ...) == 1, 'wrong number of arguments')
    return checked(invoke(host.sha1hex, ...))
end
function redis.setresp(...)
    demand(select('#', ...) == 1, 'redis.setresp() requires one argument.')
    local version = modf(tonumber((...)) or 0)
    demand(version == 2 or version == 3, 'RESP version must be 2 or 3.')
    invoke(host.setresp, version)
end
function redis.log(level, ...)
    demand(select('#', ...) > 0, 'redis.log() requires two arguments or more.')
    demand(tonumber(level), 'First argument must be a number (log level).')
    demand(tonumber(level) > -1 and tonumber(level) < 4, 'Invalid debug level.')
end
function redis.replicate_commands() return true end
function redis.set_repl(to)
    to = tonumber(to)
    demand(to and to > -1 and to < 4,
        'Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.')
end
function redis.debug() end
function redis.breakpoint() return false end
globals.redis = redis

for name, value in pairs(globals) do
    if type(value) == 'table' then globals[name] = readonly(value) end
end
getmetatable('').__metatable = readonly({__index = globals.string})
globals._G = environment
setmetatable(globals, {__index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end})
return function(script, keys, arguments, seed)
    math.randomseed(seed)
    globals.KEYS, globals.ARGV = keys, arguments
    local line
    local is_done, found = xpcall(setfenv(script, environment), function(failure)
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


type CommandLookup = Callable[[str, int], tuple[Callable[[Rows, Args], Reply], bool]]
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
        self._type_of = lua.eval(b"type")
        self._null = lua.eval(b"newproxy(true)")
        host = {
            b"call": self._guarded(self._call),
            b"sha1hex": self._guarded(lambda text: _sha1(to_text(text) or b"")),
            b"setresp": self._guarded(self._set_protocol),
        }
        libraries = {
            library.encode(): lua.table_from(
                {
                    name.encode(): self._guarded(self._with_conversion(library, name, f))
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
            head, newline, rest = text.partition(b"\n")
            if not newline:
                raise ErrorReply("ERR Invalid script shebang")
            engine, *flags = head[2:].split() or [b""]
            if engine != b"lua":
                raise ErrorReply(f"ERR Unexpected engine in script shebang: #!{_to_text(engine)}")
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

    def _with_conversion(self, library: str, name: str, function: Function) -> Callable[..., Any]:
        """Wrap a library function so that it converts its arguments and results for Lua."""
        nil_at = MSGPACK_DEPTH_MAX if library == "cmsgpack" else None

        def wrapper(*args: Any) -> Any:
            found = function(Arguments(name, [self._lua_to_plain(arg, nil_at) for arg in args]))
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
            return self._reply_to_lua(sort(rows, args, may_store=writes, in_script=True))
        try:
            return self._reply_to_lua(command(rows, args))
        except WouldBlock as wait:
            return self._reply_to_lua(wait.empty)

    def _set_protocol(self, version: int) -> None:
        self._protocol = version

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

    def _lua_to_plain(self, value: Any, nil_at: int | None, depth: int = 0) -> Any:
        """Convert a Lua value for the libraries. Tables at the depth `nil_at` become nil."""
        kind = lua_type(value)
        if kind is None:
            return value
        if kind != "table":
            is_null = self._is_same(value, self._null)
            return NULL if is_null else Opaque(self._type_of(value).decode())
        if depth == nil_at:
            return None
        if depth == DEPTH_MAX:
            raise ValueError(f"Cannot serialise, excessive nesting ({depth + 1})")
        convert = self._lua_to_plain
        return {
            as_key(convert(key, nil_at, depth + 1)): convert(each, nil_at, depth + 1)
            for key, each in value.items()
        }

    def _plain_to_lua(self, value: Any) -> Any:
        if value is NULL:
            return self._null
        if isinstance(value, BoxedKey):
            return self._plain_to_lua(value.value)
        if not isinstance(value, dict):
            return value
        table = self._lua.table()
        for key, each in value.items():
            table[self._plain_to_lua(key)] = self._plain_to_lua(each)
        return table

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
            return ErrorReply(_to_text(found[b"err"].partition(b"\0")[0]))
        if isinstance(found.get(b"ok"), bytes):
            status = found[b"ok"].partition(b"\0")[0]
            return SimpleString(status.replace(b"\r", b" ").replace(b"\n", b" "))
        if isinstance(found.get(b"double"), int | float):
            return float(found[b"double"])
        if isinstance(digits := found.get(b"big_number"), bytes):
            return Encoded(encode(digits), b"(%b\r\n" % b" ".join(digits.splitlines()))
        if lua_type(found.get(b"verbatim_string")) == "table":
            fields = dict(found[b"verbatim_string"].items())
            kind, text = fields.get(b"format"), fields.get(b"string")
            if isinstance(kind, bytes) and isinstance(text, bytes):
                return Encoded(encode(text), b"=" + encode(b"%-3.3b:%b" % (kind, text))[1:])
        if lua_type(found.get(b"map")) == "table":
            items = found[b"map"].items()
            to_reply = self._lua_to_reply
            return Map([(to_reply(k, depth + 1), to_reply(v, depth + 1)) for k, v in items])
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
