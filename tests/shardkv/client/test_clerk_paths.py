"""Tests for the client with full disks, full windows, dead members and abandoned operations.

Like `test_clerk.py`, these tests use the real state machine without Raft, in virtual time.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.transport import Address
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.errors import Unavailable as ControllerUnavailable
from shardctrler.types import ConfigNumber, Directory, GroupMember, GroupRecord, View
from shardkv.client.engine.leader_link import CALL_SECONDS, DISK_FULL_WAIT_SECONDS
from shardkv.client.engine.link import EAGER_OPERATIONS, LINGER_SECONDS
from shardkv.client.engine.operation import IDLE_SECONDS_MAX, SESSIONS_PER_SHARD_MAX, ShardSessions
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.internals import CONCURRENT_RENEWALS_MAX
from shardkv.common.limits import KIB, MIB
from shardkv.common.types import Answer, Code, KeyVersion, Put, Row, SessionId
from shardkv.errors import (
    DiskFull,
    InvalidArgument,
    OutcomeUnknown,
    Overloaded,
    TooStale,
    Unavailable,
)
from shardkv.protocol.commands import Mutation, OpenSession
from shardkv.protocol.kv import (
    KV_TXN,
    FailureReason,
    Frame,
    Get,
    GetWithTtl,
    Leader,
    Proposal,
    Reply,
    Result,
    Status,
    TtlRow,
    decode_frame,
    encode_reply,
)
from shardkv.protocol.reads import ReadFailureReason as ReadTrouble
from shardkv.protocol.reads import (
    ReadRejection,
)
from shardkv.store.async_store import AsyncStore
from tests.support.clerk_reads import KEY, ReadServingStore
from tests.support.clerks import with_clerk
from tests.support.fake_store import HOP_SECONDS, FakeStore, Fate


class Answering(FakeStore):
    """Answers mutations with the result of `says`, or normally if that is None."""

    def __init__(self, says: Callable[[], Result | None]) -> None:
        super().__init__()
        self._says = says

    def serve(self, to: str, frame: Frame, fate: Fate | None) -> Reply:
        reply = super().serve(to, frame, fate)
        if reply.status is not Status.ANSWERED:
            return reply
        results = [
            said if _is_mutation(operation) and (said := self._says()) is not None else result
            for operation, result in zip(frame.operations, reply.results, strict=True)
        ]
        return reply._replace(results=tuple(results))


def _is_mutation(operation: object) -> bool:
    return isinstance(operation, Proposal) and isinstance(operation.command, Mutation)


def once(result: Result) -> Callable[[], Result | None]:
    left = deque([result])
    return lambda: left.popleft() if left else None


def always(result: Result) -> Callable[[], Result | None]:
    return lambda: result


def writes(frames: list[tuple[str, Frame]]) -> list[Mutation]:
    return [
        operation.command
        for _, frame in frames
        for operation in frame.operations
        if isinstance(operation, Proposal) and isinstance(operation.command, Mutation)
    ]


def opened(frames: list[tuple[str, Frame]]) -> int:
    return sum(
        isinstance(operation, Proposal) and isinstance(operation.command, OpenSession)
        for _, frame in frames
        for operation in frame.operations
    )


# What callers may give


def with_session(clerk: AsyncStore, session: Any) -> list[Callable[[], Awaitable[object]]]:
    """Return every call that accepts a session."""
    return [
        lambda: clerk.put(KEY, b"v", session=session),
        lambda: clerk.append(KEY, b"v", session=session),
        lambda: clerk.delete(KEY, session=session),
        lambda: clerk.batch([Put(KEY, b"v")], session=session),
        lambda: clerk.get(KEY, session=session),
        lambda: clerk.get(KEY, consistency="spread", session=session),
        lambda: clerk.list_page(session=session),
        lambda: anext(clerk.list(session=session)),
    ]


def test_token_passed_as_session_is_rejected_before_sending() -> None:
    """If the error surfaced only with the reply, the write would be applied, but every caller that
    shared the frame would be told that nothing was done."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        beside = asyncio.ensure_future(clerk.put(b"other", b"v"))
        for call in with_session(clerk, str(clerk.session())):
            with pytest.raises(InvalidArgument, match=r"session\(token\)"):
                await call()

        await beside
        assert [write.key for write in writes(store.frames)] == [b"other"]

    with_clerk(scenario)


