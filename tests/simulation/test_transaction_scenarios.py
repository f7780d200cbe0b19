"""Scripted tests for cross-group transactions with crashes, pauses and moves at critical steps.

Account `a` is in group 1 and account `b` is in group 2. A client transfers money between them, and
the component named in the scenario fails right after one of the steps. Another client must then
promptly see either all of the transfer or none of it, with no key left locked. The reference map
(`simulator/transaction_map.py`) checks every step.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv.client.engine.cluster_view import ClusterView
from shardkv.client.txn.transaction_runner import TransactionRunner
from shardkv.common.routing import SlotRouting
from shardkv.common.transactions import Add, AtLeast
from shardkv.common.types import SessionId
from shardkv.errors import OutcomeUnknown, ShardKVError, Unavailable
from shardkv.group.statemachine import transaction_table
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import ExpireSessions
from shardkv.store.async_store import AsyncStore
from simulator import transaction_map
from simulator.cluster import SimCluster, SimNode

ONE, TWO = GroupId(1), GroupId(2)
NSHARDS: Final = 6
PLACEMENT: Final = {
    GroupId(0): ["n1", "n2", "n3"],
    ONE: ["n4", "n5", "n6"],
    TWO: ["n7", "n8", "n9"],
}
SOON_SECONDS: Final = 2.0 + 20.0


def two_accounts() -> tuple[bytes, bytes]:
    """Return one key of the lowest shard and one of the highest."""
    routing = SlotRouting(NSHARDS)
    keys = [b"account %d" % number for number in range(200)]
    return (
        next(key for key in keys if routing(key) == 0),
        next(key for key in keys if routing(key) == NSHARDS - 1),
    )


FROM, TO = two_accounts()
"""`TO` is in the higher shard, which is the home shard (coordinator)."""


class Scene(NamedTuple):
    """Two groups, a client that transfers money, and a client that reads the balances."""

    cluster: SimCluster
    clerk: AsyncStore
    witness: AsyncStore
    admin: ControllerClient
    source: ShardId
    home: ShardId

    def leader(self, gid: GroupId) -> SimNode:
        node = self.cluster.leader(gid)
        assert node is not None
        return node

    async def after(self, step: str) -> None:
        """Wait until a group has applied this step of a transaction."""
        triggered: asyncio.Event = asyncio.Event()

        def look(name: str) -> None:
            if name == step:
                triggered.set()

        self.cluster.oracle.transactions.on_step = look
        await triggered.wait()

    async def transfer(self, timeout: float = 5.0) -> bool | None:
        """Return whether the transfer committed, or None if its client does not know."""
        try:
            await self.clerk.txn(
                [AtLeast(FROM, 30)], [Add(FROM, -30), Add(TO, 30)], timeout=timeout
            )
        except OutcomeUnknown:
            return None
        except ShardKVError:
            return False
        return True

    async def found(self) -> bool:
        """Return whether another client sees the transfer. It must see all of it or none."""
        balances = [
            int(await self.witness.get(key, timeout=SOON_SECONDS) or b"0") for key in (FROM, TO)
        ]
        assert balances in ([100, 100], [70, 130]), balances
        return balances == [70, 130]


def run_scenario[T](scenario: Callable[[Scene], Awaitable[T]], seed: str) -> T:
    async def main() -> T:
        cluster = SimCluster(
            RngStreams(seed), nodes=9, groups=2, placement=PLACEMENT, nshards=NSHARDS
        )
        await cluster.start()
        clerk, admin = cluster.client()
        witness, _ = cluster.client()
        await admin.join([cluster.joining(ONE), cluster.joining(TWO)])
        await admin.move(ShardId(0), ONE)
        await admin.move(ShardId(NSHARDS - 1), TWO)
        for key in (FROM, TO):
            await clerk.put(key, "100")
        assert await clerk.add("warm") == 1
        scene = Scene(cluster, clerk, witness, admin, ShardId(0), ShardId(NSHARDS - 1))
        with cluster.oracle.watching():
            result = await scenario(scene)
            await check_no_leftovers(cluster)
        cluster.observer.finish()
        await clerk.close()  # an isolated client would start another frame while the loop ends
        return result

    return run(main(), seed=seed)


async def check_no_leftovers(cluster: SimCluster) -> None:
    """Check that no transaction state is left, regardless of which process crashed (X6)."""
    loop = asyncio.get_running_loop()
    until = loop.time() + SOON_SECONDS
    while left := cluster.oracle.transactions.map.leftovers():
        assert loop.time() < until, left
        await asyncio.sleep(0.05)


STEPS: Final = ("prepare", "commit", "finish")


@pytest.mark.long_except("client-prepare")
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("who", ["client", "source", "home", "both groups"])
def test_transaction_is_atomic_with_a_crash_after_any_step(step: str, who: str) -> None:
    async def scenario(scene: Scene) -> None:
        cluster = scene.cluster
        transferring = asyncio.ensure_future(scene.transfer())
        await scene.after(step)
        dead: list[SimNode] = []
        if who == "client":
            cluster.network.isolate(
                Address("client1"), [node.address for node in cluster.nodes.values()]
            )
        if who in ("source", "both groups"):
            dead.append(scene.leader(ONE))
        if who in ("home", "both groups"):
            dead.append(scene.leader(TWO))
        await asyncio.sleep(0)
        for node in dead:
            node.crash()

        done = await scene.found()

        assert await transferring in (None, done)
        if who == "client":
            assert done is (step != "prepare")
        for node in dead:
            await node.start()

    run_scenario(scenario, f"{who} dies after {step}")


@pytest.mark.long
@pytest.mark.parametrize("patience", [5.0, 90.0], ids=["it gave up", "it still waits"])
@pytest.mark.parametrize("step", STEPS)
def test_client_continues_after_long_partition(step: str, patience: float) -> None:
    """By then, the client has dropped all retries and the groups have resolved the transaction."""

    async def scenario(scene: Scene) -> None:
        cluster = scene.cluster
        transferring = asyncio.ensure_future(scene.transfer(timeout=patience))
        await scene.after(step)
        nodes = [node.address for node in cluster.nodes.values()]
        cluster.network.isolate(Address("client1"), nodes)
        await check_no_leftovers(cluster)
        await asyncio.sleep(30.0)
        cluster.network.heal()

        done = await transferring

        assert done is True or patience < 30
        before = await scene.found()
        assert done in (before, None)
        assert await scene.transfer()
        balances = [int(await scene.witness.get(key) or b"0") for key in (FROM, TO)]
        assert balances == ([40, 160] if before else [70, 130])

    run_scenario(scenario, f"away after {step}, {patience}")


@pytest.mark.long
@pytest.mark.parametrize("step", STEPS)
def test_transaction_commits_after_both_leaders_pause(step: str) -> None:
    async def scenario(scene: Scene) -> None:
        transferring = asyncio.ensure_future(scene.transfer(timeout=15.0))
        await scene.after(step)
        still = [scene.leader(ONE), scene.leader(TWO)]
        await asyncio.sleep(0)
        for node in still:
            node.pause()
        await asyncio.sleep(5.0)
        for node in still:
            node.resume()

        assert await transferring is True
        assert await scene.found()

    run_scenario(scenario, f"both still after {step}")


@pytest.mark.long
def test_prepared_shard_moves_twice_ending_at_coordinator_group() -> None:
    """The client is cut off from the home shard meanwhile.

    The prepared state migrates with its shard, and the group that owns the shard resolves it.
    """

    async def scenario(scene: Scene) -> None:
        cluster = scene.cluster
        transferring = asyncio.ensure_future(scene.transfer())
        await scene.after("prepare")
        homes = [cluster.nodes[name].address for name in PLACEMENT[TWO]]
        cluster.network.isolate(Address("client1"), homes)
        await scene.admin.move(scene.source, TWO)
        await scene.admin.move(scene.source, ONE)
        await scene.admin.move(scene.source, TWO)
        cluster.network.heal()

        done = await scene.found()

        assert await transferring in (None, done)

    run_scenario(scenario, "a part moves twice")


@pytest.mark.long
def test_keys_stay_locked_only_while_coordinator_lacks_quorum() -> None:
    """Two of the coordinator's three nodes are down for a while, and the client never returns."""

    async def scenario(scene: Scene) -> None:
        cluster = scene.cluster
        transferring = asyncio.ensure_future(scene.transfer())
        await scene.after("prepare")
        gone = [cluster.nodes[name] for name in PLACEMENT[TWO][:2]]
        for node in gone:
            node.crash()
        cluster.network.crash(Address("client1"))
        await asyncio.sleep(4.0)
        with pytest.raises(Unavailable):
            await scene.witness.get(FROM, timeout=1.0)
        for node in gone:
            await node.start()

        await scene.found()

        assert await transferring is not True

    run_scenario(scenario, "a home without majority")


