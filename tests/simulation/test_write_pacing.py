"""Tests of pacing by compaction debt, on simulated clusters whose disks compact slowly."""

import asyncio

import pytest

from labrpc.calls import Caller
from labrpc.sim.compaction import STOP_BYTES
from shardkv import OutcomeUnknown
from shardkv.cluster.healing.slow_disks import STUCK_DEBT_MS
from shardkv.common.limits import KIB, MIB
from shardkv.group.server.admission.write_pacing import PATIENCE_MS, WritePacer
from shardkv.group.server.service import StoreService
from shardkv.node.admin_service import node_progress
from shardkv.protocol.kv import Status
from shardkv.protocol.monitoring import DebtReport
from simulator.node import DATA
from tests.support.healing_cluster import assert_holds_for, run_scenario, until

VALUE = bytes(50 * KIB)
SPEED = 512 * KIB


class Scene:
    """Three nodes, of which n1 leads, with a heavy and a light client."""

    def __init__(self, cluster, heavy) -> None:
        self.cluster, self.heavy = cluster, heavy
        self.light, _ = cluster.client()
        self.nodes = cluster.nodes
        self.backlogs = {name: node.drive.backlog(DATA) for name, node in self.nodes.items()}
        self.clock = asyncio.get_running_loop().time
        self.longest_call = 0.0

    def slow_down(self, names: str, speed: float = SPEED, backlog: float = 0.8) -> None:
        for name in names.split():
            self.backlogs[name].bytes_per_second = speed
            self.nodes[name].context.run(self.backlogs[name].add, int(backlog * STOP_BYTES))

    @property
    def stops(self) -> int:
        return sum(backlog.stops for backlog in self.backlogs.values())

    @property
    def terms(self) -> list[int]:
        return [replica.core.term for _, replica in self.cluster.replicas()]

    @property
    def pacing(self) -> DebtReport:
        return node_progress(self.nodes["n1"].host, self.nodes["n1"].assembly.service).pacing

    async def put_many(self, rows: int = 70) -> None:
        await self.heavy.put_many({f"k{number}": VALUE for number in range(rows)})

    async def plain_puts(self) -> None:
        for _ in range(7):
            await asyncio.gather(*[self.heavy.put(f"k{number}", VALUE) for number in range(10)])

    async def time(self, load) -> float:
        """Return how long a load takes beside the light client."""
        await asyncio.sleep(0.1)
        started, loading = self.clock(), asyncio.ensure_future(load)
        while not loading.done():
            await asyncio.wait([loading], timeout=0.4)
            called = self.clock()
            await self.light.put("light", "", timeout=60)
            self.longest_call = max(self.longest_call, self.clock() - called)
        await loading
        return self.clock() - started


def play(scenario) -> None:
    async def main(cluster, clerk, _) -> None:
        scene = Scene(cluster, clerk)
        assert cluster.leader(cluster.gids[0]) is cluster.nodes["n1"]
        await scenario(scene)
        await scene.light.close()

    run_scenario(main, "write pacing", nodes=3, groups=1, nshards=1)


async def assert_paced(scene: Scene, load, slow: str = "n1 n2 n3") -> None:
    scene.slow_down(slow)
    terms = scene.terms

    seconds = await scene.time(load)

    assert scene.longest_call < 0.1, "the light client waited"
    assert scene.stops == 0 and scene.terms == terms
    assert seconds < 70 * len(VALUE) / SPEED, "the load was slower than compaction"
    assert scene.pacing.node in slow.split() and scene.pacing.cause == "level0"


def test_a_load_neither_stops_the_disks_nor_delays_a_light_client() -> None:
    play(lambda scene: assert_paced(scene, scene.put_many()))


@pytest.mark.long
def test_without_pacing_the_same_load_times_out(monkeypatch) -> None:
    monkeypatch.setattr(WritePacer, "try_admit", lambda *_: True)
    with pytest.raises(OutcomeUnknown, match="timed out"):
        play(lambda scene: assert_paced(scene, scene.put_many()))


@pytest.mark.long
@pytest.mark.parametrize("slow", ["n1", "n3", "n2 n3"])
def test_bulk_work_follows_the_slowest_replica(slow: str) -> None:
    play(lambda scene: assert_paced(scene, scene.put_many(), slow))


@pytest.mark.long
@pytest.mark.parametrize("slow", ["n1", "n2 n3"])
def test_plain_puts_are_paced_for_the_leader_and_for_a_quorum(slow: str) -> None:
    play(lambda scene: assert_paced(scene, scene.plain_puts(), slow))


