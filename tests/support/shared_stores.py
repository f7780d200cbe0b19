"""Finds and stops the nodes of the shared stores in a test's directory."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from shardkv.datadir.shared_files import NodeInfo
from tests.support.processes import is_running, processes_naming, wait_for


def nodes_under(directory: Path) -> list[int]:
    """Return the nodes, even those that are starting. Only they lead their own sessions."""
    found = []
    for pid in processes_naming(directory):
        with suppress(ProcessLookupError):
            if os.getsid(pid) == pid:
                found.append(pid)
    return found


def kill_node(store: Path, number: signal.Signals = signal.SIGKILL) -> None:
    pid = NodeInfo.read(store).pid
    os.kill(pid, number)
    wait_for(lambda: not is_running(pid), "the exit of the node")


def kill_nodes_under(directory: Path) -> int:
    nodes = nodes_under(directory)
    for pid in nodes:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return len(nodes)


@contextmanager
def without_leftovers(directory: Path) -> Iterator[None]:
    try:
        yield
    finally:
        kill_nodes_under(directory)
