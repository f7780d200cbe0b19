"""Generate a call of every public method, property and operator of a client's objects.

Methods are found by introspection and their arguments by parameter name, so a new method needs no
entry here unless it has a new kind of required parameter.
"""

import inspect
import io
from collections.abc import Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from typing import NamedTuple

import shardkv
from shardkv import Add, AtLeast, Delete, Put
from tests.support.both_clients import (
    TTL_UNIT,
    Stored,
    callback,
    done,
    dump,
    entered,
    is_blocking,
    locked,
    write_file,
)

SUBJECTS = (
    *("store", "view", "query", "files", "reader", "writer", "cache", "lease"),
    *("held", "held.files"),
)
PROTOCOL = """
    __init__ __new__ __del__ __init_subclass__ __subclasshook__ __class_getitem__ __getattr__
    __getattribute__ __dir__ __sizeof__ __copy__ __deepcopy__ __reduce__ __reduce_ex__ __getstate__
    __enter__ __exit__ __aenter__ __aexit__ __await__ __annotate_func__
""".split()  # noqa: SIM905
"""Special methods that manage an object, as opposed to operators on its data."""
OMITTED = {
    # These end the object. A lease must delete its keys then, whatever the scope.
    *("store.close", "store.aclose", "lease.close", "reader.detach"),
    *("reader.mode", "reader.name"),  # `io` forwards these to a raw stream that may lack them.
    "view.within",  # It needs a transaction, and has tests of its own.
    # The asyncio classes have these for other parts of the client. They are not in the manual.
    *("cache.cached", "cache.read", "cache.name_of", "writer.set_idempotency_key"),
    *("files.names", "files.recorded_upload"),
    *("held.lose", "held.interrupts", "held.ends", "held.fenced"),
}
RECORD = {"color": "red", "size": 9}


async def fill(kv):
    """Write the data that the generated calls work on."""
    await done(kv.put_many({"d/plain": "text", "d/number": "5"}))
    await done(kv.put("d/expiring", "7", ttl=TTL_UNIT))
    await done(kv.put("{d/expiring}/copy/" + "0" * 16, "sibling"))
    await write_file(kv, "d/file", b"one\ntwo\n")
    view = kv.view("v/")
    await done(view.create_index("color"))
    await done(view.put("plain", {"color": "red", "size": 1}))
    await done(view.put("expiring", {"color": "red", "size": 2}, ttl=TTL_UNIT))


async def full_dump(kv):
    """Return all keys, and the indexes with their entries."""
    state, view = await dump(kv), kv.view("v/")
    for index in await done(view.indexes()):
        entries = None
        if tuple(index.fields) == ("color",):
            entries = await done(view.where(color="red").keys())
        state["index", *index.fields] = Stored((index.unique, entries), None, 0)
    return state


@asynccontextmanager
async def subject_of(kv, name):
    """Yield a new object of the given kind."""
    async with AsyncExitStack() as stack:

        async def enter(manager):
            return await stack.enter_async_context(entered(manager))

        match name:
            case "store":
                yield kv
            case "view":
                yield kv.view("v/")
            case "query":
                yield kv.view("v/").where(color="red")
            case "files":
                yield kv.files
            case "reader":
                yield await enter(kv.files.open("d/file"))
            case "writer":
                opening = kv.files.open("d/file", "wb")
                writer = opening if is_blocking(kv) else await opening
                await done(writer.write(b"unfinished"))
                yield writer
                await done(writer.discard())
            case "cache":
                cache = await enter(kv.cache("d/"))
                await done(cache.get("d/expiring"))
                yield cache
            case "lease":
                lease = await enter(kv.lease(2 * TTL_UNIT))
                await done(lease.put("d/expiring", "leased"))
                yield lease
            case "held" | "held.files":
                held = await enter(locked(kv, "subject"))
                yield held if name == "held" else held.files


class Call(NamedTuple):
    """A member of a subject, with the key that it gets and at most one optional argument."""

    subject: str
    member: str
    key: str = "expiring"
    option: tuple[str, object] | None = None

    @property
    def name(self):
        return f"{self.subject.rpartition('.')[2]}.{self.member}"

    def __str__(self):
        option = "" if self.option is None else ", {}={!r}".format(*self.option)
        return f"{self.subject}.{self.member}({self.key}{option})"


OPTIONS = {
    "ttl": [3 * TTL_UNIT],
    "session": ["new"],
    "idempotency_key": ["new"],
    "consistency": ["one", "all", "stale"],
    "delimiter": ["/"],
    "mode": ["wb"],
    "values": [True],
    "existing": [True],
    "if_absent": [True],
}
"""The optional arguments that may send a call along another path."""
_unique = count()


def parameters_of(target, member):
    """Return the parameters of a method, or None for a property."""
    if not callable(getattr(type(target), member)):
        return None
    try:
        return inspect.signature(getattr(target, member)).parameters
    except ValueError:  # Some built-in methods of `io` have no signature.
        return {}


