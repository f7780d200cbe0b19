"""Upgrades a cluster under the load of old clients, and then indexes its records."""

from pathlib import Path
from typing import Final

import pytest

import shardkv
from tests.combined.alarms import check_logs
from tests.combined.clients import MEGABYTES, STEP_SECONDS, client_processes, timed
from tests.combined.operations import (
    add_application,
    check_value_files,
    compare_replicas,
    monitor_status,
    restart,
)
from tests.restarts.cluster import MUTUAL_TLS, SecureCluster, secure_cluster
from tests.support.processes import PROGRAM, ROOT
from tests.support.versions import RELEASES, version_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(3 * STEP_SECONDS)]

RECORDS: Final = 200 * MEGABYTES


def node_versions(cluster: SecureCluster) -> list[str]:
    return [cluster.get_json(node, "/status")["version"] for node in cluster.nodes]


@pytest.mark.parametrize("release", ["0.10.0"])
def test_a_rolling_upgrade_succeeds_during_a_bulk_load(release: str, tmp_path: Path) -> None:
    old_source = tmp_path / "old"
    old_program = version_of(RELEASES[release], old_source)
    with (
        secure_cluster(tmp_path, MUTUAL_TLS, old_program, shards=64, groups=2) as cluster,
        client_processes(cluster.namespace.enter, (old_source, old_source)) as clients,
        client_processes(cluster.namespace.enter, (ROOT,), "record_worker") as (indexer,),
        monitor_status(cluster) as monitor,
    ):
        assert node_versions(cluster) == [release] * 3
        assert clients.call("version") == [release] * 2
        variables = add_application(cluster)
        clients.call("connect", variables)
        indexer.call("connect", variables)
        with timed(f"load of {RECORDS} records"):
            indexer.call("load_records", RECORDS)

        cluster.program = PROGRAM
        with timed("load and upgrade"):
            clients.start_load()
            for node in cluster.nodes:
                clients.wait_for_writes(0.2)
                restart(cluster, node, monitor)
            clients.wait_for_writes(0.1)
            clients.finish()

        assert node_versions(cluster) == [shardkv.__version__] * 3
        clients.verify()
        clients.check_lock()
        with timed("indexes and ranges on the old records"):
            print(indexer.call("index_and_verify_records"))
        compare_replicas(cluster)
        check_value_files(node.data for node in cluster.nodes)
    check_logs(node.data for node in cluster.nodes)
