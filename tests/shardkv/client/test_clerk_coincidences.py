"""Tests for the store and controller clients when several failures or edge cases coincide."""

import asyncio
from math import nextafter
from random import Random

import pytest
from opentelemetry.sdk.trace import TracerProvider

from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.codec import encode_view
from shardctrler.commands import Code as ChangeCode
from shardctrler.commands import CommandResult as ChangeAnswer
from shardctrler.commands import OpenSession, decode_command, encode_result
from shardctrler.errors import OutcomeUnknown
from shardctrler.protocol import Reply, Status, encode_reply
from shardctrler.types import Directory, View, first_config
from shardkv.client.engine.leader_link import DISK_FULL_WAIT_SECONDS, PAYLOAD_BYTES_MAX
from shardkv.client.engine.link import LINGER_SECONDS
from shardkv.client.engine.tracing import SpanTracer
from shardkv.protocol.kv import OPERATION_OVERHEAD_BYTES, FailureReason, Frame, Proposal
from shardkv.protocol.kv import Reply as GroupReply
from shardkv.protocol.kv import Status as GroupStatus
from shardkv.protocol.reads import READ, ReadRejection
from shardkv.protocol.reads import ReadFailureReason as ReadTrouble
from shardkv.store.async_store import AsyncStore
from tests.support.clerk_reads import KEY, ReadServingStore
from tests.support.clerks import with_clerk
from tests.support.fake_store import FakeStore, Fate

# The controller's client


class OlderSecond:
    """The first node proposes a change, and its reply is lost. The next node rejects the change,
    because its version does not support it or the request was corrupted in transit."""

    def __init__(self) -> None:
        self.changes = 0

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        await asyncio.sleep(0.001)
        if isinstance(decode_command(body), OpenSession):
            answer = encode_result(ChangeAnswer(ChangeCode.OK, (1,)))
            return encode_reply(Reply(Status.OK, answer))
        self.changes += 1
        if self.changes == 1:
            raise Unknown("no answer in time")
        raise Refused("INVALID_ARGUMENT", "not a command")


def test_ambiguous_config_change_raises_outcome_unknown() -> None:
    async def main() -> None:
        transport = OlderSecond()
        client = ControllerClient(transport, [Address("a"), Address("b")], Random(1))  # type: ignore[arg-type]
        with pytest.raises(OutcomeUnknown):
            await client.leave([GroupId(1)])

    run(main())


class NamesTheDead:
    """The controller replica on `a` has stopped and keeps redirecting to `b`, the former leader,
    which is gone. The current leader is `c`."""

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        await asyncio.sleep(0.001)
        match to:
            case "a":
                return encode_reply(Reply(Status.NOT_LEADER, b"b"))
            case "b":
                raise Unreachable("no connection")
            case _:
                return encode_reply(Reply(Status.OK, encode_view(VIEW)))


VIEW = View(first_config(4), Directory())


@pytest.mark.parametrize("first", range(3))
def test_controller_client_escapes_redirects_to_dead_leader(first: int) -> None:
    async def main() -> None:
        endpoints = [Address("abc"[(first + at) % 3]) for at in range(3)]
        client = ControllerClient(NamesTheDead(), endpoints, Random(1))  # type: ignore[arg-type]
        assert await client.watch(VIEW, seconds=0.1) == VIEW

    run(main())


# Stale reads


class FirstIsOld(ReadServingStore):
    """After an outage, the first member that is asked is too stale, and the others are fresh."""

    def __init__(self) -> None:
        super().__init__()
        self.old = ""

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        if method == READ and to not in self.dead and not self.old:
            self.old = to
            self.refusals[to] = ReadRejection(ReadTrouble.TOO_OLD, 4000)
        return await super().call(to, method, body, timeout=timeout)


@pytest.mark.parametrize("moves", [False, True])
def test_stale_read_retries_all_members_after_total_outage(moves: bool) -> None:
    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        assert isinstance(store, FirstIsOld)
        await clerk.put(KEY, b"v")
        owner = store.config.shards[store.routing(KEY)]
        store.dead = {member for group in store.groups.values() for member in group.members}
        read = asyncio.ensure_future(clerk.get(KEY, consistency="stale", max_age=1.0, timeout=30.0))
        await asyncio.sleep(3.0)
        if moves:
            store.configure([3 - owner] * 4)
        store.dead = set()

        assert await read == b"v", "two of three members are fresh enough"
        assert store.old

    with_clerk(scenario, FirstIsOld())


# Traces


