"""Tests that the overload benchmark runs on real clusters, and notices what goes wrong in them."""

import asyncio
import json
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest

import shardkv
from bench import cluster, report
from bench.builds import Build
from bench.overload import deployment, experiment
from bench.overload.__main__ import main, parse
from bench.overload.monitors import probe
from bench.overload.requests import pooled
from bench.overload.workload import Workload
from bench.stores import Etcd, Shardkv
from shardkv.recipes.lock_queue import claim_prefix
from tests.support.platforms import needs_linux
from tests.support.ports import free_base_port

pytestmark = [pytest.mark.retryable, pytest.mark.timing]

needs_etcd = pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed")


@pytest.fixture(autouse=True)
def _small_deployment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "BASE_PORT", free_base_port(3))
    monkeypatch.setattr(deployment, "BUSY_KEYS", 64)
    monkeypatch.setattr(experiment, "CALLERS", (4,))


def test_a_block_of_ports_is_reserved_until_it_is_released(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "PORTS_A_CLUSTER", 1)  # Stay within this test's ports.

    with cluster.reserved_ports() as first, cluster.reserved_ports() as second:
        assert first != second
    with cluster.reserved_ports() as again:
        assert again == first


@pytest.mark.long
@needs_linux("cgroups")
def test_a_short_run_with_passwords_writes_results_without_publishing(tmp_path: Path) -> None:
    published, out = report.published(), tmp_path / "found.json"
    arguments = (
        "--quick --interfaces redis --tls --operation transaction --quota 1 --gateway-quota 1 "
        "--timeout 10 --capacity 10 --capacity-seconds 0.2 --spike-seconds 1 --after-seconds 1"
    )

    assert main([*arguments.split(), "--out", str(out)]) == 0

    row = json.loads(out.read_text())["rows"]["redis"]
    assert row["closed_loop"]["per_second"] > 0 and row["probes"] >= 8
    assert (row["spike"]["succeeded"], row["spike"]["light_succeeded"]) == (1, 1)
    assert set(row["memory_mb"]) == {"n1", "n2", "n3", "gateway"}
    assert report.published() == published


@pytest.mark.long
@needs_linux("cgroups")
def test_lost_locks_and_leases_failed_probes_and_elections_are_noticed() -> None:
    options = parse(["--python-quota", "1"])
    with deployment.deployed("python", Build.of(Path(sys.prefix)), options) as running:
        store = running.store
        assert isinstance(store, Shardkv)
        running.call_both("hold")
        with shardkv.connect(store.running.endpoints) as kv:
            (claim,) = kv.list(claim_prefix(b"bench/busy/lock"))
            kv.delete(claim.key)
            kv.delete("bench/busy/lease")
        assert running.call_both("release") == (["lock", "lease"], [])

        terms, leader = store.terms(), store.leader()
        assert probe(store.url(leader) + "/livez") is None
        assert probe(store.url(leader) + "/kv/absent") == "HTTP 404"
        store.kill(leader)
        assert probe(store.url(leader) + "/livez") is not None
        store.restart(leader)
        store.leader()
        assert store.terms() > terms


@pytest.mark.long
@pytest.mark.parametrize(
    ("store", "http", "grpc"),
    [(Shardkv, "http", "grpc"), pytest.param(Etcd, "etcd-http", "etcd", marks=needs_etcd)],
)
def test_a_get_succeeds_only_after_a_write(
    store: type[Shardkv | Etcd], http: str, grpc: str
) -> None:
    async def succeeds(workload: Workload) -> bool:
        attempt, pool = pooled(workload)
        error = await attempt(0, workload.timeout)
        pool.shrink(0)
        return error is None

    with store.started(Build.of(Path(sys.prefix))) as running:
        for interface, port in ((http, running.http_port(0)), (grpc, running.grpc_port(0))):
            for operation in ("put", "transaction"):
                write = Workload(
                    interface, port, endpoints=[], prefix=f"{interface}/{operation}/", keys=1,
                    operation=operation, value_bytes=100_000, timeout=20, tries=1,
                )  # fmt: skip
                get = replace(write, operation="get")
                outcomes = [asyncio.run(succeeds(each)) for each in (get, write, get)]
                assert outcomes == [False, True, True], write
