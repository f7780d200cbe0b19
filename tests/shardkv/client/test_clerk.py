"""Tests for the client's requests and results, against groups without Raft in virtual time."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any

import pytest

from raft.types import GroupId, NodeId
from shardctrler.types import ConfigNumber, Directory, View
from shardkv.client.engine import operation as client_sessions
from shardkv.client.engine.operation import IDLE_SECONDS_MAX
from shardkv.client.engine.operations import PARKED_MIN
from shardkv.common.limits import (
    FRAME_BYTES_MAX,
    FRAME_OPERATIONS_MAX,
    KEY_BYTES_MAX,
    SESSION_WINDOW,
    SESSIONS_MAX,
    VALUE_BYTES_MAX,
)
from shardkv.common.types import ABSENT, Append, Delete, KeyVersion, Put, Row
from shardkv.errors import (
    BatchCount,
    BatchTooLong,
    Closed,
    InvalidArgument,
    KeyEmpty,
    KeyTooLong,
    NotOneShard,
    OutcomeUnknown,
    Overloaded,
    TooManyIdempotencyKeys,
    Unavailable,
    ValueTooLong,
    VersionMismatch,
    VersionOutOfRange,
)
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    TOKEN_BYTES,
    Batch,
    ExpireSessions,
    IdempotencyKey,
    Mutation,
    OpenSession,
)
from shardkv.protocol.kv import Frame, Leader, Proposal, Reply, Status
from shardkv.store.async_store import AsyncStore
from tests.support.clerks import with_clerk
from tests.support.fake_store import HOP_SECONDS, FakeStore, Fate

KEY = b"key"


def mutations(frames: list[tuple[str, Frame]]) -> list[Mutation]:
    return [
        operation.command
        for _, frame in frames
        for operation in frame.operations
        if isinstance(operation, Proposal) and isinstance(operation.command, Mutation)
    ]


# What it answers


@pytest.mark.long
def test_put_append_delete_and_get_round_trip() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> list[object]:
        return [
            await clerk.get(KEY),
            await clerk.get_row(KEY),
            await clerk.put(KEY, b"a"),
            await clerk.append(KEY, b"b"),
            await clerk.get_row(KEY),
            await clerk.delete(KEY),
            await clerk.get(KEY),
            await clerk.put(KEY, b""),
            await clerk.get(KEY),
        ]

    assert with_clerk(scenario) == [
        None,
        ABSENT,
        1,
        2,
        Row(b"ab", KeyVersion(2)),
        None,
        None,
        3,
        b"",
    ]


def test_text_is_utf8_and_two_normal_forms_are_two_keys() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put("\u00e9", "composed")
        await clerk.put("e\u0301", bytearray(b"decomposed"))

        assert await clerk.get(b"\xc3\xa9") == b"composed"
        assert await clerk.get("e\u0301".encode()) == b"decomposed"

    with_clerk(scenario)


def test_conditional_put_mismatch_reports_current_version() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        assert await clerk.put(KEY, b"a", if_version=0) == 1
        with pytest.raises(VersionMismatch) as caught:
            await clerk.put(KEY, b"b", if_version=0)

        assert caught.value.version == 1
        assert store.value(KEY) == b"a"

    with_clerk(scenario)


@pytest.mark.parametrize(
    ("call", "error"),
    [
        pytest.param(lambda c: c.get(b""), KeyEmpty, id="an empty key"),
        pytest.param(lambda c: c.get(b"k" * (KEY_BYTES_MAX + 1)), KeyTooLong, id="a long key"),
        pytest.param(
            lambda c: c.put(KEY, b"v" * (VALUE_BYTES_MAX + 1)), ValueTooLong, id="a long value"
        ),
        pytest.param(
            lambda c: c.put(KEY, b"v", if_version=-1), VersionOutOfRange, id="a version below 0"
        ),
        pytest.param(
            lambda c: c.put(KEY, b"v", if_version=2**63), VersionOutOfRange, id="a version too high"
        ),
        pytest.param(
            lambda c: c.put(KEY, b"v", if_version=True),
            InvalidArgument,
            id="a version of no number",
        ),
        pytest.param(lambda c: c.put(KEY, None), InvalidArgument, id="a value that is no bytes"),
        pytest.param(lambda c: c.get("\ud800"), InvalidArgument, id="a lone surrogate"),
        pytest.param(lambda c: c.get(KEY, timeout=math.nan), InvalidArgument, id="a time of NaN"),
        pytest.param(lambda c: c.get(KEY, timeout="3"), InvalidArgument, id="a time as text"),
        pytest.param(lambda c: c.get(KEY, timeout=0), Unavailable, id="no time at all"),
        pytest.param(lambda c: c.get(KEY, timeout=-1), Unavailable, id="negative time"),
    ],
)
def test_invalid_operation_is_rejected_before_sending(
    call: Callable[[AsyncStore], Awaitable[object]], error: type[Exception]
) -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        with pytest.raises(error):
            await call(clerk)

        assert store.frames == [] and store.queries == 0

    with_clerk(scenario)


def test_key_and_value_of_the_largest_size_are_stored() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        key, value = b"k" * KEY_BYTES_MAX, b"v" * VALUE_BYTES_MAX

        await clerk.put(key, value)

        assert await clerk.get(key) == value
        with pytest.raises(ValueTooLong):
            await clerk.append(key, b"v")

    with_clerk(scenario)


# Batches

L, R, LOG = "{pair}left", "{pair}right", "{pair}log"


def test_batch_returns_version_of_each_key() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        batch = [
            Put(L, "1"),
            Put(R, b"1"),
            Append(LOG, "a"),
            Append(LOG, "b"),
            Delete("{pair}none"),
        ]

        assert await clerk.batch(batch) == [1, 2, 1, 2, 0]
        assert await clerk.batch(iter([Put(L, "2", 1), Delete(R, if_version=2)])) == [2, 0]

        assert [store.value(key.encode()) for key in (L, R, LOG)] == [b"2", None, b"ab"]
        assert [len(frame.operations) for _, frame in store.frames] == [1, 1, 1], (
            "the count includes opening the session"
        )

    with_clerk(scenario)


@pytest.mark.parametrize(
    ("batch", "error", "at", "says"),
    [
        pytest.param([], BatchCount, None, "1 to 128 operations, not 0", id="nothing"),
        pytest.param([Delete(L)] * 129, BatchCount, None, "not 129", id="129 operations"),
        pytest.param(
            [Put(L, b"v" * 2**19), Put(R, b"v" * 2**19)],
            BatchTooLong,
            None,
            "total at most 1048576 bytes, not 1048597",
            id="too long together",
        ),
        pytest.param([Put(L, ""), Put("", "")], KeyEmpty, 1, "1 to 4096", id="an empty key"),
        pytest.param([Put(L, "", -1)], VersionOutOfRange, 0, "if_version", id="version -1"),
        pytest.param([Put(L, "", True)], InvalidArgument, 0, "if_version", id="version True"),
        pytest.param([(L, "v")], InvalidArgument, 0, "must be a Put, an", id="a pair"),
        pytest.param([Put(L, 7)], InvalidArgument, 0, "value must be bytes or str", id="a number"),
    ],
)
def test_a_batch_that_breaks_a_limit_is_never_sent(
    batch: Any, error: type[InvalidArgument], at: int | None, says: str
) -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        with pytest.raises(error, match=says) as caught:
            await clerk.batch(batch)

        assert caught.value.operation == at
        assert (f"operation {at} of the batch" in str(caught.value)) == (at is not None)
        assert store.frames == []

    with_clerk(scenario)


def test_idempotent_batch_across_shards_is_rejected_with_a_hint() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        keys = [f"key {number}" for number in range(20)]
        shards = [store.routing(key.encode()) for key in keys]
        other = next(at for at, shard in enumerate(shards) if shard != shards[0])

        with pytest.raises(NotOneShard, match=r"one shard\. Use a common \{tag\}") as caught:
            await clerk.batch([Put(key, "v") for key in keys], idempotency_key="a name")

        assert caught.value.operation == other
        assert store.frames == []
        one = [Put(key, "v") for key, shard in zip(keys, shards, strict=True) if shard == shards[0]]
        done = await clerk.batch(one)
        assert done == list(range(1, len(one) + 1)), "keys in the same shard need no tag"

    with_clerk(scenario)


def test_batch_error_identifies_the_failed_operation() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.batch([Put(L, "1"), Put(R, b"v" * VALUE_BYTES_MAX)][:1])
        await clerk.put(R, b"v" * VALUE_BYTES_MAX)

        with pytest.raises(VersionMismatch, match="operation 2 of the batch: the key is at") as one:
            await clerk.batch([Put(LOG, "1"), Put(L, "2", 1), Put(L, "3", 1)])
        with pytest.raises(ValueTooLong, match="operation 1 of the batch: value must be") as two:
            await clerk.batch([Put(LOG, "1"), Append(R, "2")])

        assert (one.value.operation, one.value.version) == (2, 2)
        assert (two.value.operation, two.value.length) == (1, VALUE_BYTES_MAX + 1)
        assert (store.value(L.encode()), store.value(LOG.encode())) == (b"1", None)

    with_clerk(scenario)


@pytest.mark.parametrize("fate", list(Fate))
def test_batch_is_applied_once_despite_network_faults(fate: Fate) -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(L, "")
        store.frames.clear()
        store.fates.append(fate)

        assert await clerk.batch([Append(L, "x"), Append(R, "x")]) == [2, 1]

        sent = [
            operation.command
            for _, frame in store.frames
            for operation in frame.operations
            if isinstance(operation, Proposal) and isinstance(operation.command, Batch)
        ]
        assert {(batch.session, batch.seq) for batch in sent} == {(1, 2)}
        assert (store.value(L.encode()), store.value(R.encode())) == (b"x", b"x")

    with_clerk(scenario)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_concurrent_batches_stay_atomic_under_random_faults(seed: int) -> None:
    """Even across shard migrations, both keys must contain every batch, in the same order."""
    chance = Random(f"batches {seed}")

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.fates.extend(chance.choice([None, None, *Fate]) for _ in range(60))

        async def one(client: int) -> None:
            for number in range(10):
                word = b"%d-%d " % (client, number)
                await clerk.batch([Append(L, word), Append(R, word)])

        await asyncio.gather(moving(store, chance), *[one(client) for client in range(9)])

        left, right = store.value(L.encode()), store.value(R.encode())
        assert left == right
        words = (left or b"").split()
        assert len(words) == len(set(words)) == 90

    with_clerk(scenario, timeout=300.0)


async def moving(store: FakeStore, chance: Random) -> None:
    for _ in range(4):
        await asyncio.sleep(chance.uniform(0, 0.5))
        store.configure([chance.choice((1, 2)) for _ in range(4)], hand_over=False)
        await asyncio.sleep(chance.uniform(0, 0.5))
        store.hand_over()


def test_timed_out_batch_is_outcome_unknown_only_if_sent() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(L, "")
        store.fates.append(Fate.REQUEST_LOST)
        with pytest.raises(OutcomeUnknown):
            await clerk.batch([Put(L, "1"), Put(R, "1")], timeout=0.5)

        store.fates.extend([Fate.UNREACHABLE] * 1000)
        with pytest.raises(Unavailable):
            await clerk.batch([Put(L, "1"), Put(R, "1")], timeout=0.3)

    with_clerk(scenario)


# How it sends


def test_concurrent_operations_share_one_frame_per_group() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        keys = [b"key %d" % n for n in range(100)]
        await asyncio.gather(*[clerk.put(key, b"v") for key in keys])
        store.frames.clear()

        await asyncio.gather(*[clerk.get(key) for key in keys])

        assert [frame.gid for _, frame in store.frames] == [1, 2]
        assert sum(len(frame.operations) for _, frame in store.frames) == 100

    with_clerk(scenario)


def test_frames_respect_operation_and_byte_limits() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        small = [clerk.put(b"{tag}%d" % n, b"v") for n in range(1500)]
        large = [clerk.put(b"{tag}large %d" % n, b"v" * 700_000) for n in range(7)]

        await asyncio.gather(*small, *large)

        assert max(len(frame.operations) for _, frame in store.frames) <= FRAME_OPERATIONS_MAX
        assert max(len(body) for body in store.bodies) <= FRAME_BYTES_MAX
        assert max(len(body) for body in store.bodies) > 1_400_000, (
            "two large values fit in a frame"
        )

    with_clerk(scenario)


def test_reads_per_frame_shrink_while_replies_are_full() -> None:
    """The client must not resend all reads for every few that fit into a reply, and must batch them
    again once they all fit."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        keys = [b"{tag}%d" % n for n in range(48)]
        await asyncio.gather(*[clerk.put(key, key) for key in keys])
        store.values_a_reply = 3
        store.frames.clear()

        values = await asyncio.gather(*[clerk.get(key) for key in keys])

        assert values == keys
        asked = [len(frame.operations) for _, frame in store.frames]
        assert asked[0] == len(keys)
        assert max(asked[1:]) == 4, "the client occasionally tries one more read"
        assert sum(asked) < 2.5 * len(keys)

        store.values_a_reply = None
        for _ in range(30):
            store.frames.clear()
            await asyncio.gather(*[clerk.get(key) for key in keys])
        assert len(store.frames) == 1

    with_clerk(scenario)


