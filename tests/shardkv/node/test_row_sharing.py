"""Tests for the handover of the row table, with a node and its clients in one process."""

import asyncio
import errno
import mmap
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, chdir, closing
from pathlib import Path

import pytest

import shardkv
import shardkv.aio
from labrpc.clock import monotonic
from labrpc.system.shared_memory import create_sealed
from shardkv.client.internals import internals_of
from shardkv.datadir import shared_files
from shardkv.datadir.node_directory import NodeLock
from shardkv.datadir.shared_files import LEASE_SECONDS, DirectoryLock
from shardkv.embedded.shared import row_client, row_server
from shardkv.embedded.shared.row_server import RowServer
from shardkv.embedded.shared.server import serving
from shardkv.embedded.single_node import GROUP, EmbeddedNode, open_node
from shardkv.process import shared_node
from shardkv.store.async_store import AsyncStore
from tests.support.platforms import needs_linux
from tests.support.steady_loop import run_steadily

pytestmark = needs_linux("sealed shared memory")


@asynccontextmanager
async def shared(store: Path, monkeypatch) -> AsyncIterator[tuple[EmbeddedNode, AsyncStore]]:
    """Yield a node and its client, whose clock stays within the lease."""
    monkeypatch.setattr(row_client, "monotonic", lambda: 0.0)
    monkeypatch.setattr(row_client, "monotonic_with_suspend", lambda: 0.0)
    rows = RowServer()
    async with open_node(store, shards=1, timeout=60, is_shared=True) as node:
        shared_files.create(store, os.geteuid(), os.getegid())
        server = node.assembly.groups[GROUP].server
        with chdir(store / shared_files.DIRECTORY), rows.sharing(server, node.cluster):
            rows.renew(0.0)
            async with serving(node, store), shardkv.aio.connect(store, timeout=60) as kv:
                await kv.put("key", "value")
                for _ in range(3):  # The first get asks for the table.
                    assert await kv.get("key") == b"value"
                yield node, kv


def test_repeated_gets_do_not_reach_the_node(tmp_path: Path, monkeypatch) -> None:
    async def main() -> None:
        async with shared(tmp_path, monkeypatch) as (node, kv):
            server = node.assembly.groups[GROUP].server
            found = await kv.get_many(["absent", "key", b"other"])
            assert [*found.items()] == [("absent", None), ("key", b"value"), (b"other", None)]
            version = await kv.put("key", "new")
            before = server.operation_count
            assert await kv.get_row("key") == (b"new", version)
            assert await kv.get_many(["key", "absent"]) == {"key": b"new", "absent": None}
            assert server.operation_count == before

            with pytest.raises(shardkv.Unavailable, match="leaves no time"):
                await kv.get("key", timeout=-1)
            with pytest.raises(shardkv.InvalidArgument):
                await kv.get_many(["key", ""])
            await kv.close()
            with pytest.raises(shardkv.Closed):
                await kv.get("key")

    run_steadily(main())


def refuse(*_: object) -> int:
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


@pytest.mark.parametrize("obstacle", ["no memfd", "another label"])
def test_gets_go_to_the_node_without_a_usable_table(obstacle, tmp_path: Path, monkeypatch) -> None:
    if obstacle == "no memfd":
        monkeypatch.setattr(os, "memfd_create", refuse, raising=False)
    else:
        monkeypatch.setattr(row_server, "table_label", lambda *_: b"another release")

    async def main() -> None:
        async with shared(tmp_path, monkeypatch) as (_, kv):
            assert internals_of(kv).cached_row(b"key") is None

    run_steadily(main())


@pytest.mark.parametrize("is_like_conda", [False, True])
def test_a_client_cannot_change_the_memory(is_like_conda, monkeypatch) -> None:
    if is_like_conda:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    descriptor, memory = create_sealed("test", 4096)
    assert not os.get_inheritable(descriptor)
    with memory, os.fdopen(descriptor, "r+b", buffering=0) as file:
        for change in (
            lambda: file.write(b"x"),
            lambda: file.truncate(0),
            lambda: file.truncate(8192),
            lambda: mmap.mmap(descriptor, 0),
        ):
            with pytest.raises(PermissionError):
                change()
        memory[:4] = b"node"
        assert os.pread(descriptor, 4, 0) == b"node"


def test_a_plain_open_waits_for_the_lease_only_if_clients_remain(tmp_path, monkeypatch) -> None:
    shardkv.open(tmp_path, shards=1).close()
    shared_files.create(tmp_path, os.geteuid(), os.getegid())
    waits: list[float] = []
    monkeypatch.setattr(time, "sleep", waits.append)
    NodeLock(tmp_path).release()
    assert waits == []

    with closing(DirectoryLock.of_clients(tmp_path)) as client:
        assert client.try_shared()
        NodeLock(tmp_path).release()
    assert waits == [LEASE_SECONDS]


def test_a_new_node_waits_for_the_lease_before_it_opens_the_data(tmp_path, monkeypatch) -> None:
    shared_files.create(tmp_path, os.geteuid(), os.getegid())
    monkeypatch.setattr(time, "thread_time", lambda: LEASE_SECONDS - 0.03)

    def fail_to_open(*_: object, **__: object) -> None:
        raise TimeoutError

    monkeypatch.setattr(shared_node, "open_node", fail_to_open)
    with closing(DirectoryLock.of_clients(tmp_path)) as clients:
        monkeypatch.setattr(DirectoryLock, "of_clients", lambda _: clients)
        started = monotonic()
        with pytest.raises(TimeoutError):
            asyncio.run(shared_node._run(tmp_path, None))
    assert monotonic() - started >= 0.029


def test_a_pause_after_the_directory_check_does_not_extend_the_lease(monkeypatch) -> None:
    now, renewals = [0.0], []
    monkeypatch.setattr(shared_node, "monotonic_with_suspend", lambda: now[0])

    class PausedCheck:
        def is_in_place(self) -> bool:
            now[0] += 60
            return True

    monkeypatch.setattr(rows := RowServer(), "renew", renewals.append)
    shared_node._renew_lease(PausedCheck(), rows)
    assert renewals == [0.0]
