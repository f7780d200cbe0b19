"""Tests for how the healer measures the time for which a node has been unresponsive."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import pytest

from labrpc.errors import Refused, Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address, CallHandler, Transport
from raft.host.background import cancel_and_wait, start_background_task
from raft.host.host import Host
from raft.types import GroupId, GroupUuid
from shardctrler.client import ControllerClient
from shardctrler.setting_types import ClusterSettings
from shardctrler.types import (
    RETIRED,
    Directory,
    GroupRecord,
    NodeAddresses,
    View,
    first_config,
)
from shardkv.cluster.healing.cluster_view import GroupView, HealPolicy
from shardkv.cluster.healing.healer import STEP_SECONDS_MAX, Healer
from shardkv.cluster.healing.observations import AVOID_SECONDS, BACKOFF_SECONDS, StartedChange
from shardkv.cluster.healing.planner import Plan
from shardkv.cluster.healing.step_types import AbortChange, HealingStep
from shardkv.errors import Unavailable
from shardkv.protocol import admin
from shardkv.protocol.admin import MemberStatus, NodeHealth
from shardkv.protocol.heartbeats import (
    HEARTBEAT,
    GroupUtilization,
    Heartbeat,
    HeartbeatRequest,
    LedGroup,
    Utilization,
)

ALIVE = Heartbeat("")


@dataclass
class Nodes:
    """Scripted nodes that respond, reject calls or are unreachable."""

    answers: dict[str, Heartbeat | Exception] = field(default_factory=dict)
    held_up: float = 0.0
    """The duration of the next call, which simulates a pause of the calling process."""
    strict: set[str] = field(default_factory=set)
    """The nodes that reject a request with fields, as 0.9.0 does."""
    told: dict[str, HeartbeatRequest] = field(default_factory=dict)

    def serve(self, method: str, handler: CallHandler) -> None:
        """Ignore the handler, since nothing calls this node."""

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        assert method == HEARTBEAT
        if to in self.strict and body != admin.encode(admin.Empty()):
            raise Refused("INVALID_ARGUMENT", "Empty must have 0 fields")
        self.told[to] = admin.decode(HeartbeatRequest, body)
        seconds, self.held_up = self.held_up, 0.0
        await asyncio.sleep(seconds or 0.001)
        answer = self.answers.get(to, ALIVE)
        if isinstance(answer, Exception):
            raise answer
        beat = answer if answer.node else answer._replace(node=str(to))
        return admin.encode(beat.pack())


MIGRATED = ClusterSettings(states_migrated=True)
"""With these settings in the directory, the healer has nothing to send to the controller."""


class Watching:
    """A healer on n1, which leads the controller's group. Nothing ever needs repair."""

    def __init__(self, nodes: Nodes, names: str = "n1 n2 n3") -> None:
        self.core = SimpleNamespace(slow_disk_at=float("-inf"))
        self.replica = SimpleNamespace(is_leader=True, gid=0, id=1, core=self.core)
        host = SimpleNamespace(node="n1", replicas={})
        addresses = {name: NodeAddresses(name, name) for name in names.split()}
        self.view = View(first_config(4), Directory(1, {}, cast(Any, addresses), MIGRATED))
        self.healer = Healer(
            cast(Host, host),
            cast(Transport, nodes),
            view=lambda: self.view,
            own=lambda: Heartbeat("n1", 1),
            moving=lambda gid: False,
            controller=cast(ControllerClient, None),
            policy=HealPolicy(grace_seconds=600.0),
        )
        self.leads = True
        type(self.healer).leads = property(lambda _: self.leads)  # type: ignore[assignment]

    def seen(self) -> Mapping[str, NodeHealth]:
        return {node.node: node for node in self.healer.health_report().nodes}


