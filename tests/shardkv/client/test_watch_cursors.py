"""Tests for how a watch advances its per-shard cursors and catches up after losing one."""

import pytest

from shardctrler.types import ShardId
from shardkv.client.change_feed import FeedResponse
from shardkv.client.watch_state import GONE, Stage, WatchState
from shardkv.client.watches import split_changes
from shardkv.common.coordination import Change
from shardkv.common.types import KeyVersion
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.change_feed import (
    REPLY_ROWS_MAX,
    CaughtUp,
    ChangeFeedReply,
    ChangeFeedRequest,
    HistoryLost,
    ShardChanges,
    WatchPosition,
    decode_feed_request,
    encode_feed_request,
)
from shardkv.protocol.kv import Status
from shardkv.protocol.lists import ListEntry
from tests.support.stores import S0, S1, A

BOTH = (S0, S1)
EPOCH = 3


def row(key: bytes, version: int, value: bytes | None = b"v") -> ListEntry:
    return ListEntry(key, KeyVersion(version), value if version else None)


def reply(*rows: ListEntry) -> FeedResponse:
    return FeedResponse(
        ChangeFeedReply(Status.ANSWERED, 1, "", 20, (ShardChanges(BOTH, CaughtUp(EPOCH)),), rows)
    )


def new_watch(*, existing: bool = False) -> WatchState:
    """Return a watch of two shards that is about to list them. All keys belong to S0."""
    watch = WatchState(BOTH, lambda _: S0, existing=existing)
    watch.apply_response(ShardChanges(BOTH, CaughtUp(EPOCH)), 5, 0)
    return watch


def list_keys(watch: WatchState, *rows: ListEntry) -> tuple[list[Change], list[bytes]]:
    watch.begin_list(BOTH)
    watch.record_listed(rows)
    return watch.end_list(BOTH)


def following(*rows: ListEntry) -> WatchState:
    """Return a watch that has listed these rows and follows both shards from index 10."""
    watch = new_watch()
    list_keys(watch, *rows)
    watch.apply_response(ShardChanges(BOTH, CaughtUp(EPOCH)), 10, 0)
    return watch


@pytest.mark.parametrize(
    ("rows", "is_full"),
    [(REPLY_ROWS_MAX - 1, False), (REPLY_ROWS_MAX, True), (REPLY_ROWS_MAX + 1, True)],
)
def test_a_full_page_is_followed_by_a_linearizable_request(rows: int, is_full: bool) -> None:
    watch = following()

    watch.apply_response(ShardChanges(BOTH, CaughtUp(EPOCH)), 20, rows)

    after = WatchPosition(BOTH, ShardPosition(EPOCH, 20))
    assert watch.positions(BOTH) == (after,)
    assert watch.all_in_stage(BOTH, Stage.CHECK if is_full else Stage.FOLLOW)
    assert reply(*[row(b"%d" % at, 1) for at in range(rows)]).next_position == (
        None if is_full else after
    )


def test_a_reply_separates_omitted_values_from_empty_values_and_deletes() -> None:
    heard = reply(row(b"empty", 1, b""), row(b"deleted", 0), row(b"omitted", 2, None))

    assert heard.changes == [Change(b"empty", b"", KeyVersion(1)), Change(b"deleted", None, GONE)]
    assert heard.unread == [(b"omitted", 2)]
    assert heard.next_position is None


def test_the_fast_path_advances_only_shards_that_follow_together() -> None:
    watch, after = following(), WatchPosition(BOTH, ShardPosition(EPOCH, 20))
    assert watch.try_advance(BOTH, after, 1)
    assert watch.positions(BOTH) == (after,)

    watch.record_read(b"key")
    assert watch.stage(S0) is Stage.CHECK
    assert not watch.try_advance(BOTH, after, 1)

    watch = following()
    watch.apply_response(ShardChanges((S1,), CaughtUp(EPOCH)), 15, 0)
    assert not watch.try_advance(BOTH, after, 1)


