"""Tests for the cluster endpoints: JSON status, events, their stream and operator actions."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from shardctrler.setting_types import NodeState
from shardctrler.types import ConfigNumber, Directory, GroupInfo, ShardConfig, View
from shardkv.diagnosis.events import Event, EventLog, LocalGroupView, local_events
from shardkv.http.browser_origin import CONFIRM
from shardkv.http.cluster import BUCKETS, Sample, cluster_document, placement_of
from shardkv.http.cluster_events import LINGER_SECONDS
from shardkv.protocol.admin import (
    Empty,
    HealthReport,
    NodeHealth,
    NodeLoad,
    ShardStatus,
    rpc_handler,
)
from shardkv.protocol.hinted_handoff import HintQueueStatus
from shardkv.protocol.monitoring import DETAILS, NodeDetails, NodeReport
from tests.support.http import JSON, HttpClient, World, with_world
from tests.support.one_node import in_virtual_time, one_node
from tests.support.status_reports import node, replica


def reports(**loads: NodeLoad) -> dict[str, NodeReport]:
    return {name: NodeReport(load=load) for name, load in loads.items()}


def held(gid: int, phase: str, other: int | None, **more: Any) -> dict[str, Any]:
    """Return the cluster document's entry for a group that holds a shard."""
    facts = {"gid": gid, "phase": phase, "other": other, "progress": ""}
    return facts | {"bytes_left": 0, "bytes_per_second": 0} | more


def health(name: str, state: str, quick: int = 1) -> NodeHealth:
    return NodeHealth(name, state, 0, 1, quick, 0, 0)


def test_cluster_document_shows_leaders_lag_and_shard_placement() -> None:
    moving = (ShardStatus(0, "serving", 0, ""), ShardStatus(1, "leaving", 2, ""))
    coming = (ShardStatus(1, "arriving", 1, "rows", 7, 3),)
    seen = {
        "n1": node("n1", replica(1, "leader", shards=moving), replica(2, "follower", applied=90)),
        "n2": node("n2", replica(2, "leader", leader="n2", shards=coming)),
        "n3": None,
    }
    load = NodeLoad(5, 10, 20, 1, (0,) * 21, (0,) * 21, 3, 0, 0)
    later = load._replace(reads=30, writes=25, read_buckets=(20, *(0,) * 20))
    report = HealthReport(
        1, 1, 0, 0, (health("n1", "alive", quick=0), health("n3", "dead")), "replace n3", (), ()
    )
    before = Sample(10.0, seen, reports(n1=load, n2=load), {})
    now = Sample(12.0, seen, reports(n1=later, n2=load._replace(boot=6)), {"n1": 12.0}, report)
    owners = {1: GroupInfo(bytes(16), ()), 2: GroupInfo(bytes(16), ())}
    config = ShardConfig(ConfigNumber(2), (1, 2), owners)  # type: ignore[arg-type]

    document = cluster_document("n1", View(config, Directory()), before, now, when="now", number=7)

    assert [(n["node"], n["state"]) for n in document["nodes"]] == [
        ("n1", "running"),
        ("n2", "running"),
        ("n3", "silent"),
    ]
    first, second, third = document["nodes"]
    assert (first["reads_per_second"], first["writes_per_second"]) == (10.0, 2.5)
    assert first["read_ms"] == {"p50": 0.05, "p99": 0.05}
    assert first["write_ms"] == {"p50": None, "p99": None}, "the histogram recorded no writes"
    assert second["reads_per_second"] is None, "n2 restarted, which reset its counters"
    assert (third["waiting"], third["last_seen_seconds"]) == (None, None)
    assert document["rates"]["reads_per_second"] == 10.0
    assert document["rates"]["read_ms"] == {"p50": 0.05, "p99": 0.05}
    assert (first["health"], second["health"], third["health"]) == ("alive", None, "dead")
    assert (first["roomy"], first["quick"], third["quick"]) == (True, False, True)
    assert document["healing"] == ["replace n3"]
    one, two = document["groups"]
    assert (one["leader"], one["phases"]) == ("n1", {"serving": 1, "leaving": 1})
    assert (two["leader"], two["voters"]) == ("n2", ["n1", "n2", "n3"])
    assert [(r["node"], r["lag"]) for r in two["replicas"]] == [("n1", 10), ("n2", 0)]
    assert document["shards"] == [
        {
            "shard": 0,
            "owner": 1,
            "phase": "serving",
            "holders": [held(1, "serving", None)],
        },
        {
            "shard": 1,
            "owner": 2,
            "phase": "moving",
            "holders": [
                held(1, "leaving", 2),
                held(2, "arriving", 1, progress="rows", bytes_left=7, bytes_per_second=3),
            ],
        },
    ]
    json.dumps(document, allow_nan=False)


