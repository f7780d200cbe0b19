"""Tests for `backup --follow` and the commands that read its history, on real processes."""

import asyncio
import itertools
import json
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

import pytest
import redis

import shardkv
from shardkv.cluster.backup.history import catalog
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.following import History
from tests.support.processes import PROGRAM, Cluster, environment, free_base_port, running, wait_for
from tests.support.redis_gateways import gateway, is_served, program
from tests.support.versions import RELEASE_0_9, version_of

pytestmark = pytest.mark.long
CHAIN = [b"chain/%d" % number for number in range(12)]


@contextmanager
def following(cluster: Cluster, place: Path, *flags: str, **env: str) -> Iterator[subprocess.Popen]:
    words = ("backup", str(place), "--follow", "--every", "1", *flags)
    log, endpoints = place.with_suffix(".log"), ",".join(cluster.endpoints)
    try:
        with program(*PROGRAM, *words, log=log, SHARDKV_ENDPOINTS=endpoints, **env) as process:
            yield process
    finally:
        print(log.read_text())


def wait_for_point(history: History) -> None:
    """Wait for a point that is later than this call."""
    after = time.time() + 1
    wait_for(lambda: any(point.time > after for point in history.points), "a new point", 60)


@contextmanager
def ordered_writer(cluster: Cluster) -> Iterator[list[float]]:
    """Write 0, 1, 2, ... to the keys of `CHAIN` in turn. Yield the time of each acknowledgment."""
    acknowledged, stop = [], threading.Event()

    def write() -> None:
        with shardkv.connect(cluster.endpoints, timeout=60) as kv:
            for number, key in enumerate(itertools.cycle(CHAIN)):
                if stop.wait(0.002):
                    return
                kv.put(key, b"%d" % number)
                acknowledged.append(time.time())

    thread = threading.Thread(target=write)
    thread.start()
    try:
        wait_for(lambda: len(acknowledged) > len(CHAIN), "the first writes")
        yield acknowledged
    finally:
        stop.set()
        thread.join()


def check_points(history: History, acknowledged: list[float]) -> list[int]:
    """Check that each point has a prefix of the writes, and return the length of each prefix."""
    counts = []
    for point in history.points:
        keys = asyncio.run(history.extract(point))
        numbers = sorted(int(keys[key]) for key in CHAIN)
        assert numbers == [*range(numbers[0], numbers[0] + len(CHAIN))], point.id
        assert numbers[-1] <= sum(when <= point.time for when in acknowledged), point.id
        counts.append(numbers[-1] + 1)
    return counts


@pytest.mark.timeout(300)
def test_every_point_is_a_prefix_of_the_writes_under_kills_moves_and_a_join(tmp_path: Path) -> None:
    history = History(tmp_path / "history")
    with running(tmp_path / "cluster", groups=3) as cluster, ordered_writer(cluster) as written:
        cluster.disable_rebalancing()
        with following(cluster, history.directory):
            wait_for_point(history)
            second = cluster.cli("backup", str(history.directory), "--follow")
            assert second.status == 5, second
            for shard, name in enumerate(cluster.nodes):
                cluster.kill(name)
                assert cluster.cli("ctl", "move", str(shard), str(3 - shard)).status == 0
                wait_for_point(history)
                cluster.restart(name)
                cluster.wait_until_healthy()
        with following(cluster, history.directory) as process:  # The first one was killed.
            assert cluster.cli("ctl", "leave", "1").status == 0
            wait_for_point(history)
            joined = cluster.cli("ctl", "join", "4=n1,n2,n3")
            assert joined.status == 0, joined
            wait_for_point(history)
            before_last = len(written)
            wait_for_point(history)
            process.send_signal(signal.SIGTERM)
            assert process.wait(30) == 0
        verified = cluster.cli("backup", "verify", str(history.directory))

    counts = check_points(history, written)
    assert counts == sorted(counts) and counts[-1] >= before_last
    assert len(history.series) == 1
    assert verified.status == 0 and f"{len(counts)} points".encode() in verified.out


def test_a_flush_is_not_listed_but_can_be_undone(tmp_path: Path) -> None:
    history = History(tmp_path / "history")
    with (
        running(tmp_path / "cluster") as cluster,
        gateway(cluster) as url,
        redis.Redis.from_url(url) as client,
        following(cluster, history.directory),
    ):
        wait_for(lambda: is_served(client), "the gateway to reach the cluster")
        client.set("plain", "value")
        client.sadd("segmented", *range(5000))
        wait_for_point(history)
        before = history.points[-1]
        client.flushdb()
        wait_for_point(history)

    assert not catalog.summarize(history.target, history.series)[0].deletes
    assert {b"plain", b"segmented"} <= asyncio.run(history.extract(before)).keys()
    assert not asyncio.run(history.extract(history.points[-1]))


