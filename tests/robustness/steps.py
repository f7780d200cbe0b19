"""The steps of a workload. They are plain data, so any sublist of a plan is a plan too."""

from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from tests.robustness import redis_model

SEEN: Final = "seen"
"""Stands for the last version that any client has seen for the key in the preceding argument."""
_KEY_ARGUMENTS: Final = {
    "delete_many": slice(None),
    "misplace_option": slice(1, 2),
}
_WHOLE_STORE: Final = ("list_keys", "delete_prefix", "export", "import_", "exec_watched")


class Call(NamedTuple):
    """A client's call. `op` names a function of the model, and `args` are its arguments."""

    via: str
    """`python`, `view`, `http`, `grpc`, `redis0` or `redis1`."""
    user: str
    op: str
    args: tuple[Any, ...]

    @property
    def keys(self) -> tuple[str, ...] | None:
        """The keys that the call names, or None if it may use any key."""
        if self.op in _WHOLE_STORE:
            return None
        if self.op == "redis":
            return tuple(key for words in self.args for key in redis_model.keys_of(words)) or None
        if self.op == "txn":
            return self.args[0], self.args[2], self.args[5]
        return self.args[_KEY_ARGUMENTS.get(self.op, slice(1))]

    def __str__(self) -> str:
        if self.op in ("redis", "exec_watched"):
            text = "; ".join(" ".join(words) for words in self.args)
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


class Plan(NamedTuple):
    """A reproducible run."""

    seed: int
    features: frozenset[str]
    steps: tuple[Step, ...]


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
    f"{_HOME}4/7": "\xc1redis1\x90",
    "{etc/app/a}/list/b157a9de00000005": "",
    "{app/b}/list/b157a9de00000006": "app/a",
    "{app/a}/list/": "not a home",
    "{app/a}/copy/latest": "not a sibling",
    "{app/a}/locks": "not a lock",
    "{app/a}/file": "\xffshardkv file",
    "app": "before the prefix",
    "app0": "after the prefix",
}
"""Keys whose names and values imitate internal forms. The model treats them as ordinary keys."""
