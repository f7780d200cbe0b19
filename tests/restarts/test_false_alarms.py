"""Checks that load, compactions and correct changes of credentials raise no alarm.

`FALSE_ALARM_SECONDS` sets the minimum duration. Each kind of maintenance happens at least once.
"""

import json
import os
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from threading import Event
from typing import Final

import pytest

from tests.restarts.cluster import (
    SERVER_TLS,
    SecureCluster,
    install,
    new_secret,
    secure_cluster,
)
from tests.restarts.ledger import Ledger
from tests.support.processes import ForkServer

pytestmark = [pytest.mark.long, pytest.mark.retryable, pytest.mark.timing]

SECONDS: Final = float(os.environ.get("FALSE_ALARM_SECONDS", "5"))


def maintenance(cluster: SecureCluster) -> Iterator[None]:
    """Do one round of maintenance as the manual describes it, and yield after each step."""
    for node in cluster.nodes:
        cluster.renew_certificate(node)
    yield
    cluster.run("ctl", "compact")
    yield

    files = [node.files["node_secret_file"] for node in cluster.nodes]
    old, new = files[0].read_bytes(), new_secret()
    for file in files:
        install(file.with_suffix(".accepted"), new)
    yield
    for file in files:
        install(file.with_suffix(".accepted"), old)
        install(file, new)
    yield
    for file in files:
        file.with_suffix(".accepted").unlink()
    yield
    for node in cluster.nodes:
        assert cluster.accepts_secret(node, new)
        assert not cluster.accepts_secret(node, old)


def write(cluster: SecureCluster, ledger: Ledger) -> None:
    node = cluster.nodes[ledger.rounds % len(cluster.nodes)]
    if ledger.rounds % 25 == 0:
        ledger.write_batch(node)
    ledger.write(node)
    assert not ledger.failures


def check_status(cluster: SecureCluster, shell: ForkServer) -> None:
    result = cluster.cli("status", "--json", shell=shell)
    assert result.status == 0, result.err
    assert json.loads(result.out)["warnings"] == []
    for node in cluster.nodes:
        assert cluster.is_ready(node)
        assert cluster.get_json(node, "/health")["status"] == "healthy"


def check_wait(cluster: SecureCluster, shell: ForkServer) -> None:
    result = cluster.cli("ctl", "wait", "--redundant", "--timeout", "20", shell=shell)
    assert result.status == 0, result.err
    assert not re.search("do not restart|cannot (open|reach)", result.err), result.err


def repeat(action: Callable[[], None], pause: float, stop: Event) -> int:
    """Repeat an action until `stop` is set, and return the count. A failure sets `stop`."""
    count = 0
    try:
        while not stop.wait(pause):
            action()
            count += 1
    finally:
        stop.set()
    return count


@pytest.mark.timeout(SECONDS + 180)
def test_load_renewal_and_rotation_raise_no_alarm(tmp_path: Path) -> None:
    with (
        secure_cluster(tmp_path, SERVER_TLS, raft_log_bytes_max=256 * 1024) as cluster,
        ThreadPoolExecutor(3) as threads,
    ):
        ledger, stop = Ledger(cluster), Event()
        status = partial(check_status, cluster, cluster.open_shell("status"))
        wait = partial(check_wait, cluster, cluster.open_shell("wait"))
        loops = {
            "pairs of writes": threads.submit(repeat, partial(write, cluster, ledger), 0.02, stop),
            "status": threads.submit(repeat, status, 0.3, stop),
            "ctl wait": threads.submit(repeat, wait, 0.3, stop),
        }
        deadline, rounds = time.monotonic() + SECONDS, 0
        try:
            while not stop.is_set() and (rounds == 0 or time.monotonic() < deadline):
                for _ in maintenance(cluster):
                    cluster.wait_until_healthy()
                    # In a long run, each state lasts long enough for the periodic checks.
                    stop.wait(min(SECONDS / 50, 20))
                rounds += 1
        finally:
            stop.set()
        counts = {name: loop.result() for name, loop in loops.items()}
        print(f"{rounds} rounds of maintenance; {counts}")
        assert all(counts.values())
        for node in cluster.nodes:
            ledger.verify(node)