def test_session_of_another_cluster_is_rejected_before_sending() -> None:
    """Its stale reads would wait in vain for replicas to reach positions in other logs, and the
    positions recorded here would make it unusable with its own cluster."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        for call in with_session(clerk, ReadSession(b"another cluster.")):
            with pytest.raises(InvalidArgument, match="another cluster"):
                await call()

        assert not store.frames

    with_clerk(scenario)


def test_call_from_another_event_loop_is_rejected_before_sending() -> None:
    """Otherwise the write would be applied while its caller got a RuntimeError from asyncio."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        calls: list[Callable[[], Coroutine[Any, Any, object]]] = [
            lambda: clerk.put(KEY, b"v"),
            lambda: clerk.get(KEY),
            lambda: clerk.list_page(),
            lambda: clerk.shards_of([KEY]),
        ]
        with ThreadPoolExecutor(1) as elsewhere:
            for call in calls:
                asked = elsewhere.submit(asyncio.run, call())
                with pytest.raises(InvalidArgument, match="another event loop"):
                    asked.result()

        assert await clerk.get(KEY) is None

    with_clerk(scenario)


# What a shard may answer


def test_write_past_the_session_window_is_retried() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v", timeout=2.0)

        assert [write.seq for write in writes(store.frames)] == [1, 1]

    with_clerk(scenario, Answering(once(Answer(Code.SEQUENCE_OVER_WINDOW))))


def test_bad_command_after_lost_reply_raises_outcome_unknown() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        with pytest.raises(InvalidArgument):
            await clerk.put(KEY, b"v")

        store.fates.extend([None, Fate.REPLY_LOST])
        with pytest.raises(OutcomeUnknown):
            await clerk.put(b"other" + KEY, b"v")

    with_clerk(scenario, Answering(always(Answer(Code.BAD_COMMAND))))


def test_write_retries_briefly_then_raises_disk_full() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()

        with pytest.raises(DiskFull):
            await clerk.put(KEY, b"v")

        assert DISK_FULL_WAIT_SECONDS < loop.time() - began < DISK_FULL_WAIT_SECONDS + 1.0

    with_clerk(scenario, Answering(always(FailureReason.DISK_FULL)))


@pytest.mark.long
def test_write_waiting_on_full_disk_does_not_block_reads() -> None:
    """One client serves all of a node's callers, and one of them writes to a full disk."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        loop = asyncio.get_running_loop()
        writing = asyncio.ensure_future(clerk.put(KEY, b"v"))
        await asyncio.sleep(0.1)
        while not writing.done():
            began = loop.time()
            await clerk.get(KEY)
            assert loop.time() - began < 10 * HOP_SECONDS
        with pytest.raises(DiskFull):
            await writing

    with_clerk(scenario, Answering(always(FailureReason.DISK_FULL)))


def test_waiting_write_succeeds_when_disk_space_returns() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await asyncio.wait_for(clerk.put(KEY, b"v"), 1.0)

    with_clerk(scenario, Answering(once(FailureReason.DISK_FULL)))


def test_disk_full_after_lost_reply_raises_outcome_unknown() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.fates.extend([None, Fate.REPLY_LOST])
        with pytest.raises(OutcomeUnknown):
            await clerk.put(KEY, b"v")

    with_clerk(scenario, Answering(always(FailureReason.DISK_FULL)))


def test_unknown_rpc_method_is_not_retried() -> None:
    class Old(FakeStore):
        async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
            await asyncio.sleep(HOP_SECONDS)
            raise Refused("UNIMPLEMENTED", f"no such method: {method}")

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        with pytest.raises(InvalidArgument, match="no such method"):
            await asyncio.wait_for(clerk.get(KEY), 1.0)

    with_clerk(scenario, Old())


# What was given up


def test_write_abandoned_while_queued_is_never_sent() -> None:
    """The caller has been told that nothing was done."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"before")
        group = store.groups[store.config.shards[store.routing(KEY)]]
        group.leader = ""
        with pytest.raises(Unavailable, match="nothing was done"):
            await clerk.put(KEY, b"given up", timeout=0.5)
        sent = len(store.frames)
        group.leader = group.members[1]

        await clerk.append(KEY, b" and after")

        assert [write.value for write in writes(store.frames[sent:])] == [b" and after"]
        assert store.value(KEY) == b"before and after"

    with_clerk(scenario)


