"""Tests for simulated cordons and drains with the real commands, healer and admin service."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from random import Random
from typing import Any

import pytest

from labrpc.errors import Refused
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.host.host import CompactionConfig
from raft.types import GroupId, NodeId
from shardctrler.commands import ForgetNode
from shardctrler.errors import ShardCtrlerError
from shardctrler.setting_types import NodeState
from shardctrler.settings import is_migrated, states_in
from shardctrler.types import CONTROLLER
from shardkv.cluster.admin import configuration
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.cordons import NodeCordoned, states_after_cordon, states_after_uncordon
from shardkv.cluster.admin.drain import Drain
from shardkv.cluster.admin.operator import ChangeAborted, MembersRefused, Operator, UnknownNode
from shardkv.cluster.admin.relocation import Relocation
from shardkv.cluster.admin.replica_moves import MemberChange, next_step
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.healing.healer import Healer
from shardkv.datadir.disk_space import DiskUsage
from shardkv.errors import ShardKVError, Unfinished
from shardkv.node import admin_service
from shardkv.protocol.admin import CREATE_GROUP, CreateGroup, encode
from simulator.cluster import SimCluster
from tests.support.replica_moves import all_nodes_known, holds, until, voters

ACTIVE, CORDONED, DRAINING, DRAINED, VACATED = NodeState
HEALING = HealPolicy(grace_seconds=8.0, colocated_seconds=2.0, stable_seconds=2.0)
NO_HEALING = replace(HEALING, heal=False)
GIDS = (CONTROLLER, GroupId(1))


def now() -> float:
    return asyncio.get_running_loop().time()


class Scene:
    """A cluster whose controller and group 1 start on n1, n2 and n3, and its operators."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.clerk, self.admin = cluster.client()
        self.transport = cluster.network.transport(Address("operator"))

    async def drain(self, *nodes: str, seconds: float = 60.0) -> dict[str, dict[int, str]]:
        """Run the command with a controller session of its own."""
        clerk, client = self.cluster.client()
        original_trace = self.cluster.observer.trace
        try:
            drain = Drain(
                client, self.transport, nodes, deadline=now() + seconds, progress=original_trace
            )
            return await drain.run()
        finally:
            await clerk.close()
            await client.close()

    async def relocation(self) -> Relocation:
        return await Relocation.create(
            self.admin, self.transport, timeout=10, deadline=now() + 30, progress=lambda _: None
        )

    async def join(self, gid: int, *nodes: str) -> None:
        await configuration.join_groups(
            self.admin, self.transport, [GroupSpec(gid, nodes)], deadline=now() + 30, progress=print
        )

    async def add_ignoring_states(self, gid: int, node: str, seconds: float = 10.0) -> None:
        """Add a replica as a tool of 0.3.0 does, or one whose states are stale."""
        operator = Operator(self.transport, {name: name for name in self.nodes})
        await operator.run_plan(
            partial(next_step, MemberChange(gid, (node,))), deadline=now() + seconds
        )

    async def cordon(self, *nodes: str) -> None:
        await self.admin.set_node_states(partial(states_after_cordon, nodes=nodes))

    async def uncordon(self, *nodes: str) -> None:
        await self.admin.set_node_states(partial(states_after_uncordon, nodes=nodes))

    async def states(self) -> dict[str, NodeState]:
        """Return the states of the nodes that are not active."""
        states = states_in((await self.admin.newest()).directory)
        return {node: state for node, state in states.items() if state is not ACTIVE}

    async def reaches(self, seconds: float = 30.0, **states: NodeState) -> None:
        deadline = now() + seconds
        while (found := await self.states()) != states:
            assert now() < deadline, found
            await asyncio.sleep(0.01)

    async def settles_on(self, *nodes: str, seconds: float = 40.0) -> None:
        await until(lambda: self.voters() == [list(nodes)] * 2, seconds, f"voters are {nodes}")

    async def fail_over(self) -> None:
        leader = self.cluster.leader(CONTROLLER)
        assert leader is not None
        leader.crash()
        await until(lambda: self.cluster.leader(CONTROLLER), 10, "another node leads")
        await leader.start()

    def voters(self) -> list[list[str]]:
        return [voters(self.cluster, gid) for gid in GIDS]

    def plan(self) -> str:
        leader = self.cluster.leader(CONTROLLER)
        assert leader is not None and leader.healer is not None
        return "\n".join(leader.healer.health_report().why)


