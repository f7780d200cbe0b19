"""The reference model of Redis commands. `test_model.py` compares it with a real Redis server.

A hash and a sorted set are tuples of pairs, a set is a frozenset, a list is a tuple, and a stream
is its last ID and a tuple of entries. Scores and stream IDs are integers.
"""

import re
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from tests.robustness.model import DATABASE_1, DENIED, KEEP, ROUNDING_SECONDS, Between, Error, Store
from tests.robustness.native_model import expire

ERR: Final = Error("ERR")
WRONGTYPE: Final = Error("WRONGTYPE")
RESERVED: Final = re.compile(r"\{.*\}/list/[0-9a-f]{16}(/\d+)?", re.DOTALL)
"""Keys of this form are invisible to Redis clients."""
_EMPTY: Final = {"hash": (), "set": frozenset(), "list": (), "zset": (), "stream": (0, ())}
READ_ALL: Final = {
    "string": ("GET",),
    "hash": ("HGETALL",),
    "set": ("SMEMBERS",),
    "list": ("LRANGE", "0", "-1"),
    "zset": ("ZRANGE", "0", "-1", "WITHSCORES"),
    "stream": ("XRANGE", "-", "+"),
}
COMMANDS: Final[dict[str, tuple[Callable[..., Any], slice, bool]]] = {}
"""For each command: its function, the positions of its keys, and whether it writes."""


@dataclass(frozen=True, eq=False)
class Unordered:
    """An expected reply whose groups of `width` elements may come in any order."""

    items: Sequence[Any]
    width: int = 1

    def __eq__(self, other: object) -> bool:
        return isinstance(other, list) and self._groups(other) == self._groups(self.items)

    __hash__ = None  # type: ignore[assignment]

    def _groups(self, items: Sequence[Any]) -> list[list[Any]]:
        return sorted(list(items[at : at + self.width]) for at in range(0, len(items), self.width))


def read_all(key: str, kind: str) -> tuple[str, ...]:
    name, *options = READ_ALL.get(kind, ("TYPE",))
    return name, key, *options


def keys_of(words: Sequence[str]) -> Sequence[str]:
    return words[1:][COMMANDS[words[0]][1]]


def redis(store: Store, *commands: Sequence[str]) -> Any:
    """Run one command, or several in `MULTI`."""
    keys = [key for words in commands for key in keys_of(words)]
    store.authorize(*keys)
    if store.observed == DENIED:  # Even a write that would change nothing may be denied.
        written = [key for words in commands if COMMANDS[words[0]][2] for key in keys_of(words)]
        store.authorize(*written, write=True)
    read_only = {key: store.entries.get(key) for key in keys if not store.may_write(key)}
    store.user = "admin" if keys else store.user
    if len(commands) == 1:
        reply = _run(store, commands[0], store.observed)
    else:
        observed = store.observed if isinstance(store.observed, list) else [None] * len(commands)
        reply = [_run(store, *pair) for pair in zip(commands, observed, strict=True)]
    for key, before in read_only.items():
        if (before or ())[:3] != store.entries.get(key, ())[:3]:
            raise DENIED
    return reply


script = redis
"""Run the commands in a Lua script."""


def _run(store: Store, words: Sequence[str], observed: Any) -> Any:
    store.observed = observed
    try:
        return COMMANDS[words[0]][0](store, *words[1:])
    except Error as error:
        if error == DENIED:  # This fails the whole transaction.
            raise
        return error


def watch(store: Store, key: str) -> str:
    # The gateway cannot detect that a missing key was created and deleted again.
    store.watched = {key: "no" if store.get(key) else "absent"}
    if store.deadline(key, KEEP) is not None:  # A failover can move the deadline.
        store.watched[key] = "maybe"
    return "OK"


def exec_watched(store: Store, *commands: Sequence[str]) -> Any:
    """Run two or more commands in `MULTI`, on the connection of the last `watch`."""
    watched, store.watched = store.watched, {}
    for key, change in watched.items():
        if change == "absent":
            change = "yes" if key in store.entries else "maybe"
        if change == "yes" or (change == "maybe" and store.observed is None):
            return None
    return redis(store, *commands)


def _command(keys: slice = slice(1), *, writes: bool = True) -> Callable[[Any], Any]:
    def register(function: Callable[..., Any]) -> Callable[..., Any]:
        COMMANDS[function.__name__.strip("_").upper()] = function, keys, writes
        return function

    return register


