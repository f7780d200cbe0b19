"""Tests that a dry run of an operator action predicts the action, and changes nothing."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from raft.types import GroupId, NodeId
from shardctrler.setting_types import NodeState
from simulator.checkers import RaftInvariants
from tests.support.http import JSON, Answer, HttpClient, World, with_world


async def preview(http: HttpClient, action: str, **fields: Any) -> Answer:
    """Send a dry run as the web UI does."""
    headers = JSON | {"shardkv-confirm": action, "shardkv-page": "1"}
    path = f"/cluster/{action}?dry_run=true"
    return await http.ask("POST", path, json.dumps(fields).encode(), headers)


def test_dry_run_returns_the_effects_or_the_refusal(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, client = world.http, world.fronts[0].node.assembly.client
        before = (await client.newest()).config
        assert (await preview(http, "leave", gids=[2])).json() == {
            "dry_run": True,
            "expect": 1,
            "config": 2,
            "moves": [{"from": 2, "to": 1, "shards": [*before.shards_of(GroupId(2))]}],
            "warnings": [],
            "waiting": [],
        }
        same = (await preview(http, "move", shard=0, gid=before.shards[0])).json()
        assert (same["config"], same["moves"]) == (1, [])
        assert (await preview(http, "leave", gids=[1, 2])).problem == "change-refused"
        assert (await preview(http, "leave", gids=[2], expect=0)).problem == "configuration-changed"

        few = await preview(http, "join", groups={"3": ["n2"]})
        assert few.problem == "change-refused" and "few" not in few.json()["detail"]
        allowed = await preview(http, "join", groups={"3": ["n2"]}, few_copies=True)
        assert any("only 1 replica" in line for line in allowed.json()["warnings"])

        leader = world.cluster.leader(1).name
        other = next(name for name in ("n1", "n2", "n3") if name != leader)
        assert (await preview(http, "transfer", gid=1, node=leader)).json()["steps"] == []
        (step,) = (await preview(http, "transfer", gid=1, node=other)).json()["steps"]
        assert step.endswith(f"from {leader} to {other}")
        await client.set_node_states(lambda _: {NodeId(other): NodeState.CORDONED})
        cordoned = await preview(http, "transfer", gid=1, node=other)
        assert cordoned.problem == "change-refused" and "`" not in cordoned.json()["detail"]

        assert ((await client.newest()).config, world.cluster.leader(1).name) == (before, leader)

    with_world(tmp_path, scenario, fronts=3)


@pytest.mark.long
def test_shards_may_leave_a_group_without_a_leader_but_not_enter_it(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, client = world.http, world.fronts[0].node.assembly.client
        checker = world.cluster.watchers[3] = RaftInvariants(3, world.cluster.observer)
        for name, node in world.cluster.nodes.items():
            checker.register_node(name)
            checker.watch_drive(name, node.drive, log="log", data="data")
        assert (await http.act("join", groups={"3": ["n2"]}, few_copies=True)).status == 200
        await asyncio.sleep(1)
        world.cluster.nodes["n2"].kill()
        await asyncio.sleep(3)
        config = (await client.newest()).config
        largest = max((1, 2), key=lambda gid: len(config.shards_of(gid)))
        healthy, stuck = config.shards_of(largest)[0], config.shards_of(3)[0]

        for action, fields in (
            ("move", {"shard": healthy, "gid": 3}),
            ("leave", {"gids": [largest]}),
        ):
            for answer in (await preview(http, action, **fields), await http.act(action, **fields)):
                assert answer.problem == "change-refused"
                assert answer.json()["detail"].startswith("group 3 has no leader")
        assert (await client.newest()).config == config

        join = {"groups": {"4": ["n1", "n2", "n3"]}}
        assert "n2 must respond" in (await preview(http, "join", **join)).json()["waiting"][0]
        assert (await preview(http, "transfer", gid=3, node="n2")).json()["waiting"] != []
        assert (await http.act("transfer", gid=3, node="n2")).problem == "outcome-unknown"

        (warning,) = (await preview(http, "move", shard=stuck, gid=1)).json()["warnings"]
        assert warning.startswith("group 3 has no leader")
        assert (await http.act("move", shard=stuck, gid=1)).status == 200

    with_world(tmp_path, scenario, fronts=3)


def test_an_action_without_a_controller_quorum_names_the_controller(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for name in ("n2", "n3"):
            world.cluster.nodes[name].kill()
        await asyncio.sleep(3)

        answer = await preview(world.http, "transfer", gid=1, node="n1")

        assert (answer.status, answer.problem) == (503, "unavailable")
        assert "majority" in answer.json()["detail"] and "attempt" not in answer.json()["detail"]

    with_world(tmp_path, scenario, fronts=3)


def test_whoami_says_whether_the_node_accepts_actions_from_the_client(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        far = HttpClient(world.fronts[0].front.app, peer="10.0.0.7")
        assert (await world.http.get("/whoami")).json()["actions"] is True
        assert (await far.get("/whoami")).json()["actions"] is False

    with_world(tmp_path, scenario)
