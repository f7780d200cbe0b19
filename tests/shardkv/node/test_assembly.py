"""Tests for an assembled node's endpoints and their rejections, on a small simulated cluster."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from labrpc.admission.limit import COST_MAX
from labrpc.calls import Caller
from labrpc.errors import Refused
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import SimTransport
from labrpc.transport import Address
from raft.disk.log_store import ReplicaRecord
from raft.types import GroupId, ReplicaId
from shardctrler.client import ControllerClient
from shardctrler.types import CONTROLLER, ConfigNumber, ShardId
from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.common.routing import SlotRouting
from shardkv.common.types import NO_TRANSFER, Answer, Code, KeyVersion, Row, SessionId
from shardkv.group.server.session_expiry import SESSION_IDLE_SECONDS, SURVEY_SECONDS, idle_sessions
from shardkv.group.statemachine import idempotency
from shardkv.protocol import commands, migration
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Batch, BatchWrite, Mutation, Op, OpenSession
from shardkv.protocol.kv import (
    KV,
    FailureReason,
    Get,
    Reply,
    Status,
    decode_reply,
    encode_frame,
    encode_message,
)
from shardkv.store.async_store import AsyncStore
from shardkv.util.rate_limit import RateLimit
from simulator.cluster import SimCluster

ONE = GroupId(1)
TWO = GroupId(2)


def with_cluster[T](
    scenario: Callable[[SimCluster, AsyncStore, ControllerClient, SimTransport], Awaitable[T]],
    *,
    nodes: int = 4,
    replicas: int = 1,
    joined: int = 1,
) -> T:
    """Run a scenario with two groups of `replicas`, of which the first `joined` have joined, and a
    transport for raw requests."""

    async def main() -> T:
        cluster = SimCluster(
            RngStreams("assembly"), nodes=nodes, groups=2, replicas=replicas, nshards=4
        )
        await cluster.start()
        clerk, admin = cluster.client()
        number = await admin.join([cluster.joining(gid) for gid in cluster.gids[:joined]])
        stranger = cluster.network.transport(Address("stranger"))
        async with asyncio.timeout(10):
            while not cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.01)
        result = await scenario(cluster, clerk, admin, stranger)
        await clerk.close()
        await admin.close()
        return result

    return run(main())


async def ask(stranger: SimTransport, to: str, *operations: Get | bytes, gid: int = 1) -> Reply:
    frame = encode_frame(GroupId(gid), 1, operations)
    return decode_reply(await stranger.call(Address(to), KV, frame, timeout=1.0))


def address_of(cluster: SimCluster, gid: GroupId) -> str:
    node = cluster.leader(gid)
    assert node is not None
    return str(node.address)


def put(key: bytes, value: bytes, session: int, seq: int, shard: int | None = None) -> bytes:
    place = SlotRouting(4)(key) if shard is None else ShardId(shard)
    return encode(Mutation(Op.PUT, place, SessionId(session), seq, 1, key, value))


def test_frame_gets_one_result_per_operation() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        to = address_of(cluster, ONE)
        shard = SlotRouting(4)(b"k")
        opened = await ask(stranger, to, encode(OpenSession(shard)))
        assert opened.results == (Answer(Code.OK, (1,)),)

        reply = await ask(
            stranger,
            to,
            Get(b"k"),
            put(b"k", b"v", 1, 1),
            put(b"k", b"w", 1, 1),
            put(b"k", b"x", 7, 1),
            put(b"k", b"y", 1, 2, shard=(shard + 1) % 4),
            encode(OpenSession(ShardId(9))),
        )

        read, *written = reply.results
        assert read in (Row(None, KeyVersion(0)), Row(b"v", KeyVersion(1)))
        assert written == [
            Answer(Code.OK, (1,)),
            Answer(Code.SEQUENCE_REUSED),
            Answer(Code.SESSION_EXPIRED),
            Answer(Code.BAD_COMMAND),
            Answer(Code.BAD_COMMAND),
        ]

    with_cluster(scenario)


def test_batch_with_keys_of_another_shard_is_not_proposed() -> None:
    """The state machine does not check routing, so it applies whatever is proposed."""
    shard = SlotRouting(4)(b"k")
    other = next(key for key in (b"a", b"b", b"c", b"d") if SlotRouting(4)(key) != shard)

    def batch(*keys: bytes, place: int = shard) -> bytes:
        writes = tuple(BatchWrite(Op.PUT, key, b"v") for key in keys)
        return encode(Batch(ShardId(place), SessionId(1), 1, 1, writes))

    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        to = address_of(cluster, ONE)
        await ask(stranger, to, encode(OpenSession(shard)))

        reply = await ask(
            stranger,
            to,
            batch(b"k", other),
            batch(b"k", place=(shard + 1) % 4),
            batch(b"k", b"{k}", place=9),
            batch(b"k", b"{k}"),
        )

        bad = Answer(Code.BAD_COMMAND)
        assert reply.results == (bad, bad, bad, Answer(Code.OK, (1, 2)))
        assert await clerk.get(other) is None

    with_cluster(scenario)


@pytest.mark.parametrize(
    ("method", "body"),
    [
        (KV, b"\xc1"),
        (KV, encode_frame(ONE, 1, [Get(b"")])),
        (migration.PULL, b"junk"),
        (migration.TAKEOVER, b"junk"),
    ],
)
def test_malformed_request_is_rejected_as_invalid_argument(method: str, body: bytes) -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        with pytest.raises(Refused) as caught:
            await stranger.call(Address(address_of(cluster, ONE)), method, body, timeout=1.0)

        assert caught.value.code == "INVALID_ARGUMENT"
        assert await clerk.put(b"k", b"v") == 1, "other clients must be unaffected"

    with_cluster(scenario)


def test_wrong_group_reply_has_config_number_and_owner() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        shard = SlotRouting(4)(b"k")
        reply = await ask(
            stranger, address_of(cluster, TWO), Get(b"k"), encode(OpenSession(shard)), gid=2
        )

        assert reply.results == (Answer(Code.WRONG_GROUP, (1, 1)),) * 2

    with_cluster(scenario)


def test_non_leaders_reply_not_leader_or_no_such_group() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        leader = address_of(cluster, ONE)
        for name in cluster.nodes:
            reply = await ask(stranger, name, Get(b"k"))
            if name == leader:
                assert reply.status is Status.ANSWERED
            elif name in cluster.placement[ONE]:
                assert reply.status is Status.NOT_LEADER
                assert reply.leader is not None and reply.leader.address == leader
            else:
                assert reply.status is Status.NO_SUCH_GROUP

    with_cluster(scenario, replicas=3)


def test_resigning_leader_redirects_unprocessed_operations() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        leader = cluster.leader(ONE)
        assert leader is not None
        await clerk.put(b"k", b"v")
        replica = leader.assembly.groups[ONE].server.replica
        served = await ask(stranger, str(leader.address), Get(b"k"))
        voters = replica.core.membership.voters
        heir = next(voter.id for voter in voters if voter.id != replica.id)

        replica.transfer_leadership(heir)
        refused = await ask(stranger, str(leader.address), put(b"k", b"w", 1, 2))

        assert served.leader is None, "a served request needs no redirect"
        assert refused.results == (FailureReason.NOT_LEADER,)
        assert refused.leader is not None and refused.leader.address

    with_cluster(scenario, replicas=3)


def test_reads_that_overflow_a_reply_are_retried() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        keys = [b"%d" % number for number in range(5)]
        large = b"v" * VALUE_BYTES_MAX
        await asyncio.gather(*[clerk.put(key, large) for key in keys])

        reply = await ask(stranger, address_of(cluster, ONE), *map(Get, keys))

        full = [result is FailureReason.REPLY_FULL for result in reply.results]
        assert full == [False, False, False, True, True]
        assert await asyncio.gather(*[clerk.get(key) for key in keys]) == [large] * 5

    with_cluster(scenario)


def test_frame_over_node_operation_limit_is_rejected_as_busy() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        node = cluster.leader(ONE)
        assert node is not None and node.assembly is not None
        service = node.assembly.service
        ticket = service.read_queue.try_admit(COST_MAX, Caller())

        reply = await ask(stranger, str(node.address), Get(b"k"), Get(b"l"))

        assert reply.status is Status.BUSY
        service.read_queue.discard(ticket)
        assert (await ask(stranger, str(node.address), Get(b"k"))).status is Status.ANSWERED
        assert service.operations == 0

    with_cluster(scenario)


def test_invalid_shard_pull_returns_specific_error_code() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        to = Address(address_of(cluster, ONE))

        async def pull(gid: int, shard: int, number: int) -> Code:
            request = migration.PullRequest(
                GroupId(gid), ShardId(shard), ConfigNumber(number), NO_TRANSFER, b"", 1000
            )
            body = await stranger.call(to, migration.PULL, encode_message(request), timeout=1.0)
            return migration.decode_pull_reply(body).code

        assert await pull(1, 0, 1) is Code.TRANSFER_MISMATCH
        assert await pull(1, 0, 2) is Code.TRANSFER_MISMATCH
        assert await pull(9, 0, 1) is Code.WRONG_GROUP
        assert await pull(1, 9, 1) is Code.BAD_COMMAND

    with_cluster(scenario)


def test_the_controller_is_found_from_any_node() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        for name in cluster.nodes:
            client = ControllerClient(stranger, [Address(name)], Random(1))
            assert (await client.newest(timeout=2.0)).config.number == 1

    with_cluster(scenario)


def test_a_node_and_the_members_of_a_group_are_registered() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        await asyncio.sleep(5.0)

        directory = (await admin.newest()).directory

        assert sorted(directory.nodes) == sorted(cluster.nodes)
        assert [member.node for member in directory.members(ONE)] == cluster.placement[ONE]

    with_cluster(scenario)


def test_session_activity_resets_its_idle_timer() -> None:
    """However long the session was idle before, its client is now waiting for a reply."""
    shard, long = ShardId(0), SESSION_IDLE_SECONDS + 1
    before = {(shard, session): (5, 0.0) for session in (1, 2)}
    seen: dict[tuple[ShardId, int], tuple[int, float]] = {}

    idle = idle_sessions(shard, [(1, 5), (2, 6), (3, 9)], long, before, seen)

    assert idle == [(1, 5)]
    assert seen == {(shard, 1): (5, 0.0), (shard, 2): (6, long), (shard, 3): (9, long)}


@pytest.mark.long
def test_idle_sessions_are_forgotten_and_used_ones_are_not() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        node = cluster.leader(ONE)
        assert node is not None and node.assembly is not None
        server = node.assembly.groups[ONE].server
        shard = SlotRouting(4)(b"k")
        idle, busy = cluster.client()[0], cluster.client()[0]
        await idle.put(b"k", b"v")

        for _ in range(int(SESSION_IDLE_SECONDS / 300) + 2):
            await busy.put(b"k", b"w")
            await asyncio.sleep(300)
        await asyncio.sleep(SURVEY_SECONDS * 2)

        sessions = dict(server.machine.scan_sessions(server.replica.store.reader, shard))
        assert len(sessions) == 1
        assert await idle.append(b"k", b"!") == await busy.append(b"k", b"!") - 1
        await idle.close()
        await busy.close()

    with_cluster(scenario)


@pytest.mark.long
def test_idempotency_keys_expire_by_leader_measured_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A day lasts 2,000 s here. A leader change loses less than one interval of measured time."""
    monkeypatch.setattr(idempotency, "RETENTION_MS", 2_000_000)
    monkeypatch.setattr("simulator.store_invariants.DAY_MS", 2_000_000 - commands.AGE_STEP_MS_MAX)

    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        def names() -> tuple[int, int]:
            node = cluster.leader(ONE)
            assert node is not None and node.assembly is not None
            server = node.assembly.groups[ONE].server
            found = server.machine.idempotency_stats(server.replica.store.reader, shard)
            assert found is not None
            return found

        shard = SlotRouting(4)(b"k")
        name = commands.IdempotencyKey(b"n" * commands.TOKEN_BYTES)
        assert await clerk.append(b"k", b"x", idempotency_key=name) == 1
        await asyncio.sleep(idempotency.AGE_STEP_SECONDS * 2 + SURVEY_SECONDS * 2)
        age, known = names()
        assert (
            known == 1 and 0 < age <= (idempotency.AGE_STEP_SECONDS * 2 + SURVEY_SECONDS * 2) * 1000
        )
        assert await clerk.append(b"k", b"x", idempotency_key=name) == 1, (
            "the retry is deduplicated"
        )

        await asyncio.sleep(2_000)

        assert names()[1] == 0
        grown = names()[0]
        await asyncio.sleep(idempotency.AGE_STEP_SECONDS * 3)
        assert names() == (grown, 0), "a shard without idempotency keys needs no log entries"
        assert await clerk.append(b"k", b"x", idempotency_key=name) == 2

    with_cluster(scenario)


