"""Generates single calls that fit what their key probably holds. See `generator.py`."""

from collections.abc import Mapping, Sequence
from itertools import count
from random import Random
from typing import Any, Final

from tests.robustness import checker
from tests.robustness.model import KEEP, Permissions, Range, Store
from tests.robustness.redis_model import read_all
from tests.robustness.steps import (
    BACKUP_OPS,
    KEYS,
    REDIS_OPS,
    SEEN,
    Call,
    Event,
    Outcome,
    Stall,
    Step,
)

COLLECTIONS: Final = ("hash", "set", "list", "zset", "stream")
NATIVE: Final = ("python", "view", "http", "grpc")
NO_VIEW: Final = ("python", "http", "grpc")
FORMATS: Final = ("native", "csv", "jsonl", "json")
PREFIXES: Final = (
    *("", "a", "app", "app/", "app/a", "app/b", "app/{", "etc/", "etc/app/", "zone/", "zone/9"),
    *("{", "{app/", "{app/a}", "{app/a}/", "{app/a}/list/", "{app/b}", "{etc/", "{{", "{zone/z}"),
    *("~", "\0", "\0\1", "\0\xff", "\xff", "\xff\xff", "\xff\xffshardkv"),
)
"""Prefixes from every region of the key space, including those that hold internal rows."""
BOUNDS: Final = sorted(
    {*PREFIXES, *KEYS, "app/a\0", "app/~"}
    | {end for prefix in PREFIXES if (end := Range.of_prefix(prefix).end)}
)
Words = tuple[str, ...]


def _shows_segments(prefix: str) -> bool:
    """Return whether a listing asks for segments, which the model knows nothing of."""
    return "}/list/" in prefix


def may_overlap(calls: Sequence[Call]) -> bool:
    """Return whether the manual promises that these calls are atomic with respect to each other."""
    ops = {each.op for call in calls for each in (call, *call.parts)}
    commands = [words for call in calls if call.op in REDIS_OPS for words in call.args]
    # Merges and locks take several calls, and an append needs to know that its key is a string.
    if ops & {"siblings", "merge", "acquire", "release", "holder", "append", "modify", "once"}:
        return False
    if any(words[0] in ("EXISTS", "MGET") and len(words) > 2 for words in commands):
        return False
    reads_ttl = any(
        words[0] in ("RENAME", "RENAMENX", "COPY", "PERSIST", "PTTL")
        or (words[0] == "PEXPIRE" and words[3:])
        for words in commands
    )
    # A native TTL change makes no new version.
    return not (reads_ttl and ops & {"expire", "renew"})


