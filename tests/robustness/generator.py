"""Generates a random plan from a seed.

Each seed enables a random subset of the features (swarm testing), so that some runs do little else
than combine two of them. The generator runs the model on the side, only to choose calls that fit
what their key probably holds.
"""

from collections.abc import Callable, Collection, Sequence
from itertools import count
from random import Random
from typing import Any, Final

from tests.robustness import checker
from tests.robustness.model import KEEP, Store
from tests.robustness.steps import BYSTANDERS, SEEN, Call, Event, Outcome, Plan, Step

KEYS: Final = ("app/a", "app/b", "etc/app/a", "app/{tag}c")
INTERFACES: Final = ("python", "view", "http", "grpc", "redis0", "redis1")
COLLECTIONS: Final = ("hash", "set", "list", "zset", "stream")
FORMATS: Final = ("native", "csv", "jsonl", "json")
EVENTS: Final = (
    *("sweep", "collect_files", "compact", "move_shard", "failover", "jump_clock"),
    *("pause_gateway", "restart_gateway", "backup_and_restore"),
)
FEATURES: Final = (
    *INTERFACES,
    *COLLECTIONS,
    *EVENTS,
    *("ttl", "files", "locks", "siblings", "users", "prefix_deletes", "exports", "watch"),
    *("concurrency", "tiny_segments"),
)
_PROBABILITIES: Final = {
    **dict.fromkeys(("ttl", "redis0", "redis1", "tiny_segments", "concurrency"), 0.8),
    **dict.fromkeys(("siblings", "collect_files", "backup_and_restore", "failover"), 0.25),
}
"""How often a feature is enabled, if not for half of the seeds. The rare ones take long to run."""
READ_ALL: Final = {
    "string": ("GET",),
    "hash": ("HGETALL",),
    "set": ("SMEMBERS",),
    "list": ("LRANGE", "0", "-1"),
    "zset": ("ZRANGE", "0", "-1", "WITHSCORES"),
    "stream": ("XRANGE", "-", "+"),
}
_ALL: Final = ("python", "view", "http", "grpc")
_NO_VIEW: Final = ("python", "http", "grpc")
Words = tuple[str, ...]


def read_all(key: str, kind: str) -> Words:
    name, *options = READ_ALL.get(kind, ("TYPE",))
    return name, key, *options


def generate(
    seed: int, length: int, allowed: Collection[str] = FEATURES, required: Collection[str] = ()
) -> Plan:
    """Return a plan with `length` random choices, each of which makes one step or a few."""
    rng = Random(f"plan/{seed}")
    chosen = {name for name in FEATURES if rng.random() < _PROBABILITIES.get(name, 0.5)}
    features = frozenset(chosen.intersection(allowed).union(required))
    generator = Generator(rng, features)
    steps = [
        Step.of(Call("python", "admin", "put", (key, value, rng.choice([None, 9000]), None)))
        for key, value in BYSTANDERS.items()
        if rng.random() < 0.5
    ]
    for _ in range(length):
        steps += generator.steps()
    return Plan(seed, features, tuple(steps))