def test_cancelled_write_is_left_out_of_retried_frame() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"before")
        store.fates.extend([Fate.UNREACHABLE])
        first = asyncio.ensure_future(clerk.append(KEY, b"1"))
        await asyncio.sleep(HOP_SECONDS / 2)
        second = asyncio.ensure_future(clerk.append(KEY, b"2"))
        await asyncio.sleep(0)
        second.cancel()
        await first

        assert store.value(KEY) == b"before1"

    with_clerk(scenario)


@pytest.mark.parametrize("which", [0, 1])
def test_write_abandoned_just_before_send_is_left_out_of_frame(which: int) -> None:
    """Its sequence number already counts as acknowledged, and a node rejects any frame that
    contains such a number."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"before")
        both = [asyncio.ensure_future(clerk.append(KEY, b"%d" % n)) for n in range(2)]
        await asyncio.sleep(0)  # the writes are submitted
        await asyncio.sleep(0)  # the frame is assembled, but its task has not started
        clerk._operations._on_deadline(list(clerk._operations._pending)[which])

        outcomes = await asyncio.gather(*both, return_exceptions=True)

        assert isinstance(outcomes[which], Unavailable) and "nothing was done" in str(
            outcomes[which]
        )
        assert store.value(KEY) == b"before%d" % (1 - which)

    with_clerk(scenario)


def test_expired_writes_queued_behind_a_live_one_are_freed() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.get(KEY)
        for group in store.groups.values():
            group.leader = ""
        patient = asyncio.ensure_future(clerk.put(KEY, b"v", timeout=60.0))
        for _ in range(20):
            several = [clerk.put(KEY, bytes(1000), timeout=0.5) for _ in range(50)]
            outcomes = await asyncio.gather(*several, return_exceptions=True)
            assert all(isinstance(error, Unavailable) for error in outcomes)

        (waiting,) = clerk._operations._sessions[store.routing(KEY)].waiting.values()
        assert len(waiting) < 5
        for group in store.groups.values():
            group.leader = group.members[0]
        await patient

    with_clerk(scenario)


def test_finished_operations_leave_no_deadline_entries() -> None:
    """Otherwise an hour's worth of entries would block the loop for minutes once the first is
    due."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        for _ in range(200):
            await clerk.get(KEY, timeout=600.0)
            await asyncio.sleep(0.05)

        assert len(clerk._operations._deadlines._ticks) <= 1

    with_clerk(scenario)


def test_read_arriving_as_config_refresh_ends_is_still_served() -> None:
    late: list[asyncio.Future[bytes | None]] = []

    class Coming(FakeStore):
        async def newest(self) -> View:
            try:
                return await super().newest()
            except ControllerUnavailable:
                if (
                    not clerks[0]._operations._pending and not late
                ):  # nothing is waiting, so this failure ends the refresh
                    self.controller_up = True
                    late.append(asyncio.ensure_future(clerks[0].get(KEY, timeout=5.0)))
                raise

    clerks: list[AsyncStore] = []

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        clerks.append(clerk)
        store.controller_up = False
        with pytest.raises(Unavailable):
            await clerk.get(KEY, timeout=1.0)
        await asyncio.sleep(5.0)

        assert await late[0] is None

    with_clerk(scenario, Coming())


