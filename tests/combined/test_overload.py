"""Renews the certificates of an overloaded cluster, and restarts its nodes one at a time."""

import time
from pathlib import Path
from typing import Final

import pytest

from bench.cpu_quota import cpu_quota
from tests.combined.alarms import StatusMonitor, check_logs
from tests.combined.clients import MEGABYTES, STEP_SECONDS, Clients, client_processes, timed
from tests.combined.flood import ACKNOWLEDGED
from tests.combined.operations import (
    add_application,
    compare_replicas,
    monitor_status,
    restart,
)
from tests.restarts.cluster import MUTUAL_TLS, SecureCluster, secure_cluster
from tests.support.processes import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(3 * STEP_SECONDS)]

NODE_CORES: Final = 0.2
FLOOD_PER_SECOND: Final = 2000
FLOOD_TIMEOUT: Final = 1
LIGHT_PER_SECOND: Final = 10
LIGHT_TIMEOUT: Final = 10
REQUESTS_PER_STEP: Final = 2 * MEGABYTES
RECONNECT_SECONDS: Final = 5
"""The time within which a node moves its open connections to a new certificate."""


def terms(cluster: SecureCluster) -> list[int]:
    return [replica["term"] for replica in cluster.replicas(cluster.nodes[0]).values()]


def wait_for_overload(busy: Clients, monitor: StatusMonitor) -> None:
    """Wait for new evidence that the cluster serves some requests and sheds others."""
    before, reports = busy.progress(), monitor.kinds["shedding_load"]

    def is_overloaded() -> bool:
        new = busy.progress() - before
        is_reported = monitor.kinds["shedding_load"] > reports
        return is_reported and min(new["RequestShed"], new[ACKNOWLEDGED]) >= REQUESTS_PER_STEP

    with timed("overload"):
        wait_for(is_overloaded, "overload", STEP_SECONDS, pause=0.2)


def test_renewal_and_a_rolling_restart_succeed_during_overload(tmp_path: Path) -> None:
    with (
        cpu_quota(NODE_CORES, processes=6) as quota,
        secure_cluster(tmp_path, MUTUAL_TLS, shards=64) as cluster,
        client_processes(cluster.namespace.enter) as clients,
        monitor_status(cluster) as monitor,
    ):
        clients.call("connect", add_application(cluster))
        with timed("load"):
            clients.start_load(0.25)
            clients.finish()

        light, busy = clients[0], Clients(clients[1:])
        for node in cluster.nodes:
            quota.limit(node.process.pid)
        light.call("start_flood", LIGHT_PER_SECOND, LIGHT_TIMEOUT)
        busy.call("start_flood", FLOOD_PER_SECOND, FLOOD_TIMEOUT)
        wait_for_overload(busy, monitor)
        before = terms(cluster)
        with timed("renewal"):
            for node in cluster.nodes:
                cluster.renew_certificate(node)
        time.sleep(RECONNECT_SECONDS)
        wait_for_overload(busy, monitor)
        after = terms(cluster)
        for node in cluster.nodes:
            restart(cluster, node, monitor, quota.limit)
            wait_for_overload(busy, monitor)
        results = clients.finish()
        quota.lift()

        clients.verify()
        clients.check_lock()
        compare_replicas(cluster)
        assert results[0]["outcomes"].keys() == {ACKNOWLEDGED}, "the light client had errors"
        assert [result["lost"] for result in results] == [[], [], []]
        assert after == before, "the renewal caused an election"
    check_logs(node.data for node in cluster.nodes)