def run_scenario(
    scenario: Callable[[Scene], Awaitable[None]],
    zones: str,
    policy: HealPolicy = HEALING,
    *,
    seed: int = 0,
    migrated: bool = True,
) -> None:
    """Run a scenario on one node for each letter of `zones`; "-" is a node without a location."""

    async def main() -> None:
        cluster = SimCluster(
            RngStreams(f"drain/{seed}"),
            nodes=len(zones),
            groups=2,  # Group 2 is watched, in case a scenario creates it.
            placement={gid: ["n1", "n2", "n3"] for gid in GIDS},
            compaction=CompactionConfig(log_entries_max=8, keep_entries=2),  # Forces snapshots.
            heal=policy,
        )
        for node, zone in zip(cluster.nodes.values(), zones, strict=True):
            node.location = zone.strip("-")
        cluster.controllers = [node.address for node in cluster.nodes.values()]
        await cluster.start()
        scene = Scene(cluster)
        await scene.admin.join([cluster.joining(GroupId(1))])
        await until(lambda: all_nodes_known(cluster), 10, "every node has registered")
        await scene.admin.set_node_states(lambda _: {}, migrated=migrated)
        await scene.clerk.put(b"key", b"value")
        await scenario(scene)
        assert await scene.clerk.get(b"key") == b"value"
        await scene.clerk.close()
        await scene.admin.close()

    run(main(), seed=f"drain/{seed}")


either_way = pytest.mark.parametrize("policy", [HEALING, NO_HEALING], ids=["healing", "no healing"])


@pytest.mark.long
@either_way
def test_one_command_replaces_every_original_node(policy: HealPolicy) -> None:
    async def scenario(scene: Scene) -> None:
        moved = await scene.drain("n1", "n2", "n3", "n1")

        assert scene.voters() == [["n4", "n5", "n6"]] * 2
        assert await scene.states() == dict.fromkeys(moved, DRAINED)
        assert not any(holds(scene.cluster, node) for node in moved)
        for gid in GIDS:
            assert sorted(went[gid] for went in moved.values()) == ["n4", "n5", "n6"]

    run_scenario(scenario, "------", policy)


@pytest.mark.long
@either_way
@pytest.mark.parametrize("seed", range(8))
def test_overlapping_drains_leave_both_nodes_empty(seed: int, policy: HealPolicy) -> None:
    """n4 is the first drain's preferred target when the second drain starts."""

    async def scenario(scene: Scene) -> None:
        first = asyncio.ensure_future(scene.drain("n1"))
        await asyncio.sleep(Random(seed).uniform(0, 0.4))
        await scene.drain("n4")
        assert holds(scene.cluster, "n4") == []
        await first

        assert scene.voters() == [["n2", "n3", "n5"]] * 2
        assert await scene.states() == {"n1": DRAINED, "n4": DRAINED}
        assert holds(scene.cluster, "n1") == holds(scene.cluster, "n4") == []

    run_scenario(scenario, "-----", policy, seed=seed)


@pytest.mark.long
def test_healer_finishes_interrupted_drain_across_failover() -> None:
    async def scenario(scene: Scene) -> None:
        command = asyncio.ensure_future(scene.drain("n2"))
        await scene.reaches(n2=DRAINING)
        command.cancel()
        await scene.fail_over()
        assert "n2" in voters(scene.cluster, 1) or not voters(scene.cluster, 1)

        await scene.reaches(n2=DRAINED)

        assert scene.voters() == [["n1", "n3", "n4"]] * 2

    run_scenario(scenario, "----")


@pytest.mark.long
def test_states_survive_snapshots_and_a_power_cut_of_every_node() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.cordon("n1")
        await scene.drain("n2")
        await scene.drain("n3")  # The new controller replicas start from snapshots.
        for node in scene.nodes.values():
            node.crash()
        for name in ("n2", "n3", "n4", "n5"):
            await scene.nodes[name].start()

        assert await scene.states() == {"n1": CORDONED, "n2": DRAINED, "n3": DRAINED}

    run_scenario(scenario, "-----")


