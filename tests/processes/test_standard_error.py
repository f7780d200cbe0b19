"""Tests for a node whose stderr pipe is not being read, as can happen in systemd or containers."""

import os
import signal
import subprocess
import urllib.request
from pathlib import Path

import pytest

from shardkv.datadir import node_directory
from tests.support.processes import PROGRAM, ROOT, SOON, environment, free_base_port, wait_for

pytestmark = pytest.mark.long


def test_node_serves_and_stops_with_a_full_stderr_pipe(tmp_path: Path) -> None:
    """A blocking log write would hang the node at its first line, including /livez and SIGTERM."""
    base = free_base_port(1)
    client, peer, http = (f"127.0.0.1:{base + part}" for part in range(3))
    settings = {"node": "n1", "client": client, "peer": peer, "http": http, "ballast_bytes": 0}
    node_directory.create(tmp_path / "n1", cluster=b"c" * 16, settings=settings)
    reads, writes = os.pipe()
    os.set_blocking(writes, False)
    try:
        while True:
            os.write(writes, b"x")
    except BlockingIOError:
        os.set_blocking(writes, True)  # the node gets a blocking pipe, as usual

    def is_live() -> bool:
        try:
            with urllib.request.urlopen(f"http://{http}/livez", timeout=5) as answer:
                return bool(answer.status == 200)
        except OSError:
            return False

    node = subprocess.Popen(
        [*PROGRAM, "node", "--data", str(tmp_path / "n1"), "--log-to", "stderr"],
        stderr=writes, cwd=ROOT, env=environment(),
    )  # fmt: skip
    try:
        wait_for(is_live, "an answer to /livez")
        node.send_signal(signal.SIGTERM)
        assert node.wait(SOON) == 0
    finally:
        node.kill()
        node.wait()
        os.close(writes)
        os.close(reads)