def test_cluster_document_is_empty_if_no_node_responds() -> None:
    alone = Sample(1.0, {"n1": node("n1", config_number=0)}, {}, {"n1": 1.0})

    document = cluster_document("n1", None, None, alone, when="now", number=1)

    assert (document["groups"], document["shards"]) == ([], [])
    assert document["config"] == {"number": 0, "shards": 0, "groups": []}
    assert document["nodes"][0]["read_ms"] == {"p50": None, "p99": None}


def test_cluster_latency_percentiles_merge_all_nodes() -> None:
    """With 99 fast reads on one node and 901 slow reads on another, the median must be slow."""
    old = NodeLoad(5, 0, 0, 0, (0,) * BUCKETS, (0,) * BUCKETS, 0, 0, 0)
    quick = old._replace(reads=99, read_buckets=(99, *(0,) * (BUCKETS - 1)))
    slow = old._replace(reads=901, read_buckets=(0, 0, 0, 0, 901, *(0,) * (BUCKETS - 5)))
    starting = old._replace(read_buckets=(), write_buckets=())
    seen = {name: node(name) for name in ("n1", "n2", "n3")}
    before = Sample(1.0, seen, reports(n1=old, n2=old, n3=starting), {})
    now = Sample(2.0, seen, reports(n1=quick, n2=slow, n3=old), {})

    document = cluster_document("n1", None, before, now, when="now", number=1)

    assert document["rates"]["read_ms"] == {"p50": 1.0, "p99": 1.0}
    assert document["nodes"][0]["read_ms"] == {"p50": 0.05, "p99": 0.05}
    assert document["nodes"][2]["read_ms"] == {"p50": None, "p99": None}


def test_event_log_deduplicates_events_across_sources() -> None:
    log = EventLog(events_max=3)
    log.add(
        local_events("n1", [LocalGroupView(1, 4, "n1", ""), LocalGroupView(2, 1, "", "")], 2), "t1"
    )
    log.add(local_events("n2", [LocalGroupView(1, 4, "n1", "")], 2), "t2")

    assert [(e["number"], e["at"], e["kind"]) for e in log.after(0)] == [
        (1, "t1", "leader"),
        (2, "t1", "config"),
    ]
    log.add([Event(("x", n), "node", f"event {n}") for n in range(5)], "t3")
    assert [e["number"] for e in log.after(5)] == [6, 7]
    assert [e["number"] for e in log.after(0)] == [5, 6, 7], "the oldest events are dropped"
    assert len(log.after(99)) == 3, "a number from before a restart returns all events"


def messages(stream: bytes) -> list[tuple[str, Any]]:
    """Parse a stream of server-sent events into (event, data) pairs."""
    found = []
    for block in stream.decode().split("\n\n"):
        fields = dict(line.split(": ", 1) for line in block.splitlines() if ": " in line[1:])
        if "event" in fields:
            found.append((fields["event"], json.loads(fields["data"])))
    return found