def _read(store: Store, key: str, kind: str) -> Any:
    """Return the value of a key, or an empty one if it does not exist."""
    if (entry := store.get(key)) is None:
        return _EMPTY.get(kind)
    if entry.kind != kind:
        raise WRONGTYPE
    return entry.value


def _update(store: Store, key: str, kind: str, value: Hashable) -> None:
    """Write a modified value, which keeps its TTL."""
    if value == _read(store, key, kind):
        store.touch(key)
    else:
        _replace(store, key, kind, value, KEEP)


def _replace(store: Store, key: str, kind: str, value: Hashable, ttl: Any = None) -> None:
    if value or kind == "string":
        store.put(key, kind, value, ttl)
    elif store.get(key):
        store.delete(key)


def _flat(pairs: Any) -> list[str]:
    return [str(each) for pair in pairs for each in pair]


def _integer(text: str) -> int:
    if not re.fullmatch(r"0|[1-9]\d{0,17}", text):
        raise ERR
    return int(text)


# Any type


@_command(slice(None))
def _del(store: Store, *keys: str) -> int:
    return sum(store.delete(key) for key in keys if store.get(key))


@_command(slice(None), writes=False)
def _exists(store: Store, *keys: str) -> int:
    return sum(store.get(key) is not None for key in keys)


@_command(writes=False)
def _type(store: Store, key: str) -> str:
    return entry.kind if (entry := store.get(key)) else "none"


@_command(writes=False)
def _pttl(store: Store, key: str) -> Any:
    if (entry := store.get(key)) is None or entry.deadline is None:
        return -1 if entry else -2
    low, high = store.remaining(entry.deadline).shifted(-ROUNDING_SECONDS, ROUNDING_SECONDS)
    return Between(max(low * 1000, 0), high * 1000)


@_command()
def _pexpire(store: Store, key: str, ms: str, condition: str = "") -> int:
    if (entry := store.get(key)) is None:
        return 0
    old, new = entry.deadline, store.deadline(key, int(ms) / 1000)
    assert new is not None
    if old is None:
        is_allowed = condition not in ("XX", "GT")
    elif condition not in ("GT", "LT"):
        is_allowed = condition != "NX"
    elif old.earliest <= new.latest and new.earliest <= old.latest:
        is_allowed = store.observed != 0
    else:
        is_allowed = (new > old) == (condition == "GT")
    if is_allowed and entry.kind == "file":  # This works only if the command runs on its own.
        if store.observed != 1:
            raise WRONGTYPE
        expire(store, key, int(ms) / 1000)
    elif is_allowed:
        store.put(key, entry.kind, entry.value, new)
    return int(is_allowed)


@_command()
def _persist(store: Store, key: str) -> int:
    if (entry := store.get(key)) is None or entry.deadline is None:
        return 0
    if entry.kind == "file":
        raise WRONGTYPE
    store.put(key, entry.kind, entry.value)
    return 1


def _copy_key(store: Store, source: str, target: str) -> None:
    kind, value, deadline, *_ = store.entries[source]
    if kind == "file":
        raise WRONGTYPE
    if deadline is not None:  # The TTL is read first, and starts again when it is written.
        latest = store.ended + store.remaining(deadline).latest + ROUNDING_SECONDS
        deadline = deadline._replace(latest=latest)
    store.put(target, kind, value, deadline)


@_command(slice(2))
def _rename(store: Store, source: str, target: str) -> str:
    if store.get(source) is None:
        raise ERR
    if source != target:
        _copy_key(store, source, target)
        store.delete(source)
    return "OK"


@_command(slice(2))
def _renamenx(store: Store, source: str, target: str) -> int:
    if store.get(source) and store.get(target):
        return 0
    return int(_rename(store, source, target) == "OK")


@_command(slice(2))
def _move(store: Store, source: str, target: str) -> int:
    """Move a key to the other database. The front end turns `target` into that one's number."""
    return _renamenx(store, source, target) if store.get(source) else 0


@_command(slice(None))
def _unlink(store: Store, *keys: str) -> int:
    return _del(store, *keys)


@_command(slice(2))
def _copy(store: Store, source: str, target: str, replace: str = "") -> int:
    if source == target:
        raise ERR
    if store.get(source) is None or (store.get(target) and not replace):
        return 0
    _copy_key(store, source, target)
    return 1


