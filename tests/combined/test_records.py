"""Grows an indexed store into a cluster, moves its shards under load, and restores a point."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Final

import pytest

import shardkv
from tests.combined.alarms import check_logs
from tests.combined.clients import timed
from tests.combined.records import Records
from tests.support.processes import PROGRAM, Cluster, ForkServer, environment, wait_for

RECORDS: Final = int(os.environ.get("COMBINED_RECORDS") or 20_000)
STEP_SECONDS: Final = 90 + RECORDS // 2_000
BACKUP_MIB_PER_SECOND: Final = max(1, RECORDS // 100_000)
"""Slow enough that shards move while the backup reads its snapshots."""
NODES: Final = ("embedded", "n2", "n3", "n4")
TIMEOUT: Final = 60

pytestmark = [pytest.mark.long, pytest.mark.timeout(4 * STEP_SECONDS)]


def run(cluster: Cluster, *words: str) -> bytes:
    result = cluster.cli(*words)
    print(f"$ shardkv {' '.join(words)}  # {result.seconds:.1f} s")
    assert result.status == 0, result
    return result.out


def ctl(cluster: Cluster, *words: str) -> bytes:
    return run(cluster, "ctl", *words, "--timeout", str(STEP_SECONDS))


def wait_for_migrations(cluster: Cluster) -> None:
    def are_finished() -> bool:
        status = json.loads(cluster.cli("status", "--json").out)
        phases = {phase for group in status["groups"] for phase in group["shards"] or ()}
        return status["migration"] is None and phases.isdisjoint(("arriving", "moving"))

    with timed("migration"):
        wait_for(are_finished, "the end of the migration", STEP_SECONDS, pause=1)


def start_node(cluster: Cluster, name: str) -> None:
    """Start a node, and give it the highest move budget."""
    address = f"127.0.0.1:{cluster.base_port + 10 * NODES.index(name)}"
    flags = ["--data", str(cluster.directory / name), "--node", name, "--client", address]
    command = [*PROGRAM, "auto", *flags, "--seeds", ",".join(cluster.endpoints)]
    variables = environment(**cluster.settings, SHARDKV_MOVE_BUDGET_PERCENT="100")
    with (cluster.directory / f"{name}.err").open("wb") as errors:
        cluster.adopt(subprocess.Popen(command, env=variables, stderr=errors))
    wait_for(
        lambda: cluster.cli("count", "seat/", "--endpoints", address).status == 0,
        f"the start of {name}",
        STEP_SECONDS,
        pause=0.2,
    )


@contextmanager
def slow_backup(cluster: Cluster, history: Path) -> Iterator[ForkServer]:
    with closing(ForkServer(history.parent)) as shell:
        flags = ("--follow", "--every", "1", "--rate", str(BACKUP_MIB_PER_SECOND))
        endpoints = ",".join(cluster.endpoints)
        backup = shell.begin("backup", str(history), *flags, "--endpoints", endpoints)
        try:
            wait_for(lambda: any(map(Path.is_file, history.glob("*/**/*"))), "the backup's start")
            yield shell
        finally:
            print(shell.stderr_so_far(), end="")
        os.kill(backup, signal.SIGTERM)
        stopped = shell.end()
        assert stopped.status == 0 and "warning" not in stopped.err, stopped


def move_shards_until_a_point(cluster: Cluster, history: Path) -> tuple[str, float]:
    """Move shards back and forth, and return a point from that period with its time."""
    began, moves = time.time(), count()

    def move_and_find_point() -> tuple[str, float] | None:
        shard = 63 - next(moves) % 32
        for gid in ("1", "2"):
            ctl(cluster, "move", str(shard), gid)
        wait_for_migrations(cluster)
        listed = json.loads(run(cluster, "backup", "list", str(history), "--json"))
        for point in (point for series in listed["series"] for point in series["points"]):
            if (seconds := datetime.fromisoformat(point).timestamp()) > began + 1:
                return point, seconds
        return None

    return wait_for(move_and_find_point, "a point during the moves", STEP_SECONDS)


def compare(cluster: Cluster, kv: shardkv.Store, records: Records) -> None:
    with timed("comparison with the model"):
        print(records.verify(kv))
    ctl(cluster, "verify")


def test_indexed_records_survive_growth_moves_and_a_restore(tmp_path: Path) -> None:
    records, history = Records(RECORDS), tmp_path / "backups" / "history"
    history.parent.mkdir()
    with closing(Cluster(tmp_path / "grown")) as cluster:
        with shardkv.open(cluster.directory / "embedded") as kv:
            with timed(f"load of {RECORDS} records"):
                records.load(kv)
            with timed("index builds"):
                records.create_indexes(kv)

        cluster.endpoints = [f"127.0.0.1:{cluster.base_port + step}" for step in (0, 10, 20)]
        start_node(cluster, "embedded")
        cluster.disable_rebalancing()
        with shardkv.connect(cluster.endpoints, timeout=TIMEOUT) as kv:
            with records.working(kv):
                with timed("growth to three replicas"):
                    for name in NODES[1:]:
                        start_node(cluster, name)
                    wait_for(
                        lambda: cluster.cli("ctl", "wait", "--redundant").status == 0,
                        "three replicas",
                        STEP_SECONDS,
                        pause=0.5,
                    )
                records.wait_for_rounds(5)
                print(records.summary())

                with slow_backup(cluster, history) as backup, timed("moves and backup"):
                    ctl(cluster, "join", "2=n2,n3,n4")
                    assert "has a point" not in backup.stderr_so_far(), "the backup is too fast"
                    records.expire_trials(kv)
                    wait_for_migrations(cluster)
                    with timed("rest of the snapshots"):
                        wait_for(
                            lambda: "has a point" in backup.stderr_so_far(),
                            "the first point",
                            STEP_SECONDS,
                            pause=0.2,
                        )
                    point, seconds = move_shards_until_a_point(cluster, history)
                    records.wait_for_rounds(5)
            print(records.summary())
            compare(cluster, kv, records)
        check_logs(cluster.directory / name for name in NODES)

    with closing(Cluster(tmp_path / "restored")) as cluster:
        cluster.endpoints, extracted = [], str(history.with_name("extracted"))
        run(cluster, "backup", "extract", str(history), extracted, "--at", point)
        port = str(cluster.base_port)
        run(cluster, "restore", extracted, "--data", str(cluster.data), "--base-port", port)
        with timed("start of the restored cluster"):
            cluster.start("--base-port", port)
        with shardkv.connect(cluster.endpoints, timeout=TIMEOUT) as kv:
            records.rewind(kv, seconds - 1, seconds + 1)
            compare(cluster, kv, records)
        check_logs(node.data for node in cluster.nodes.values())