def test_writes_beyond_the_session_window_open_more_sessions() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await asyncio.gather(*[clerk.append(b"{tag}", b"%d " % n) for n in range(300)])

        sessions = {mutation.session for mutation in mutations(store.frames)}
        assert len(sessions) > 1
        value = store.value(b"{tag}")
        assert value is not None
        assert sorted(map(int, value.split())) == list(range(300))

    with_clerk(scenario)


def test_writes_queue_when_all_sessions_are_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_sessions, "SESSIONS_PER_SHARD_MAX", 1)

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        count = 3 * SESSION_WINDOW
        await asyncio.gather(*[clerk.append(KEY, b".") for _ in range(count)])

        assert store.value(KEY) == b"." * count
        sent = mutations(store.frames)
        assert {m.session for m in sent} == {1}
        assert all(m.seq < m.floor + SESSION_WINDOW for m in sent), (
            "the shard rejects writes outside the window"
        )

    with_clerk(scenario)


def test_a_session_is_opened_once_for_all_writes_that_wait() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await asyncio.gather(*[clerk.put(b"{tag}%d" % n, b"v") for n in range(10)])

        assert {mutation.session for mutation in mutations(store.frames)} == {1}
        opened, written = store.frames
        assert (len(opened[1].operations), len(written[1].operations)) == (1, 10)

    with_clerk(scenario)


