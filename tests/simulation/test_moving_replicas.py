"""Tests for replica moves in virtual time, with interrupted operators, crashes and client load.

The tests use the production planner, operator, admin service and client. Every run checks the Raft
and store invariants, and the client history must be linearizable.
"""

import asyncio
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

from labrpc.errors import Refused
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.errors import ShardCtrlerError
from shardkv.cluster.admin.operator import MembersRefused
from shardkv.cluster.admin.relocation import Relocation
from shardkv.cluster.admin.replica_moves import MemberChange
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.errors import ShardKVError
from shardkv.protocol.admin import CHANGE_MEMBERS, ChangeMembers, encode
from simulator.cluster import SimCluster
from simulator.history import History, Kind
from simulator.linearizability import check_list, check_register
from simulator.workload import Workload, WorkloadConfig
from tests.support.replica_moves import Operators, all_nodes_known, holds, until, voters

pytestmark = pytest.mark.long

BY_HAND = HealPolicy(heal=False)


Scenario = Callable[[SimCluster, Operators], Coroutine[Any, Any, None]]


def run_scenario(seed: object, scenario: Scenario, *, clients: int = 4) -> None:
    """Run a scenario on six nodes, under client load whose history is checked.

    n1, n2 and n3 host the controller and group 2, and the other nodes host group 1.
    """
    history = History()

    async def main() -> None:
        cluster = SimCluster(RngStreams(f"moving/{seed}"), groups=2, heal=BY_HAND)
        await cluster.start()
        pairs = [cluster.client() for _ in range(clients)]
        number = await pairs[0][1].join([cluster.joining(gid) for gid in cluster.gids])
        await until(lambda: cluster.is_stable_at(number), 30, "the cluster serves")
        await until(lambda: all_nodes_known(cluster), 10, "every node is registered")
        workload = Workload(
            [clerk for clerk, _ in pairs],
            Random(str(seed)),
            WorkloadConfig(lists=3, registers=3, timeout=8.0, pause_max=0.05),
            history,
        )
        asking = asyncio.get_running_loop().create_task(workload.run())
        await scenario(cluster, Operators(cluster))
        workload.stop()
        await asking
        for key in workload.keys:
            last = await workload.execute(0, Kind.GET, key, None, 20.0)
            if key in workload.lists:
                check_list(history.for_key(key), last.value)
            else:
                check_register(history.for_key(key))
        cluster.observer.finish()
        for clerk, controller in pairs:
            await clerk.close()
            await controller.close()

    run(main(), seed=f"moving/{seed}")
    assert len(history.operations) > 10, "too few operations ran to prove anything"


def membership_index(cluster: SimCluster, gid: int) -> int:
    node = cluster.leader(GroupId(gid))
    assert node is not None and node.host is not None
    return node.host.replicas[GroupId(gid)].core.log.membership_index


@pytest.mark.parametrize("seed", range(6))
def test_replacement_survives_operator_and_node_crashes(seed: int) -> None:
    """G1, G3: replacing n2 with n5 in the controller and group 2 succeeds on a final retry.

    Operators are cut off at random moments and nodes lose power. With odd seeds, n2 is permanently
    lost.
    """

    async def scenario(cluster: SimCluster, operators: Operators) -> None:
        rng = Random(f"moving/{seed}")
        loop = asyncio.get_running_loop()
        dead = seed % 2 == 1
        if dead:
            cluster.nodes["n2"].crash()
        for _ in range(6):
            command = loop.create_task(operators.replace("n2", "n5"))
            await asyncio.sleep(rng.uniform(0, 0.6))
            command.cancel()
            await asyncio.gather(command, return_exceptions=True)
            victims = ["n5"] if dead else ["n5", "n2", "n1", "n3", "n4"]
            victim = cluster.nodes[rng.choice(victims)]
            if rng.random() < 0.6:
                victim.crash()
                await asyncio.sleep(rng.uniform(0, 2.0))
                await victim.start()
        for _ in range(4):  # a command may report a timeout, and the next one finishes its work
            try:
                await operators.replace("n2", "n5")
                break
            except (ShardKVError, ShardCtrlerError) as error:
                cluster.observer.trace(f"again, after {error}")
        else:
            raise AssertionError("L5: it is never done")
        for gid in (0, 2):
            assert voters(cluster, gid) == ["n1", "n3", "n5"]
        if dead:
            await asyncio.sleep(12.0)  # its former leaders have stopped notifying it of its removal
            await cluster.nodes["n2"].start()
        await until(lambda: holds(cluster, "n2") == [], 20, "n2 drops what it was removed from")
        await until(lambda: holds(cluster, "n5") == [0, 1, 2], 5, "n5 holds it")

    run_scenario(seed, scenario)


