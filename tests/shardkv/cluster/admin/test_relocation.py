"""Tests for finding the groups that an admin request affects when some nodes respond late."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from labrpc.sim.loop import run
from shardctrler.types import Directory, GroupMember, GroupRecord
from shardkv.cluster.admin.operator import MembersRefused
from shardkv.cluster.admin.relocation import Relocation
from shardkv.cluster.admin.replica_moves import MemberChange
from shardkv.errors import Unavailable
from shardkv.protocol.admin import NodeStatus, Statuses
from tests.support.node_reports import members, node, replica

VOTERS = members("1:n1 2:n2 3:n3")


def record(*nodes: str) -> GroupRecord:
    return GroupRecord(b"u" * 16, 1, tuple(GroupMember(name, name) for name in nodes))


RECORDED = Directory(1, {1: record("n1", "n2", "n3"), 2: record("n4")})


def holds(name: str, *gids: int) -> NodeStatus:
    """Return a node that leads these groups, whose replicas are on n1, n2 and n3."""
    return node(name, *(replica(1, leads=True, gid=gid, voters=VOTERS) for gid in gids))


def replaced(*looks: Statuses, gid: int | None = None) -> list[MemberChange]:
    """Return the changes that replace n2 with n4, given these successive observations of the
    nodes."""
    left = list(looks)

    async def observe() -> Statuses:
        await asyncio.sleep(1.0)
        return left.pop(0) if len(left) > 1 else left[0]

    async def main() -> list[MemberChange]:
        operator = SimpleNamespace(observe=observe, nodes=dict.fromkeys(("n1", "n2", "n3", "n4")))
        relocation = Relocation(
            cast(Any, None), cast(Any, operator), RECORDED, deadline=100.0, progress=print
        )
        return await relocation.plan_replacement("n2", "n4", gid)

    return run(main())


def test_relocation_includes_groups_whose_nodes_respond_late() -> None:
    late: Statuses = {"n1": holds("n1", 0, 1), "n2": None, "n3": None, "n4": node("n4")}
    all_there = {**late, "n3": holds("n3", 2)}

    assert [change.gid for change in replaced(late, all_there)] == [0, 1, 2]


def test_relocation_fails_if_no_node_reports_on_a_group() -> None:
    silent: Statuses = dict.fromkeys(("n1", "n2", "n3", "n4"))
    with pytest.raises(
        Unavailable, match=r"the controller \(group 0\), group 1, group 2, so nothing"
    ):
        replaced(silent)

    some: Statuses = {**silent, "n1": holds("n1", 0, 1)}
    with pytest.raises(Unavailable, match="no node reported on group 2, so nothing was moved"):
        replaced(some)
    assert [change.gid for change in replaced(some, gid=1)] == [1]


def check_forgettable(looks: Statuses, name: str) -> bool:
    async def observe() -> Statuses:
        return looks

    async def main() -> bool:
        operator = SimpleNamespace(observe=observe, nodes=looks)
        relocation = Relocation(
            cast(Any, None), cast(Any, operator), RECORDED, deadline=100.0, progress=print
        )
        return await relocation.check_forgettable(name)

    return run(main())


def test_forget_refuses_node_with_only_replica_of_a_group() -> None:
    """No node reports group 2 any more, so only the last record of it shows where its replica
    was."""
    looks: Statuses = {name: holds(name, 0, 1) for name in ("n1", "n2", "n3")} | {"n4": None}

    with pytest.raises(MembersRefused, match=r"held a replica of group 2, .*`shardkv ctl recover"):
        check_forgettable(looks, "n4")
    assert check_forgettable({**looks, "n5": None}, "n5")