@pytest.mark.parametrize("fate", [Fate.REQUEST_LOST, Fate.REPLY_LOST, Fate.BUSY])
def test_open_session_is_not_retried_without_waiting_writes(fate: Fate) -> None:
    """Invariant L10 (simulation seed 950000061). Each retry adds an entry to the group's log, so
    endless retries could keep a group fully busy after an overload."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.fates.extend([fate] * 100)
        for _ in range(3):
            with pytest.raises(Unavailable):
                await clerk.put(KEY, b"v", timeout=0.5)
        await asyncio.sleep(2.0)  # let in-flight frames return
        frames = len(store.frames)

        await asyncio.sleep(60.0)

        assert len(store.frames) == frames
        store.fates.clear()
        assert await clerk.put(KEY, b"w") == 1

    with_clerk(scenario)


def shards_opened(store: FakeStore) -> list[list[int]]:
    """Return the shards of each frame that opens sessions."""
    commands = [
        [each.command for each in frame.operations if isinstance(each, Proposal)]
        for _, frame in store.frames
    ]
    opened = [[c.shard for c in each if isinstance(c, OpenSession)] for each in commands]
    return [sorted(shards) for shards in opened if shards]


def key_in(store: FakeStore, shard: int) -> bytes:
    return next(key for number in count() if store.routing(key := b"%d" % number) == shard)


def test_third_new_shard_opens_the_sessions_of_its_whole_group_in_one_frame() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        for shard in range(8):
            await clerk.put(key_in(store, shard), b"v")

        assert shards_opened(store) == [[0], [1], [2, 4, 6], [3, 5, 7]]

    with_clerk(scenario, FakeStore(nshards=8))


def test_one_burst_of_writes_opens_no_session_in_other_shards() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        keys = [key_in(store, shard) for shard in range(3)] * (3 * SESSION_WINDOW)
        await asyncio.gather(*[clerk.put(key, b"v") for key in keys])

        assert {shard for frame in shards_opened(store) for shard in frame} == {0, 1, 2}

    with_clerk(scenario, FakeStore(nshards=8))


@pytest.mark.parametrize("fate", [Fate.REQUEST_LOST, Fate.REPLY_LOST, Fate.BUSY])
def test_sessions_opened_in_advance_are_not_retried_without_waiting_writes(fate: Fate) -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        for shard in range(2):
            await clerk.put(key_in(store, shard), b"v")
        store.fates.extend([fate] * 100)
        with pytest.raises(Unavailable):
            await clerk.put(key_in(store, 2), b"v", timeout=0.5)
        await asyncio.sleep(2.0)  # let in-flight frames return
        frames = len(store.frames)

        await asyncio.sleep(60.0)

        assert len(store.frames) == frames
        store.fates.clear()
        await clerk.put(key_in(store, 4), b"w")

    with_clerk(scenario, FakeStore(nshards=8))


def test_session_opened_for_cancelled_write_is_reused() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.get(KEY)
        given_up = asyncio.ensure_future(clerk.put(KEY, b"v"))
        await asyncio.sleep(HOP_SECONDS / 2)  # the OpenSession request is in flight
        given_up.cancel()
        await asyncio.gather(given_up, return_exceptions=True)
        await asyncio.sleep(3 * HOP_SECONDS)
        frames = len(store.frames)

        await clerk.put(KEY, b"w")

        assert [mutation.session for mutation in mutations(store.frames)] == [1]
        assert len(store.frames) == frames + 1

    with_clerk(scenario)


def test_write_error_names_session_limit_when_table_is_full() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        shard = store.routing(KEY)
        group = store.groups[store.config.shards[shard]]
        for _ in range(SESSIONS_MAX):
            group.apply(encode(OpenSession(shard)))

        with pytest.raises(Unavailable, match=f"shard {shard} has .* {SESSIONS_MAX} open sessions"):
            await clerk.put(KEY, b"v", timeout=0.5)

        group.apply(encode(ExpireSessions(shard, tuple((n, 0) for n in range(1, 9)))))
        assert await clerk.put(KEY, b"v", timeout=5.0) == 1

    with_clerk(scenario)


def test_slow_frame_does_not_block_later_operations() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> float:
        await clerk.put(KEY, b"v")
        store.fates.append(Fate.REQUEST_LOST)
        slow = asyncio.ensure_future(clerk.get(KEY))
        await asyncio.sleep(0.001)
        started = asyncio.get_running_loop().time()

        await clerk.get(KEY)

        seconds = asyncio.get_running_loop().time() - started
        await slow
        return seconds

    assert with_clerk(scenario) < 0.010


def test_operation_over_in_flight_limit_raises_overloaded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("shardkv.client.engine.shared_state.OPERATIONS_MAX", 3)

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        three = [asyncio.ensure_future(clerk.get(KEY)) for _ in range(3)]
        await asyncio.sleep(0)

        with pytest.raises(Overloaded, match="limits are 3"):
            await clerk.get(KEY)

        assert await asyncio.gather(*three) == [None] * 3
        assert await clerk.get(KEY) is None

    with_clerk(scenario)


# Exactly once


@pytest.mark.parametrize("fate", list(Fate))
def test_append_is_applied_once_despite_network_faults(fate: Fate) -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.append(KEY, b"a")
        store.frames.clear()
        store.fates.append(fate)

        await clerk.append(KEY, b"b")

        first, *repeated = mutations(store.frames)
        assert {(m.session, m.seq) for m in repeated} == {(first.session, first.seq)}
        assert store.value(KEY) == b"ab"

    with_clerk(scenario)


@pytest.mark.long_except("9")
@pytest.mark.parametrize("seed", range(20))
def test_concurrent_appends_apply_once_under_random_faults(seed: int) -> None:
    chance = Random(seed)

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.fates.extend(chance.choice([None, None, *Fate]) for _ in range(60))

        async def one(client: int) -> None:
            for number in range(10):
                await clerk.append(b"key %d" % (client % 3), b"%d-%d " % (client, number))

        await asyncio.gather(moving(store, chance), *[one(client) for client in range(9)])

        for at in range(3):
            words = (store.value(b"key %d" % at) or b"").split()
            assert len(words) == len(set(words)) == 30
            for client in (at, at + 3, at + 6):
                own = [word for word in words if word.startswith(b"%d-" % client)]
                assert own == [b"%d-%d" % (client, number) for number in range(10)]

    with_clerk(scenario, timeout=300.0)


def test_retry_returns_the_original_version_mismatch() -> None:
    """Invariant C5: the reply is lost and then the key changes, but the retry still reports the
    original version."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        other = AsyncStore(store, store, rng=Random("other"))  # type: ignore[arg-type]
        await clerk.put(KEY, b"a")
        store.fates.append(Fate.REPLY_LOST)
        refused = asyncio.ensure_future(clerk.put(KEY, b"b", if_version=7))
        await asyncio.sleep(0.01)
        for _ in range(6):
            await other.put(KEY, b"c")

        with pytest.raises(VersionMismatch) as caught:
            await refused

        assert caught.value.version == 1
        await other.close()

    with_clerk(scenario)


