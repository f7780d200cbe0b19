"""Tests for tracking the staleness of a replica's state (`raft/host/staleness.py`)."""

from math import inf

import pytest

from raft.core.ready import ReadState
from raft.host.staleness import RATE_DRIFT, REFRESH_SECONDS, Staleness
from raft.types import Index

A, B = b"a", b"b"


def age_after(freshness: Staleness, now: float) -> float:
    return freshness.age(now) * (1 - RATE_DRIFT)


def test_age_is_infinite_before_first_read_index() -> None:
    assert Staleness().age(10.0) == inf


def test_age_is_measured_from_request_not_reply() -> None:
    """Writes that were acknowledged between the request and the reply may be missing."""
    freshness = Staleness()
    freshness.record_request(A, 10.0)

    freshness.record_result(ReadState(A, Index(5)), applied=Index(5))

    assert age_after(freshness, 13.0) == pytest.approx(3.0)


def test_reply_counts_only_once_its_index_is_applied() -> None:
    freshness = Staleness()
    freshness.record_request(A, 10.0)
    freshness.record_result(ReadState(A, Index(5)), applied=Index(3))
    freshness.on_applied(Index(4))
    assert freshness.age(11.0) == inf

    freshness.on_applied(Index(5))

    assert age_after(freshness, 11.0) == pytest.approx(1.0)
    assert not freshness._confirmed, "an applied reply must be discarded"


def test_rejected_request_does_not_reduce_age() -> None:
    freshness = Staleness()
    freshness.record_request(A, 10.0)

    freshness.record_result(ReadState(A, Index(0)), applied=Index(5))

    assert freshness.age(11.0) == inf


def test_late_reply_to_older_request_does_not_increase_age() -> None:
    freshness = Staleness()
    freshness.record_request(A, 10.0)
    freshness.record_request(B, 12.0)
    freshness.record_result(ReadState(B, Index(5)), applied=Index(5))

    freshness.record_result(ReadState(A, Index(5)), applied=Index(5))

    assert age_after(freshness, 13.0) == pytest.approx(1.0)


def test_piggybacked_requests_are_serial_and_rate_limited() -> None:
    freshness = Staleness()
    assert freshness.is_refresh_due(10.0)
    freshness.record_request(A, 10.0, piggybacked=True)
    assert not freshness.is_refresh_due(10.0 + 2 * REFRESH_SECONDS), (
        "the previous request is still unanswered"
    )

    freshness.record_result(ReadState(A, Index(5)), applied=Index(5))

    assert not freshness.is_refresh_due(10.0 + REFRESH_SECONDS / 2)
    assert freshness.is_refresh_due(10.0 + REFRESH_SECONDS)