def test_previous_owner_is_not_contacted_during_an_election() -> None:
    """The previous owner may have been shut down long ago, so that requests to it time out."""

    class Gone(FakeStore):
        """Group 1 is shut down."""

        async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
            if to in self.groups[GroupId(1)].members:
                await asyncio.sleep(timeout)
                raise Unreachable("no connection")
            return await super().call(to, method, body, timeout=timeout)

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.configure([2] * 4)
        await clerk.put(KEY, b"v")
        group, loop = store.groups[GroupId(2)], asyncio.get_running_loop()
        group.leader = ""
        loop.call_later(1.0, setattr, group, "leader", group.members[1])
        began = loop.time()

        await clerk.put(KEY, b"v")

        assert loop.time() - began < 1.4

    with_clerk(scenario, Gone())


def test_write_cancelled_before_numbering_uses_no_sequence_number() -> None:
    """An unused sequence number would keep the session's floor from ever advancing."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.get(KEY)
        first, second = [asyncio.ensure_future(clerk.append(KEY, b"%d" % n)) for n in (1, 2)]
        await asyncio.sleep(HOP_SECONDS / 2)
        assert opened(store.frames) == 1 and writes(store.frames) == []
        second.cancel()
        await first

        await clerk.append(KEY, b"3")

        assert [(write.seq, write.floor) for write in writes(store.frames)] == [(1, 1), (2, 2)]

    with_clerk(scenario)


def test_config_polling_stops_when_no_operation_waits() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.controller_up = False
        with pytest.raises(Unavailable):
            await clerk.get(KEY, timeout=1.0)
        await asyncio.sleep(1.0)
        asked = store.queries

        await asyncio.sleep(60.0)

        assert store.queries == asked

    with_clerk(scenario)


def test_unassigned_shard_polls_controller_with_backoff() -> None:
    """Backoff applies however often the controller returns the configuration that is already
    known."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.configure([0] * 4)
        with pytest.raises(Unavailable):
            await clerk.get(KEY, timeout=10.0)

        assert 40 < store.queries < 160

    with_clerk(scenario)


# Bounds


def test_operation_over_byte_limit_raises_overloaded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("shardkv.client.engine.shared_state.OPERATIONS_BYTES_MAX", 1000)

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        large = asyncio.ensure_future(clerk.put(KEY, bytes(900)))
        await asyncio.sleep(0)

        with pytest.raises(Overloaded, match="and 1000"):
            await clerk.put(KEY, bytes(200))

        await large
        await clerk.put(KEY, bytes(200))

    with_clerk(scenario)


def test_large_queue_is_sent_while_a_frame_is_in_flight() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"v")
        store.fates.extend([Fate.REQUEST_LOST])
        lost = asyncio.ensure_future(clerk.get(KEY))
        await asyncio.sleep(0.0001)
        began = asyncio.get_running_loop().time()
        await asyncio.gather(*[clerk.get(KEY) for _ in range(EAGER_OPERATIONS)])
        assert asyncio.get_running_loop().time() - began < LINGER_SECONDS
        await lost

    with_clerk(scenario)


class BusyGroups(FakeStore):
    """Each group takes a certain time per frame, regardless of the frame's contents."""

    def __init__(self) -> None:
        super().__init__()
        self._rng = Random(1)
        self._free_at: dict[str, float] = {}

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        loop = asyncio.get_running_loop()
        answer = await super().call(to, method, body, timeout=timeout)
        free_at = max(self._free_at.get(to, 0.0), loop.time()) + self._rng.uniform(0.01, 0.02)
        self._free_at[to] = free_at
        await asyncio.sleep(free_at - loop.time())
        return answer


