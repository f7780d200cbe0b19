"""Generates a random plan from a seed.

Each seed enables a random subset of the features (swarm testing), so that some runs do little else
than combine two of them. The generator runs the model on the side, only to choose calls that fit
what their key probably holds.
"""

from collections.abc import Callable, Collection, Sequence
from random import Random
from typing import Any, Final

from tests.robustness import checker
from tests.robustness.calls import COLLECTIONS, NATIVE, NO_VIEW, CallGenerator, read_all
from tests.robustness.model import DATABASE_1
from tests.robustness.steps import (
    BYSTANDERS,
    KEYS,
    REDIS_OPS,
    Call,
    Event,
    Outcome,
    Plan,
    Step,
)

INTERFACES: Final = ("python", "view", "http", "grpc", "redis0", "redis1")
FORMATS: Final = ("native", "csv", "jsonl", "json")
EVENTS: Final = (
    *("sweep", "collect_files", "compact", "move_shard", "failover", "jump_clock"),
    *("pause_gateway", "restart_gateway", "backup_and_restore"),
    *("restart_cluster", "install_snapshot"),
)
FEATURES: Final = (
    *INTERFACES,
    *COLLECTIONS,
    *EVENTS,
    *("ttl", "files", "locks", "siblings", "users", "prefix_deletes", "exports", "watch"),
    *("concurrency", "tiny_segments", "idempotency", "leases", "change_feeds", "scripts"),
    *("databases", "lose_messages"),
)
_BOUNDS: Final = ("app/a", "app/b", "app/c", "app/~")
_DURING_CALLS: Final = ("sweep", "move_shard", "move_shard", "lose_messages")
_PROBABILITIES: Final = {
    **dict.fromkeys(("ttl", "redis0", "redis1", "tiny_segments", "concurrency"), 0.8),
    **dict.fromkeys(("siblings", "collect_files", "backup_and_restore", "failover"), 0.25),
    **dict.fromkeys(("restart_cluster", "install_snapshot", "change_feeds", "scripts"), 0.25),
}
"""How often a feature is enabled, if not for half of the seeds. The rare ones take long to run."""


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


