"""Tests for which nodes the cluster monitor polls and for how long, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from labrpc.errors import Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import NodeId
from shardctrler.types import Directory, NodeAddresses, View, first_config
from shardkv.diagnosis.events import EventLog
from shardkv.diagnosis.reports import fetch_health_report
from shardkv.http.cluster import Sample
from shardkv.http.cluster_events import LINGER_SECONDS, POLL_SECONDS, ClusterMonitor, MonitorContext
from shardkv.protocol import admin
from shardkv.protocol.admin import HEALTH, HealthReport, NodeLoad, NodeStatus

STATUS = NodeStatus("n1", bytes(16), "1", 1, 5, 9000, "n1:1", "n1:2", "", 4, "running", 0, (), ())
LOAD = NodeLoad(5, 0, 0, 0, (0,) * 21, (0,) * 21, 0, 0, 0)


class Cluster:
    """A cluster in which n2 and n3 are registered but unreachable."""

    def __init__(self) -> None:
        self.looks: list[float] = []
        self.report: HealthReport | None = None
        nodes = {NodeId(name): NodeAddresses(f"{name}:1", "") for name in ("n1", "n2", "n3")}
        view = View(first_config(4), Directory(1, {}, nodes))
        around = MonitorContext("n1", lambda: STATUS, lambda: LOAD, lambda: view, self, EventLog())  # type: ignore[arg-type]
        self.watching = ClusterMonitor(around, lambda: "now")

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        if (to, method) == ("n2:1", admin.STATUS):
            self.looks.append(asyncio.get_running_loop().time())
        await asyncio.sleep(0.01)
        if method == HEALTH and self.report is not None:
            return admin.encode(self.report)
        raise Unreachable("no connection")


def run_scenario(scenario: Callable[[Cluster], Awaitable[None]]) -> None:
    async def main() -> None:
        cluster = Cluster()
        await scenario(cluster)
        await cluster.watching.close()

    run(main())


def test_concurrent_requests_share_one_poll() -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second = await asyncio.gather(
            cluster.watching.document(), cluster.watching.document()
        )
        assert first is second and len(cluster.looks) == 1

    run_scenario(scenario)


def test_polling_runs_while_watched_and_lingers_briefly() -> None:
    """Polling lingers so that a page that reloads still finds current data."""

    async def scenario(cluster: Cluster) -> None:
        watching = cluster.watching
        watching.start()
        await asyncio.sleep(10.0)
        assert cluster.looks == [], "there is no polling without viewers"

        stream = watching.stream(0)
        async with asyncio.timeout(10.0):
            for _ in range(5):
                await anext(stream)
        assert len(cluster.looks) >= 3
        await stream.aclose()  # type: ignore[attr-defined]
        left = asyncio.get_running_loop().time()
        await asyncio.sleep(20.0)

        assert left + LINGER_SECONDS - 2 * POLL_SECONDS < cluster.looks[-1]
        assert cluster.looks[-1] < left + LINGER_SECONDS + POLL_SECONDS

    run_scenario(scenario)


def test_rates_span_about_a_second_at_any_poll_frequency() -> None:
    async def scenario(cluster: Cluster) -> None:
        watching = cluster.watching
        watching._recent_samples.extend(Sample(at / 4, {}, {}, {}) for at in range(8))

        base = watching._baseline_sample(2.0)

        assert base is not None and base.at == 1.0

    run_scenario(scenario)


def test_health_report_is_accepted_only_from_the_controller_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("shardkv.diagnosis.reports.leader_of", lambda gid, seen: ("n2", None))

    async def scenario(cluster: Cluster) -> None:
        for leads in (0, 1):
            cluster.report = HealthReport(leads, 1, 0, 0, (), "", (), ())
            found = await fetch_health_report(cluster, {"n2": STATUS})
            assert found == (cluster.report if leads else None)

    run_scenario(scenario)