def test_a_drain_that_cannot_finish_changes_nothing_and_says_why() -> None:
    async def scenario(scene: Scene) -> None:
        with pytest.raises(MembersRefused, match=r"no node can take .* nothing was changed"):
            await scene.drain("n2", "n3")
        with pytest.raises(UnknownNode):
            await scene.drain("n3", "n9")
        assert await scene.states() == {}
        await scene.drain("n3")

        with pytest.raises(MembersRefused, match=r"n3 is drained.*`shardkv ctl uncordon n3`"):
            await scene.drain("n2")

        assert await scene.states() == {"n3": DRAINED}
        assert scene.voters() == [["n1", "n2", "n4"]] * 2

    run_scenario(scenario, "----")


@pytest.mark.long
def test_a_drain_whose_target_dies_says_so_and_continues_when_a_node_joins() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.drain("n4")
        scene.nodes["n5"].crash()

        with pytest.raises(MembersRefused, match=r"n5 is dead.* n2 is still draining"):
            await scene.drain("n2")

        assert "cannot move its replica off the draining node n2: no active node" in scene.plan()
        await scene.cluster.add_node()
        await scene.reaches(n2=DRAINED, n4=DRAINED)
        assert scene.voters() == [["n1", "n3", "n6"]] * 2

    run_scenario(scenario, "-----")


@pytest.mark.long_except("in the wrong zone-healing")
@either_way
@pytest.mark.parametrize("rival", ["drained", "in the wrong zone"])
def test_a_drain_waits_for_a_target_that_is_restarting(rival: str, policy: HealPolicy) -> None:
    async def scenario(scene: Scene) -> None:
        if rival == "drained":
            await scene.drain("n4")
        scene.nodes["n5"].kill()
        command = asyncio.ensure_future(scene.drain("n3"))
        await asyncio.sleep(6)
        assert not command.done() and holds(scene.cluster, "n4") == []

        await scene.nodes["n5"].start()

        assert await command == {"n3": {0: "n5", 1: "n5"}}

    run_scenario(scenario, "abccc" if rival == "drained" else "abcac", policy)


def test_a_drain_reports_a_timeout_and_is_cancelled_by_uncordon() -> None:
    async def scenario(scene: Scene) -> None:
        scene.nodes["n4"].kill()
        with pytest.raises(Unfinished, match=r"n4.* is not responding.* n3 is still draining"):
            await scene.drain("n3", seconds=1)
        command = asyncio.ensure_future(scene.drain("n3"))
        await asyncio.sleep(1)
        await scene.cordon("n3")
        assert await scene.states() == {"n3": DRAINING}

        await scene.uncordon("n3")

        with pytest.raises(ChangeAborted, match="n3 was uncordoned"):
            await command
        await scene.nodes["n4"].start()
        await asyncio.sleep(4)
        assert scene.voters() == [["n1", "n2", "n3"]] * 2

    run_scenario(scenario, "----")


@pytest.mark.long
@pytest.mark.parametrize("driver", ["command", "healing"])
def test_a_drain_keeps_replicas_in_different_zones(driver: str) -> None:
    async def scenario(scene: Scene) -> None:
        if driver == "command":
            await scene.drain("n3")
        else:
            await scene.admin.set_node_states(lambda _: {"n3": DRAINING})

        await scene.settles_on("n1", "n2", "n5")

    run_scenario(scenario, "abcac", NO_HEALING if driver == "command" else HEALING)


def test_a_node_that_is_down_can_be_drained() -> None:
    async def scenario(scene: Scene) -> None:
        scene.nodes["n1"].crash()

        assert await scene.drain("n1") == {"n1": {0: "n4", 1: "n4"}}

    run_scenario(scenario, "----", NO_HEALING)