def test_session_floor_advances_with_acknowledged_writes() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        for _ in range(3):
            await clerk.put(KEY, b"v")

        assert [(m.seq, m.floor) for m in mutations(store.frames)] == [(1, 1), (2, 2), (3, 3)]

    with_clerk(scenario)


def test_cancelled_write_advances_the_session_floor() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        store.fates.append(Fate.REQUEST_LOST)
        lost = asyncio.ensure_future(clerk.put(KEY, b"lost"))
        await asyncio.sleep(0.01)
        lost.cancel()
        with pytest.raises(asyncio.CancelledError):
            await lost

        await clerk.put(KEY, b"next")

        assert [(m.seq, m.floor) for m in mutations(store.frames)] == [(1, 1), (2, 2), (3, 3)]

    with_clerk(scenario)


def test_a_session_idle_for_long_is_not_used_again() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        await asyncio.sleep(IDLE_SECONDS_MAX + 1)
        await clerk.put(KEY, b"w")

        assert [(m.session, m.seq) for m in mutations(store.frames)] == [(1, 1), (2, 1)]

    with_clerk(scenario)


@pytest.mark.parametrize(("fate", "known"), [(None, True), (Fate.REQUEST_LOST, False)])
@pytest.mark.parametrize("moved", [False, True], ids=["", "another leads"])
def test_an_expired_session_is_replaced_where_that_is_safe(
    fate: Fate | None, known: bool, moved: bool
) -> None:
    """If every frame that carried the write was answered, it was not applied and can be resent in a
    new session. If a frame was lost, it may have been applied, so the outcome is unknown."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        shard = store.routing(KEY)
        group = store.groups[store.config.shards[shard]]
        expire = ExpireSessions(shard, ((1, 1),))  # type: ignore[arg-type]
        assert group.apply(encode(expire)).details == (1,)
        store.fates.append(fate)
        if moved:  # a former leader answers the first frame
            group.leader = next(each for each in group.members if each != group.leader)

        if known:
            await clerk.append(KEY, b"w")
            assert store.value(KEY) == b"vw"
        else:
            with pytest.raises(OutcomeUnknown):
                await clerk.append(KEY, b"w")
            assert store.value(KEY) == b"v"

    with_clerk(scenario)


# Finding the leader, the group and the shard


def test_a_redirection_is_followed_at_once_and_remembered() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> float:
        for group in store.groups.values():
            group.leader = group.members[2]
        await clerk.get(KEY)
        store.frames.clear()
        started = asyncio.get_running_loop().time()
        await clerk.get(KEY)

        assert [to[-1] for to, _ in store.frames] == ["c"]
        return asyncio.get_running_loop().time() - started

    assert with_clerk(scenario) == pytest.approx(0.002)


def test_members_are_tried_in_turn_while_there_is_no_leader() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        group = store.groups[store.config.shards[store.routing(KEY)]]
        group.leader = ""
        asking = asyncio.ensure_future(clerk.put(KEY, b"v"))
        await asyncio.sleep(2.0)
        asked = {to[-1] for to, _ in store.frames}
        group.leader = group.members[1]

        await asking

        assert asked == {"a", "b", "c"}
        assert len(store.frames) < 40, "the client must back off between attempts"

    with_clerk(scenario)


def test_redirect_to_dead_leader_does_not_trap_the_clerk() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        group = store.groups[store.config.shards[store.routing(KEY)]]
        group.leader = "dead"  # `serve` answers NO_SUCH_GROUP there

        asking = asyncio.ensure_future(clerk.put(KEY, b"v"))
        await asyncio.sleep(1.0)
        group.leader = group.members[2]
        await asking

        assert {to for to, _ in store.frames} >= {*group.members, "dead"}

    with_clerk(scenario)


def test_redirect_loop_between_members_backs_off() -> None:
    class Mirrors(FakeStore):
        def serve(self, to: str, frame: Frame, fate: Fate | None) -> Reply:
            a, b, _ = self.groups[frame.gid].members
            other = b if to == a else a
            return Reply(Status.NOT_LEADER, 1, Leader(NodeId(f"n-{other}"), other))

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        with pytest.raises(Unavailable):
            await clerk.get(KEY, timeout=2.0)

        assert 40 < len(store.frames) < 120, "three redirects, then a pause"

    with_clerk(scenario, Mirrors())


def test_retried_write_goes_to_the_current_shard_owner() -> None:
    """The frame is lost while the shard migrates, and the group that it was sent to disappears."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.append(KEY, b"a")
        before = store.groups[store.config.shards[store.routing(KEY)]]
        store.fates.append(Fate.REQUEST_LOST)
        lost = asyncio.ensure_future(clerk.append(KEY, b"b"))
        await asyncio.sleep(0.01)
        store.configure([3 - before.gid] * 4)
        clerk._operations._cluster_view.apply_view(View(store.config, Directory()))
        before.members = ("nobody",)

        await asyncio.wait_for(lost, 2.0)

        assert store.value(KEY) == b"ab"

    with_clerk(scenario)