@pytest.fixture(autouse=True)
def leadership(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restore `Healer.leads` after the test, because `Watching` overrides it."""
    monkeypatch.setattr(Healer, "leads", Healer.leads)


def test_silence_is_measured_from_first_failed_probe() -> None:
    async def main() -> None:
        nodes = Nodes()
        watching = Watching(nodes)
        task = start_background_task(watching.healer.run(), "the service failed")
        await asyncio.sleep(10.0)
        nodes.answers["n2"] = Unreachable("gone")
        await asyncio.sleep(7.0)

        found = watching.seen()

        assert found["n2"].health == "suspect"
        assert 5000 < found["n2"].silent_ms <= 8000
        assert found["n1"].health == found["n3"].health == "alive"
        gone = nodes.answers.pop("n2")
        await asyncio.sleep(1.5)
        assert watching.seen()["n2"].silent_ms == 0
        nodes.answers["n2"] = gone
        await asyncio.sleep(3.0)
        assert 1000 < watching.seen()["n2"].silent_ms <= 4000, "the timer restarts"
        await cancel_and_wait(task)

    run(main())


def test_new_leadership_resets_silence_timers() -> None:
    async def main() -> None:
        nodes = Nodes({"n2": Unreachable("gone")})
        watching = Watching(nodes)
        task = start_background_task(watching.healer.run(), "the service failed")
        await asyncio.sleep(20.0)
        watching.leads = False
        await asyncio.sleep(1.5)
        assert watching.healer.health_report().leads == 0
        watching.leads = True
        await asyncio.sleep(2.5)

        assert watching.seen()["n2"].silent_ms < 4000
        await cancel_and_wait(task)

    run(main())


def test_local_pause_does_not_count_as_node_silence() -> None:
    """n2 misses one heartbeat, and then the healer's own process pauses for an hour."""

    async def main() -> None:
        nodes = Nodes()
        watching = Watching(nodes)
        task = start_background_task(watching.healer.run(), "the service failed")
        await asyncio.sleep(5.2)
        nodes.answers["n2"] = Unreachable("lost")
        await asyncio.sleep(1.0)
        nodes.held_up = 3600.0
        await asyncio.sleep(3605.0)

        assert watching.seen()["n2"].silent_ms < 7000
        await cancel_and_wait(task)

    run(main())


def test_late_probe_round_resets_silence_timers() -> None:
    """The healer's process was paused between two polls, so the silence is not the other node's
    fault."""

    async def main() -> list[int]:
        watching = Watching(Nodes({"n2": Unreachable("silent")}))
        view = watching.healer._directory()
        assert view is not None
        silent = []
        for pause in (0.0, 2.0, 60.0, 2.0):
            await asyncio.sleep(pause)
            await watching.healer._poll(view)
            silent.append(watching.seen()["n2"].silent_ms)
        return silent

    first, second, fresh, again = run(main())
    assert first < 1000 <= second < 4000
    assert fresh < 1000 <= again < 4000


def test_starting_node_is_alive_and_foreign_node_is_suspect() -> None:
    async def main() -> None:
        nodes = Nodes(
            {
                "n2": Refused("UNAVAILABLE", "the node is starting"),
                "n3": Refused("FAILED_PRECONDITION", "cluster mismatch"),
            }
        )
        watching = Watching(nodes)
        task = start_background_task(watching.healer.run(), "the service failed")
        await asyncio.sleep(10.0)

        assert watching.seen()["n2"].health == "alive"
        assert watching.seen()["n3"].health == "suspect"
        await cancel_and_wait(task)

    run(main())


def test_node_is_suspect_if_another_answers_at_its_address() -> None:
    """Otherwise a dead node would look like one that lost its data, and be refilled at the wrong
    node."""

    async def main() -> str:
        watching = Watching(Nodes({"n2": ALIVE._replace(node="n4")}))
        task = start_background_task(watching.healer.run(), "the service failed")
        await asyncio.sleep(10.0)
        health = watching.seen()["n2"].health
        await cancel_and_wait(task)
        return health

    assert run(main()) == "suspect"


def test_abandoned_group_is_not_monitored() -> None:
    async def main() -> tuple[int, ...]:
        watching = Watching(Nodes())
        records = {GroupId(1): GroupRecord(RETIRED, 1, ())}
        directory = Directory(2, records, watching.view.directory.nodes, MIGRATED)
        await watching.healer._poll(watching.view._replace(directory=directory))
        return tuple(group.gid for group in watching.healer._cluster_view.groups)

    assert run(main()) == (0,)


def test_unregistered_member_is_monitored() -> None:
    """The node died before it registered with the controller, but its replicas are still
    missing."""
    led = LedGroup(
        1, b"u", 3, tuple(MemberStatus(at, f"n{at}", "") for at in (1, 2, 9)), (), (), (), (), 4, 1,
        0, (),
    )  # fmt: skip

    async def main() -> None:
        watching = Watching(Nodes({"n2": ALIVE._replace(led=(led,))}))
        task = start_background_task(watching.healer.run(), "the service failed")
        await asyncio.sleep(10.0)

        assert watching.seen()["n9"].health == "suspect"
        await cancel_and_wait(task)

    run(main())


@pytest.mark.parametrize("terms", [(3, 5), (5, 3)])
def test_leader_with_higher_term_wins(terms: tuple[int, int]) -> None:
    voters = tuple(MemberStatus(at, f"n{at}", "") for at in (1, 2, 3))

    def leads(term: int) -> Heartbeat:
        led = LedGroup(1, b"u", term, voters, (), (), (), (), 4, 1, 0, ())
        return ALIVE._replace(led=(led,))

    async def main() -> str:
        watching = Watching(Nodes({"n2": leads(terms[0]), "n3": leads(terms[1])}))
        view = watching.healer._directory()
        assert view is not None
        await watching.healer._poll(view)
        group = watching.healer._cluster_view.group(1)
        assert group is not None
        return group.leader

    assert run(main()) == ("n3" if terms == (3, 5) else "n2")


def test_downtime_is_passed_on_and_a_node_that_rejects_it_stays_alive() -> None:
    async def main() -> None:
        nodes = Nodes({"n2": Unreachable("gone")}, strict={"n3"})
        watching = Watching(nodes, "n1 n2 n3 n4")
        task = start_background_task(watching.healer.run(), "the service failed")
        await asyncio.sleep(60.0)

        ((node, silent_ms),) = nodes.told["n4"].silent_ms
        assert node == "n2" and silent_ms > 55_000
        assert (watching.seen()["n3"].health, watching.seen()["n3"].silent_ms) == ("alive", 0)
        await cancel_and_wait(task)

    run(main())


def test_load_is_collected() -> None:
    async def main() -> None:
        work = Utilization(500, 100, "m", (GroupUtilization(1, 400),))
        nodes = Nodes({"n2": led_by_n2()._replace(work=work)})
        watching = Watching(nodes)
        group = await look(watching)
        seen = {node.node: node for node in watching.healer._cluster_view.nodes}

        assert group.work == 0.4
        assert (seen["n2"].busy, seen["n2"].waited, seen["n2"].machine) == (0.5, 0.1, "m")

    run(main())


# What a leadership remembers of its looks


def led_by_n2(**more: Any) -> Heartbeat:
    """n2 leads group 1, of which n3 is the other voter."""
    voters = (MemberStatus(2, "n2", ""), MemberStatus(3, "n3", ""))
    led = LedGroup(1, b"u", 3, voters, (), (), (), (), 4, 1, 0, ())._replace(**more)
    return ALIVE._replace(replicas=((1, 2),), led=(led,))


async def look(watching: Watching, seconds: float = 1.0) -> GroupView:
    """Poll once after the given delay, and return the healer's view of group 1."""
    await asyncio.sleep(seconds)
    view = watching.healer._directory()
    assert view is not None
    await watching.healer._poll(view)
    group = watching.healer._cluster_view.group(1)
    assert group is not None
    return group


def test_leader_with_stale_group_uuid_is_ignored() -> None:
    """The group was abandoned and bootstrapped again, so a leftover replica is not its leader."""

    async def main() -> str:
        watching = Watching(Nodes({"n2": led_by_n2(), "n3": ALIVE}))
        record = GroupRecord(GroupUuid(b"another"), 1, ())
        watching.view = watching.view._replace(
            directory=Directory(2, {GroupId(1): record}, watching.view.directory.nodes, MIGRATED)
        )
        return (await look(watching)).leader

    assert run(main()) == ""


def test_wiped_replica_timer_starts_when_first_missing() -> None:
    async def main() -> list[int]:
        there = ALIVE._replace(replicas=((1, 3),))
        nodes = Nodes({"n2": led_by_n2(), "n3": there})
        watching = Watching(nodes)
        seen = []
        for beat in (there, there, there, ALIVE, ALIVE, ALIVE, there, ALIVE):
            nodes.answers["n3"] = beat
            group = await look(watching)
            seen.append(round(group.wiped_seconds) if group.wiped else -1)
        return seen

    assert run(main()) == [-1, -1, -1, 0, 1, 2, -1, 0]


def test_orphan_learner_timer_starts_when_first_missing() -> None:
    async def main() -> list[int]:
        newcomer = {"learners": (MemberStatus(9, "n1", ""),), "promote": (9,)}
        nodes = Nodes({"n2": led_by_n2(**newcomer), "n3": ALIVE._replace(replicas=((1, 3),))})
        watching = Watching(nodes)
        seen = []
        for there in (False, False, False, True, True, False):
            nodes.answers["n2"] = led_by_n2(
                **newcomer if not there else {"learners": (), "promote": ()}
            )
            seen.append(round((await look(watching)).orphan_seconds))
        return seen

    assert run(main()) == [0, 1, 2, 0, 0, 0]


@pytest.mark.parametrize(("replica", "ours"), [(8, ()), (9, (9,)), (12, (12,))])
def test_learner_with_older_id_is_not_attributed_to_healer(
    replica: int, ours: tuple[int, ...]
) -> None:
    async def main() -> tuple[int, ...]:
        change = {
            "learners": (MemberStatus(replica, "n1", ""),),
            "promote": (replica,),
            "leaving": (3,),
        }
        watching = Watching(Nodes({"n2": led_by_n2(**change), "n3": ALIVE}))
        await look(watching)
        assert watching.healer._observer is not None
        watching.healer._observer.started_changes[1] = StartedChange(("n1",), (3,), 9)
        return (await look(watching)).own_learners

    assert run(main()) == ours


def test_operator_change_is_not_mistaken_for_finished_repair() -> None:
    """The healer rolled back its own change when n3 returned, and then an operator starts the same
    change. The healer must not keep rolling back the operator's change."""

    async def main() -> tuple[int, ...]:
        change = {"learners": (MemberStatus(9, "n1", ""),), "promote": (9,), "leaving": (3,)}
        nodes = Nodes({"n2": led_by_n2(), "n3": ALIVE})
        watching = Watching(nodes)
        await look(watching)
        assert watching.healer._observer is not None
        watching.healer._observer.started_changes[1] = StartedChange(("n1",), (3,), 9)
        await look(watching)
        nodes.answers["n2"] = led_by_n2(**change)
        return (await look(watching)).own_learners

    assert run(main()) == ()


def test_crash_looping_node_is_declared_dead() -> None:
    """The node's data is corrupt, and a supervisor keeps restarting it."""

    async def main() -> list[str]:
        starts = Refused("UNAVAILABLE", "later")
        nodes = Nodes()
        watching = Watching(nodes)
        task = start_background_task(watching.healer.run(), "the service failed")
        health = []
        for _ in range(4):
            nodes.answers["n2"] = Unreachable("gone")
            await asyncio.sleep(12.0)
            health.append(watching.seen()["n2"].health)
            nodes.answers["n2"] = starts
            await asyncio.sleep(3.0)
            assert watching.seen()["n2"].health == "alive", "a slow startup is tolerated"
        del nodes.answers["n2"]
        await asyncio.sleep(3.0)
        nodes.answers["n2"] = Unreachable("gone")
        await asyncio.sleep(12.0)
        health.append(watching.seen()["n2"].health)
        await cancel_and_wait(task)
        return health

    assert run(main()) == ["suspect", "suspect", "dead", "dead", "suspect"]


UNDO = AbortChange(1, "n2", (9,), "n3 never made it", "n3")


def carrying_out(monkeypatch: pytest.MonkeyPatch, work: Callable[[], Awaitable[None]]) -> Watching:
    """Return a healer whose first poll finds a step to execute."""
    steps: list[HealingStep | None] = [UNDO]
    monkeypatch.setattr(
        "shardkv.cluster.healing.planner.plan", lambda *_: Plan(steps.pop() if steps else None, ())
    )

    async def carry_out(*_: object) -> None:
        await work()

    monkeypatch.setattr("shardkv.cluster.healing.healer.execute_step", carry_out)
    return Watching(Nodes({"n2": led_by_n2(), "n3": ALIVE._replace(replicas=((1, 3),))}))


def test_failed_step_backs_off_group_and_avoids_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def fail() -> None:
        raise Unavailable("not now")

    async def main() -> None:
        watching = carrying_out(monkeypatch, fail)
        assert not (await look(watching)).in_backoff
        assert watching.healer.health_report().done == (), "a failed step is not reported as done"

        assert (await look(watching)).in_backoff
        avoided = {node.node: node.avoided for node in watching.healer._cluster_view.nodes}
        assert avoided == {"n1": False, "n2": False, "n3": True}
        for _ in range(round(BACKOFF_SECONDS)):
            group = await look(watching)
        assert not group.in_backoff
        for _ in range(round(AVOID_SECONDS)):
            await look(watching)
        assert not any(node.avoided for node in watching.healer._cluster_view.nodes)

    run(main())


def test_very_slow_step_resets_silence_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """No node was polled during the step, so the measurement of silence starts again."""

    async def main() -> None:
        watching = carrying_out(monkeypatch, lambda: asyncio.sleep(STEP_SECONDS_MAX + 1))
        await look(watching)
        assert watching.healer._observer is None

    run(main())