def test_outcome_unknown_error_names_the_nodes_to_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As for a plain write, the error names the nodes to start and not only the shard.
    `tests/processes/test_outages.py` covers how the client finds them."""
    missing = {TWO: "start n7 or n8"}
    monkeypatch.setattr(ClusterView, "describe_outage", lambda _, gid: missing.get(gid, ""))

    async def scenario(scene: Scene) -> None:
        transfer = scene.clerk.txn([], [Add(FROM, -30), Add(TO, 30)], timeout=5.0)
        transferring = asyncio.ensure_future(transfer)
        await scene.after("prepare")
        gone = [scene.cluster.nodes[name] for name in PLACEMENT[TWO][:2]]
        for node in gone:
            node.crash()

        with pytest.raises(OutcomeUnknown, match="start n7 or n8"):
            await transferring

        for node in gone:
            await node.start()
        await scene.found()

    run_scenario(scenario, "which nodes to start")


def test_coordinator_keeps_outcome_until_participant_finishes() -> None:
    """The participant loses its quorum for a while, and the client never returns."""

    async def scenario(scene: Scene) -> None:
        cluster = scene.cluster
        transferring = asyncio.ensure_future(scene.transfer())
        await scene.after("commit")
        gone = [cluster.nodes[name] for name in PLACEMENT[ONE][:2]]
        for node in gone:
            node.crash()
        cluster.network.crash(Address("client1"))
        await asyncio.sleep(15.0)
        assert cluster.oracle.transactions.map.outcomes
        for node in gone:
            await node.start()

        assert await scene.found()

        assert await transferring is not True

    run_scenario(scenario, "a home that remembers")


def test_single_group_transaction_applies_once_as_shards_split() -> None:
    """The shards move to different groups after the commit, before the client gets a response."""

    async def scenario(scene: Scene) -> None:
        network, probes = scene.cluster.network, scene.cluster.observer.probes
        await scene.admin.move(scene.home, ONE)
        clerk, _ = scene.cluster.client()
        client = scene.cluster.client_addresses[-1]
        await clerk.txn([], [Add(FROM, 0), Add(TO, 0)])
        for node in scene.cluster.nodes.values():
            network.cut(node.address, client)
        before = probes["transaction OK"]
        transferring = asyncio.ensure_future(scene._replace(clerk=clerk).transfer(timeout=15.0))
        while probes["transaction OK"] == before:  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.001)
        await scene.admin.move(scene.home, TWO)
        network.heal()
        ones = [scene.cluster.nodes[name].address for name in PLACEMENT[ONE]]
        network.isolate(client, ones)  # so that it learns of the move from the controller

        assert await transferring is True
        network.heal()
        assert await scene.found()

    run_scenario(scenario, "shards part")


def test_transaction_is_not_repeated_after_session_expiry() -> None:
    """The transaction committed and finished, and the home shard forgot both it and the session."""

    async def scenario(scene: Scene) -> None:
        cluster = scene.cluster
        transferring = asyncio.ensure_future(scene.transfer(timeout=30.0))
        await scene.after("commit")
        homes = [cluster.nodes[name].address for name in PLACEMENT[TWO]]
        cluster.network.isolate(Address("client1"), homes)
        await check_no_leftovers(cluster)
        leader = scene.leader(TWO)
        assert leader.assembly is not None
        server = leader.assembly.groups[TWO].server
        known = server.machine.scan_sessions(server.replica.store.reader, scene.home)
        idle = tuple([(SessionId(session), last) for session, last in known])
        answer = await server.rsm.submit(encode(ExpireSessions(scene.home, idle)))
        assert answer.details == (len(idle),)
        cluster.network.heal()

        assert await transferring is None
        assert await scene.found()

    run_scenario(scenario, "a session is over")


def test_replayed_frames_have_no_effect_after_completion() -> None:
    """Every frame is replayed to every group during later transfers.

    Nothing may be applied twice, and no key may stay locked for long.
    """

    async def scenario(scene: Scene) -> None:
        cluster = scene.cluster
        cluster.network.record_frames(2_000)
        assert await scene.transfer() is True
        await asyncio.sleep(2.0)  # until its outcome record is discarded
        frames = list(cluster.network.archive or ())
        await scene.admin.move(scene.source, TWO)
        await scene.admin.move(scene.source, ONE)
        for address, frame in frames:
            cluster.network.replay(address, frame)
        await asyncio.sleep(1.0)

        assert await scene.found()

    run_scenario(scenario, "all frames again")


@pytest.mark.long
def test_migrating_coordinator_decides_exactly_once() -> None:
    """Transfers continue while the home shard freezes, so some commits follow the freeze."""

    async def scenario(scene: Scene) -> None:
        probes, moves = scene.cluster.observer.probes, 0
        while not probes["commit WRONG_GROUP"]:
            moves += 1
            assert moves < 40, "no commit raced with the freeze"
            asking = [
                asyncio.ensure_future(scene.clerk.txn([], [Add(FROM, -1), Add(TO, 1)]))
                for _ in range(20)
            ]
            await scene.admin.move(scene.home, (ONE, TWO)[moves % 2])
            for done in await asyncio.gather(*asking):
                assert len(done.versions) == 2
        sums = [int(await scene.witness.get(key) or b"0") for key in (FROM, TO)]
        assert sums == [100 - 20 * moves, 100 + 20 * moves]

    run_scenario(scenario, "a home that freezes")


@pytest.mark.long
def test_full_coordinator_accepts_more_after_leader_cleanup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Clients that never release their outcome records fill the home shard's table."""
    for module in (transaction_table, transaction_map):
        monkeypatch.setattr(module, "OUTCOMES_MAX", 3)
    monkeypatch.setattr(TransactionRunner, "schedule_forget", lambda self, transaction: None)

    async def scenario(scene: Scene) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(3):
            await scene.clerk.txn([], [Add(FROM, -1), Add(TO, 1)])
        began = loop.time()
        await scene.clerk.txn([], [Add(FROM, -1), Add(TO, 1)], timeout=15.0)

        assert scene.cluster.observer.probes["home with all its outcomes open"]
        assert 2.0 < loop.time() - began < 10.0

    run_scenario(scenario, "a home that is full")
