"""Checks the outcomes of calls against the model.

The checker tracks every state that the store could be in. There can be several, because a key
expires at some time in an interval, concurrent calls may take effect in any order that respects
real time (linearizability), and a call with an unknown outcome may or may not have been applied.
A run fails when no state is left.

A stalled call overlaps a sequence of other calls. If it names its keys, it takes effect at one
point in that sequence. A listing, export, import or range delete is not atomic: it *visits* each
key at a point of its own. Visiting a key does to it what the whole call would do at that point, and
the call's result must fit what the keys held when they were visited.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product
from typing import Any, Final

from tests.robustness import backup_model, native_model, redis_model
from tests.robustness.model import ADMIN_ONLY, DENIED, KEEP, Entry, Error, Permissions, Store
from tests.robustness.steps import BACKUP_OPS, UNKNOWN, Call, Outcome

LAG_SECONDS: Final = 1.0
"""How long a plain read or a listing may still see a key after its TTL has elapsed."""
GRACE_SECONDS: Final = 7.0
"""No key has to expire for this long after a failover, a migration or a clock jump."""
CLOCK_JUMP_SECONDS: Final = 0.5
"""A clock jump may shorten a TTL by this much."""
_ALL_KEYS: Final = ""
"""Stands in `Store.visited` for all keys of an atomic call."""


class Violation(AssertionError):
    """The product did something that the model does not allow."""


def apply(store: Store, outcome: Outcome) -> tuple[Store, Any]:
    """Return the state after a call, and the result that the model expects."""
    call, after = outcome.call, store.copy()
    after.user, after.observed = call.user, outcome.result
    after.began, after.ended = outcome.began, outcome.ended
    module = backup_model if call.op in BACKUP_OPS else native_model
    operation = getattr(module, call.op, None) or getattr(redis_model, call.op)
    try:
        return after, operation(after, *call.args)
    except Error as error:
        return store, error.with_traceback(None)


def sees_exact_expiry(call: Call) -> bool:
    """Return whether a call must treat a key as absent as soon as its TTL has elapsed."""
    if call.op in ("redis", "script", "watch"):
        return call.keys is not None
    if call.op in ("put", "append", "add"):
        return call.args[2] == KEEP or (call.op != "put" and call.args[2] is None)
    return call.op in ("get_with_ttl", "expire", "exec_watched")


class Checker:
    """The possible states of one store."""

    def __init__(self, users: Mapping[str, Permissions] = ADMIN_ONLY) -> None:
        self.states = [Store(users=users)]
        self._stalled: Outcome | None = None
        self._postponed_until = 0.0

    def delay_expiry(self, now: float, seconds: float, *, clock_jumped: bool = False) -> None:
        """Allow for a disruption that ended at `now` and stopped TTLs for up to `seconds`."""
        self._postponed_until = now + GRACE_SECONDS
        self.shift_deadlines(-CLOCK_JUMP_SECONDS * clock_jumped, seconds)

    def shift_deadlines(self, earliest: float, latest: float) -> None:
        for store in self.states:
            for key, entry in store.entries.items():
                if entry.deadline is not None:
                    deadline = entry.deadline.shifted(earliest, latest)
                    store.entries[key] = entry._replace(deadline=deadline)

    def check(self, outcomes: Sequence[Outcome]) -> None:
        """Advance past calls that may have overlapped. Raise `Violation` if that is impossible."""
        states = _distinct(after for store in self.states for after in self._run(store, outcomes))
        if not states:
            raise Violation(self._explain(outcomes))
        self.states = states

    def begin_stalled(self, outcome: Outcome) -> None:
        """Let a call take effect during the following checks, until `end_stalled`."""
        self._stalled = outcome

    def end_stalled(self) -> None:
        """Complete the stalled call. Raise `Violation` if no state explains its result.

        If a call that is not atomic has an unknown outcome, it must be repeated next, because the
        keys that it may have written are not tracked.
        """
        stalled, self._stalled = self._stalled, None
        assert stalled is not None
        states = [after.copy() for store in self.states for after in self._finish(store, stalled)]
        if not states:
            raise Violation(self._explain([stalled]) + " (if it took effect last)")
        for store in states:
            store.visited = {}
        self.states = _distinct(states)

    def _finish(self, store: Store, stalled: Outcome) -> Iterator[Store]:
        if stalled.call.keys is not None:
            yield from [store] if store.visited else self._step(store, stalled)
            return
        if stalled.result == UNKNOWN:
            yield store
            return
        for before in self._expiries(store, stalled, sorted({*store.entries} - {*store.visited})):
            as_visited = before.copy()
            for key, entry in store.visited.items():
                _set_entry(as_visited, key, entry)
            after, expected = apply(as_visited, stalled)
            if expected == stalled.result:
                for key in store.visited:
                    _copy_key(before, after, key)
                yield after

    def _visits(self, store: Store, keys: Sequence[str]) -> Iterator[Store]:
        """Yield a state for each set of these keys that the stalled call may have visited by now.

        Other keys can wait, because nothing observes when they are visited.
        """
        yield store
        if (stalled := self._stalled) is None or _ALL_KEYS in store.visited:
            return
        if stalled.call.keys is not None:
            for after in self._step(store, stalled):
                after.visited[_ALL_KEYS] = None
                yield after
            return
        for at, key in enumerate(keys):
            for before in () if key in store.visited else self._expiries(store, stalled, [key]):
                before.visited[key] = before.entries.get(key)
                _copy_key(apply(before, stalled)[0], before, key)
                yield from self._visits(before, keys[at + 1 :])

    def _run(self, store: Store, pending: Sequence[Outcome]) -> Iterator[Store]:
        """Yield the final state of each valid order of these calls."""
        if not pending:
            yield store
        for at, outcome in enumerate(pending):
            others = [*pending[:at], *pending[at + 1 :]]
            if any(o.ended < outcome.began and o.result != UNKNOWN for o in others):
                continue
            visits = self._visits(store, outcome.call.keys or ())
            for after in _distinct(s for before in visits for s in self._step(before, outcome)):
                yield from self._run(after, others)

    def _step(self, store: Store, outcome: Outcome) -> Iterator[Store]:
        for before in self._expiries(store, outcome):
            after, expected = apply(before, outcome)
            if outcome.result == UNKNOWN:
                yield from (before, after)
            elif expected == outcome.result and (
                outcome.version is None
                or after.accepts_version(outcome.call.args[0], outcome.version)
            ):
                yield after

    def _expiries(
        self, store: Store, outcome: Outcome, keys: Iterable[str] | None = None
    ) -> Iterator[Store]:
        """Yield a state for each set of the call's keys that may have expired before it."""
        # A denied call never reaches its key, so it does not make a due key expire.
        lag = 0.0 if sees_exact_expiry(outcome.call) and outcome.result != DENIED else LAG_SECONDS
        choices = []
        for key in dict.fromkeys(outcome.call.keys or store.entries) if keys is None else keys:
            deadline = store.deadline(key, KEEP)
            if deadline is not None and outcome.ended >= deadline.earliest:
                is_certain = outcome.began > max(deadline.latest, self._postponed_until) + lag
                choices.append([key] if is_certain else [None, key])
        for expired in product(*choices):
            before = store.copy()
            for key in filter(None, expired):
                before.drop(key)
            yield before

    def _explain(self, outcomes: Sequence[Outcome]) -> str:
        lines = []
        for outcome in outcomes:
            store = next(self._expiries(self.states[0], outcome))
            version = "" if outcome.version is None else f" at version {outcome.version}"
            returned, expected = _differences(outcome.result, apply(store, outcome)[1])
            lines += [
                f"from {outcome.began:.4f} to {outcome.ended:.4f} s, {outcome.call}",
                f"    returned {returned!r:.600}{version}",
                f"    expected {expected!r:.600}" + " if it came first" * (len(outcomes) > 1),
            ]
        for key in sorted({key for outcome in outcomes for key in outcome.call.keys or ()}):
            entry, floor = self.states[0].entries.get(key), self.states[0].floors.get(key, 0)
            lines.append(f"before that, {key!r} was {entry!r:.600}, last seen at version {floor}")
        return "\n".join(lines)


def _differences(one: Any, other: Any) -> tuple[Any, Any]:
    """Return two results without the items on which they agree, if both are dictionaries."""
    if not (isinstance(one, dict) and isinstance(other, dict)):
        return one, other
    keys = sorted(key for key in {*one, *other} if one.get(key) != other.get(key))
    return {key: one.get(key) for key in keys}, {key: other.get(key) for key in keys}


def _set_entry(store: Store, key: str, entry: Entry | None) -> None:
    if entry is None:
        store.entries.pop(key, None)
    else:
        store.entries[key] = entry


def _copy_key(source: Store, target: Store, key: str) -> None:
    _set_entry(target, key, source.entries.get(key))
    if key in source.watched:
        target.watched[key] = source.watched[key]


def _distinct(states: Iterable[Store]) -> list[Store]:
    return list({store.fingerprint(): store for store in states}.values())