@pytest.mark.long
def test_event_stream_shows_a_migration_and_polling_stops_afterwards(
    tmp_path: Path,
) -> None:
    async def scenario(world: World) -> None:
        http, front = world.http, world.fronts[0].front
        watching = asyncio.ensure_future(http.ask("GET", "/events", read_seconds=6.0))
        await asyncio.sleep(1.5)
        assert front.http_stats().watchers == 1
        owner = (await http.get("/cluster")).json()["shards"][0]["owner"]
        assert (await http.act("move", shard=0, gid=3 - owner)).json() == {"config": 2}
        answer = await watching

        assert answer.headers["content-type"] == "text/event-stream"
        assert answer.headers["cache-control"] == "no-store, no-transform"
        received = messages(answer.body)
        snapshots = [data for kind, data in received if kind == "cluster"]
        assert 14 <= len(snapshots) <= 20, "one per second, and four while shards migrate"
        numbers = [snapshot["number"] for snapshot in snapshots]
        assert numbers == sorted(dict.fromkeys(numbers)), "each snapshot is sent once"
        last = snapshots[-1]["shards"][0]
        assert (last["owner"], last["phase"]) == (3 - owner, "serving")
        logged = [data["text"] for kind, data in received if kind == "log"]
        assert "configuration 2" in logged
        (summary,) = [data for kind, data in received if kind == "log" and data["kind"] == "shard"]
        assert (summary["shards"], summary["from"], summary["to"]) == ([0], [owner], [3 - owner])

        again = await http.ask("GET", "/events", headers={"last-event-id": "1"}, read_seconds=0.5)
        resumed = [data["number"] for kind, data in messages(again.body) if kind == "log"]
        assert resumed[0] == 2
        assert front.http_stats().watchers == 0
        watcher = front.monitor
        assert watcher is not None
        await asyncio.sleep(LINGER_SECONDS + 2)
        looks = watcher._number
        await asyncio.sleep(10)
        assert watcher._number == looks, "polling must stop when nobody watches"

    with_world(tmp_path, scenario, fronts=3)


def test_an_alarm_is_an_error_without_its_text(tmp_path: Path) -> None:
    async def alarms(_: Empty) -> NodeDetails:
        return NodeDetails(("the key payroll/7 is locked",), ())

    async def scenario(world: World) -> None:
        world.cluster.nodes["n2"].transport.serve(DETAILS, rpc_handler(Empty, alarms))
        await asyncio.sleep(1)  # New followers first have to confirm that they are up to date.

        response = await world.http.get("/cluster")

        errors = [one["text"] for one in response.json()["findings"] if one["severity"] == "error"]
        assert errors == ["n2 has raised an alarm; run `shardkv status`"]
        assert b"payroll" not in response.body

    with_world(tmp_path, scenario, fronts=3)