def test_wiped_node_replaces_itself_with_new_replica_ids() -> None:
    """The node returns under its name with an empty disk, and must not reuse its lost voter IDs."""

    async def scenario(cluster: SimCluster, operators: Operators) -> None:
        node = cluster.nodes["n2"]
        groups = (GroupId(0), GroupId(2))
        before = {gid: cluster.voters(gid) for gid in groups}
        node.crash()
        node.lose_disk()
        await asyncio.sleep(2.0)
        await node.start()
        await asyncio.sleep(1.0)
        assert holds(cluster, "n2") == []

        await operators.replace("n2", "n2")

        assert holds(cluster, "n2") == list(groups)
        for gid in groups:
            assert sorted(voters(cluster, gid)) == ["n1", "n2", "n3"]
            lost = next(member.id for member in before[gid] if member.node == "n2")
            assert lost not in [member.id for member in cluster.voters(gid)]
        await operators.replace("n2", "n2")  # there is nothing left to do

    run_scenario("its own place", scenario)


def test_clients_with_old_endpoints_survive_moving_every_replica() -> None:
    """The controller moves too, and clients must find it from its original addresses."""

    async def scenario(cluster: SimCluster, operators: Operators) -> None:
        for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
            await operators.replace(old, new)
        for old in ("n1", "n2", "n3"):
            await until(lambda old=old: holds(cluster, old) == [], 20, f"{old} is empty")  # type: ignore[misc]
            cluster.nodes[old].crash()
        for gid in (0, 1, 2):
            assert voters(cluster, gid) == ["n4", "n5", "n6"]
        for name in ("n4", "n5", "n6"):  # they must find each other after a restart
            cluster.nodes[name].crash()
            await asyncio.sleep(0.5)
            await cluster.nodes[name].start()
            await asyncio.sleep(2.0)
        _, admin = cluster.client()
        cluster.controllers[:] = [Address("n5")]
        await admin.close()
        _, admin = cluster.client()
        assert (await admin.newest()).config.number == 1
        await admin.close()

    run_scenario("every replica", scenario)


@pytest.mark.parametrize("seed", range(3))
def test_conflicting_member_changes_each_succeed_or_are_refused(seed: int) -> None:
    """O4: n2 is replaced with both n5 and n6, concurrently with a transfer and a removal."""

    async def scenario(cluster: SimCluster, operators: Operators) -> None:
        ended = await asyncio.gather(
            operators.change(MemberChange(2, ("n5",), ("n2",))),
            operators.change(MemberChange(2, ("n6",), ("n2",))),
            operators.transfer(2, "n3"),
            operators.change(MemberChange(0, (), ("n2",), few_copies=True)),
            return_exceptions=True,
        )
        errors = [error for error in ended if error is not None]
        assert all(isinstance(error, MembersRefused) for error in errors), errors
        replaced = [error is None for error in ended[:2]]
        assert sum(replaced) == 1, ended
        new = "n5" if replaced[0] else "n6"
        await until(lambda: voters(cluster, 2) == sorted(["n1", "n3", new]), 10, "one of them")
        assert voters(cluster, 0) == ["n1", "n3"]

    run_scenario(f"wishes/{seed}", scenario)