@pytest.mark.long
def test_a_follower_counts_in_full_while_the_quorum_needs_it() -> None:
    async def scenario(scene: Scene) -> None:
        scene.nodes["n2"].crash()
        await asyncio.sleep(1.5)
        await assert_paced(scene, scene.plain_puts(), "n3")

    play(scenario)


@pytest.mark.long
def test_bulk_work_outlasts_its_default_timeout_and_pacing_then_ends() -> None:
    async def scenario(scene: Scene) -> None:
        scene.slow_down("n1 n2 n3", 100 * KIB, backlog=0.9)
        assert await scene.time(scene.put_many()) > 20
        assert scene.stops == 0 and scene.longest_call < 0.1

        scene.slow_down("n1 n2 n3", 100 * MIB, backlog=0)
        await until(lambda: scene.pacing == DebtReport(), 6, "pacing ends")
        assert not any(node.assembly.service.pacer.is_active for node in scene.nodes.values())

    play(scenario)


@pytest.mark.long
def test_a_range_delete_pays_for_its_tombstones() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.heavy.put_many({f"k{number}": b"" for number in range(1100)})
        await asyncio.sleep(10)  # The cluster reaches the newest feature level.
        scene.slow_down("n1", 0, backlog=0.96)
        assert await scene.time(scene.heavy.delete_prefix("k")) > 1

    play(scenario)


def test_one_sick_follower_slows_bulk_work_only_for_a_while() -> None:
    async def scenario(scene: Scene) -> None:
        scene.slow_down("n3", 0, backlog=0.99)
        assert 2 < await scene.time(scene.put_many()) < 12
        assert await scene.time(scene.plain_puts()) < 2
        await asyncio.sleep(PATIENCE_MS / 1000)
        assert await scene.time(scene.put_many()) < 0.5

    play(scenario)


def test_the_debt_of_a_dead_follower_is_forgotten() -> None:
    async def scenario(scene: Scene) -> None:
        scene.slow_down("n3", 0, backlog=0.99)
        await asyncio.sleep(1)
        scene.nodes["n3"].crash()
        assert await scene.time(scene.put_many()) < 3

    play(scenario)


@pytest.mark.long
def test_a_leader_that_alone_cannot_compact_hands_over() -> None:
    async def scenario(scene: Scene) -> None:
        scene.slow_down("n1", 0, backlog=0.9)
        others, gid = [scene.nodes["n2"], scene.nodes["n3"]], scene.cluster.gids[0]
        seconds = await until(lambda: scene.cluster.leader(gid) in others, 35, "the handover")
        assert seconds >= STUCK_DEBT_MS / 1000

    play(scenario)


def test_a_stopped_leader_does_not_hand_over_to_replicas_that_are_in_debt_too() -> None:
    async def scenario(scene: Scene) -> None:
        terms = scene.terms
        scene.slow_down("n2 n3", 0, backlog=0.7)
        scene.slow_down("n1", 800 * KIB, backlog=1)
        write = asyncio.ensure_future(scene.light.put("light", "", timeout=60))
        await assert_holds_for(20, lambda: scene.terms == terms, "there was an election")
        await write

    play(scenario)


@pytest.mark.long
def test_an_older_client_is_paced_with_replies_that_it_can_decode(monkeypatch) -> None:
    pace_frame, replies = StoreService._pace_frame, []

    async def without_annotation(service, frame, caller):
        replies.append(reply := await pace_frame(service, frame, Caller(caller.source)))
        return reply

    monkeypatch.setattr(StoreService, "_pace_frame", without_annotation)
    play(lambda scene: assert_paced(scene, scene.put_many()))
    assert Status.BUSY in [reply.status for reply in replies]
    assert not any(reply.delay_ms for reply in replies)


def test_a_transfer_waits_for_the_replicas_that_store_it_but_only_briefly() -> None:
    async def scenario(scene: Scene) -> None:
        host = scene.nodes["n1"].host
        core = host.replicas[scene.cluster.gids[0]].core
        assert host.pacer.reserve(MIB, core) is None
        scene.slow_down("n2 n3", 0, backlog=0.99)
        await asyncio.sleep(0.1)
        assert host.pacer.reserve(MIB) is None
        assert 1.5 < await scene.time(host.pacer.reserve(MIB, core)) < 2.1

    play(scenario)


@pytest.mark.long
def test_small_calls_overtake_the_paced_writes_of_the_same_client() -> None:
    """The callers of a node's HTTP port, or of a gateway, share one client."""

    async def scenario(scene: Scene) -> None:
        await scene.light.close()
        scene.light = scene.heavy
        scene.slow_down("n1")
        puts = asyncio.gather(*[scene.heavy.put(f"k{number}", VALUE) for number in range(60)])
        await scene.time(puts)
        assert scene.longest_call < 0.1

    play(scenario)