def test_newer_configuration_clears_redirects() -> None:
    """The group that served a shard during its migration may be gone, so it is not asked again."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        shard = store.routing(KEY)
        source = store.groups[store.config.shards[shard]]
        await clerk.append(KEY, b"a")
        store.configure([3 - source.gid] * 4, hand_over=False)
        clerk._operations._cluster_view.apply_view(View(store.config, Directory()))
        await asyncio.wait_for(clerk.append(KEY, b"b"), 0.1)  # the source group serves the shard
        store.hand_over()
        store.configure([3 - source.gid] * 4)
        source.members = ("nobody",)
        clerk._operations._cluster_view.apply_view(View(store.config, Directory()))

        await asyncio.wait_for(clerk.append(KEY, b"c"), 0.1)

        assert store.value(KEY) == b"abc"

    with_clerk(scenario)


def test_stale_configuration_is_ignored() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        old = View(store.config, Directory())
        store.configure([1] * 4)
        clerk._operations._cluster_view.apply_view(View(store.config, Directory()))

        clerk._operations._cluster_view.apply_view(old)

        assert clerk._internals.config == store.config

    with_clerk(scenario)


def test_cached_leader_is_dropped_when_it_leaves_the_group() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        group = store.groups[store.config.shards[store.routing(KEY)]]
        group.members = ("newcomer",)
        group.leader = "newcomer"
        store.configure(store.config.shards)
        clerk._operations._cluster_view.apply_view(View(store.config, Directory()))
        store.frames.clear()

        assert await clerk.get(KEY) == b"v"

        assert [to for to, _ in store.frames] == ["newcomer"]

    with_clerk(scenario)


def test_a_moved_shard_is_followed_with_its_sessions() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.append(KEY, b"a")
        owner = store.config.shards[store.routing(KEY)]
        store.configure([3 - owner] * 4)

        await clerk.append(KEY, b"b")

        assert store.value(KEY) == b"ab"
        assert [(m.session, m.seq) for m in mutations(store.frames)][-1] == (1, 2)
        assert store.queries == 2, "one at startup, and one for the newer configuration"

    with_clerk(scenario)


def test_migrating_shard_is_retried_without_blocking_other_shards() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        keys = {store.routing(b"%d" % n): b"%d" % n for n in range(50)}
        await asyncio.gather(*[clerk.put(key, b"v") for key in keys.values()])
        owners = list(store.config.shards)
        moved = store.routing(keys[0])
        owners[moved] = GroupId(3 - owners[moved])
        store.configure(owners, hand_over=False)
        # The source group serves the shard.
        await asyncio.wait_for(clerk.append(keys[0], b"-"), 0.1)
        store.freeze(moved)

        waiting = asyncio.ensure_future(clerk.append(keys[0], b"w"))
        others = [clerk.append(key, b"w") for shard, key in keys.items() if shard != moved]
        await asyncio.wait_for(asyncio.gather(*others), 0.1)
        await asyncio.sleep(0.5)
        assert not waiting.done()
        store.hand_over()
        await asyncio.wait_for(waiting, 1.1)

        assert store.value(keys.pop(moved)) == b"v-w"
        assert {store.value(key) for key in keys.values()} == {b"vw"}

    with_clerk(scenario)


def test_write_does_not_wait_for_lost_migration_source() -> None:
    """The source was abandoned, but the destination does not know that yet. The client must keep
    retrying the owner until it serves the shard."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        owner = store.routing(KEY) % 2 + 1
        lost, heir = GroupId(owner), GroupId(3 - owner)
        assert store.config.shards[store.routing(KEY)] == lost
        store.configure([heir] * 4, hand_over=False)
        number = ConfigNumber(store.config.number + 1)
        heirs = {heir: store.config.groups[heir]}
        store.config = replace(store.config, number=number, groups=heirs, departed={})

        waiting = asyncio.ensure_future(clerk.put(KEY, b"v"))
        await asyncio.sleep(1.0)
        assert not waiting.done()
        asked = [(to, frame.gid) for to, frame in store.frames]
        assert asked and {gid for _, gid in asked} == {heir}
        for shard, record in store.groups[heir].machine.migrating:
            assert record.peer == lost
            store.copy(store.groups[heir], shard, store.groups[lost])

        await asyncio.wait_for(waiting, 1.0)
        assert store.value(KEY) == b"v"

    with_clerk(scenario)


