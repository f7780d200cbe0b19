"""Tests that every option of the operator routes has its effect."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

from simulator.checkers import RaftInvariants
from tests.support.http import JSON, World, with_world
from tests.support.options.http_endpoints import endpoints

ACTIONS: dict[str, dict[str, Any]] = {
    "join": {"groups": {"3": ["n2"]}, "few_copies": True, "expect": 1},
    "leave": {"gids": [2], "expect": 2},
    "move": {"shard": 1, "gid": 3, "expect": 3},
    "transfer": {"gid": 1, "node": "n3"},
    "compact": {"node": "n2"},
}


def test_every_option_is_sent() -> None:
    sent = {
        f"http POST /cluster/{name}": {*body, "Shardkv-Confirm"} for name, body in ACTIONS.items()
    }
    for name in ACTIONS.keys() - {"compact"}:
        sent[f"http POST /cluster/{name}"].add("dry_run")  # test_action_previews.py sends it.
    routes = [
        each for each in endpoints() if re.match("http (POST /cluster/|GET /events)", each.name)
    ]
    assert {each.name: set(each.options) for each in routes} == sent | {
        "http GET /events": {"Last-Event-ID"}
    }


def test_actions_honor_their_options_and_their_events_can_be_resumed(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, replies = world.http, {}
        checker = world.cluster.watchers[3] = RaftInvariants(3, world.cluster.observer)
        for name, node in world.cluster.nodes.items():
            checker.register_node(name)
            checker.watch_drive(name, node.drive, log="log", data="data")
        assert (await http.act("join", groups={"3": ["n2"]})).problem == "change-refused"
        for action, fields in ACTIONS.items():
            unconfirmed = await http.ask(
                "POST", f"/cluster/{action}", json.dumps(fields).encode(), JSON
            )
            assert unconfirmed.problem == "not-confirmed"
            if "expect" in fields:
                outdated = await http.act(action, **fields | {"expect": fields["expect"] - 1})
                assert outdated.problem == "configuration-changed"
            replies[action] = await http.act(action, **fields)
            assert replies[action].status == 200, replies[action]

        config = (await world.fronts[0].node.assembly.client.newest()).config
        assert (set(config.groups), config.shards[1]) == ({1, 3}, 3)
        assert world.cluster.leader(1).name == "n3"
        assert [each["node"] for each in replies["compact"].json()["nodes"]] == ["n2"]
        await asyncio.sleep(1)
        events = await http.ask("GET", "/events", headers={"last-event-id": "1"}, read_seconds=0.5)
        assert re.findall(rb"^id: (\d+)", events.body, re.MULTILINE)[0] == b"2"

    with_world(tmp_path, scenario, fronts=3)