class Generator:
    def __init__(self, rng: Random, features: frozenset[str]) -> None:
        self._rng, self._on = rng, features
        self._keys = KEYS[: rng.choice([1, 2, 3, 3, 4])]
        self._gateways = [via for via in ("redis0", "redis1") if via in features]
        self._kinds = ["string", *[kind for kind in COLLECTIONS if kind in features] * 2]
        self._short_ttls = rng.choice([[0.05, 0.1], [0.05, 0.4, 2], [2]])
        self._numbers = count(1)
        self._guess, self._now = Store(), 0.0

    def steps(self) -> list[Step]:
        """Return the next step, or a few that belong together."""
        choices: list[tuple[float, Callable[[], list[Step]]]] = [
            (10, lambda: [Step.of(self._call(self._key()))]),
            (2, self._read_back),
            (1.5 * ("ttl" in self._on), self._sleep),
            (5 * ("concurrency" in self._on), self._concurrent),
            (1.2, self._bulk),
            (1, self._maintenance),
        ]
        weights, makers = zip(*choices, strict=True)
        steps = self._rng.choices(makers, weights)[0]()
        for step in steps:
            for _, action in step.actions:
                self._note(action)
        return steps

    def _note(self, action: Call | Event) -> None:
        if isinstance(action, Event):
            self._now += action.args[0] if action.name == "sleep" else 1
        elif action.op not in ("export", "import_"):
            args = tuple(None if arg == SEEN else arg for arg in action.args)
            outcome = Outcome(action._replace(args=args), self._now, self._now, None)
            self._guess, _ = checker.apply(self._guess, outcome)
        self._now += 0.005
        for key, entry in list(self._guess.entries.items()):
            if entry.deadline is not None and entry.deadline.latest < self._now - 0.3:
                self._guess.drop(key)

    # Parts of calls

    def _key(self) -> str:
        return self._rng.choice(self._keys)

    def _value(self) -> str:
        return self._rng.choice(["v{}", "v{}", "{}", '=v{}, "x"']).format(next(self._numbers))

    def _seconds(self) -> float:
        return self._rng.choice(self._short_ttls if self._rng.random() < 0.5 else [1000, 5000])

    def _ttl(self) -> Any:
        return self._rng.choice([None, KEEP, self._seconds()]) if "ttl" in self._on else None

    def _user(self) -> str:
        return self._rng.choice(
            ["admin"] * 3 + ["writer", "writer", "reader"] * ("users" in self._on)
        )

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
            return self._redis(*map(self._command, keys))
        if "ttl" in self._on and rng.random() < 0.35:
            return self._native(_ALL, "expire", key, rng.choice([None, *[self._seconds()] * 4]))
        return rng.choice(self._native_calls(key))

    def _native_calls(self, key: str) -> list[Call]:
        rng, call, value, ttl = self._rng, self._native, self._value(), self._ttl()
        calls = [
            call(_ALL, "get", key),
            call(_NO_VIEW, "get_with_ttl", key),
            call(_ALL, "put", key, value, ttl, rng.choice([None, None, 0])),
            call(_NO_VIEW, "put", key, value, ttl, SEEN),
            call(_NO_VIEW, "append", key, value, ttl),
            call(("python", "view"), "modify", key, value),
            call(_NO_VIEW, "add", key, 7, ttl),
            call(_NO_VIEW, "delete", key, rng.choice([None, SEEN])),
            call(_NO_VIEW, "txn", self._key(), SEEN, key, value, ttl, self._key()),
        ]
        if "files" in self._on:
            content = f"f{next(self._numbers)}*{rng.choice([1, 1, 3000, 3000, 3000, 60_000])}"
            calls += [call(_NO_VIEW, "write_file", key, content)] * 3
            calls += [
                call(_NO_VIEW, "read_file", key),
                call(("python", "http"), "delete_file", key),
            ]
        if "locks" in self._on:
            holder = self._guess.locks.get(key)
            owner = holder or rng.choice(["ada", "bo"])
            for op, *args in [("acquire", rng.choice(["ada", "bo"])), ("release", owner)]:
                calls.append(call(["python"], op, key, *args, user="admin"))
            calls.append(call(["python"], "fenced_put", key, owner, value, user="admin"))
        if "siblings" in self._on:
            calls += [call(_NO_VIEW, "siblings", key), call(_NO_VIEW, "merge", key, value)]
        return calls

    def _command(self, key: str) -> Words:
        rng, other = self._rng, self._key()
        if rng.random() < 0.6:
            return rng.choice(self._typed_commands(key, other, self._kind(key)))
        commands: list[Words] = [
            rng.choice([("DEL", key), ("DEL", key, other)]),
            rng.choice(
                [("EXISTS", key), ("EXISTS", key, other), ("TYPE", key), ("MGET", key, other)]
            ),
            ("RENAME", key, other),
            rng.choice([("COPY", key, other), ("COPY", key, other, "REPLACE")]),
            rng.choice([("SET", key, self._value()), ("MSET", key, self._value(), other, "m")]),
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
            timed = [("SET", key, value, "PX", ms), ("GETEX", key, "PX", ms)] * ("ttl" in self._on)
            option = rng.choice(["NX", "XX", "KEEPTTL"])
            writes = [("SET", key, value, option), ("APPEND", key, number), ("INCRBY", key, "3")]
            return [read, ("GETDEL", key), *writes, *timed]
        add, *rest = {
            "hash": [
                ("HSET", key, *[word for member in members for word in (member, value)]),
                ("HDEL", key, *members),
            ],
            "set": [
                ("SADD", key, *members),
                ("SREM", key, *members),
                ("SUNIONSTORE", *rng.sample([key, other], 2)),
            ],
            "list": [
                ("RPUSH", key, *[member + value for member in members]),
                ("LPOP", key, some),
                ("RPOPLPUSH", key, other),
            ],
            "zset": [
                ("ZADD", key, *[word for member in members for word in (number, member)]),
                ("ZPOPMIN", key, some),
                ("ZRANGESTORE", *rng.sample([key, other], 2), "0", "-1"),
            ],
            "stream": [("XADD", key, number, "field", value * 9), ("XTRIM", key, "MAXLEN", some)],
        }[kind]
        return [add, add, add, read, *rest]

    # Steps

    def _read_back(self, key: str = "") -> list[Step]:
        key = key or self._key()
        entry = self._guess.entries.get(key)
        if entry is not None and entry.kind == "file":
            return [Step.of(self._native(_NO_VIEW, "read_file", key, user="admin"))]
        commands = read_all(key, entry.kind if entry else "string"), ("PTTL", key)
        return [Step.of(self._redis(words, user="admin")) for words in commands]

    def _sleep(self) -> list[Step]:
        """Wait, often until just after a short TTL has elapsed."""
        seconds = self._rng.choice(self._short_ttls) * self._rng.choice([0.5, 1.05, 1.05])
        return [Step.of(Event("sleep", (round(seconds, 4),)))]

    def _concurrent(self) -> list[Step]:
        rng, key = self._rng, self._key()
        calls: list[Call] = []
        while len(calls) < rng.choice([2, 2, 3]):
            call = self._call(key)
            if _may_overlap([*calls, call]):
                calls.append(call)
        actions: list[tuple[float, Call | Event]] = [(rng.uniform(0, 0.006), c) for c in calls]
        events = [self._event(name, key) for name in ("sweep", "move_shard") if name in self._on]
        if "failover" in self._on and all(call.via not in ("http", "grpc") for call in calls):
            events.append(self._event("failover", key))
        victim = calls[0].via
        if "pause_gateway" in self._on and victim.startswith("redis") and rng.random() < 0.7:
            # The other calls run while the gateway is stopped in the middle of the first one.
            paused_at = rng.uniform(0, 0.006)
            pause = Event("pause_gateway", (victim, round(rng.choice(self._short_ttls) * 1.2, 3)))
            actions = [(0, calls[0]), (paused_at, pause)]
            actions += [(paused_at + rng.uniform(0, 0.006), call) for call in calls[1:]]
        elif events and rng.random() < 0.2:
            actions.append((rng.uniform(0, 0.006), rng.choice(events)))
        step = Step(tuple((round(delay, 5), action) for delay, action in actions))
        for call in calls:
            self._note(call)
        return [step, *self._read_back(key)]

    def _bulk(self) -> list[Step]:
        rng, call, key = self._rng, self._native, self._key()
        prefix = rng.choice(["app/", "app/", "etc/"])
        choices = [
            [call(_ALL, "list_keys", rng.choice([prefix, ""]))],
            [call(_ALL, "delete_many", *dict.fromkeys([key, self._key()]))],
            [self._redis(("KEYS", rng.choice([prefix, ""]) + "*"))],
        ]
        if "prefix_deletes" in self._on:
            request = rng.choice(["kv?prefix={}", "kv/{}", "ttl/{}", "files/{}"])
            target = prefix if "prefix" in request else key
            place = rng.choice(["body", "header"])
            choices += [
                [call(_NO_VIEW, "delete_prefix", prefix, rng.random() < 0.3)],
                [Call("http", "admin", "misplace_option", (f"DELETE /{request}", target, place))],
                *[[self._redis(("FLUSHDB",))]] * (rng.random() < 0.3),
            ]
        if "exports" in self._on:
            exported = rng.choice(["app/", "app/", ""])
            arguments = exported, rng.choice(FORMATS + FORMATS[:3]), rng.random() < 0.7
            export = Call("python", "admin", "export", arguments)
            import_ = Call("python", "admin", "import_", (rng.choice(["", "", "etc/"]),))
            between = [self._call(key) for _ in range(rng.choice([0, 1, 3]))]
            choices += [[export, *between, import_]] * 4 + [[import_]]
        if "watch" in self._on and self._gateways:
            via, commands = (
                rng.choice(self._gateways),
                (self._command(key), self._command(self._key())),
            )
            between = [self._call(key) for _ in range(rng.choice([0, 1, 2]))]
            watch = Call(via, "admin", "watch", (key,))
            choices += [[watch, *between, Call(via, "admin", "exec_watched", commands)]] * 3
        if "siblings" in self._on:
            arguments = (
                rng.choice(KEYS[:2]),
                self._value(),
                rng.choice([None, *[self._value()] * 2]),
            )
            choices += [[Call("http", "admin", "hinted_put", arguments)]] * 2
        return [Step.of(each) for each in rng.choice(choices)]

    def _maintenance(self) -> list[Step]:
        names = [name for name in EVENTS if name in self._on and name != "pause_gateway"]
        return [Step.of(self._event(self._rng.choice(names), self._key()))] if names else []

    def _event(self, name: str, key: str) -> Event:
        rng = self._rng
        arguments: dict[str, tuple[Any, ...]] = {
            "move_shard": (key,),
            "failover": (key, rng.choice(["kill", "crash"])),
            "jump_clock": (rng.choice(["redis0", "redis1", key]), rng.choice([-7200, 7200])),
            "restart_gateway": (rng.choice(["redis0", "redis1"]),),
        }
        return Event(name, arguments.get(name, ()))


def _may_overlap(calls: Sequence[Call]) -> bool:
    """Return whether the manual promises that these calls are atomic with respect to each other."""
    ops = {call.op for call in calls}
    commands = [words for call in calls if call.op == "redis" for words in call.args]
    # Merges and locks take several calls, and an append needs to know that its key is a string.
    if ops & {"siblings", "merge", "acquire", "release", "append", "modify"}:
        return False
    if any(words[0] in ("EXISTS", "MGET") and len(words) > 2 for words in commands):
        return False
    reads_ttl = any(
        words[0] in ("RENAME", "COPY", "PERSIST", "PTTL") or (words[0] == "PEXPIRE" and words[3:])
        for words in commands
    )
    return not (reads_ttl and "expire" in ops)  # A native TTL change makes no new version.