def test_write_to_unassigned_shard_waits_for_an_owner() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.configure([0] * 4)
        waiting = asyncio.ensure_future(clerk.put(KEY, b"v"))
        await asyncio.sleep(1.0)
        assert not waiting.done() and store.frames == []
        store.configure([1] * 4)

        await waiting

        assert store.value(KEY) == b"v"

    with_clerk(scenario)


# How it ends


@pytest.mark.parametrize("timeout", [1e-9, 0.3, 0.349, 3.0])
def test_unsent_write_fails_definitely_within_its_deadline(timeout: float) -> None:
    """Invariants C7 and C4: the deadline holds, and a definite error means that nothing was
    done."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.controller_up = False

        with pytest.raises(Unavailable, match="nothing was done"):
            await clerk.put(KEY, b"v", timeout=timeout)

        assert timeout <= asyncio.get_running_loop().time() <= timeout + 0.06
        assert store.frames == []

    with_clerk(scenario)


def test_expired_operations_are_freed_while_controller_is_down() -> None:
    """A node's internal client may get HTTP requests for hours before the controller is up."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.controller_up = False
        for _ in range(40):
            puts = [clerk.put(KEY, bytes(1000), timeout=0.1) for _ in range(10)]
            ended = await asyncio.gather(*puts, return_exceptions=True)
            assert {type(error) for error in ended} == {Unavailable}

        kept = [
            pending
            for parked in clerk._operations._parked.values()
            for pending in parked.operations
        ]
        assert len(kept) <= PARKED_MIN + 2 * 10, "400 writes were submitted, 10 at a time"

        store.controller_up = True
        assert await clerk.put(KEY, b"v") == 1

    with_clerk(scenario)


