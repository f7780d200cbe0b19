"""Tests for the change feed's wire format and the leader's buffer of recent changes."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.common.limits import FRAME_OPERATIONS_MAX, KEY_BYTES_MAX
from shardkv.common.types import Answer, Code, KeyVersion
from shardkv.group.server import change_feed
from shardkv.group.server.change_feed import KEY_OVERHEAD_BYTES, RecentChanges
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.change_feed import (
    WAIT_MS_MAX,
    CaughtUp,
    ChangeFeedReply,
    ChangeFeedRequest,
    HistoryLost,
    ShardChanges,
    WatchPosition,
    decode_feed_reply,
    decode_feed_request,
    encode_feed_reply,
    encode_feed_request,
)
from shardkv.protocol.kv import BadFrame, Status, pack
from shardkv.protocol.lists import ListEntry

G, S = GroupId(1), ShardId(3)


def test_feed_request_and_reply_round_trip() -> None:
    some = tuple(ShardId(shard) for shard in (0, 7, 8, 1023))
    places = (WatchPosition(some, ShardPosition(3, 900)), WatchPosition((ShardId(4),), None))
    question = ChangeFeedRequest(G, 7, 15_000, b"config/", False, places)
    assert decode_feed_request(encode_feed_request(question)) == question

    parts = (
        ShardChanges(some, CaughtUp(3)),
        ShardChanges((S,), HistoryLost()),
        ShardChanges((ShardId(5),), Answer(Code.WRONG_GROUP, (9, 2))),
    )
    rows = (
        ListEntry(b"a", KeyVersion(3), b"v"),
        ListEntry(b"b", KeyVersion(0)),
        ListEntry(b"c", KeyVersion(4)),
    )
    reply = ChangeFeedReply(Status.ANSWERED, 7, "n1:7400", 1000, parts, rows)
    assert decode_feed_reply(encode_feed_reply(reply)) == reply


QUESTION = [1, 1, 7, 0, b"", False, [[b"\x08"]]]


@pytest.mark.parametrize(
    ("at", "value"),
    [
        (0, 2),
        (3, WAIT_MS_MAX + 1),
        (4, "text"),
        (4, b"k" * (KEY_BYTES_MAX + 1)),
        (5, 1),
        (6, []),
        (6, [[b"\x08"]] * (FRAME_OPERATIONS_MAX + 1)),
        (6, [[b"\x08", 1]]),
        (6, [3]),
        (6, [[3]]),
        (6, [[b""]]),
        (6, [[bytes(8)]]),
        (6, [[b"\x01" * 2049]]),
    ],
)
def test_malformed_feed_request_is_rejected(at: int, value: object) -> None:
    assert decode_feed_request(pack(QUESTION))

    with pytest.raises(BadFrame):
        decode_feed_request(pack([*QUESTION[:at], value, *QUESTION[at + 1 :]]))


@pytest.mark.parametrize(
    "part",
    [
        [b"\x01", 200],
        [b"\x01", 109, 1],
        [b"\x01", 105, 3],
        [b"\x01"],
        [],
        5,
        [b"\x01", 99],
        [3, 109],
    ],
)
def test_malformed_feed_reply_part_is_rejected(part: object) -> None:
    with pytest.raises(BadFrame):
        decode_feed_reply(pack([1, 0, 7, "", 5, [part], []]))


def keys(memory: RecentChanges, index: int) -> list[bytes]:
    return [key for (_, key), _ in memory.changes_after(Index(index))]


def test_recent_changes_keep_the_last_change_of_each_key() -> None:
    memory = RecentChanges(Index(10))
    memory.record(Index(11), [(S, b"a"), (S, b"b")])
    memory.record(Index(14), [(S, b"c"), (S, b"a")])

    assert keys(memory, 10) == [b"a", b"c", b"b"]
    assert keys(memory, 11) == [b"a", b"c"]
    assert keys(memory, 14) == []
    assert memory.since == 10


def test_full_reply_ends_at_an_entry_boundary(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next request resumes after the last reported entry, so no entry may be split."""
    memory = RecentChanges(Index(10))
    memory.record(Index(11), [(S, b"a"), (S, b"b")])
    memory.record(Index(12), [(S, b"c")])
    memory.record(Index(13), [(S, b"d")])
    monkeypatch.setattr(change_feed, "REPLY_ROWS_MAX", 2)
    leader = SimpleNamespace(
        server=SimpleNamespace(replica=SimpleNamespace(applied=Index(13))), _read_current_rows=iter
    )
    question = ChangeFeedRequest(G, 7, 0, b"", False, ())

    reported, rows = change_feed.ChangeFeed._changed_rows(
        cast(Any, leader), memory, question, {S: Index(10)}
    )

    assert (reported, sorted(key for _, key in cast(Any, rows))) == (11, [b"a", b"b"])


def test_eviction_advances_the_start_of_the_history() -> None:
    memory = RecentChanges(Index(10), keys_max=2)
    for at, key in enumerate((b"a", b"b", b"a", b"c"), 11):
        memory.record(Index(at), [(S, key)])

    assert keys(memory, 12) == [b"c", b"a"]
    assert memory.since == 12  # b last changed in that entry


def test_recent_changes_are_limited_by_bytes() -> None:
    memory = RecentChanges(Index(0), bytes_max=3 * (KEY_OVERHEAD_BYTES + 100))
    for at in range(1, 8):
        memory.record(Index(at), [(S, b"%d" % at * 100)])

    assert len(keys(memory, 0)) == 3
    assert memory.since == 4
