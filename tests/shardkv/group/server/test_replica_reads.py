"""Tests for the wire format of replica reads and the conditions for serving them."""

import asyncio
from dataclasses import dataclass
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest

from labrpc.admission.time_slice import TimeSlice
from labrpc.sim.loop import run
from raft.errors import NotLeader, ReplicaStopped
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.common.limits import FRAME_OPERATIONS_MAX, INTEGER_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.common.types import ABSENT, Answer, Code, KeyVersion, Row
from shardkv.group.server.group import REPLY_BYTES_MAX
from shardkv.group.server.incoming_shards import IncomingShardWaiters
from shardkv.group.server.reads import ReplicaReads
from shardkv.protocol.causal_tokens import NO_POSITION, ShardPosition
from shardkv.protocol.kv import BadFrame, Status, pack
from shardkv.protocol.reads import (
    AGE_MS_MAX,
    UNKNOWN_AGE_MS,
    KeyRead,
    ReadFailureReason,
    ReadFrame,
    ReadRejection,
    ReadReply,
    ServedRow,
    decode_read,
    decode_read_reply,
    encode_read,
    encode_read_reply,
)

G, S = GroupId(1), ShardId(3)

# Wire format


def test_read_request_and_reply_round_trip() -> None:
    questions = (
        KeyRead(b"a", NO_POSITION),
        KeyRead(b"\xff" * KEY_BYTES_MAX, ShardPosition(3, INTEGER_MAX)),
    )
    frame = ReadFrame(G, 7, True, 1500, questions)
    assert decode_read(encode_read(frame)) == frame

    results = (
        ServedRow(Row(b"v", KeyVersion(3)), 4),
        ServedRow(ABSENT, 4),
        Answer(Code.WRONG_GROUP, (9,)),
        ReadRejection(ReadFailureReason.TOO_OLD, 2500),
        ReadRejection(ReadFailureReason.UNCONFIRMED),
    )
    reply = ReadReply(Status.ANSWERED, 9, 1000, results)
    assert decode_read_reply(encode_read_reply(reply)) == reply


QUESTION = [b"k", 0, 0]


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param([G, 7, 1, 0, [QUESTION]], id="stale is no flag"),
        pytest.param([G, 7, True, -1, [QUESTION]], id="an age below 0"),
        pytest.param([G, 7, True, AGE_MS_MAX + 1, [QUESTION]], id="an age above all"),
        pytest.param([G, 7, True, 1.5, [QUESTION]], id="an age of no whole number"),
        pytest.param([G, 7, True, 0, []], id="no question"),
        pytest.param([G, 7, True, 0, [QUESTION] * (FRAME_OPERATIONS_MAX + 1)], id="too many"),
        pytest.param([G, 7, True, 0, [[b"", 0, 0]]], id="an empty key"),
        pytest.param([G, 7, True, 0, [[b"k" * (KEY_BYTES_MAX + 1), 0, 0]]], id="a long key"),
        pytest.param([G, 7, True, 0, [["k", 0, 0]]], id="a key of text"),
        pytest.param([G, 7, True, 0, [[b"k", -1, 0]]], id="an epoch below 0"),
        pytest.param([G, 7, True, 0, [[b"k", 0, 2**63]]], id="an index above all"),
        pytest.param([G, 7, True, 0, [[b"k", 0]]], id="a question cut short"),
        pytest.param([G, 7, True, 0], id="a frame cut short"),
        pytest.param([2**31, 7, True, 0, [QUESTION]], id="a gid above all"),
    ],
)
def test_malformed_read_request_is_rejected(fields: list[Any]) -> None:
    with pytest.raises(BadFrame):
        decode_read(pack([1, *fields]))


@pytest.mark.parametrize(
    "result",
    [[200, 1, b"v"], [200, 1, b"v" * (VALUE_BYTES_MAX + 1), 4], [999, 1], [106], [], "x", [20, -1]],
    ids=["no epoch", "a long value", "no such code", "no age", "empty", "text", "below 0"],
)
def test_malformed_read_result_is_rejected(result: Any) -> None:
    with pytest.raises(BadFrame):
        decode_read_reply(pack([1, 0, 7, 100, [result]]))


# One replica


@dataclass
class FakeReplica:
    applied: int = 100
    age: float = 1.0


class FakeServer:
    """A replica with shard 3 at epoch 4, whose read barrier the test lets succeed or fail."""

    def __init__(
        self, *, age: float = 1.0, epoch: int = 4, confirms: bool = True, stops: bool = False
    ) -> None:
        self.replica = FakeReplica(age=age)
        self.rsm = self
        self.machine = self
        self.key_expirer = SimpleNamespace(is_behind=lambda: False)
        self.stop_reason: str | None = None
        self.reading = TimeSlice(lambda: 0.0)
        self.barriers = 0
        self._confirms = confirms
        self._stops = stops
        self._epoch = epoch

    def epoch(self, _: ShardId) -> int:
        return self._epoch

    async def read(self) -> None:
        self.barriers += 1
        await asyncio.sleep(0.01)
        if self._stops:
            self.stop_reason = "RowDamaged"
            raise ReplicaStopped(self.stop_reason)
        if not self._confirms:
            raise NotLeader()


def confirm(
    server: FakeServer, *, stale: bool, age_ms: int = 0, mark: ShardPosition = NO_POSITION
) -> Any:
    reads = ReplicaReads(server)  # type: ignore[arg-type]
    positions = [(S, mark)] if mark.epoch else []
    return run(_confirm(reads, stale, age_ms, positions))