class CallGenerator:
    """Makes random calls. Each step that is used must be passed to `note`."""

    def __init__(
        self, rng: Random, features: frozenset[str], users: Mapping[str, Permissions]
    ) -> None:
        self._rng, self._on = rng, features
        self._users = users
        self._keys = (KEYS[0], *rng.sample(KEYS[1:], rng.choice([0, 1, 2, 2, 3])))
        self._gateways = [via for via in ("redis0", "redis1") if via in features]
        self._kinds = ["string", *[kind for kind in COLLECTIONS if kind in features] * 2]
        self._short_ttls = rng.choices(
            [[0.05, 0.1], [0.05, 0.4], [0.05, 0.4, 2], [2]], [4, 4, 1, 1]
        )[0]
        self._numbers = count(1)
        self._idempotent: list[Call] = []
        self._guess, self._now = Store(users=users), 0.0

    def note[AnyStep: Step | Stall](self, step: AnyStep) -> AnyStep:
        """Apply a step to the guessed state, and return it. For a stall, apply only its call."""
        for action in [step.call] if isinstance(step, Stall) else [a for _, a in step.actions]:
            if isinstance(action, Event):
                self._now += action.args[0] if action.name == "sleep" else 1
            elif not action.op.startswith(("export", "import_", "end_", "renew", *BACKUP_OPS)):
                seen: Any = dict.fromkeys(KEYS)  # Assume that every condition holds.
                outcome = Outcome(action.with_versions(seen), self._now, self._now, None)
                self._guess, _ = checker.apply(self._guess, outcome)
            self._now += 0.005
        for key, entry in list(self._guess.entries.items()):
            if entry.deadline is not None and entry.deadline.latest < self._now - 0.3:
                self._guess.drop(key)
        return step

    def _read_back(self, key: str = "") -> list[Step]:
        key = key or self._key()
        entry = self._guess.entries.get(key)
        if entry is not None and entry.kind == "file":
            split_at = self._rng.choice([0, 3, 20_000]) if entry.deadline is None else 0
            return [Step.of(self._native(NO_VIEW, "read_file", key, split_at, user="admin"))]
        commands = read_all(key, entry.kind if entry else "string"), ("PTTL", key)
        return [Step.of(self._redis(words, user="admin")) for words in commands]

    # Parts of calls

    def _key(self) -> str:
        return self._rng.choice(self._keys)

    def _value(self) -> str:
        return self._rng.choice(["v{}", "v{}", "{}", '=v{}, "x"']).format(next(self._numbers))

    def _seconds(self) -> float:
        return self._rng.choice(self._short_ttls if self._rng.random() < 0.5 else [1000, 5000])

    def _ttl(self) -> Any:
        return self._rng.choice([None, KEEP, self._seconds()]) if "ttl" in self._on else None

    def _content(self) -> str:
        """Return a file that fits in its head, or in one, a few or many chunks."""
        return (
            f"f{next(self._numbers)}*{self._rng.choices([1, 50, 3000, 60_000], [9, 20, 20, 1])[0]}"
        )

    def _condition(self) -> Any:
        return self._rng.choice([None, None, SEEN, SEEN, 0])

    def _consistency(self) -> str:
        return self._rng.choice(["linearizable", "spread", "stale", self._replicas()])

    def _replicas(self) -> str:
        """Return a level for a write. With hinted handoff, `one` is not linearizable."""
        return self._rng.choice(["quorum", "all", *["one"] * ("siblings" not in self._on)])

    def _some_keys(self, key: str) -> list[str]:
        return list(dict.fromkeys([key, self._key(), self._key()]))

    def _write(self, key: str, ops: Sequence[str], *, conditional: bool = True) -> Words:
        """Return an operation's name and arguments, for a transaction or a wrapping call."""
        arguments: dict[str, Any] = {
            "put": (self._value(), self._ttl(), self._rng.choice([None, self._condition()])),
            "append": (self._value(), self._ttl()),
            "add": (7, self._ttl()),
            "delete": (self._rng.choice([None, SEEN]),),
            "modify": (self._value(),),
            "write_file": (self._content(), self._condition()),
            "delete_file": (),
        }
        op = self._rng.choice(ops)
        is_plain = not conditional and op in ("put", "delete")
        return op, key, *((*arguments[op][:-1], None) if is_plain else arguments[op])

    def _writes(self, keys: Sequence[str], ops: Sequence[str]) -> tuple[Words, ...]:
        """Return a write for each key. Only a key's first write may have a condition."""
        return tuple(
            self._write(key, ops, conditional=key not in keys[:at]) for at, key in enumerate(keys)
        )

    def _transaction(self, key: str) -> tuple[Any, ...]:
        """Return checks that probably pass, and writes that may use a key more than once."""
        rng, checked = self._rng, self._key()
        entry = self._guess.entries.get(checked)
        value = entry.value if entry and entry.kind == "string" else "other"
        checks = [("version", checked, SEEN), ("value", checked, value), ("at_least", checked, 1)]
        keys = [key, *[self._key() for _ in range(rng.choice([0, 1, 2]))]]
        return tuple(rng.sample(checks, rng.choice([0, 1]))), self._writes(
            keys, ("put", "append", "add", "delete")
        )

    def _user(self) -> str:
        return self._rng.choice(["admin", self._rng.choice(list(self._users))])

    def _native(self, interfaces: Sequence[str], op: str, *args: Any, user: str = "") -> Call:
        via = self._rng.choice([each for each in interfaces if each in self._on] or interfaces[:1])
        return Call(via, user or self._user(), op, args)

    def _redis(self, *commands: Words, user: str = "") -> Call:
        via = self._rng.choice(self._gateways or ["redis0"])
        return Call(via, user or self._user(), "redis", commands)

    def _kind(self, key: str) -> str:
        """Return the type that the key probably has, or sometimes another one."""
        entry = self._guess.entries.get(key)
        fits = entry is not None and entry.kind != "file" and self._rng.random() < 0.9
        return entry.kind if entry and fits else self._rng.choice(self._kinds)

    # Calls

    def _call(self, key: str) -> Call:
        rng = self._rng
        if self._gateways and rng.random() < 0.6:
            keys = [
                key,
                *[rng.choice([key, self._key()]) for _ in range(rng.choice([0, 0, 0, 1, 2]))],
            ]
            call = self._redis(*map(self._command, keys))
            may_block = any(words[0] == "BRPOPLPUSH" for words in call.args)
            if "scripts" in self._on and len(keys) > 1 and not may_block and rng.random() < 0.5:
                return call._replace(op="script", user="admin")
            return call
        if "idempotency" in self._on and rng.random() < 0.25:
            return self._idempotent_call(key)
        if "locks" in self._on and rng.random() < 0.3:
            return self._lock_call(key)
        if "ttl" in self._on and rng.random() < 0.35:
            return self._native(NATIVE, "expire", key, rng.choice([None, *[self._seconds()] * 4]))
        return rng.choice(self._native_calls(key))

    def _range_call(self, user: str = "", key: str = "") -> Call:
        """List, count or delete a prefix, or a range that may be open or empty.

        If a key is given, the range probably contains it.
        """
        rng, user = self._rng, user or self._rng.choice(list(self._users))
        granted = [*self._users[user].reads, *self._users[user].writes]
        granted = [prefix for prefix in granted if key.startswith(prefix)] or granted
        within = Range.of_prefix(rng.choice(granted) if granted and rng.random() < 0.75 else "")
        is_delete = "prefix_deletes" in self._on and rng.random() < 0.6
        if rng.random() < 0.3:
            prefixes = [each for each in PREFIXES if within.holds(each)]
            prefix = rng.choice(
                [each for each in prefixes if key and key.startswith(each)] or prefixes
            )
            if is_delete or rng.random() < 0.5 or _shows_segments(prefix):
                return self._native(NO_VIEW, "delete_prefix", prefix, not is_delete, user=user)
            arguments = prefix, rng.random() < 0.5, self._consistency()
            return self._native(NO_VIEW, "scan", *arguments, user=user)
        inside = [each for each in BOUNDS if within.holds(each)]
        start, end = sorted(rng.choices(inside, k=2))
        if key and within.holds(key):
            start = rng.choice([each for each in inside if each <= key][-3:])
            end = rng.choice([each for each in inside if each > key][:9] or [key])
        bounds = rng.choices(
            [(start, end), (start, within.end), (within.start, end), (start, None), (end, start)],
            [4, 3, 2, 2, 0.5],
        )[0]
        if is_delete or rng.random() < 0.5 or _shows_segments(Range(*bounds).prefix):
            return self._native(NO_VIEW, "delete_range", *bounds, not is_delete, user=user)
        if rng.random() < 0.5:
            return Call("python", user, "scan_in_transaction", (*bounds, rng.random() < 0.5))
        return self._native(NO_VIEW, "scan_range", *bounds, rng.random() < 0.5, user=user)

    def _idempotent_call(self, key: str) -> Call:
        """Return a new write with an idempotency key, or a retry of one through any interface."""
        if self._idempotent and self._rng.random() < 0.5:
            _, user, _, args = self._rng.choice(self._idempotent)
        else:
            ops = ["put", "append", "delete", *["write_file"] * ("files" in self._on)]
            op, _, *rest = self._write(key, ops)
            rest = [rest[0], None] if op == "write_file" else rest
            rest = [None if arg == SEEN else arg for arg in rest]  # A retry must be the same.
            user, args = self._user(), (key, f"request{next(self._numbers)}", op, *rest)
        call = self._native(["http"] if "write_file" in args else NO_VIEW, "once", *args, user=user)
        self._idempotent.append(call)
        return call

    def _write_at_level(self, key: str) -> Call:
        level = self._replicas()
        op, _, *args = self._write(key, ("put", "put", "delete"))
        if level == "one":  # It takes no other option.
            args = [args[0], None, None] if op == "put" else [None]
        return self._native(NO_VIEW, "at_level", key, level, op, *args)

    def _lock_call(self, key: str) -> Call:
        rng = self._rng
        name = rng.choice([key, self._keys[0]])
        owner = rng.choice([self._guess.locks.get(name), None]) or rng.choice(["ada", "bo"])
        ops = ["put", "append", "add", "delete", "modify"]
        ops += ["write_file", "write_file", "delete_file"] * ("files" in self._on)
        op, *args = rng.choice(
            [
                *[("acquire", name, owner)] * 4,
                ("release", name, owner),
                ("revoke", name, owner),
                ("holder", name),
                *[("fenced", name, owner, *self._write(key, ops))] * 7,
                ("fenced", name, owner, "txn", *self._transaction(key)),
            ]
        )
        return Call("python", "admin", op, tuple(args))

    def _native_calls(self, key: str) -> list[Call]:
        rng, call, value, ttl = self._rng, self._native, self._value(), self._ttl()
        batched = self._writes([key, self._key()], ("put", "append", "delete"))
        calls = [
            call(NATIVE, "get", key),
            call(NO_VIEW, "get", key, self._consistency()),
            call(NO_VIEW, "get_with_ttl", key),
            call(NO_VIEW, "snapshot", *self._some_keys(key)),
            call(NATIVE, "put", key, value, ttl, rng.choice([None, None, 0])),
            call(NO_VIEW, "put", key, value, ttl, SEEN),
            call(NO_VIEW, "append", key, value, ttl),
            call(("python", "view"), "modify", key, value),
            call(NO_VIEW, "add", key, 7, ttl),
            call(NO_VIEW, "delete", key, rng.choice([None, SEEN])),
            *[call(NO_VIEW, "txn", *self._transaction(key))] * 2,
            call(["python"], "put_if_empty", key, value),
            call(NO_VIEW, "batch", batched),
            self._write_at_level(key),
        ]
        if "view" in self._on:
            calls += [call(["view"], "pop", key), call(["view"], "setdefault", key, value, ttl)]
        if "ttl" in self._on:
            calls.append(call(NO_VIEW, "renew", key, SEEN))
        if "files" in self._on:
            condition = rng.choice([None, self._condition()])
            # HTTP identifies a file by its digest, not by its version.
            vias = ("python", "grpc") if condition == SEEN else NO_VIEW
            calls += [call(vias, "write_file", key, self._content(), condition)] * 5
            calls += [
                call(NO_VIEW, "read_file", key),
                call(("python", "http"), "delete_file", key),
            ]
        if "siblings" in self._on:
            merged = rng.choice([value, value, None])
            write = rng.choice([("put", value, None, SEEN), ("delete", SEEN)])
            calls += [call(["http"], "write_at_one", key, *write)] * 2
            calls += [call(NO_VIEW, "siblings", key), call(NO_VIEW, "merge", key, merged)]
        return calls

    def _command(self, key: str) -> Words:
        rng, other = self._rng, self._key()
        if rng.random() < 0.6:
            return rng.choice(self._typed_commands(key, other, self._kind(key)))
        commands: list[Words] = [
            rng.choice([("DEL", key), ("DEL", key, other), ("UNLINK", key)]),
            rng.choice(
                [("EXISTS", key), ("EXISTS", key, other), ("TYPE", key), ("MGET", key, other)]
            ),
            (rng.choice(["RENAME", "RENAME", "RENAMENX"]), key, other),
            rng.choice([("COPY", key, other), ("COPY", key, other, "REPLACE")]),
            ("SET", key, self._value()),
            (rng.choice(["MSET", "MSETNX"]), key, self._value(), other, "m"),
        ]
        if "ttl" in self._on:
            ms = str(int(self._seconds() * 1000))
            commands += [("PEXPIRE", key, ms)] * 3 + [("PTTL", key), ("PERSIST", key)]
            commands.append(("PEXPIRE", key, ms, rng.choice(["NX", "XX", "GT", "LT"])))
        return rng.choice(commands)

    def _typed_commands(self, key: str, other: str, kind: str) -> list[Words]:
        rng, value, number = self._rng, self._value(), str(next(self._numbers))
        members = [f"m{n}" for n in rng.sample(range(40), rng.choice([1, 2, 12, 25]))]
        some, read = str(rng.choice([1, 3, 30])), read_all(key, kind)
        if kind == "string":
            ms = str(int(self._seconds() * 1000))
            timed = [
                ("SET", key, value, "PX", ms),
                ("GETEX", key, "PX", ms),
                ("PSETEX", key, ms, value),
            ] * ("ttl" in self._on)
            option = rng.choice(["NX", "XX", "KEEPTTL"])
            writes = [("SET", key, value, option), ("APPEND", key, number), ("INCRBY", key, "3")]
            return [read, ("GETDEL", key), ("GETSET", key, value), *writes, *timed]
        add, *rest = {
            "hash": [
                ("HSET", key, *[word for member in members for word in (member, value)]),
                ("HDEL", key, *members),
                ("HINCRBY", key, members[0], "3"),
                ("HLEN", key),
            ],
            "set": [
                ("SADD", key, *members),
                ("SREM", key, *members),
                ("SMOVE", key, other, members[0]),
                ("SCARD", key),
                ("SDIFFSTORE", self._key(), key, other),
                ("SUNIONSTORE", *rng.sample([key, other], 2)),
            ],
            "list": [
                ("RPUSH", key, *[member + value for member in members]),
                ("LPOP", key, some),
                ("RPOPLPUSH", key, other),
                ("BRPOPLPUSH", key, other, "0.01"),
                ("LPUSH", key, *members),
                ("LTRIM", key, "2", some),
                ("LLEN", key),
            ],
            "zset": [
                ("ZADD", key, *[word for member in members for word in (number, member)]),
                ("ZPOPMIN", key, some),
                ("ZREM", key, *members),
                ("ZRANGESTORE", *rng.sample([key, other], 2), "0", "-1"),
            ],
            "stream": [("XADD", key, number, "field", value * 9), ("XTRIM", key, "MAXLEN", some)],
        }[kind]
        return [*[add] * (len(rest) + 1), read, *rest]