def test_dead_node_is_shown_as_unresponsive_and_loses_its_leaderships(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        before = (await http.get("/cluster")).json()
        victim = next(n["node"] for n in before["nodes"] if n["node"] != "n1")
        watching = asyncio.ensure_future(http.ask("GET", "/events", read_seconds=9.0))
        await asyncio.sleep(2)
        world.cluster.nodes[victim].crash()
        received = messages((await watching).body)
        last = [data for kind, data in received if kind == "cluster"][-1]
        shown = next(n for n in last["nodes"] if n["node"] == victim)
        assert shown["state"] == "silent"
        assert shown["last_seen_seconds"] > 3
        assert all(group["leader"] not in (None, victim) for group in last["groups"])

    with_world(tmp_path, scenario, fronts=3)


def test_actions_do_what_ctl_does(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        assert (await http.act("leave", gids=[2], expect=1)).json() == {"config": 2}
        assert (await http.act("leave", gids=[1])).problem == "change-refused"
        assert (await http.act("leave", gids=[9])).problem == "change-refused"
        assert (await http.act("move", shard=0, gid=1, expect=1)).problem == (
            "configuration-changed"
        )
        assert (await http.act("move", shard=99, gid=1)).problem == "change-refused"
        leader = world.cluster.leader(world.cluster.gids[0])
        assert leader is not None
        to = next(name for name in ("n1", "n2", "n3") if name != leader.name)
        assert (await http.act("transfer", gid=1, node=to)).json() == {"gid": 1, "leader": to}
        assert (await http.act("transfer", gid=1, node="n9")).status == 400

    with_world(tmp_path, scenario, fronts=3)


def test_action_requires_confirmation_a_local_peer_and_same_origin(
    tmp_path: Path,
) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        body = b'{"gids":[1]}'
        name = CONFIRM.decode()

        async def refused(headers: dict[str, str], client: HttpClient = http) -> str:
            answer = await client.ask("POST", "/cluster/leave", body, JSON | headers)
            return f"{answer.status} {answer.problem}"

        assert await refused({}) == "428 not-confirmed"
        assert await refused({name: "join"}) == "400 bad-request"
        assert await refused({name: "leave", "origin": "http://evil.example"}) == "403 cross-origin"
        assert await refused({name: "leave", "sec-fetch-site": "cross-site"}) == "403 cross-origin"
        assert await refused({name: "leave", "host": "evil.example"}) == "421 wrong-host"
        assert await refused({name: "leave", "x-forwarded-for": "1.2.3.4"}) == "403 not-loopback"
        far = HttpClient(world.fronts[0].front.app, peer="10.0.0.7")
        assert await refused({name: "leave"}, far) == "403 not-loopback"
        plain = await http.ask(
            "POST", "/cluster/leave", body, {"content-type": "text/plain", name: "leave"}
        )
        assert plain.status == 415
        for wrong in (b"{}", b'{"gids":[]}', b'{"gids":[0]}', b'{"gids":[1,1]}', b'{"gids":["1"]}',
                      b'{"gids":[1],"force":true}', b'{"gids":[true]}'):  # fmt: skip
            answer = await http.ask("POST", "/cluster/leave", wrong, JSON | {name: "leave"})
            assert answer.problem == "bad-request", wrong
        same = {name: "leave", "origin": "http://127.0.0.1:7402", "sec-fetch-site": "same-origin"}
        assert (await http.get("/cluster")).json()["config"]["number"] == 1, "nothing was done"
        done = await http.ask("POST", "/cluster/leave", body, JSON | same)
        assert done.json() == {"config": 2}, "the node's own page is allowed"

    with_world(tmp_path, scenario)


def test_actions_can_be_switched_off(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        assert (await world.http.act("leave", gids=[1])).problem == "actions-off"

    with_world(tmp_path, scenario, actions="off")


def test_head_matches_get_without_the_body(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for path in ("/livez", "/readyz", "/status", "/metrics", "/kv", "/get?key=none"):
            whole = await world.http.get(path)
            head = await world.http.ask("HEAD", path)
            assert (head.status, head.headers["content-type"]) == (
                whole.status,
                whole.headers["content-type"],
            ), path
        head = await world.http.ask("HEAD", "/events")
        assert (head.status, head.headers["content-type"]) == (200, "text/event-stream")
        refused = await world.http.ask("HEAD", "/cluster/move")
        assert (refused.status, refused.headers["allow"]) == (405, "POST, OPTIONS")

    with_world(tmp_path, scenario)


@in_virtual_time
async def test_a_node_with_undelivered_hinted_writes_is_not_shown_as_drained() -> None:
    async with one_node(1) as world:
        await asyncio.sleep(1)  # The node registers.
        await world.controller.set_node_states(lambda _: {"n1": NodeState.DRAINED})
        view = await world.controller.newest()

    assert placement_of(view, "n1", HintQueueStatus("n1")) == "drained"
    assert placement_of(view, "n1", HintQueueStatus("n1", keys=1)) == "draining"
