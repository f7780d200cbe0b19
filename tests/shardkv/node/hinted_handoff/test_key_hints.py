"""Tests every short sequence of events on the hinted writes of one key."""

from collections.abc import Iterator

from shardkv.common.types import KeyVersion, SessionId
from shardkv.node.hinted_handoff import writes
from shardkv.node.hinted_handoff.rows import decode_hints, encode_hints
from shardkv.node.hinted_handoff.writes import DedupId, Hint, KeyHints
from shardkv.protocol.commands import NO_BASE, BaseVersion
from shardkv.protocol.hinted_handoff import ID_BYTES

SINCE_MS = 1234
Values = tuple[bytes | None, ...]
"""The model of a queue: the values that it must still deliver, oldest first."""


def successors(
    hints: KeyHints, values: Values, step: int
) -> Iterator[tuple[str, KeyHints | None, Values]]:
    """Yield each event that can happen next, with the resulting queue and model."""
    in_flight = values[:1] if hints.dedup_id else ()
    for event, value in (("put", bytes(step)), ("delete", None)):
        yield event, writes.with_hint(hints, Hint(value, NO_BASE)), (*in_flight, value)
    if not in_flight:
        yield "send", writes.with_dedup_id(hints, DedupId(SessionId(1), step)), values
        return
    yield "applied", writes.after_applied(hints, BaseVersion(KeyVersion(step))), values[1:]
    yield "superseded", writes.without_head(hints), values[1:]
    yield "conflict", writes.after_conflict(hints, bytes(ID_BYTES)), values[-1:]
    yield "session expired", writes.after_session_expired(hints), values[-1:]


def test_the_last_write_stays_queued_until_it_is_delivered() -> None:
    def explore(before: KeyHints, model: Values, history: tuple[str, ...]) -> None:
        for event, hints, values in successors(before, model, len(history) + 1):
            events = (*history, event)
            if hints is None:
                assert not values, events
                continue
            assert tuple(hint.value for hint in (hints.head, hints.later) if hint) == values, events
            assert hints.size == sum(len(value or b"") for value in values), events
            assert hints.since_ms == SINCE_MS, events
            assert decode_hints(encode_hints(hints)) == hints, events
            if event in ("put", "delete"):
                assert hints.dedup_id == before.dedup_id, events
            else:
                assert (hints.dedup_id is not None) == (event == "send"), events
            if len(events) < 5:
                explore(hints, values, events)

    explore(KeyHints(head=Hint(b"first", NO_BASE), since_ms=SINCE_MS), (b"first",), ())
