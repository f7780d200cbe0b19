"""Tests that every node records cluster events as they occur, even if no client is watching."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from labrpc.errors import Refused, Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address, CallHandler
from raft.types import NodeId
from shardctrler.types import Directory, NodeAddresses, ShardConfig, View, first_config
from shardkv.cli.status import merge_event_logs
from shardkv.cluster.admin.cluster_init import ClusterOptions, new_cluster_file
from shardkv.cluster.healing.cluster_view import NodeView
from shardkv.datadir.node_directory import NODES_FILE
from shardkv.datadir.peer_directories import PeerDirectories
from shardkv.diagnosis.events import EventLog, LocalGroupView, local_events
from shardkv.node.event_log import EventRecorder, RecorderContext
from shardkv.protocol.admin import NodeLocation
from shardkv.protocol.monitoring import SHARE_EVENTS

NAMES = ("n1", "n2", "n3")


class Net:
    """Routes calls to their handlers. Node n3 is starting, and so rejects event requests."""

    def __init__(self) -> None:
        self.handlers: dict[tuple[str, str], CallHandler] = {}
        self.calls: list[tuple[str, str]] = []

    def at(self, name: str) -> Any:
        def serve(method: str, handler: CallHandler) -> None:
            self.handlers[f"{name}:1", method] = handler

        return SimpleNamespace(serve=serve, call=self.call)

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        self.calls.append((to, method))
        if to == "n3:1":
            raise Refused("UNIMPLEMENTED", "no such method")
        if (to, method) not in self.handlers:
            raise Unreachable("nobody is there")
        return await self.handlers[to, method](body)


class World:
    """A cluster in which n1 leads the controller. `nodes` holds the node health that it
    observes."""

    def __init__(self) -> None:
        self.net = Net()
        self.nodes: dict[str, Sequence[NodeView]] = {
            "n1": [NodeView(name, 0.0) for name in NAMES],
            "n2": (),
        }
        places = {NodeId(name): NodeAddresses(f"{name}:1", "") for name in NAMES}
        view = View(first_config(4), Directory(1, {}, places))
        self.judged = 0
        self.noticing = {name: self._noticing(name, view) for name in ("n1", "n2")}
        for each in self.noticing.values():
            each.serve()
            each.start()

    def _noticing(self, name: str, view: View) -> EventRecorder:
        loop = asyncio.get_running_loop()

        async def config(number: int) -> ShardConfig:
            return view.config

        around = RecorderContext(
            name,
            SimpleNamespace(replicas={}),  # type: ignore[arg-type]
            SimpleNamespace(view=view, first_view=None, config=config),  # type: ignore[arg-type]
            lambda: self.nodes[name],
            self.net.at(name),
            lambda ago: f"{loop.time() - ago:.0f}",
            boot=1,
        )

        async def judge() -> None:
            self.judged += 1

        return EventRecorder(around, EventLog(), check_readiness=judge)

    def set(self, node: str, **what: Any) -> None:
        self.nodes["n1"] = [
            one._replace(**what) if one.node == node else one for one in self.nodes["n1"]
        ]

    def logged_events(self, name: str) -> list[tuple[str, str]]:
        return [(each["at"], each["text"]) for each in self.noticing[name].events.after(0)]


def run_scenario(scenario: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        world = World()
        await scenario(world)
        await asyncio.gather(*(each.close() for each in world.noticing.values()))

    run(main())


def test_every_node_records_node_failure_without_extra_rpcs() -> None:
    async def scenario(world: World) -> None:
        await asyncio.sleep(10.5)
        calls_before = len(world.net.calls)
        assert set(world.net.calls) == {("n2:1", SHARE_EVENTS), ("n3:1", SHARE_EVENTS)}, (
            "the initial state is sent once"
        )
        await asyncio.sleep(30)
        assert len(world.net.calls) == calls_before, "an idle cluster needs no RPCs"
        assert world.logged_events("n2") == [], "a healthy cluster produces no events"

        world.set("n3", silent_seconds=2.0)
        await asyncio.sleep(1)
        assert world.logged_events("n1") == [], "a short silence may be just a restart"
        world.set("n3", silent_seconds=4.0)
        await asyncio.sleep(20)
        world.set("n3", silent_seconds=0.0)
        await asyncio.sleep(2)

        assert world.logged_events("n1") == [
            ("38", "n3 is not responding"),
            ("62", "n3 is responding again"),
        ]
        assert world.logged_events("n2") == world.logged_events("n1")

    run_scenario(scenario)


def test_disk_events_are_not_repeated_after_leader_change() -> None:
    async def scenario(world: World) -> None:
        await asyncio.sleep(2)
        world.set("n2", has_disk_space=False)
        await asyncio.sleep(2)
        world.nodes["n1"], world.nodes["n2"] = (), world.nodes["n1"]
        await asyncio.sleep(2)
        world.nodes["n2"] = [
            one._replace(has_disk_space=True, is_disk_fast=one.node != "n1")
            for one in world.nodes["n2"]
        ]
        await asyncio.sleep(2)

        assert [text for _, text in world.logged_events("n1")] == [
            "the disk of n2 is full, so the node rejects client writes",
            "the disk of n1 is slow, so no leadership is transferred to the node",
            "the disk of n2 has free space again",
        ]
        assert sorted(world.logged_events("n2")) == sorted(world.logged_events("n1"))

    run_scenario(scenario)


def test_leader_loss_and_voter_changes_are_recorded() -> None:
    led = LocalGroupView(1, 7, "n2", "", ("n1", "n2", "n3"), 5)
    lost = led._replace(leader="")
    other = led._replace(voters=("n1", "n2", "n4"), membership_at=9, term=8)

    def texts(before: LocalGroupView | None, now: LocalGroupView) -> list[str]:
        known = {} if before is None else {1: before}
        return [event.text for event in local_events("n1", [now], 0, known)]

    assert texts(None, led) == ["n2 leads group 1 in term 7"]
    assert texts(led, lost) == ["group 1 has no leader"]
    assert texts(None, lost) == []
    assert texts(lost, other) == ["n2 leads group 1 in term 8", "group 1 is n1, n2, n4 now"]


def test_event_log_resumes_after_restart_without_duplicates() -> None:
    led = LocalGroupView(1, 7, "n2", "")
    before = EventLog()
    before.add(local_events("n1", [led], 3), "then")

    after = EventLog(saved=before.after(0))
    after.add(local_events("n1", [led, led._replace(term=8)], 3), "now")

    assert [(each["number"], each["at"], each["text"]) for each in after.after(0)] == [
        (1, "then", "n2 leads group 1 in term 7"),
        (2, "then", "configuration 3"),
        (3, "now", "n2 leads group 1 in term 8"),
    ]


def event(at: int, text: str, **facts: str) -> dict[str, Any]:
    when = f"2026-01-01T00:00:{at:02}Z"
    return {"number": at, "at": when, "kind": facts.pop("kind", "node"), "text": text, **facts}


def test_event_logs_merge_despite_clock_skew_and_delay() -> None:
    """Each node has its own clock, and a node that was down records events later."""
    away = {"node": "n3", "is": "silent"}
    first = [event(1, "n1 leads group 1 in term 2", kind="leader"), event(5, "n3 is away", **away)]
    second = [
        event(2, "n1 leads group 1 in term 2", kind="leader"),
        event(6, "n3 is away", **away),
        event(9, "n3 is back", node="n3", **{"is": "back"}),
        event(30, "group 1 has no leader", kind="leaderless"),
    ]
    third = [event(31, "group 1 has no leader", kind="leaderless"), event(50, "n3 is away", **away)]

    merged = merge_event_logs([[], second, first, third])

    assert [(one["at"][-3:-1], one["text"]) for one in merged] == [
        ("01", "n1 leads group 1 in term 2"),
        ("05", "n3 is away"),
        ("09", "n3 is back"),
        ("30", "group 1 has no leader"),
        ("50", "n3 is away"),
    ]
    late = [event(51, "n3 is away", **away), event(52, "n3 is back", node="n3", **{"is": "back"})]
    assert [one["text"] for one in merge_event_logs([merged, late])[len(merged) :]] == [
        "n3 is back"
    ]


def test_node_knows_its_peers_before_reaching_controller(tmp_path: Path) -> None:
    """A node that starts without its two peers must be able to report which nodes are missing."""
    data = tmp_path / "data"
    data.mkdir()
    (data / "n1").mkdir()
    file = new_cluster_file(ClusterOptions(data=data, base_port=1024), cluster="ab" * 16)
    own = NodeLocation("n1", "127.0.0.1:1024", str(data / "n1"))
    (data / "n1" / NODES_FILE).write_text("n1 127.0.0.1:1024 x:1\nn7 kv-7:7400 kv-7:7401\n")

    def known(cluster: str) -> list[tuple[str, str, str]]:
        return [
            tuple(home)
            for home in PeerDirectories(data / "n1", own, bytes.fromhex(cluster)).known()
        ]

    elsewhere = ("n7", "kv-7:7400", "")
    assert known("ab" * 16) == [tuple(own), elsewhere], "there is no cluster file from `up`"
    file.write(data)
    assert [home[0] for home in known("ab" * 16)] == ["n1", "n2", "n3", "n7"]
    assert known("cd" * 16) == [tuple(own), elsewhere], "the file belongs to another cluster"