def test_retiring_a_replica_removes_its_listeners() -> None:
    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        host, assembly = cluster.nodes["n4"].host, cluster.nodes["n4"].assembly
        assert host is not None and assembly is not None and TWO not in assembly.groups
        listeners = len(assembly.feed._listeners)
        for number in range(90, 93):
            record = ReplicaRecord(TWO, cluster.uuids[TWO], ReplicaId(number), number)
            await host.create_replica(record)
            await assembly.start(TWO)
            # One for migration and one for the feature level.
            assert len(assembly.feed._listeners) == listeners + 2
            cluster.watchers[TWO].dropped("n4")
            await assembly.retire(TWO)

        assert len(assembly.feed._listeners) == listeners

    with_cluster(scenario)


def test_replaced_controller_replica_is_closed() -> None:
    """A replica that never took part, such as a removed learner, is dropped to make way for a new
    ID."""

    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        host, assembly = cluster.nodes["n4"].host, cluster.nodes["n4"].assembly
        assert host is not None and assembly is not None and assembly.controller is None
        uuid = cluster.uuids[CONTROLLER]
        await host.create_replica(ReplicaRecord(CONTROLLER, uuid, ReplicaId(90), 1))
        await assembly.start(CONTROLLER)
        first = assembly.controller
        assert first is not None

        cluster.watchers[CONTROLLER].dropped("n4")
        await host.drop_replica(CONTROLLER)
        await host.create_replica(ReplicaRecord(CONTROLLER, uuid, ReplicaId(91), 2))
        await assembly.start(CONTROLLER)

        assert assembly.controller is not first
        assert first._closed and first._expiry is not None and first._expiry.done()

    with_cluster(scenario)