@_command(slice(0), writes=False)
def _keys(store: Store, pattern: str) -> Unordered:
    keys = [key for key in store.keys(pattern[:-1]) if not RESERVED.fullmatch(key)]
    return Unordered([key for key in keys if not key.startswith(DATABASE_1)])


@_command(slice(0))
def _flushdb(store: Store, database: str = "") -> str:
    """Database 0 is the rest of the store, including its siblings."""
    store.authorize("", write=True)
    if not database and any(entry.kind == "file" for entry in store.entries.values()):
        raise Error("ERR")
    for key in store.keys(database) if database else _keys(store, "*").items:
        store.delete(key)
    if not database:
        store.siblings = frozenset()
    return "OK"


# Strings


@_command(writes=False)
def _get(store: Store, key: str) -> Any:
    return _read(store, key, "string")


@_command(slice(None), writes=False)
def _mget(store: Store, *keys: str) -> list[Any]:
    entries = map(store.get, keys)
    return [entry.value if entry and entry.kind == "string" else None for entry in entries]


@_command()
def _set(store: Store, key: str, value: str, option: str = "", ms: str = "") -> str | None:
    if option in ("NX", "XX") and (store.get(key) is None) != (option == "NX"):
        return None
    store.put(key, "string", value, int(ms) / 1000 if ms else KEEP if option == "KEEPTTL" else None)
    return "OK"


@_command(slice(None, None, 2))
def _mset(store: Store, *words: str) -> str:
    for key, value in zip(words[::2], words[1::2], strict=True):
        store.put(key, "string", value)
    return "OK"


@_command(slice(None, None, 2))
def _msetnx(store: Store, *words: str) -> int:
    return 0 if _exists(store, *words[::2]) else int(_mset(store, *words) == "OK")


@_command()
def _psetex(store: Store, key: str, ms: str, value: str) -> str | None:
    return _set(store, key, value, "PX", ms)


@_command()
def _getset(store: Store, key: str, value: str) -> Any:
    old = _get(store, key)
    _set(store, key, value)
    return old


@_command()
def _getdel(store: Store, key: str) -> Any:
    value = _get(store, key)
    _del(store, key)
    return value


@_command()
def _getex(store: Store, key: str, _: str, ms: str) -> Any:
    value = _get(store, key)
    _pexpire(store, key, ms)
    return value


@_command()
def _append(store: Store, key: str, more: str) -> int:
    value = (_get(store, key) or "") + more
    _update(store, key, "string", value)
    return len(value)


@_command()
def _incrby(store: Store, key: str, number: str) -> int:
    value = _get(store, key)
    total = (0 if value is None else _integer(value)) + int(number)
    _update(store, key, "string", str(total))
    return total


# Hashes


@_command()
def _hset(store: Store, key: str, *words: str) -> int:
    old = dict(_read(store, key, "hash"))
    new = old | dict(zip(words[::2], words[1::2], strict=True))
    _update(store, key, "hash", tuple(sorted(new.items())))
    return len(new) - len(old)


@_command()
def _hdel(store: Store, key: str, *fields: str) -> int:
    old = _read(store, key, "hash")
    new = tuple(pair for pair in old if pair[0] not in fields)
    _update(store, key, "hash", new)
    return len(old) - len(new)


@_command()
def _hincrby(store: Store, key: str, field: str, number: str) -> int:
    total = _integer(dict(_read(store, key, "hash")).get(field, "0")) + int(number)
    _hset(store, key, field, str(total))
    return total


@_command(writes=False)
def _hlen(store: Store, key: str) -> int:
    return len(_read(store, key, "hash"))


@_command(writes=False)
def _hgetall(store: Store, key: str) -> Unordered:
    return Unordered(_flat(_read(store, key, "hash")), 2)


# Sets


@_command()
def _sadd(store: Store, key: str, *members: str) -> int:
    old = _read(store, key, "set")
    _update(store, key, "set", old | {*members})
    return len({*members} - old)


@_command()
def _srem(store: Store, key: str, *members: str) -> int:
    old = _read(store, key, "set")
    _update(store, key, "set", old - {*members})
    return len(old & {*members})


@_command(slice(2))
def _smove(store: Store, source: str, target: str, member: str) -> int:
    if not (members := _read(store, source, "set")):
        return 0
    _read(store, target, "set")
    if member in members and source != target:
        _srem(store, source, member)
        _sadd(store, target, member)
    return int(member in members)