def test_a_moved_shard_is_listed_again_while_the_other_keeps_its_cursor() -> None:
    watch = following()

    watch.apply_response(ShardChanges((S1,), HistoryLost()), 20, 0)
    assert (watch.stage(S0), watch.stage(S1)) == (Stage.FOLLOW, Stage.LOST)
    assert not watch.all_in_stage(BOTH, Stage.FOLLOW)

    watch.apply_response(ShardChanges((S1,), CaughtUp(EPOCH + 1)), 7, 0)
    assert watch.stage(S1) is Stage.LIST

    watch.begin_list([S1])
    watch.end_list([S1])
    assert watch.stage(S1) is Stage.CHECK
    assert watch.positions(BOTH) == (
        WatchPosition((S0,), ShardPosition(EPOCH, 10)),
        WatchPosition((S1,), ShardPosition(EPOCH + 1, 7)),
    )


def test_a_read_does_not_cancel_a_pending_list() -> None:
    watch = new_watch()

    watch.record_read(b"key")

    assert watch.stage(S0) is Stage.LIST


def test_a_second_list_reports_each_difference_once() -> None:
    watch = following(row(b"same", 1), row(b"changed", 2), row(b"deleted", 3))
    now = row(b"same", 1), row(b"changed", 4), row(b"created", 5)

    assert list_keys(watch, *now) == ([Change(b"deleted", None, GONE)], [b"changed", b"created"])
    assert list_keys(watch, *now)[0] == []


def test_a_restarted_list_reports_only_the_rows_that_are_new() -> None:
    watch = following()
    watch.begin_list(BOTH)
    watch.record_listed([row(b"same", 1), row(b"newer", 2)], reports=True)
    watch.begin_list(BOTH)

    changes = watch.record_listed([row(b"same", 1), row(b"newer", 3)], reports=True)

    assert [(change.key, change.version) for change in changes] == [(b"newer", 3)]
    assert watch.end_list(BOTH) == ([], [])


def test_a_restarted_list_discards_the_rows_of_the_failed_attempt() -> None:
    watch = following(row(b"key", 1))
    watch.begin_list(BOTH)
    watch.record_listed([row(b"key", 1)])

    assert list_keys(watch) == ([Change(b"key", None, GONE)], [])


def test_existing_keys_are_read_if_their_first_list_includes_a_listed_shard() -> None:
    watch = new_watch(existing=True)
    watch.begin_list([S1])
    watch.end_list([S1])

    assert not watch.reports_listing(BOTH)
    assert list_keys(watch, row(b"key", 1)) == ([], [b"key"])


def test_a_version_is_reported_once() -> None:
    watch = following(row(b"key", 1))

    assert len(watch.record_changes(reply(row(b"key", 2)))) == 1
    assert len(watch.record_changes(reply(row(b"key", 2)))) == 0


@pytest.mark.parametrize("version", [0, 4], ids=["deleted", "recovered"])
def test_a_lower_version_is_a_change(version: int) -> None:
    lower = row(b"key", version)
    change = Change(b"key", lower.value, lower.version)

    assert following(row(b"key", 5)).is_change(b"key", lower.version)
    assert following(row(b"key", 5)).record_row(lower) == change
    assert following(row(b"key", 5)).record_changes(reply(lower)) == [change]


@pytest.mark.parametrize("shard", [0, 7, 8])
def test_a_cursor_in_the_first_epoch_survives_encoding(shard: int) -> None:
    request = ChangeFeedRequest(
        A, 1, 0, b"", False, (WatchPosition((ShardId(shard),), ShardPosition(0, 9)),)
    )

    assert decode_feed_request(encode_feed_request(request)) == request


def test_splitting_changes_by_size_keeps_all_of_them_in_order() -> None:
    changes = [Change(b"%d" % at, b"v", KeyVersion(1)) for at in range(5)]

    assert list(split_changes(changes, 4)) == [changes[:2], changes[2:4], changes[4:]]