def test_shard_transfers_share_one_rate_limit() -> None:
    async def main() -> float:
        rate = RateLimit(bytes_per_second=1000)
        await asyncio.gather(*[rate.acquire(500) for _ in range(5)])
        return asyncio.get_running_loop().time()

    assert run(main()) == pytest.approx(2.0), "the last transfer waits for the four before it"


def test_writes_are_rejected_if_most_voters_have_full_disks() -> None:
    """A commit needs disk space on a majority. Followers report a full disk in their regular
    frames, and the block lifts automatically. Deletes and reads are always accepted."""

    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        await clerk.put(b"k", b"v")
        leader = cluster.leader(ONE)
        assert leader is not None
        to, shard = str(leader.address), SlotRouting(4)(b"k")
        opened = (await ask(stranger, to, encode(OpenSession(shard)))).results[0]
        assert isinstance(opened, Answer)
        session, number = opened.details[0], iter(range(1, 99))
        holders = [node for node in cluster.nodes.values() if ONE in node.host.replicas]
        followers = [node for node in holders if node is not leader]
        assert len(followers) == 2

        async def write(op: Op = Op.PUT) -> object:
            at = next(number)
            value = b"v" if op is Op.PUT else b""
            command = encode(Mutation(op, shard, SessionId(session), at, at, b"k", value))
            return (await ask(stranger, to, command)).results[0]

        async def becomes(expected: object) -> None:
            async with asyncio.timeout(1):
                while type(await write()) is not type(expected):  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.05)

        followers[0].disk_space.has_disk_space = False
        await asyncio.sleep(1)
        assert isinstance(await write(), Answer), "the leader and the other follower are a majority"
        followers[1].disk_space.has_disk_space = False
        await becomes(FailureReason.DISK_FULL)
        assert isinstance(await write(Op.DELETE), Answer)
        assert (await ask(stranger, to, Get(b"k"))).results[0] == Row(None, KeyVersion(0))
        followers[0].disk_space.has_disk_space = True
        await becomes(Answer(Code.OK))
        leader.disk_space.has_disk_space = False
        meter = leader.assembly.service.metrics
        done, turned_away = sum(meter.operations), meter.rejected["no_room"]
        assert await write() is FailureReason.DISK_FULL
        assert (sum(meter.operations), meter.rejected["no_room"]) == (done, turned_away + 1)

    with_cluster(scenario, replicas=3, nodes=3)


def test_replica_start_during_node_shutdown_starts_no_tasks() -> None:
    """Nothing would stop the tasks of a replica that is still being created when the node stops
    (B8)."""

    async def scenario(
        cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient, stranger: SimTransport
    ) -> None:
        node = cluster.leader(ONE)
        assert node is not None and node.assembly is not None and node.host is not None
        assembly, replica = node.assembly, node.host.replicas[ONE]
        await assembly._stop_group(ONE)
        gate = asyncio.Event()

        async def slowly(gid: GroupId, machine: object, tracer: object) -> object:
            await gate.wait()
            return replica

        assembly.host.start_replica = slowly  # type: ignore[method-assign, assignment]
        starting = asyncio.get_running_loop().create_task(assembly.start(ONE))
        await asyncio.sleep(0)

        await assembly.close()
        gate.set()
        await starting

        assert ONE not in assembly.groups

    with_cluster(scenario)