def test_full_frame_leaves_space_for_trace_headers() -> None:
    async def main() -> list[int]:
        store = FakeStore(gids=(1,), nshards=1)
        clerk = AsyncStore(store, store, rng=Random("clerk"), tracer=SpanTracer(TracerProvider()))
        try:
            await clerk.put(KEY, b"v")
            count = 16
            size = PAYLOAD_BYTES_MAX // count - OPERATION_OVERHEAD_BYTES - len(KEY) - 2
            keys = [b"%s%02d" % (KEY, at) for at in range(count)]
            return await asyncio.gather(*[clerk.put(key, bytes(size)) for key in keys])
        finally:
            await clerk.close()

    assert len(run(main())) == 16


# Memory


class Silent(FakeStore):
    """A store that answers no frame while `silent` is set."""

    silent = False

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        if self.silent:
            await asyncio.sleep(timeout)
            raise Unknown("no answer in time")
        return await super().call(to, method, body, timeout=timeout)


@pytest.mark.long
def test_expired_reads_queued_behind_live_ones_are_freed() -> None:
    """After timeouts, a frame carries only one read, so sending never reaches the expired reads
    further back in the queue."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        assert isinstance(store, Silent)
        await clerk.put(KEY, b"v")
        store.silent = True
        patient = [asyncio.ensure_future(clerk.get(KEY, timeout=300.0)) for _ in range(4)]
        for _ in range(200):
            several = [clerk.get(KEY, timeout=0.5) for _ in range(50)]
            await asyncio.gather(*several, return_exceptions=True)

        kept = sum(len(link._queue) for link in clerk._operations._links.values())
        store.silent = False
        await asyncio.gather(*patient)
        assert kept < 1_100, "10,000 reads have timed out"

    with_clerk(scenario, Silent())


# Timers


@pytest.mark.parametrize("turns", range(4))
def test_frame_is_sent_when_its_timer_fires_slightly_early(turns: int) -> None:
    """The event loop may run a timer slightly early, together with another one. If the frame were
    postponed by that remainder each time, two links would keep the loop busy while no time
    passed."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        assert isinstance(store, Silent)
        loop = asyncio.get_running_loop()
        one = KEY
        other = next(
            key
            for key in (b"%d" % number for number in range(100))
            if store.config.shards[store.routing(key)] != store.config.shards[store.routing(one)]
        )
        await asyncio.gather(clerk.put(one, b"v"), clerk.put(other, b"v"))
        await asyncio.sleep(1.0)
        store.silent = True
        slow = [asyncio.ensure_future(clerk.get(key)) for key in (one, other)]
        await asyncio.sleep(LINGER_SECONDS / 2)
        store.silent = False
        # Sent alongside the slow read, after the linger time.
        quick = [asyncio.ensure_future(clerk.get(one))]
        due = max(link._last_sent for link in clerk._operations._links.values()) + LINGER_SECONDS
        almost: asyncio.Future[None] = loop.create_future()
        loop.call_at(nextafter(due, 0.0), almost.set_result, None)
        await almost
        for _ in range(turns):
            await asyncio.sleep(0)
        quick.append(asyncio.ensure_future(clerk.get(other)))

        assert await asyncio.wait_for(asyncio.gather(*quick), 0.1) == [b"v"] * 2
        await asyncio.gather(*slow)

    with_clerk(scenario, Silent())


# Full disks


class Full(FakeStore):
    """Each group in `full` rejects its next write frame for lack of disk space, but no later
    one."""

    def __init__(self) -> None:
        super().__init__()
        self.full: list[int] = []

    def serve(self, to: str, frame: Frame, fate: Fate | None) -> GroupReply:
        group = self.groups[frame.gid]
        writes = all(isinstance(operation, Proposal) for operation in frame.operations)
        if to == group.leader and writes and frame.gid in self.full:
            self.full.remove(frame.gid)
            results = (FailureReason.DISK_FULL,) * len(frame.operations)
            return GroupReply(GroupStatus.ANSWERED, group.machine.config_number, None, results)
        return super().serve(to, frame, fate)


def test_disk_full_wait_restarts_for_new_shard_owner() -> None:
    """The previous owner's full disk says nothing about the new owner's disk."""

    async def scenario(store: FakeStore, clerk: AsyncStore) -> None:
        assert isinstance(store, Full)
        await clerk.put(KEY, b"before")
        owner = store.config.shards[store.routing(KEY)]
        store.full = [owner, 3 - owner]
        write = asyncio.ensure_future(clerk.put(KEY, b"v", timeout=30.0))
        await asyncio.sleep(0.05)
        assert store.full == [3 - owner]
        leaders = {gid: group.leader for gid, group in store.groups.items()}
        for group in store.groups.values():
            group.leader = ""  # no leader is available for a while
        await asyncio.sleep(2 * DISK_FULL_WAIT_SECONDS)
        store.configure([3 - owner] * 4)
        for gid, group in store.groups.items():
            group.leader = leaders[gid]

        await write
        assert (store.value(KEY), store.full) == (b"v", [])

    with_clerk(scenario, Full())