def test_change_that_would_lose_quorum_is_refused() -> None:
    """A change is refused if it loses the quorum or the last voter, or has an unknown target.

    The unknown targets are a group, and a node to be added. Both the operator and the leader check
    the quorum, each from its own view. Replacing the dead node is allowed, and so is removing a
    voter afterward.
    """

    async def scenario(cluster: SimCluster, operators: Operators) -> None:
        cluster.nodes["n3"].crash()
        await until(lambda: voters(cluster, 2), 10, "a leader")
        await asyncio.sleep(2.0)
        before = [membership_index(cluster, gid) for gid in (0, 1, 2)]
        for change, reason in (
            (MemberChange(2, (), ("n2",)), "would leave 1 of 2 voters alive"),
            (MemberChange(0, (), ("n1",)), "would leave 1 of 2 voters alive"),
            (MemberChange(1, (), ("n4", "n5", "n6")), "the last replica of group 1"),
            (MemberChange(9, ("n4",)), "group 9 does not exist"),
        ):
            with pytest.raises(MembersRefused, match=reason):
                await operators.change(change)
        with pytest.raises(ShardKVError, match="unknown node 'n9'"):
            await operators.change(MemberChange(1, ("n9",)))
        # The operator's view predates n3's crash, so the leader must refuse the change itself.
        leader = cluster.leader(GroupId(2))
        assert leader is not None and leader.host is not None
        at = leader.host.replicas[GroupId(2)].core.membership
        other = next(m.id for m in at.voters if m.node not in (leader.name, "n3"))
        remove = ChangeMembers(2, cluster.uuids[GroupId(2)], (), (other,))
        stale = cluster.network.transport(Address("stale"))
        with pytest.raises(Refused, match="would leave 1 of 2 voters alive") as refused:
            await stale.call(leader.address, CHANGE_MEMBERS, encode(remove), timeout=5.0)
        assert refused.value.code == "FAILED_PRECONDITION"
        await stale.close()
        assert [membership_index(cluster, gid) for gid in (0, 1, 2)] == before
        await operators.replace("n3", "n4")  # replacing the dead node is allowed
        await until(lambda: voters(cluster, 2) == ["n1", "n2", "n4"], 10, "n4 for n3")
        await operators.change(MemberChange(2, (), ("n2",), few_copies=True))
        assert voters(cluster, 2) == ["n1", "n4"]
        await cluster.nodes["n3"].start()
        await until(lambda: holds(cluster, "n3") == [], 20, "n3 deletes its replica")

    run_scenario("quorum", scenario)


def test_directory_tracks_membership_monotonically() -> None:
    """Each report carries the log index of its membership.

    Duplicate reports from two leaders, and late reports, are therefore ordered consistently.
    """

    async def scenario(cluster: SimCluster, operators: Operators) -> None:
        _, admin = cluster.client()
        seen: list[tuple[int, tuple[str, ...]]] = []
        for old, new in (("n1", "n4"), ("n2", "n5"), ("n4", "n1"), ("n5", "n2")):
            await operators.replace(old, new)
            await operators.transfer(2, "n3")
            await operators.transfer(2, new)
            wanted = voters(cluster, 2)

            async def directory_lists(wanted: list[str]) -> bool:
                record = (await admin.newest()).directory.groups[GroupId(2)]
                seen.append((record.version, tuple(str(m.node) for m in record.members)))
                return sorted(seen[-1][1]) == wanted

            for _ in range(100):
                if await directory_lists(wanted):
                    break
                await asyncio.sleep(0.1)
            else:
                raise AssertionError(f"the directory says {seen[-1]}, and it is {wanted}")
        versions = [version for version, _ in seen]
        assert versions == sorted(versions)
        by_version: dict[int, tuple[str, ...]] = {}
        for version, members in seen:
            assert by_version.setdefault(version, members) == members, (
                "each version must have one membership"
            )
        await admin.close()

    run_scenario("directory", scenario)


def test_replacing_a_dead_node_with_itself_is_refused() -> None:
    async def scenario(cluster: SimCluster, operators: Operators) -> None:
        await operators.replace("n2", "n2")
        cluster.nodes["n2"].crash()
        with pytest.raises(MembersRefused, match="on n2 is not responding"):
            await operators.replace("n2", "n2")

    run_scenario(0, scenario, clients=1)


def test_a_waiting_command_learns_the_new_address_of_a_node() -> None:
    async def replace(relocation: Relocation) -> None:
        relocation._operator.nodes["n4"] = "former-address"
        await relocation.apply_changes([MemberChange(2, ("n4",), ("n3",))])

    async def scenario(cluster: SimCluster, operators: Operators) -> None:
        await operators.do(replace)
        assert voters(cluster, 2) == ["n1", "n2", "n4"]

    run_scenario(0, scenario, clients=1)