def test_frames_stay_well_batched_with_two_busy_groups() -> None:
    """200 callers each send their next request immediately. A frame costs a group as much as many
    operations do."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        async def client(number: int) -> None:
            for turn in range(30):
                await clerk.get(b"%d" % (number * turn))

        await asyncio.gather(*map(client, range(200)))
        operations = sum(len(frame.operations) for _, frame in store.frames)
        assert operations / len(store.frames) > 60

    with_clerk(scenario, BusyGroups())


class SlowLink(FakeStore):
    """A link on which each message queues behind earlier ones, even those that have timed out."""

    def __init__(self, bytes_per_second: float) -> None:
        super().__init__()
        self.sent = 0
        self._speed = bytes_per_second
        self._free_at = 0.0

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        try:
            async with asyncio.timeout(timeout):
                await self._travels(body)
                if method == KV_TXN:
                    answer = self._ttl_reply(to, body)
                else:
                    answer = await super().call(to, method, body, timeout=timeout)
                await self._travels(answer)
                return answer
        except TimeoutError:
            raise Unknown("no answer in time") from None

    def _ttl_reply(self, to: Address, body: bytes) -> bytes:
        """Answer `get_with_ttl` as if no key had a TTL."""
        frame = decode_frame(body, KV_TXN)
        keys = [each.key for each in frame.operations if isinstance(each, GetWithTtl)]
        reply = self.serve(to, frame._replace(operations=tuple(map(Get, keys))), None)
        rows = [TtlRow(*row, None) for row in reply.results if isinstance(row, Row)]
        return encode_reply(reply._replace(results=tuple(rows)))

    async def _travels(self, message: bytes) -> None:
        loop = asyncio.get_running_loop()
        self.sent += len(message)
        self._free_at = max(self._free_at, loop.time()) + len(message) / self._speed
        await asyncio.sleep(self._free_at - loop.time())


@pytest.mark.parametrize(
    ("count", "size", "megabits"), [(1, MIB, 4), (20, 100 * KIB, 8), (200, 20 * KIB, 8)]
)
def test_large_write_on_slow_link_is_not_resent_repeatedly(
    count: int, size: int, megabits: float
) -> None:
    """A fixed attempt timeout would never let a large value through a link of a few megabits."""
    store = SlowLink(megabits * 1e6 / 8)

    async def scenario(_: FakeStore, clerk: AsyncStore) -> None:
        puts = [clerk.put(b"%d" % number, bytes(size), timeout=60) for number in range(count)]
        await asyncio.gather(*puts)
        first = store.sent
        await clerk.put(b"0", bytes(size), timeout=60)
        assert store.sent - first < 2.5 * size, "the client remembers the link's latency"

    with_clerk(scenario, store)
    assert store.sent < 6 * count * size + 4 * MIB


@pytest.mark.parametrize("count", [1, 2])
def test_largest_values_are_sent_once_on_the_slowest_link(count: int) -> None:
    store = SlowLink(64 * KIB)

    async def scenario(_: FakeStore, clerk: AsyncStore) -> None:
        keys = [b"{tag}%d" % number for number in range(count)]
        await asyncio.gather(*(clerk.put(key, bytes(MIB), timeout=17 * count) for key in keys))

    with_clerk(scenario, store)
    assert store.sent < 1.01 * count * MIB


def test_a_stale_leader_hint_does_not_interrupt_a_large_write() -> None:
    class StaleFollowers(FakeStore):
        is_uploading = False

        async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
            if len(body) > MIB:
                self.is_uploading = True
                await asyncio.sleep(16)
            return await super().call(to, method, body, timeout=timeout)

        def serve(self, to, frame, fate):
            reply, group = super().serve(to, frame, fate), self.groups[frame.gid]
            if self.is_uploading and to != group.leader:
                (other,) = set(group.members) - {to, group.leader}
                return reply._replace(leader=reply.leader._replace(address=other))
            return reply

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, bytes(MIB), timeout=17)
        assert store.value(KEY) == bytes(MIB)

    with_clerk(scenario, StaleFollowers())


@pytest.mark.parametrize(("count", "size"), [(1, MIB), (12, 100 * KIB), (3, MIB)])
def test_large_values_are_read_over_a_slow_link(count: int, size: int) -> None:
    store = SlowLink(4e6 / 8)

    async def scenario(_: FakeStore, clerk: AsyncStore) -> None:
        store._speed = 1e9
        keys = [b"%d" % number for number in range(count)]
        await asyncio.gather(*(clerk.put(key, bytes(size)) for key in keys))
        store._speed = 4e6 / 8
        values = await asyncio.gather(*(clerk.get(key, timeout=60) for key in keys))
        ttl_rows = await asyncio.gather(*(clerk.get_with_ttl(key, timeout=60) for key in keys))
        assert values == [row.value for row in ttl_rows] == [bytes(size)] * count

    with_clerk(scenario, store)


def test_rpc_timeout_resets_after_a_reply() -> None:
    class Timed(FakeStore):
        async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
            if KEY in body:  # Probes have a timeout of their own.
                patience.append(timeout)
            return await super().call(to, method, body, timeout=timeout)

    patience: list[float] = []

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        store.fates.extend([Fate.REQUEST_LOST, Fate.REQUEST_LOST])
        await clerk.get(KEY)
        await clerk.get(KEY)

        assert (patience[:2], patience[-1]) == ([CALL_SECONDS, 2 * CALL_SECONDS], CALL_SECONDS)

    with_clerk(scenario, Timed())


def test_redirect_budget_resets_after_each_success() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.get(KEY)
        group = store.groups[store.config.shards[store.routing(KEY)]]
        for turn in range(12):
            group.leader = group.members[turn % 3]
            began = asyncio.get_running_loop().time()
            await clerk.get(KEY)
            assert asyncio.get_running_loop().time() - began < 5 * HOP_SECONDS

    with_clerk(scenario)


def test_a_late_redirection_does_not_undo_a_newer_one() -> None:
    """The old leader's reply to one frame is delayed, and names a successor that is out of date."""

    class Late(FakeStore):
        held: list[str]

        async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
            if to not in self.held:
                return await super().call(to, method, body, timeout=timeout)
            self.held.remove(to)
            await asyncio.sleep(0.1)
            other = next(group for group in self.groups.values() if to in group.members).members[1]
            leader = Leader(NodeId(f"n-{other}"), other)
            return encode_reply(Reply(Status.NOT_LEADER, 1, leader))

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        assert isinstance(store, Late)
        store.held = []
        await clerk.get(KEY)
        group = store.groups[store.config.shards[store.routing(KEY)]]
        store.held = [group.members[0]]
        first = asyncio.ensure_future(clerk.get(KEY))
        await asyncio.sleep(2 * LINGER_SECONDS)
        group.leader = group.members[2]
        await clerk.get(KEY)
        await first

        assert group.members[1] not in [to for to, _ in store.frames]

    with_clerk(scenario, Late())