@_command(writes=False)
def _scard(store: Store, key: str) -> int:
    return len(_read(store, key, "set"))


@_command(slice(None))
def _sdiffstore(store: Store, target: str, source: str, other: str) -> int:
    rest = _read(store, source, "set") - _read(store, other, "set")
    _replace(store, target, "set", rest)
    return len(rest)


@_command(writes=False)
def _smembers(store: Store, key: str) -> Unordered:
    return Unordered(sorted(_read(store, key, "set")))


@_command(slice(None))
def _sunionstore(store: Store, target: str, *sources: str) -> int:
    union = frozenset().union(*[_read(store, key, "set") for key in sources])
    _replace(store, target, "set", union)
    return len(union)


# Lists


@_command()
def _rpush(store: Store, key: str, *items: str) -> int:
    new = _read(store, key, "list") + items
    _update(store, key, "list", new)
    return len(new)


@_command()
def _lpop(store: Store, key: str, count: str) -> list[str] | None:
    old = _read(store, key, "list")
    _update(store, key, "list", old[int(count) :])
    return list(old[: int(count)]) or None


@_command(slice(2))
def _rpoplpush(store: Store, source: str, target: str) -> str | None:
    if not (items := _read(store, source, "list")):
        return None
    before = _read(store, target, "list")
    if source != target:
        _update(store, source, "list", items[:-1])
    _update(store, target, "list", (items[-1], *(items[:-1] if source == target else before)))
    return items[-1]


@_command(slice(2))
def _brpoplpush(store: Store, source: str, target: str, timeout: str) -> str | None:
    return _rpoplpush(store, source, target)


@_command()
def _lpush(store: Store, key: str, *items: str) -> int:
    new = items[::-1] + _read(store, key, "list")
    _update(store, key, "list", new)
    return len(new)


@_command()
def _ltrim(store: Store, key: str, first: str, last: str) -> str:
    _update(store, key, "list", _read(store, key, "list")[int(first) : int(last) + 1])
    return "OK"


@_command(writes=False)
def _llen(store: Store, key: str) -> int:
    return len(_read(store, key, "list"))


@_command(writes=False)
def _lrange(store: Store, key: str, *everything: str) -> list[str]:
    return list(_read(store, key, "list"))


# Sorted sets


@_command()
def _zadd(store: Store, key: str, *words: str) -> int:
    old = dict(_read(store, key, "zset"))
    new = old | dict(zip(words[1::2], map(int, words[::2]), strict=True))
    _update(store, key, "zset", tuple(sorted(new.items(), key=lambda pair: pair[::-1])))
    return len(new) - len(old)


@_command()
def _zpopmin(store: Store, key: str, count: str) -> list[str]:
    old = _read(store, key, "zset")
    _update(store, key, "zset", old[int(count) :])
    return _flat(old[: int(count)])


@_command()
def _zrem(store: Store, key: str, *members: str) -> int:
    old = _read(store, key, "zset")
    new = tuple(pair for pair in old if pair[0] not in members)
    _update(store, key, "zset", new)
    return len(old) - len(new)


@_command(writes=False)
def _zrange(store: Store, key: str, *everything_with_scores: str) -> list[str]:
    return _flat(_read(store, key, "zset"))


@_command(slice(2))
def _zrangestore(store: Store, target: str, source: str, *everything: str) -> int:
    pairs = _read(store, source, "zset")
    _replace(store, target, "zset", pairs)
    return len(pairs)


# Streams


@_command()
def _xadd(store: Store, key: str, number: str, *fields: str) -> str:
    last, entries = _read(store, key, "stream")
    if int(number) <= last:
        raise ERR
    _update(store, key, "stream", (int(number), (*entries, (f"{number}-0", fields))))
    return f"{number}-0"


@_command()
def _xtrim(store: Store, key: str, _: str, length: str) -> int:
    last, entries = _read(store, key, "stream")
    trimmed = max(len(entries) - int(length), 0)
    _update(store, key, "stream", (last, entries[trimmed:]))
    return trimmed


@_command(writes=False)
def _xrange(store: Store, key: str, *everything: str) -> list[Any]:
    return [[id_, list(fields)] for id_, fields in _read(store, key, "stream")[1]]