class Generator(CallGenerator):
    """Makes random steps, and follows their effect on a copy of the model."""

    def __init__(self, rng: Random, features: frozenset[str]) -> None:
        super().__init__(rng, features)
        self._vigilance = rng.choice([0.1, 0.5, 0.9])
        """How often a step is followed by reads of its keys, which find a wrong TTL or value."""

    def steps(self) -> list[Step]:
        """Return the next step, or a few that belong together."""
        choices: list[tuple[float, Callable[[], list[Step]]]] = [
            (10, lambda: [Step.of(self._call(self._key()))]),
            (2, self._read_back),
            (1.5 * ("ttl" in self._on), self._sleep),
            (5 * ("concurrency" in self._on), self._concurrent),
            (1.8, self._bulk),
            (1.2, self._interrupted),
            (0.6 * bool(self._gateways), self._relocation),
            (1, self._maintenance),
        ]
        weights, makers = zip(*choices, strict=True)
        steps = self._rng.choices(makers, weights)[0]()
        for step in steps:
            for _, action in step.actions:
                self._note(action)
        if steps and self._rng.random() < self._vigilance:
            last = steps[-1].actions[0][1]
            keys = isinstance(last, Call) and last.keys
            for key in dict.fromkeys(keys or self._keys):
                steps += self._inspect(key)
        return steps

    def _inspect(self, key: str) -> list[Step]:
        entry = self._guess.entries.get(key)
        if entry is not None and entry.kind == "file":
            return [*self._read_back(key), Step.of(self._redis(("PTTL", key), user="admin"))]
        return [Step.of(Call("python", "admin", "get_with_ttl", (key,)))]

    def _note(self, action: Call | Event) -> None:
        if isinstance(action, Event):
            self._now += action.args[0] if action.name == "sleep" else 1
        elif not action.op.startswith(("export", "import_", "end_", "renew")):
            seen: Any = dict.fromkeys(KEYS)  # Assume that every condition holds.
            outcome = Outcome(action.with_versions(seen), self._now, self._now, None)
            self._guess, _ = checker.apply(self._guess, outcome)
        self._now += 0.005
        for key, entry in list(self._guess.entries.items()):
            if entry.deadline is not None and entry.deadline.latest < self._now - 0.3:
                self._guess.drop(key)

    def _read_back(self, key: str = "") -> list[Step]:
        key = key or self._key()
        entry = self._guess.entries.get(key)
        if entry is not None and entry.kind == "file":
            split_at = self._rng.choice([0, 3, 20_000]) if entry.deadline is None else 0
            return [Step.of(self._native(NO_VIEW, "read_file", key, split_at, user="admin"))]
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
        events = [self._event(name, key) for name in _DURING_CALLS if name in self._on]
        if "failover" in self._on and all(call.via not in ("http", "grpc") for call in calls):
            events.append(self._event("failover", key))
        victim = calls[0].via
        if "pause_gateway" in self._on and victim.startswith("redis") and rng.random() < 0.7:
            # The other calls run while the gateway is stopped in the middle of the first one.
            paused_at = rng.uniform(0, 0.006)
            pause = Event("pause_gateway", (victim, round(rng.choice(self._short_ttls) * 1.2, 3)))
            actions = [(0, calls[0]), (paused_at, pause)]
            actions += [(paused_at + rng.uniform(0, 0.006), call) for call in calls[1:]]
        elif events and rng.random() < 0.3:
            # The calls are spread over the event's phases, or they all meet the same one.
            start, spread = rng.choice([0, rng.uniform(0, 0.08)]), rng.choice([0.006, 0.06])
            actions = [(start + rng.uniform(0, spread), call) for call in calls]
            actions.append((rng.uniform(0, 0.006), rng.choice(events)))
        step = Step(tuple((round(delay, 5), action) for delay, action in actions))
        for call in calls:
            self._note(call)
        return [step, *self._read_back(key)]

    def _bulk(self) -> list[Step]:
        rng, call, key = self._rng, self._native, self._key()
        prefix = rng.choice(["app/", "app/", "etc/"])
        choices = [
            [call(NATIVE, "list_keys", rng.choice([prefix, ""]))],
            [call(NATIVE, "delete_many", *dict.fromkeys([key, self._key()]))],
            [self._redis(("KEYS", rng.choice([prefix, ""]) + "*"))],
            [
                call(
                    NO_VIEW,
                    "scan",
                    rng.choice([prefix, ""]),
                    rng.random() < 0.5,
                    self._consistency(),
                )
            ],
            [
                call(
                    ("python", "view"),
                    "put_many",
                    self._value(),
                    self._ttl(),
                    *self._some_keys(key),
                    user="admin",
                )
            ],
            [call(["python"], "get_many", *self._some_keys(key))],
        ]
        if "files" in self._on:
            choices.append([call(("python", "http"), "list_files", prefix)])
        if "change_feeds" in self._on:
            watcher = "reader" if prefix == "app/" and "users" in self._on else "admin"
            choices += [[Call("python", watcher, "watch_prefix", (prefix,))]] * 5
            choices += [[Call("python", "admin", "get_cached", (key,))]] * 4
        if "databases" in self._on and self._gateways:
            choices += [self._in_database_1(key)] * 2
        if "prefix_deletes" in self._on:
            request = rng.choice(["kv?prefix={}", "kv/{}", "ttl/{}", "files/{}"])
            target = prefix if "prefix" in request else key
            place = rng.choice(["body", "header"])
            choices += [
                [call(NO_VIEW, "delete_prefix", prefix, rng.random() < 0.3)],
                [call(NO_VIEW, "delete_range", *sorted(rng.sample(_BOUNDS, 2)))],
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
                rng.choice([None, *[self._value()] * 3]),
                rng.choice([None, *[self._value()] * 2]),
            )
            choices += [[Call("http", "admin", "hinted_put", arguments)]] * 2
        return [Step.of(each) for each in rng.choice(choices)]

    def _in_database_1(self, key: str) -> list[Call]:
        """Move a key to another database, use both, and move it back."""
        rng, moved = self._rng, DATABASE_1 + key
        entry = self._guess.entries.get(key)
        between = [
            read_all(moved, entry.kind if entry else "string"),
            ("PTTL", moved),
            self._command(key),
            ("KEYS", "*"),
            *[rng.choice([("FLUSHDB",), ("FLUSHDB", DATABASE_1)])] * ("prefix_deletes" in self._on),
        ]
        commands = [("MOVE", key, moved), *rng.sample(between, 2), ("MOVE", moved, key)]
        return [self._redis(words, user="admin") for words in commands[: rng.choice([3, 4, 4])]]

    def _relocation(self) -> list[Step]:
        """Build a large value, carry it somewhere else, run maintenance and read both keys."""
        rng, key, other = self._rng, self._key(), self._key()
        kind = rng.choice(self._kinds)
        commands = [("DEL", key), *[self._typed_commands(key, other, kind)[0] for _ in range(3)]]
        commands += [("PEXPIRE", key, "5000000")] * ("ttl" in self._on and rng.random() < 0.7)
        ways = [[self._redis(("RENAME", key, other), user="admin")]]
        ways.append([self._redis(("COPY", key, other, "REPLACE"), user="admin")])
        if "exports" in self._on:
            export = Call("python", "admin", "export", ("app/", "native", True))
            ways.append([export, Call("python", "admin", "import_", (rng.choice(["", "etc/"]),))])
        actions: list[Call | Event] = [self._redis(*commands, user="admin"), *rng.choice(ways)]
        actions += [Event("sweep")] * ("sweep" in self._on)
        for each in dict.fromkeys([other, key, "etc/app/a"]):
            actions.append(self._redis(read_all(each, kind), ("PTTL", each), user="admin"))
        return [Step.of(action) for action in actions]

    def _interrupted(self) -> list[Step]:
        """Return a task of two calls, with other calls and perhaps maintenance between them."""
        rng, key, value = self._rng, self._key(), self._value()
        tasks = {
            "files": [
                ("begin_upload", self._content(), self._condition()),
                ("end_upload", rng.random() < 0.8),
            ],
            "leases": [("lease", value, 9000), ("end_lease",)],
            "siblings": [("begin_merge",), ("end_merge", value)],
        }
        if not (names := [name for name in tasks if name in self._on]):
            return []
        name = rng.choice(names)
        via = rng.choice(["python", "http"]) if name == "siblings" else "python"
        begin, end = [Step.of(Call(via, "admin", op, (key, *args))) for op, *args in tasks[name]]
        between = [Step.of(self._call(key)) for _ in range(rng.choice([0, 1, 2]))]
        return [begin, *between, *(self._maintenance() if rng.random() < 0.3 else []), end]

    def _maintenance(self) -> list[Step]:
        names = [name for name in EVENTS if name in self._on and name != "pause_gateway"]
        return [Step.of(self._event(self._rng.choice(names), self._key()))] if names else []

    def _event(self, name: str, key: str) -> Event:
        rng = self._rng
        arguments: dict[str, tuple[Any, ...]] = {
            "move_shard": (key,),
            "install_snapshot": (key,),
            "restart_cluster": (rng.choice(["kill", "crash"]),),
            "failover": (key, rng.choice(["kill", "crash"])),
            "jump_clock": (rng.choice(["redis0", "redis1", key]), rng.choice([-7200, 7200])),
            "restart_gateway": (rng.choice(["redis0", "redis1"]),),
        }
        return Event(name, arguments.get(name, ()))


def _may_overlap(calls: Sequence[Call]) -> bool:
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
    return not (
        reads_ttl and ops & {"expire", "renew"}
    )  # A native TTL change makes no new version.