def members_of(target):
    for member in dir(target):
        found = getattr(type(target), member, None)
        if member.startswith("__"):
            is_own = callable(found) and found is not getattr(object, member, None)
            if is_own and member not in (*PROTOCOL, "__class__", "__orig_class__"):
                yield member
        elif not member.startswith("_") and found is not None:
            yield member


def calls_of(subject, target):
    """Yield the calls for every member of an object."""
    for member in members_of(target):
        call = Call(subject, member)
        if call.name in OMITTED:
            continue
        parameters = parameters_of(target, member) or {}
        if "key" in parameters and subject.endswith("files"):
            call = call._replace(key="file")
        yield call
        if parameters.keys() & {"key", "keys"} and member != "watch":
            yield call._replace(key="absent")
            if subject == "store":
                yield call._replace(key="file")
        if member.endswith("_index"):
            yield call._replace(key="absent")
        for name, parameter in parameters.items():
            if parameter.default is not parameter.empty:
                for value in OPTIONS.get(name, ()):
                    is_write = "max_age" not in parameters
                    if name != "consistency" or is_write == (value != "stale"):
                        yield call._replace(option=(name, value))


async def arguments_for(kv, call, directory):
    """Return a value for each known parameter name."""
    is_view = call.subject == "view"
    key = call.key if is_view else f"d/{call.key}"
    value = RECORD if is_view else "8"

    async def function(argument):
        if call.subject == "query":
            return RECORD | {"color": "green"}  # A claimed record must no longer match.
        if call.subject == "view":
            return RECORD
        argument[key] = (await done(argument.get("d/plain")) or b"") + b"!"
        return None

    path = directory / f"{next(_unique)}.{'csv' if 'import' in call.member else 'shardkv'}"
    if "import" in call.member:
        path.write_text(f"{'id' if is_view else 'key'},value\nimported,1\nother,2\n")
    known = {
        "key": key,
        "keys": [key],
        "value": value,
        "values": {key: value},
        "default": value,
        "prefix": "" if is_view else "d/",
        "ttl": 2 * TTL_UNIT,
        "name": "another",
        "operations": [Put(key, "8"), Delete("d/plain")],
        "path": path,
        "checks": [AtLeast("d/number", 1)],
        "writes": [Add("d/number", 1)],
        "function": callback(kv, function),
        "other": {key: value},
        "fields": "size" if call.key == "absent" else "color",
        "conditions": {"color": "red"},
        "data": b"more",
        "b": bytearray(2),
        "buffer": bytearray(2),
        "lines": [b"more"],
        "field": "color",
        "offset": 1,
        "target": 1,
        "size": 2,
        "start": "d/",
        "end": "d0",
    }
    if call.member == "renew":
        known["keys"] = {key: (await done(kv.get_row("d/expiring"))).version}
    if call.member == "merge":
        known["copies"] = await done(kv.copies(key))
    if call.member in ("export_file", "view"):
        known["prefix"] = "v/"  # These cannot handle the file and the sibling.
    if call.member == "snapshot":
        del known["prefix"]
    return known


ALWAYS_PASSED = ("prefix", "writes", "keys", "other")
"""Optional parameters without which a call would do nothing, or would meet the claims of locks."""


async def prepare(kv, target, call, directory):
    """Build the arguments, and return a coroutine function that makes the call."""
    parameters = parameters_of(target, call.member)
    known = await arguments_for(kv, call, directory)
    positional, named = [], {}
    for name, parameter in (parameters or {}).items():
        if parameter.kind is parameter.VAR_KEYWORD:
            named |= known.get(name, {})
        elif parameter.default is parameter.empty or name in known.keys() & ALWAYS_PASSED:
            assert name in known, (
                f"cannot generate the parameter {name!r} of {call.name}; add it to `arguments_for`"
            )
            if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.VAR_POSITIONAL):
                positional.append(known[name])
            else:
                named[name] = known[name]
    if call.option is not None:
        name, value = call.option
        new = {"session": kv.session(), "idempotency_key": f"request {next(_unique)}"}
        named[name] = new.get(name, value)

    async def make():
        member = getattr(target, call.member)
        result = member if parameters is None else member(*positional, **named)
        return await (done(result) if result is target else consume(result))

    return make


async def consume(result):
    """Do all the work that a lazy result stands for, and return something comparable."""
    if hasattr(result, "__aenter__") or hasattr(result, "__enter__"):
        async with entered(result) as inner:
            if isinstance(inner, shardkv.FileWriter | shardkv.aio.FileWriter):
                await done(inner.write(b"new contents"))
            elif isinstance(inner, io.IOBase | shardkv.aio.FileReader):
                return await done(inner.read())
        return type(result).__name__
    if inspect.isawaitable(result):
        return await consume(await result)
    if hasattr(result, "__aiter__"):
        return [item async for item in result]
    if isinstance(result, str | bytes | int | float | tuple | None):
        return result
    if isinstance(result, Mapping):
        return dict(result.items())
    return list(result) if isinstance(result, Iterable) else type(result).__name__