def test_a_prefix_delete_is_found_and_undone(cluster: Cluster, tmp_path: Path) -> None:
    history, backup = History(tmp_path / "history"), str(tmp_path / "backup")
    users = {f"pitr/{number}": str(number) for number in range(100)}
    with shardkv.connect(cluster.endpoints) as kv, following(cluster, history.directory):
        wait_for_point(history)
        kv.put_many(users)
        wait_for_point(history)
        kv.delete_prefix("pitr/")
        wait_for_point(history)

        listed = cluster.cli("backup", "list", str(history.directory)).out.decode()
        [at] = [line.split()[-1] for line in listed.splitlines() if "prefix 'pitr/'" in line]
        typed = datetime.fromisoformat(at).strftime("%Y-%m-%d %H:%M:%S UTC")
        extracted = cluster.cli("backup", "extract", str(history.directory), backup, "--at", typed)
        assert extracted.status == 0 and at in extracted.err, extracted
        rows = cluster.cli("export", "pitr/", "-", "--from", backup).out
        assert cluster.cli("import", "-", "--if-absent", stdin=rows).status == 0
        assert kv.count("pitr/") == len(users)

    new = Cluster(tmp_path / "new", groups=2)
    port = str(free_base_port(4))
    assert cluster.cli("restore", backup, "--data", str(new.data), "--base-port", port).status == 0
    try:
        new.begin("--nodes", "3")
        wait_for(lambda: "ready" in new.lines() or new.up.poll() is not None, "the restore", 90)
        new.wait_ready()
        assert new.cli("get", "pitr/7").out == b"7"
    finally:
        new.close()


@pytest.mark.timeout(300)
def test_points_begin_during_a_rolling_upgrade_and_survive_a_recovery(tmp_path: Path) -> None:
    history = History(tmp_path / "history")
    settings = {"PYTHONPATH": version_of(RELEASE_0_9, tmp_path / "old")[-1]}
    with running(tmp_path / "cluster", groups=2, settings=settings) as cluster:
        del cluster.settings["PYTHONPATH"]
        failed = cluster.cli("backup", str(tmp_path / "single"), "--wait", "1")
        assert failed.status and "run an older version" in failed.err, failed
        assert not (tmp_path / "single").exists()
        with following(cluster, history.directory) as process:
            with ordered_writer(cluster) as written:
                log = history.directory.with_suffix(".log")
                wait_for(lambda: "run an older version" in log.read_text(), "the reason", 60)
                for name in cluster.nodes:
                    cluster.kill(name)
                    cluster.restart(name)
                    cluster.wait_until_healthy()
                wait_for_point(history)
            check_points(history, written)

            cluster.kill("n2")
            cluster.kill("n3")
            for gid in "012":
                done = cluster.cli(
                    "ctl", "recover", "apply", gid, "--cluster", cluster.cluster.hex()
                )
                assert done.status == 0, done
            assert cluster.cli("put", "recovered", "yes").status == 0
            wait_for_point(history)
            assert process.poll() is None
        assert cluster.cli("backup", "verify", str(history.directory)).status == 0

    assert asyncio.run(history.extract(history.points[-1]))[b"recovered"] == b"yes"


def test_following_needs_the_backup_permission_and_stops_without_it(tmp_path: Path) -> None:
    history = History(tmp_path / "history")
    with running(tmp_path / "cluster", nodes=1, replicas=1) as cluster:
        protect(cluster)
        reader = str(add_user(cluster, "reader", "--read-all"))
        denied = cluster.cli(
            "backup", str(history.directory), "--follow", SHARDKV_TOKEN_FILE=reader
        )
        assert denied.status == 1 and "may not back up" in denied.err
        token = str(add_user(cluster, "backups", "--backup"))
        with following(cluster, history.directory, SHARDKV_TOKEN_FILE=token) as process:
            wait_for_point(history)
            assert as_ops(cluster, "user", "remove", "backups").status == 0
            assert process.wait(60) == 1


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        ("{new} --follow --keep 3", 2, "--keep cannot be combined with --follow"),
        ("{new} --keep-days 3", 2, "it is for --follow"),
        ("{new} --every 3", 2, "it is for --follow"),
        ("{new} --follow --every 0.5", 2, "at least 1 second"),
        ("{new}/a/b --follow", 2, "create it first"),
        ("list {dir} --at now", 2, "it is for `extract`"),
        ("extract {dir}", 2, "DIR and NEW_DIR"),
        ("list {dir}", 1, "not a history"),
        ("list {new}", 1, "No such file"),
    ],
)
def test_misuse_is_refused_before_anything_is_written(words, status, message, cluster, tmp_path):
    done = cluster.cli("backup", *words.format(new=tmp_path / "new", dir=tmp_path).split())

    assert done.status == status and message in done.err, done
    assert not any(tmp_path.iterdir())


@pytest.mark.timeout(180)
def test_both_versions_back_up_throughout_an_upgrade_from_0_9(tmp_path: Path) -> None:
    old = version_of(RELEASE_0_9, tmp_path / "old")
    with running(tmp_path / "cluster", groups=2, settings={"PYTHONPATH": old[-1]}) as cluster:
        del cluster.settings["PYTHONPATH"]
        protect(cluster)
        token = str(add_user(cluster, "backups", "--backup"))
        env = environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints), SHARDKV_TOKEN_FILE=token)
        for name in (None, *cluster.nodes):
            if name is not None:
                cluster.kill(name)
                cluster.restart(name)
                cluster.wait_until_healthy()
            # The new version needs one upgraded node, and the old one cannot read feature level 9.
            versions = {None: [old], "n3": [PROGRAM]}.get(name, [PROGRAM, old])
            for number, version in enumerate(versions):
                words = [*version, "backup", f"{name}-{number}", "--json"]
                done = subprocess.run(
                    words, env=env, cwd=tmp_path, capture_output=True, check=False
                )
                assert done.returncode == 0 and json.loads(done.stdout)["exact"], done.stderr
                assert b"not recorded" not in done.stderr
