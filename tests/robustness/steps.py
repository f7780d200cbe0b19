"""The steps of a workload. They are plain data, so any sublist of a plan is a plan too."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.robustness import redis_model
from tests.robustness.model import ADMIN_ONLY, Permissions
from tests.support import stored_plans

KEYS: Final = ("app/a", "app/b", "etc/app/a", "app/{tag}c", "zone/z", "{app/b}d")
SEEN: Final = "seen"
"""Stands for the last version that any client has seen for the key that the argument is about."""
REDIS_OPS: Final = ("redis", "script", "exec_watched")
"""The operations whose arguments are Redis commands."""
BACKUP_OPS: Final = ("point", "restore_to_point", "restore_prefix")
"""The operations of `backup_model.py`."""
_KEY_ARGUMENTS: Final = {
    **dict.fromkeys(("delete_many", "snapshot", "get_many"), slice(None)),
    "misplace_option": slice(1, 2),
    "put_many": slice(2, None),
}
_WHOLE_STORE: Final = (
    *("list_keys", "scan", "list_files", "watch_prefix", "delete_prefix", "delete_range"),
    *("scan_range", "scan_in_transaction", "export", "import_", "exec_watched", *BACKUP_OPS),
)


class Call(NamedTuple):
    """A client's call. `op` names a function of the model, and `args` are its arguments."""

    via: str
    """`python`, `python2` (another client), `view`, `http`, `grpc`, `redis0`, `redis1` or
    `backup`."""
    user: str
    op: str
    args: tuple[Any, ...]

    @property
    def process(self) -> str:
        """The client that sends this call's RPCs to the groups."""
        return {"http": "node", "grpc": "node", "view": "python"}.get(self.via, self.via)

    @property
    def keys(self) -> tuple[str, ...] | None:
        """The keys that the call names, or None if it may use any key."""
        if self.op in _WHOLE_STORE:
            return None
        if self.op in REDIS_OPS:
            return tuple(key for words in self.args for key in redis_model.keys_of(words)) or None
        if self.op in ("txn", "batch"):
            return tuple(each[1] for part in self.args for each in part)
        if self.op == "fenced":
            return self._replace(op=self.args[2], args=self.args[3:]).keys
        return self.args[_KEY_ARGUMENTS.get(self.op, slice(1))]

    @property
    def parts(self) -> list["Call"]:
        """The simple operations that this call consists of or wraps."""
        match self.op:
            case "txn" | "batch":
                inner = self.args[-1]
            case "fenced":
                inner = [self.args[2:]]
            case "once" | "at_level":
                inner = [(self.args[2], self.args[0], *self.args[3:])]
            case _:
                return [self]
        calls = [self._replace(op=op, args=tuple(args)) for op, *args in inner]
        return [part for call in calls for part in call.parts]

    def with_versions(self, seen: Mapping[str, int]) -> "Call":
        """Return the call with a version in place of each `SEEN`."""

        def resolve(args: tuple[Any, ...]) -> tuple[Any, ...]:
            key, resolved = "", []
            for arg in args:
                key = arg if isinstance(arg, str) and arg.startswith(KEYS) else key
                is_nested = isinstance(arg, tuple)
                resolved.append(
                    resolve(arg) if is_nested else seen.get(key, 0) if arg == SEEN else arg
                )
            return tuple(resolved)

        return self._replace(args=resolve(self.args))

    def __str__(self) -> str:
        if self.op in REDIS_OPS:
            text = (
                "; ".join(" ".join(words) for words in self.args).encode("unicode_escape").decode()
            )
            text = f"in a script: {text}" if self.op == "script" else text
        else:
            text = f"{self.op}({', '.join(map(repr, self.args))})"
        return f"{self.via} as {self.user}: {text:.200}"


class Event(NamedTuple):
    """Maintenance or a fault, which must change nothing that users can observe."""

    name: str
    args: tuple[Any, ...] = ()

    def __str__(self) -> str:
        return f"{self.name}({', '.join(map(repr, self.args))})"


@dataclass(frozen=True)
class Step:
    """Actions that start after these delays, in seconds, and so may overlap."""

    actions: tuple[tuple[float, Call | Event], ...]

    @classmethod
    def of(cls, action: Call | Event) -> "Step":
        return cls(((0.0, action),))

    def __str__(self) -> str:
        if len(self.actions) == 1:
            return str(self.actions[0][1])
        lines = [f"\n    after {delay * 1000:.1f} ms: {action}" for delay, action in self.actions]
        return "concurrently:" + "".join(lines)


class StallPoint(NamedTuple):
    """The first RPC that is held. Counting only one kind makes late points easy to hit."""

    kind: str
    """`request` (any RPC), `write` (a plain write or a batch) or `commit` (a transaction)."""
    passed: int
    """The number of RPCs of that kind that are sent before it."""

    def __repr__(self) -> str:
        return f"{self.kind} {self.passed + 1}"


@dataclass(frozen=True)
class Stall:
    """A call whose process stops sending RPCs at some point, until some other steps have run.

    Those steps use other processes, and an `advance` event among them lets more requests pass.
    """

    call: Call
    point: StallPoint
    meanwhile: tuple[Step, ...]

    def __str__(self) -> str:
        lines = [f"\n    {step}" for step in self.meanwhile]
        return f"{self.call}, stalled before {self.point} during:" + "".join(lines)


class Plan(NamedTuple):
    """A reproducible run. Its seed decides the thresholds and the simulator's timing."""

    seed: int
    features: frozenset[str]
    steps: tuple[Step | Stall, ...]
    users: Mapping[str, Permissions] = ADMIN_ONLY
    key_suffix: str = ""
    """What follows each of `KEYS` in the steps."""

    def save(self, path: Path) -> None:
        path.write_text(stored_plans.dumps(self) + "\n")

    @classmethod
    def load(cls, path: Path) -> "Plan":
        types = cls, Step, Stall, StallPoint, Call, Event, Permissions
        return stored_plans.loads(path.read_text(), types)


class Outcome(NamedTuple):
    """A call that has returned."""

    call: Call
    began: float
    ended: float
    result: Any
    """The reply, a `model.Error`, or `UNKNOWN`."""
    version: int | None = None
    """The version that the reply reported for the call's first key."""


UNKNOWN: Final = "<unknown outcome>"

_HOME: Final = "{app/a}/list/b157a9de0000000"
BYSTANDERS: Final = {
    f"{_HOME}1": "app/a",
    f"{_HOME}1/1": "milk",
    f"{_HOME}2": '{"title": "Groceries"}',
    f"{_HOME}3": "x" * 5000,
    f"{_HOME}4/7": "\xc1redis\x90",
    "{etc/app/a}/list/b157a9de00000005": "",
    "{app/b}/list/b157a9de00000006": "app/a",
    "{app/a}/list/": "not a home",
    "{app/a}/copy/latest": "not a sibling",
    "{app/a}/locks": "not a lock",
    "{app/a}/file": "\xffshardkv file",
    "app": "before the prefix",
    "app0": "after the prefix",
    "zone/9": "before the internal keys",
    "~": "after the internal keys",
}
"""Keys whose names and values imitate internal forms. The model treats them as ordinary keys."""