# Members and sessions


def test_a_group_that_moved_to_other_nodes_is_found_there() -> None:
    """The configuration is unchanged. Only the controller's directory has the new members."""

    class Moved(FakeStore):
        async def newest(self) -> View:
            view = await super().newest()
            records = {
                gid: GroupRecord(
                    GroupUuid(bytes([gid]) * 16),
                    version,
                    tuple(GroupMember(NodeId(f"n-{name}"), name) for name in group.members),
                )
                for gid, group in self.groups.items()
            }
            return View(view.config, Directory(version, records))

    version = 1

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        nonlocal version
        await clerk.put(KEY, b"v")
        group = store.groups[store.config.shards[store.routing(KEY)]]
        group.members = tuple(f"new-{name}" for name in group.members)
        group.leader = group.members[1]
        version += 1

        await asyncio.wait_for(clerk.append(KEY, b"w"), 3.0)

        assert store.value(KEY) == b"vw"

    with_clerk(scenario, Moved())


def test_idle_sessions_do_not_count_toward_session_limit() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        for turn in range(SESSIONS_PER_SHARD_MAX + 2):
            await clerk.put(KEY, b"%d" % turn)
            await asyncio.sleep(IDLE_SECONDS_MAX + 1)

        assert opened(store.frames) == SESSIONS_PER_SHARD_MAX + 2

    with_clerk(scenario)


def test_opening_a_session_clears_the_last_open_failure() -> None:
    sessions = ShardSessions(None)
    sessions.failure = "the table is full"

    sessions.add_session(SessionId(1), 0.0)

    assert sessions.failure == ""


