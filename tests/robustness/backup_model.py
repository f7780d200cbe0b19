"""The reference model of point-in-time recovery. See `model.py`.

Each call has the number by which the plan refers to a point.
"""

from typing import Any, Final, NamedTuple

from tests.robustness import redis_model
from tests.robustness.model import ROUNDING_SECONDS, Between, Deadline, Entry, Point, Store

UNRECORDED_SECONDS: Final = 61.0
"""A backup may overstate a TTL by this much, because a shard records its time once a minute."""


class BackedUp(NamedTuple):
    """What a backup holds for a key.

    Attributes:
        content: A string, the content of a file, or the reply to `redis_model.read_all`.
        ttl: The remaining seconds, or None.
    """

    kind: str
    content: Any
    ttl: Any
    version: int | None


SIBLINGS: Final = "<the keys that have siblings>"


def point(store: Store, number: int) -> dict[str, Any]:
    """Read every key at one instant, and keep the state for later restores."""
    observed, expected, entries = store.observed, {}, []
    for key in sorted(store.entries):
        found = observed.get(key) or BackedUp("", None, None, None)
        if found.version is not None:
            store.accepts_version(key, found.version)
        entry = store.entries[key]
        ttl = entry.deadline and Between(
            *store.remaining(entry.deadline).shifted(0, UNRECORDED_SECONDS)
        )
        expected[key] = BackedUp(entry.kind, _content(store, key), ttl, entry.version)
        left = None if found.ttl is None else Deadline(found.ttl, found.ttl)
        entries.append((key, entry._replace(deadline=left)))
    deadlines = [(key, e.deadline.earliest) for key, e in store.entries.items() if e.deadline]
    store.points[number] = Point(
        tuple(entries),
        store.siblings,
        tuple(store.locks.items()),
        tuple(store.pending.items()),
        tuple(sorted(deadlines)),
    )
    return {**expected, SIBLINGS: {key for key, _ in store.siblings}}


def _content(store: Store, key: str) -> Any:
    kind, value, *_ = store.entries[key]
    if kind in ("string", "file"):
        return value
    return redis_model.redis(store, redis_model.read_all(key, kind))


def restore_to_point(store: Store, number: int) -> None:
    """Return to a point. Its keys have their old versions, but the floors of new ones stay."""
    entries, store.siblings, locks, pending, deadlines = store.points[number]
    store.entries = {key: e._replace(deadline=_restarted(store, e)) for key, e in entries}
    for key, earliest in deadlines:  # Only a lease gets all the time that it had left.
        entry = store.entries[key]
        store.entries[key] = entry._replace(deadline=entry.deadline._replace(earliest=earliest))
    store.locks, store.pending, store.watched = dict(locks), dict(pending), {}


def restore_prefix(store: Store, number: int, prefix: str, keep_ttl: bool) -> None:
    """Write each of a point's keys with this prefix, unless it exists."""
    saved = store.points[number]
    for key, entry in saved.entries:
        left = entry.deadline
        is_exported = left is None or (keep_ttl and left.latest > 0)
        if is_exported and key.startswith(prefix) and key not in store.entries:
            store.put(key, entry.kind, entry.value, _restarted(store, entry))
    store.siblings |= {each for each in saved.siblings if each[0].startswith(prefix)}


def _restarted(store: Store, entry: Entry) -> Deadline | None:
    """Return the deadline of a point's entry whose remaining time starts again in this call."""
    began, ended = store.began - ROUNDING_SECONDS, store.ended + ROUNDING_SECONDS
    return entry.deadline and entry.deadline.shifted(began, ended)
