"""Adds points and restores to a plan.

They are drawn from an RNG of their own, so the rest of the plan is what it would be without them.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import count
from random import Random

from tests.robustness.calls import CallGenerator, may_overlap
from tests.robustness.stalls import StallGenerator
from tests.robustness.steps import Call, Event, Stall, Step


class RecoveryGenerator(StallGenerator):
    """Extends the steps of another generator, and uses the same keys."""

    def __init__(self, rng: Random, main: CallGenerator) -> None:
        super().__init__(rng, main._on, main._users)
        self._keys, self._numbers = main._keys, main._numbers
        self._point_numbers = count(1)
        self._points: list[int] = []
        self._restorable: list[int] = []
        """The points of the current cluster."""

    def extend(self, steps: Sequence[Step | Stall]) -> list[Step | Stall]:
        """Return steps that belong together, with points among them and other steps after them."""
        extended = [self.note(each) for step in steps for each in self._with_point(step)]
        if Step.of(Event("backup_and_restore")) in steps:
            self._restorable.clear()
        makers = [
            *(self._concurrent_point, self._point_in_transaction),
            *(self._concurrent_prefix, self._stalled_prefix, self._rollback, list),
        ]
        if self._restorable:
            weights = [6, 2 * ("stalls" in self._on), 2, 3 * ("stalls" in self._on), 1, 26]
            added: Iterable[Step | Stall] = self._rng.choices(makers, weights)[0]()
        else:  # A follower's first point waits for snapshots, and so misses concurrent calls.
            added = [Step.of(self._new_point())]
        return extended + [self.note(step) for step in added]

    def _new_point(self) -> Call:
        self._points.append(number := next(self._point_numbers))
        self._restorable.append(number)
        return Call("backup", "admin", "point", (number,))

    def _with_point(self, step: Step | Stall) -> list[Step | Stall]:
        """Perhaps make a point while an atomic call or a background job is stalled."""
        if self._rng.random() < 0.5:
            return [step]
        if isinstance(step, Stall):
            if step.call.keys is None:  # The checker would have to try every set of visited keys.
                return [step]
            meanwhile = list(step.meanwhile)
            meanwhile.insert(self._rng.randint(0, len(meanwhile)), Step.of(self._new_point()))
            return [replace(step, meanwhile=tuple(meanwhile))]
        action = step.actions[0][1]
        is_stalled = isinstance(action, Event) and action.name in ("stall", "advance")
        return [step, Step.of(self._new_point())] if is_stalled else [step]

    def _overlapping(self, call: Call, key: str, seconds: float) -> Step:
        """Return a step in which other calls, and perhaps an event, begin during this call."""
        rng, calls = self._rng, [call]
        while len(calls) < 4:
            other = self._disturbance(rng.choice([key, self._key()]))
            if may_overlap([*calls, other]) and other.op != "renew":
                calls.append(other)
        actions: list[tuple[float, Call | Event]] = [(rng.uniform(0, 0.006), call)]
        actions += [(rng.uniform(0, seconds), other) for other in calls[1:]]
        events = [Event("move_shard", (key,)), Event("lose_messages")]
        if all(each.via not in ("http", "grpc") for each in calls):
            events.append(Event("failover", (key, rng.choice(["kill", "crash"]))))
        if (event := rng.choice(events)).name in self._on and rng.random() < 0.5:
            start = rng.choice([0, rng.uniform(0, 0.05)])
            actions = [(start + delay, action) for delay, action in actions]
            actions.append((rng.uniform(0, seconds), event))
        return Step(tuple((round(delay, 5), action) for delay, action in actions))

    def _concurrent_point(self) -> Iterator[Step]:
        yield self._overlapping(self._new_point(), self._key(), 0.015)

    def _point_in_transaction(self) -> Iterator[Stall]:
        call = self._long_call("transaction", self._key())
        call = call._replace(via="python2") if call.via == "python" else call
        meanwhile = self._new_point(), Event("advance", (call.process, 1)), self._new_point()
        yield Stall(call, self._point("txn"), tuple(map(Step.of, meanwhile)))

    def _lose(self, key: str) -> Iterator[Step]:
        """Often give a key a large value and make a point. Then usually delete the key."""
        if self._rng.random() < 0.6:
            yield from self._fill(key)
            yield Step.of(self._new_point())
        if self._rng.random() < 0.8:
            yield Step.of(Call("python", "admin", "delete", (key, None)))

    def _restore_prefix(self, prefix: str) -> Call:
        number = self._rng.choice([self._points[-1], self._points[-1], *self._points[-4:]])
        arguments = number, prefix, self._rng.random() < 0.7
        return Call("python2", "admin", "restore_prefix", arguments)

    def _concurrent_prefix(self) -> Iterator[Step]:
        """Restore a prefix that has only one key, which makes the restore atomic."""
        yield from self._lose(key := self._key())
        yield self._overlapping(self._restore_prefix(key), key, 0.015)
        yield from self._read_back(key)

    def _stalled_prefix(self) -> Iterator[Step | Stall]:
        rng = self._rng
        yield from self._lose(key := self._key())
        call = self._restore_prefix(rng.choice([key, "app/", ""]))
        meanwhile: list[Step] = []
        for _ in range(rng.choice([1, 2, 3])):
            meanwhile += [Step.of(Event("advance", (call.process, 1)))] * bool(meanwhile)
            meanwhile.append(self.note(Step.of(self._during(call, key))))
        yield Stall(call, self._point("import_"), tuple(meanwhile))
        yield from self._read_back(key)

    def _rollback(self) -> Iterator[Step]:
        """Restore any point of the current cluster, and look at what has come back."""
        number = self._rng.choice(self._restorable)
        self._restorable.clear()
        yield Step.of(Call("backup", "admin", "restore_to_point", (number,)))
        yield Step.of(Call("python", "admin", "scan", ("", False, "linearizable")))
        for key in self._keys:
            yield Step.of(Call("python", "admin", "get_with_ttl", (key,)))
            for op, feature in (("holder", "locks"), ("siblings", "siblings")):
                yield from [Step.of(Call("python", "admin", op, (key,)))] * (feature in self._on)