def test_late_open_session_reply_causes_no_extra_open() -> None:
    """The write that requested a session is cancelled, but the reply still arrives while the next
    request is in flight."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.get(KEY)
        first = asyncio.ensure_future(clerk.put(KEY, b"1"))
        await asyncio.sleep(HOP_SECONDS / 2)
        assert opened(store.frames) == 1
        first.cancel()
        await asyncio.sleep(0)
        second = asyncio.ensure_future(clerk.put(KEY, b"2"))
        await asyncio.sleep(HOP_SECONDS)

        await asyncio.gather(second, *[clerk.put(KEY, b"%d" % n) for n in range(100)])

        assert opened(store.frames) == 2, "each session has a window of 64 writes"

    with_clerk(scenario)


# Reads on any replica


def test_timed_out_stale_read_reports_replica_age() -> None:
    """The age is reported even though one member does not respond at all."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        assert isinstance(store, ReadServingStore)
        await clerk.put(KEY, b"v")
        group = store.groups[store.config.shards[store.routing(KEY)]]
        for member in group.members:
            store.refusals[member] = ReadRejection(ReadTrouble.TOO_OLD, 4000)
        store.silent = {group.members[2]}
        with pytest.raises(TooStale, match="4"):
            await clerk.get(KEY, consistency="stale", max_age=1.0, timeout=1.0)

    with_clerk(scenario, ReadServingStore())


def test_reads_queued_for_removed_group_go_to_new_owner() -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        assert isinstance(store, ReadServingStore)
        await clerk.put(KEY, b"v")
        owner = store.config.shards[store.routing(KEY)]
        heir = GroupId(3 - owner)
        store.configure([heir] * 4)
        number = ConfigNumber(store.config.number + 1)
        heirs = {heir: store.config.groups[heir]}
        store.config = replace(store.config, number=number, groups=heirs, departed={})
        store.dead = set(store.groups[owner].members)

        reads = [clerk.get(KEY, consistency="spread", timeout=3.0) for _ in range(3)]
        assert await asyncio.gather(*reads) == [b"v"] * 3

    with_clerk(scenario, ReadServingStore())


def test_removed_migration_source_is_skipped_after_backoff() -> None:
    """The removed group is named just as the client backs off, after lagging groups have redirected
    it back and forth."""
    says: deque[Answer] = deque()
    store = Answering(lambda: says.popleft() if says else None)
    store.__dict__.update(FakeStore((1, 2, 3)).__dict__)
    store.configure([2] * 4)
    number = ConfigNumber(store.config.number + 1)  # this configuration abandons group 1
    groups = {gid: info for gid, info in store.config.groups.items() if gid != 1}
    store.config = replace(
        store.config, number=number, groups=groups, departed={}, previous=(GroupId(0),) * 4
    )

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        await clerk.put(KEY, b"first")
        says.extend(
            [
                Answer(Code.NOT_READY, (number - 1, 3)),  # group 2: the source is group 3
                Answer(Code.WRONG_GROUP, (number - 1, 2)),  # group 3: group 2 has it by now
                # Group 2, one configuration later: the source is group 1.
                Answer(Code.NOT_READY, (number - 1, 1)),
            ]
        )
        await clerk.put(KEY, b"second", timeout=5.0)  # group 2 serves the shard from now on

    with_clerk(scenario, store)


def test_renewal_limits_concurrent_shard_requests() -> None:
    """With long keys, sending all chunks at once would exceed the limit of bytes in flight."""

    async def scenario(_: FakeStore, clerk: AsyncStore) -> None:
        under_way, most, times = 0, 0, set[bool]()

        async def ask(part: Mapping[bytes, KeyVersion], left: float) -> Sequence[bytes]:
            nonlocal under_way, most
            under_way, most = under_way + 1, max(most, under_way + 1)
            times.add(left <= 5.0)
            await asyncio.sleep(0.1)
            under_way -= 1
            return list(part)

        keys = {b"%d" % number: KeyVersion(1) for number in range(500)}
        assert sorted(await clerk._internals.call_per_shard(keys, 1, 5.0, ask)) == sorted(keys)
        assert (most, times) == (CONCURRENT_RENEWALS_MAX, {True})

    with_clerk(scenario)