def test_no_command_places_anything_on_a_cordoned_node() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.cordon("n2", "n4")
        ctl = await scene.relocation()
        commands: list[Coroutine[Any, Any, None]] = [
            ctl.apply_changes([MemberChange(1, ("n4",))]),
            ctl.apply_changes(await ctl.plan_replacement("n3", "n4")),
            ctl.transfer_leadership(1, "n2"),
            scene.join(2, "n1", "n3", "n4"),
        ]
        for command in commands:
            with pytest.raises(NodeCordoned, match="is cordoned"):
                await command
        with pytest.raises(MembersRefused, match="n4 is cordoned"):
            await scene.add_ignoring_states(1, "n4")
        status = (await Operator(scene.transport, {"n4": "n4"}).observe())["n4"]
        assert status is not None
        create = encode(CreateGroup(2, status.boot))
        with pytest.raises(Refused, match="n4 is cordoned"):
            await scene.transport.call(Address("n4"), CREATE_GROUP, create, timeout=5)
        assert [holds(scene.cluster, node) for node in ("n1", "n2", "n4")] == [[0, 1], [0, 1], []]

        await scene.uncordon("n4")

        await (await scene.relocation()).apply_changes([MemberChange(1, ("n4",))])

    run_scenario(scenario, "----")


def test_a_replica_approved_before_a_drain_is_not_created_after_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader finds n4 active, and stalls until the drain of n4 has reported success."""

    async def scenario(scene: Scene) -> None:
        approved, drained = asyncio.Event(), asyncio.Event()
        check = admin_service.check_placement

        async def stalling(*arguments: Any) -> None:
            await check(*arguments)
            approved.set()
            await drained.wait()

        monkeypatch.setattr(admin_service, "check_placement", stalling)
        adding = asyncio.ensure_future(scene.add_ignoring_states(1, "n4"))
        await approved.wait()
        await scene.drain("n4")

        drained.set()

        with pytest.raises(MembersRefused, match="n4 is drain"):
            await adding
        assert holds(scene.cluster, "n4") == []

    run_scenario(scenario, "----", NO_HEALING)


def test_a_join_that_races_with_a_drain_gives_the_drained_node_no_shards() -> None:
    async def scenario(scene: Scene) -> None:
        joining = asyncio.ensure_future(scene.join(2, "n4", "n1", "n2"))
        await until(lambda: holds(scene.cluster, "n4"), 5, "the group is created")
        await scene.cordon("n4")

        with pytest.raises(NodeCordoned):
            await joining

        assert list((await scene.admin.query()).groups) == [1]

    run_scenario(scenario, "----", NO_HEALING)


@pytest.mark.long
def test_healing_does_not_use_a_drained_node_until_it_is_uncordoned() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.drain("n4")
        scene.nodes["n3"].crash()
        await asyncio.sleep(HEALING.grace_seconds + 3)
        assert holds(scene.cluster, "n4") == []
        assert "`shardkv ctl uncordon n4`" in scene.plan()

        await scene.uncordon("n4")

        await scene.settles_on("n1", "n2", "n4")

    run_scenario(scenario, "----")


@pytest.mark.long
def test_auto_vacated_node_replaces_dead_node_in_its_zone() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.admin.set_auto_grow(True)
        await scene.settles_on("n1", "n3", "n4")

        scene.nodes["n1"].crash()

        await scene.settles_on("n2", "n3", "n4")

    run_scenario(scenario, "aabcb")


@pytest.mark.long
def test_a_zone_that_returns_during_a_failover_gets_its_replicas_back() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.admin.set_auto_grow(True)
        scene.nodes["n3"].crash()
        await scene.settles_on("n1", "n2", "n4")
        await scene.nodes["n3"].start()
        await scene.fail_over()

        await until(lambda: all("n3" in each for each in scene.voters()), 40, "zone c is used")

    run_scenario(scenario, "abcb")


@pytest.mark.long
@pytest.mark.parametrize("tool", ["current", "0.3.0"])
def test_nodes_that_were_drained_and_forgotten_get_a_group_when_they_return(tool: str) -> None:
    async def scenario(scene: Scene) -> None:
        old = ("n1", "n2", "n3")
        await scene.drain(*old)
        await scene.admin.set_auto_grow(True)
        await asyncio.sleep(6)
        assert not any(holds(scene.cluster, node) for node in old)
        for node in map(NodeId, old):
            scene.nodes[node].kill()
            if tool == "current":
                await scene.admin.forget_node(node)
            else:
                await scene.admin.change(ForgetNode(node))
                await asyncio.sleep(1.5)

        for name in old:
            await scene.nodes[name].start()

        await until(lambda: voters(scene.cluster, 2) == list(old), 30, "they get a group")
        assert await scene.states() == {}

    run_scenario(scenario, "------")


def test_a_replaced_node_stays_empty_until_a_command_names_it() -> None:
    async def scenario(scene: Scene) -> None:
        ctl = await scene.relocation()
        await ctl.apply_changes(await ctl.plan_replacement("n3", "n4"))
        await ctl.mark_vacated("n3")
        await scene.admin.set_auto_grow(True)
        await scene.fail_over()
        await asyncio.sleep(8)
        assert await scene.states() == {"n3": VACATED} and holds(scene.cluster, "n3") == []

        ctl = await scene.relocation()
        await ctl.apply_changes(await ctl.plan_replacement("n4", "n3"))

        await scene.reaches()

    run_scenario(scenario, "abca")


@pytest.mark.long
def test_a_node_that_an_older_release_drained_is_migrated(monkeypatch: pytest.MonkeyPatch) -> None:
    """n3 was drained without a record, and n5 is a spare that never held a replica."""

    async def records_nothing(*_: object) -> None:
        """Stand in for the healer of 0.3.0."""

    async def scenario(scene: Scene) -> None:
        ctl = await scene.relocation()
        await ctl.apply_changes(await ctl.plan_replacement("n3", "n4"))
        await until(lambda: not holds(scene.cluster, "n3"), 10, "n3 is empty")
        await scene.cordon("n5")
        with pytest.raises(MembersRefused, match="n3 is drained"):  # Even before the migration.
            await scene.drain("n2")
        await scene.uncordon("n5")
        scene.nodes["n3"].kill()  # It restarts for the upgrade.
        monkeypatch.undo()
        await asyncio.sleep(4)
        await scene.nodes["n3"].start()
        await scene.admin.set_auto_grow(True)

        await scene.reaches(n3=VACATED)

        await asyncio.sleep(5)
        assert is_migrated((await scene.admin.newest()).directory)
        assert holds(scene.cluster, "n3") == []
        await scene.drain("n5")
        scene.nodes["n4"].crash()
        await scene.settles_on("n1", "n2", "n3")  # The last resort, as it was in 0.3.0.
        await scene.reaches(n5=DRAINED)

    monkeypatch.setattr(Healer, "_record_states", records_nothing)
    run_scenario(
        scenario, "abcaa", replace(HEALING, stable_seconds=inf), migrated=False
    )  # no new groups


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_drained_node_stays_empty_under_races_and_crashes(seed: int) -> None:
    """Commands race and die, a tool ignores the states, and nodes lose power."""

    async def scenario(scene: Scene) -> None:
        rng, reported = Random(seed), set[str]()
        leaving = rng.sample(sorted(scene.nodes), 3)

        async def drain(node: str) -> None:
            await scene.drain(node)
            reported.add(node)

        async def disturb(work: Coroutine[Any, Any, None]) -> None:
            await asyncio.sleep(rng.uniform(0, 2))
            with suppress(TimeoutError, ShardKVError, ShardCtrlerError):
                await asyncio.wait_for(work, rng.choice((0.1, 0.5, 30, 30)))

        async def power_cut() -> None:
            node = scene.nodes[rng.choice(sorted(scene.nodes))]
            await asyncio.sleep(rng.uniform(0, 2))
            node.crash()
            await asyncio.sleep(rng.uniform(0, 3))
            await node.start()

        async def check() -> None:
            while True:
                assert not reported & {node for each in scene.voters() for node in each}
                await asyncio.sleep(0.02)

        checking = asyncio.ensure_future(check())
        await asyncio.gather(
            power_cut(),
            *(disturb(drain(node)) for node in leaving),
            *(disturb(scene.add_ignoring_states(rng.choice(GIDS), node)) for node in leaving[:2]),
        )
        await scene.drain(*leaving, seconds=90)
        reported.update(leaving)
        await asyncio.sleep(3)
        assert not checking.done(), checking.exception()
        checking.cancel()
        assert all(len(each) >= 3 for each in scene.voters())

    run_scenario(scenario, "--------", seed=seed)


@pytest.mark.long
@either_way
@pytest.mark.parametrize("fault", ["small disk", "firewall"])
def test_a_drain_uses_only_a_target_that_passes_the_preconditions(fault, policy) -> None:
    async def scenario(scene: Scene) -> None:
        if fault == "small disk":
            scene.nodes["n4"].space = DiskUsage(100_000, 100_000)
            await scene.clerk.put(b"large", bytes(200_000))
            await asyncio.sleep(15)  # until the size is measured
        else:
            scene.cluster.network.cut("n4", "n2")
        await scene.cordon("n5")
        await asyncio.sleep(3)

        with pytest.raises(MembersRefused, match=r"(n4 needs|cannot reach).*nothing was changed"):
            await scene.drain("n3")
        await scene.uncordon("n5")
        await scene.drain("n3")

        controller = "n4" if fault == "small disk" else "n5"  # The controller's replica is tiny.
        assert scene.voters() == [["n1", "n2", controller], ["n1", "n2", "n5"]]

    run_scenario(scenario, "-----", policy)


@pytest.mark.long
def test_a_drain_waits_for_a_link_that_recovers() -> None:
    async def scenario(scene: Scene) -> None:
        scene.cluster.network.cut("n4", "n2")
        await asyncio.sleep(3)
        asyncio.get_running_loop().call_later(10, scene.cluster.network.heal)

        await scene.drain("n3")

        assert scene.voters() == [["n1", "n2", "n4"]] * 2

    run_scenario(scenario, "----", NO_HEALING)


@pytest.mark.long
@pytest.mark.parametrize("down", ["", "n1", "n2"])
def test_a_drain_that_gives_up_a_zone_is_refused(down: str) -> None:
    async def scenario(scene: Scene) -> None:
        if down:
            scene.nodes[down].crash()
            await asyncio.sleep(3)

        with pytest.raises(MembersRefused, match=r"domain.*replace 0:n3 n4`.*nothing was changed"):
            await scene.drain("n3")

        assert await scene.states() == {}

    run_scenario(scenario, "abca", NO_HEALING)


@pytest.mark.long
def test_the_healer_keeps_the_zone_of_a_draining_node_until_it_is_overridden() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.admin.set_node_states(lambda _: {"n3": DRAINING})
        await asyncio.sleep(10)
        assert scene.voters() == [["n1", "n2", "n3"]] * 2
        assert "`shardkv ctl replace 1:n3 n4`" in scene.plan()

        lines: list[str] = []
        moves = await Relocation.create(
            scene.admin, scene.transport, timeout=10, deadline=now() + 30, progress=lines.append
        )
        changes = await moves.plan_replacement("n3", "n4")
        await moves.warn_of_exposure(changes)
        assert ["failure domain" in line for line in lines] == [True, True]
        await moves.apply_changes(changes)
        await scene.reaches(n3=DRAINED)

    run_scenario(scenario, "abca")


@pytest.mark.long
@pytest.mark.parametrize(("zones", "is_safe"), [("abcdd", False), ("abcdb", True), ("abcdc", True)])
def test_the_moves_of_a_drain_are_assessed_together(zones: str, is_safe: bool) -> None:
    async def scenario(scene: Scene) -> None:
        await asyncio.sleep(3)
        if is_safe:
            await scene.drain("n2", "n3")
            assert scene.voters() == [["n1", "n4", "n5"]] * 2
        else:
            with pytest.raises(MembersRefused, match=r"domain.*nothing was changed"):
                await scene.drain("n2", "n3")

    run_scenario(scenario, zones, NO_HEALING)


@pytest.mark.long
@pytest.mark.parametrize(("zones", "warnings"), [("abca", 2), ("abcc", 0), ("----", 0)])
def test_draining_a_dead_node_warns_if_it_may_give_up_a_zone(zones: str, warnings: int) -> None:
    async def scenario(scene: Scene) -> None:
        scene.nodes["n3"].crash()
        await asyncio.sleep(15)
        lines: list[str] = []

        await Drain(
            scene.admin, scene.transport, ["n3"], deadline=now() + 90, progress=lines.append
        ).run()

        assert sum("failure domain, unless n3" in line for line in lines) == warnings

    run_scenario(scenario, zones, NO_HEALING)
