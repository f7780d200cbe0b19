"""Tests that `ctl` commands wait for a node that they name and that has not registered yet."""

import subprocess
from contextlib import ExitStack

import pytest

from tests.support.processes import PROGRAM, environment, running

pytestmark = pytest.mark.long

COMMANDS = [
    ["replace", "n1", "n2", "--dry-run"],
    ["add-replica", "1", "n2", "--dry-run"],
    ["join", "7=n1,n2", "--few-copies", "--dry-run"],
    ["join", "8=n2", "--few-copies"],  # On n1, its membership change would block `replace`.
    ["cordon", "n2", "--dry-run"],
    ["uncordon", "n2"],
    ["compact", "n2"],
]


def test_commands_wait_for_a_node_that_starts_after_them(tmp_path):
    with running(tmp_path / "cluster", nodes=1, replicas=1) as cluster, ExitStack() as stack:
        # The default timeout of `replace` and `drain` is longer than that of this test.
        for words in (["join", "3=n9", "--timeout", "2"], ["drain", "n9"], ["replace", "n1", "n9"]):
            misspelled = cluster.cli("ctl", *words)
            assert misspelled.status == 1 and "waiting: unknown node 'n9'" in misspelled.err
            assert misspelled.err.endswith("unknown node 'n9'; registered nodes: n1\n")
        data, endpoint, port = cluster.data / "n2", cluster.endpoints[0], cluster.base_port + 10
        addresses = [f"--client=127.0.0.1:{port}", f"--peer=127.0.0.1:{port + 1}", "--http=off"]
        made = cluster.cli("init", "--data", str(data), "--node=n2", "--join", endpoint, *addresses)
        assert made.status == 0, made
        waiting = []
        recover = ["recover", "apply", "1", "--nodes", "n2", "--cluster", cluster.cluster.hex()]
        for words in (*COMMANDS, [*recover, "--dry-run"]):
            command = [*PROGRAM, "ctl", *words, "--endpoints", endpoint, "--timeout", "90"]
            process = subprocess.Popen(
                command,
                env=environment(),
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            waiting.append(stack.enter_context(process))
            stack.callback(process.kill)
        for process in waiting:
            assert "waiting: unknown node 'n2'" in process.stderr.readline(), process.args

        cluster.start_node(data)

        for process in waiting:
            _, errors = process.communicate(timeout=100)
            assert process.returncode == 0, (process.args, errors)