@pytest.mark.parametrize("fate", [Fate.REPLY_LOST, Fate.UNKNOWN, Fate.INTERNAL, Fate.TOO_MANY])
def test_unanswered_write_raises_outcome_unknown(fate: Fate) -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        store.fates.extend([fate] * 1000)
        started = asyncio.get_running_loop().time()

        with pytest.raises(OutcomeUnknown):
            await clerk.append(KEY, b"w", timeout=2.5)

        assert asyncio.get_running_loop().time() - started <= 2.56
        assert store.value(KEY) == b"vw"

    with_clerk(scenario)


@pytest.mark.parametrize(
    ("fate", "error"), [(None, TooManyIdempotencyKeys), (Fate.REPLY_LOST, OutcomeUnknown)]
)
def test_idempotency_key_limit_is_definite_unless_a_send_was_lost(
    fate: Fate | None, error: type[Exception]
) -> None:
    """A lost request may still be applied later, once an expired idempotency key has freed a
    slot."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        for group in store.groups.values():
            group.machine.idempotency_keys_max = 0
        store.fates.append(fate)

        with pytest.raises(error):
            await clerk.append(KEY, b"w", idempotency_key=IdempotencyKey(b"n" * TOKEN_BYTES))

        assert store.value(KEY) == b"v"

    with_clerk(scenario)


@pytest.mark.parametrize("fate", [Fate.UNREACHABLE, Fate.BUSY, Fate.EXHAUSTED, Fate.NOT_APPLIED])
def test_write_rejected_on_every_attempt_fails_definitely(fate: Fate) -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        store.fates.extend([fate] * 1000)

        with pytest.raises(Unavailable):
            await clerk.append(KEY, b"w", timeout=2.0)

        store.fates.clear()
        assert store.value(KEY) == b"v"

    with_clerk(scenario)


def test_a_read_that_gets_no_answer_is_unavailable() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.fates.extend([Fate.REPLY_LOST] * 10)

        with pytest.raises(Unavailable):
            await clerk.get(KEY, timeout=2.0)

    with_clerk(scenario)


def test_close_fails_pending_operations_and_rejects_new_ones() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        store.fates.append(Fate.REQUEST_LOST)
        sent = asyncio.ensure_future(clerk.put(KEY, b"w"))
        await asyncio.sleep(0.0015)
        unsent = asyncio.ensure_future(clerk.put(KEY, b"x"))
        await asyncio.sleep(0)

        await clerk.close()

        with pytest.raises(OutcomeUnknown):
            await sent
        with pytest.raises(Unavailable):
            await unsent
        with pytest.raises(Closed):
            await clerk.get(KEY)

    with_clerk(scenario)


def test_group_removed_just_before_send_does_not_break_the_clerk() -> None:
    """The group's members disappear between the decision to send a frame and the send itself."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        owner = store.config.shards[store.routing(KEY)]
        asking = asyncio.ensure_future(clerk.append(KEY, b"w"))
        await asyncio.sleep(0)
        link = clerk._operations._links[owner]
        asyncio.get_running_loop().call_soon(link.set_members, (), 2)

        with pytest.raises((Unavailable, asyncio.TimeoutError)):
            await asyncio.wait_for(asyncio.gather(asking, clerk.get(KEY)), 0.5)

        link.set_members(store.groups[owner].members, 2)
        assert await clerk.get(KEY) in (b"v", b"vw")

    with_clerk(scenario)