async def _confirm(reads: ReplicaReads, stale: bool, age_ms: int, positions: Any) -> Any:
    return await reads.wait_until_readable(stale, age_ms, positions)


def test_stale_read_within_max_age_needs_no_read_barrier() -> None:
    server = FakeServer(age=1.0)
    assert confirm(server, stale=True, age_ms=1000) is None
    assert server.barriers == 0


def test_stopped_replica_rejects_stale_reads() -> None:
    """It may have stopped partway through an update of its state."""
    server = FakeServer(age=0.0)
    server.stop_reason = "RowDamaged"
    assert confirm(server, stale=True, age_ms=1000) == ReadRejection(ReadFailureReason.UNCONFIRMED)
    assert server.barriers == 0


def test_replica_that_stops_during_a_session_read_rejects_it() -> None:
    server = FakeServer(age=0.0, stops=True)
    refused = ReadRejection(ReadFailureReason.UNCONFIRMED)
    assert confirm(server, stale=True, age_ms=5000, mark=ShardPosition(4, 101)) == refused
    assert server.barriers == 1


def test_replica_past_max_age_tries_a_barrier_before_rejecting() -> None:
    server = FakeServer(age=1.0)
    assert confirm(server, stale=True, age_ms=999) is None
    assert server.barriers == 1

    alone = FakeServer(age=1.0, confirms=False)
    assert confirm(alone, stale=True, age_ms=999) == ReadRejection(ReadFailureReason.TOO_OLD, 1000)


def test_linearizable_read_always_needs_a_read_barrier() -> None:
    server = FakeServer(age=0.0)
    assert confirm(server, stale=False) is None
    assert server.barriers == 1

    alone = FakeServer(age=0.0, confirms=False)
    assert confirm(alone, stale=False) == ReadRejection(ReadFailureReason.UNCONFIRMED, 0)


def test_replica_without_leader_contact_reports_an_unknown_age() -> None:
    alone = FakeServer(age=inf, confirms=False)
    assert confirm(alone, stale=True, age_ms=AGE_MS_MAX) == ReadRejection(
        ReadFailureReason.TOO_OLD, UNKNOWN_AGE_MS
    )


def test_session_read_ahead_of_the_replica_waits_for_a_barrier() -> None:
    server = FakeServer()
    assert confirm(server, stale=True, age_ms=5000, mark=ShardPosition(4, 100)) is None
    assert server.barriers == 0
    assert confirm(server, stale=True, age_ms=5000, mark=ShardPosition(4, 101)) is None
    assert server.barriers == 1, "the required entries may still be in flight"


def test_reads_beyond_the_reply_size_limit_get_reply_full() -> None:
    """The first value always fits."""
    large = Row(bytes(VALUE_BYTES_MAX), KeyVersion(1))

    class Large(FakeServer):
        routing = staticmethod(lambda key: S)
        incoming = config_number = store = reader = None

        def refresh_config(self, number: int) -> None:
            """Ignore the hint, because the configuration is current."""

        def get(self, rows: object, shard: ShardId, key: bytes) -> Row:
            return large

    server = Large()
    server.replica.store = server  # type: ignore[attr-defined]
    questions = tuple([KeyRead(b"%d" % n, NO_POSITION) for n in range(9)])
    frame = ReadFrame(G, 0, True, 5000, questions)
    reply = run(ReplicaReads(server).serve(frame))  # type: ignore[arg-type]

    full = -(-REPLY_BYTES_MAX // VALUE_BYTES_MAX)  # the value that exceeds the limit still fits
    assert reply.results[:full] == (ServedRow(large, 4),) * full
    assert reply.results[full:] == (ReadRejection(ReadFailureReason.REPLY_FULL),) * (9 - full)


def test_read_of_an_incoming_shard_waits_for_the_install() -> None:
    """The shard is about to arrive, so the read waits, as a client's frame does on the leader."""

    class Arriving(FakeServer):
        routing = staticmethod(lambda key: S)
        config_number = store = reader = None

        def refresh_config(self, number: int) -> None:
            """Ignore the hint, because the configuration is current."""

        def get(self, rows: object, shard: ShardId, key: bytes) -> Row:
            return Row(b"in", KeyVersion(1)) if not self.incoming else ABSENT

    async def main() -> None:
        server = Arriving()
        server.replica.store = server  # type: ignore[attr-defined]
        server.incoming = IncomingShardWaiters()  # type: ignore[attr-defined]
        server.incoming.hold(S)  # type: ignore[attr-defined]
        asyncio.get_running_loop().call_later(0.05, server.incoming.release, S)  # type: ignore[attr-defined]
        frame = ReadFrame(G, 0, True, 5000, (KeyRead(b"k", NO_POSITION),))
        reply = await ReplicaReads(server).serve(frame)  # type: ignore[arg-type]
        assert reply.results == (ServedRow(Row(b"in", KeyVersion(1)), 4),)

    run(main())


def test_replica_does_not_cover_a_mark_from_a_newer_epoch() -> None:
    """Indexes of two groups' logs cannot be compared (`shardkv/protocol/causal_tokens.py`)."""
    reads = ReplicaReads(FakeServer(epoch=4))  # type: ignore[arg-type]
    assert reads.covers(S, ShardPosition(4, 100))
    assert not reads.covers(S, ShardPosition(4, 101))
    assert not reads.covers(S, ShardPosition(5, 1))
    assert reads.covers(S, ShardPosition(3, 10**9))
