"""Tests of when a shared store's node exits, and of what it leaves behind.

The node runs in the test's process, on a clock that the test advances.
"""

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest

from shardkv.datadir import shared_files
from shardkv.datadir.shared_files import DirectoryLock
from shardkv.embedded.single_node import GROUP, open_node
from shardkv.process import shared_node
from shardkv.process.shared_node import CHECK_SECONDS, LINGER_SECONDS
from tests.support.steady_loop import SteadyLoop, run_steadily

HEALTHY: Any = SimpleNamespace(has_failed=lambda: False, storage_alarm=str)
INTACT: Any = SimpleNamespace(publish_alarm=lambda _: None, lost_file=lambda: None)
FAILED: Any = SimpleNamespace(has_failed=lambda: True)


class Exited(Exception):
    """Takes the place of the process's exit."""


@pytest.fixture
def clients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DirectoryLock]:
    """Keep the node from changing this process, and yield its handle on the clients' lock."""

    def exit_(reason: str, status: int = 0) -> NoReturn:
        raise Exited(f"{status}: {reason}")

    shared_files.create(tmp_path, os.geteuid(), os.getegid())
    monkeypatch.chdir(tmp_path / shared_files.DIRECTORY)
    monkeypatch.setattr(shared_node, "_exit", exit_)
    monkeypatch.setattr(shared_node, "tune_garbage_collector", lambda: None)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    with closing(DirectoryLock.of_clients(tmp_path)) as lock:
        yield lock
    for number, handler in handlers.items():
        signal.signal(number, handler)


async def let_pass(seconds: float) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SteadyLoop)
    until = loop.time() + seconds
    while loop.time() < until:
        loop.advance(CHECK_SECONDS)
        await asyncio.sleep(0)


def test_the_node_lingers_after_its_last_client_and_then_locks_clients_out(
    tmp_path: Path, clients: DirectoryLock
) -> None:
    async def main(client: DirectoryLock) -> None:
        waiting = asyncio.create_task(shared_node._wait_until_unwanted(HEALTHY, clients, INTACT))
        for _ in range(2):
            await let_pass(LINGER_SECONDS / 2)
            assert not waiting.done()
            assert client.try_shared(), "a lingering node must accept clients"
            await let_pass(2 * LINGER_SECONDS)
            client.unlock()

        await let_pass(1.5 * LINGER_SECONDS)
        assert waiting.result() is False
        assert not client.try_shared(), "a client could join a node that is exiting"

    with closing(DirectoryLock.of_clients(tmp_path)) as client:
        run_steadily(main(client))


def test_the_node_yields_to_a_takeover_without_lingering(
    tmp_path: Path, clients: DirectoryLock
) -> None:
    async def main() -> None:
        waiting = asyncio.create_task(shared_node._wait_until_unwanted(HEALTHY, clients, INTACT))
        await let_pass(LINGER_SECONDS / 2)
        assert waiting.result() is True

    with closing(DirectoryLock.of_clients(tmp_path)) as other:
        assert other.try_exclusive()
        run_steadily(main())


def test_the_node_exits_when_its_storage_has_failed(clients: DirectoryLock) -> None:
    with pytest.raises(Exited, match="1: the storage has failed"):
        run_steadily(shared_node._wait_until_unwanted(FAILED, clients, INTACT))


@pytest.mark.parametrize("is_signaled", [False, True])
def test_the_node_expires_sessions_only_if_no_client_can_retry(
    tmp_path: Path, clients: DirectoryLock, monkeypatch: pytest.MonkeyPatch, is_signaled: bool
) -> None:
    def on_start(error: Exception | None) -> None:
        if is_signaled:  # By the next iteration, the node has installed its handlers.
            asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGTERM)

    async def write() -> None:
        async with open_node(tmp_path, shards=1, timeout=60, is_shared=True) as node:
            await node.store.put("key", "value")

    async def count_sessions() -> int:
        async with open_node(tmp_path, is_shared=True) as node:
            server = node.assembly.groups[GROUP].server
            return len(list(server.machine.scan_sessions(server.replica.store.reader, 0)))

    # The node leaves it to the exit of its process to close this lock.
    monkeypatch.setattr(DirectoryLock, "of_clients", lambda _: clients)
    monkeypatch.setattr(shared_node, "_report", on_start)
    monkeypatch.setattr(shared_node, "LINGER_SECONDS", 60 if is_signaled else 0)
    run_steadily(write())

    run_steadily(shared_node._run(tmp_path, None))

    assert run_steadily(count_sessions()) == (1 if is_signaled else 0)
