"""Gets from a shared store's memory, with real nodes that are killed, paused and replaced.

`tests/shardkv/node/test_row_table.py` checks the protocol at every line, in virtual time.
"""

import mmap
import multiprocessing
import os
import pickle
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest

import shardkv
from shardkv import Put
from shardkv.client.internals import internals_of
from shardkv.common.limits import TRANSACTION_OPERATIONS_MAX
from shardkv.datadir.shared_files import NodeInfo
from shardkv.embedded.shared import row_client
from shardkv.store.calling_thread import CallingThread
from tests.support.platforms import needs_linux
from tests.support.processes import is_running, wait_for
from tests.support.shared_stores import kill_node, without_leftovers

pytestmark = [pytest.mark.long, needs_linux("sealed shared memory")]

KEYS = [f"key/{number}" for number in range(6)]
ACKNOWLEDGED, HITS, STOP = range(3)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Path]:
    with without_leftovers(tmp_path):
        yield tmp_path / "store"


def share(store: Path) -> shardkv.Store:
    return shardkv.open(store, shared=True, shards=4, timeout=60)


def is_cached(kv: shardkv.Store, key: str) -> bool:
    return internals_of(kv._wrapped).cached_row(key.encode()) is not None


def warm(kv: shardkv.Store, key: str) -> None:
    wait_for(lambda: kv.get_row(key) and is_cached(kv, key), "a get from shared memory")


def has_mapping() -> bool:
    """Return whether a client has mapped a table. Other tests leave nodes' writable mappings."""
    lines = Path("/proc/self/maps").read_text().splitlines()
    return any("shardkv-rows" in line and " r--s " in line for line in lines)


def write(kv: shardkv.Store, board: memoryview) -> None:
    filler = [Put(f"filler/{number}", "") for number in range(TRANSACTION_OPERATIONS_MAX)]
    for number in count(1):
        kv.txn([], [*(Put(key, str(number)) for key in KEYS), *([] if number % 25 else filler)])
        board[ACKNOWLEDGED] = number
        if board[STOP]:
            return


def read(kv: shardkv.Store, board: memoryview) -> None:
    """Check that each get sees every acknowledged transaction, and each that a get has seen."""
    assert not has_mapping(), "a forked child must connect before it can read"
    rng, seen = Random(1), 0
    while not board[STOP]:
        for key in rng.choices(KEYS, k=50):
            floor = max(seen, board[ACKNOWLEDGED])
            seen = int(kv.get(key, 0) if rng.random() < 0.8 else kv.get_many([key])[key] or 0)
            assert seen >= floor
        board[HITS] += is_cached(kv, KEYS[0])
        time.sleep(0.001)


def test_new_client_reads_from_memory_at_once(store: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_client, "OPEN_SECONDS", 60.0)  # The machine may be overloaded.
    with share(store) as kv:
        kv.put("key", "value")
        warm(kv, "key")
        with share(store) as new:
            assert is_cached(new, "key")


def test_paused_node_does_not_keep_a_client_from_opening(store: Path) -> None:
    with share(store) as kv:
        kv.put("key", "value")
        pid = NodeInfo.read(store).pid
        os.kill(pid, signal.SIGSTOP)
        try:
            new = share(store)
        finally:
            os.kill(pid, signal.SIGCONT)
        with new:
            assert new.get("key") == b"value"


def test_no_get_is_stale_while_nodes_and_readers_are_killed_or_paused(store: Path) -> None:
    board = memoryview(mmap.mmap(-1, 24)).cast("q")

    def wait_for_progress() -> None:
        writes, hits = board[ACKNOWLEDGED] + 15, board[HITS] + 15
        wait_for(lambda: board[ACKNOWLEDGED] > writes and board[HITS] > hits, "writes and hits")

    with share(store) as kv:
        warm(kv, KEYS[0])
        assert has_mapping()
        fork = multiprocessing.get_context("fork")
        writer, reader = workers = [fork.Process(target=f, args=(kv, board)) for f in (write, read)]
        try:
            writer.start()
            reader.start()
            wait_for_progress()
            kill_node(store)
            wait_for_progress()

            os.kill(reader.pid, signal.SIGSTOP)
            kill_node(store)
            writes = board[ACKNOWLEDGED] + 5
            wait_for(lambda: board[ACKNOWLEDGED] > writes, "writes on a new node")
            os.kill(reader.pid, signal.SIGCONT)
            wait_for_progress()

            board[STOP] = 1
            for worker in workers:
                worker.join(60)
            assert [worker.exitcode for worker in workers] == [0, 0]
        finally:
            for worker in workers:
                if worker.is_alive():
                    worker.kill()
    assert not has_mapping()


def test_a_plain_open_right_after_a_kill_is_not_followed_by_a_stale_get(store: Path) -> None:
    with share(store) as kv:
        kv.put("key", "old")
        warm(kv, "key")
        kill_node(store)
        with shardkv.open(store) as plain:
            plain.put("key", "new")
            assert not is_cached(kv, "key")
        assert kv.get("key") == b"new"


def test_a_paused_node_whose_directory_was_replaced_serves_no_get(store: Path) -> None:
    copy = store.with_name("copy")
    shardkv.open(store, shards=4).close()
    shutil.copytree(store, copy)
    with share(store) as old:
        old.put("key", "old")
        warm(old, "key")
        paused = NodeInfo.read(store).pid
        os.kill(paused, signal.SIGSTOP)
        store.rename(store.with_name("replaced"))
        copy.rename(store)
        with share(store) as new:
            new.put("key", "new")
            with suppress(shardkv.Unavailable):
                assert old.get("key", timeout=0.2) == b"new"
            os.kill(paused, signal.SIGKILL)
            assert old.get("key") == b"new"


def test_every_blocking_handle_reads_from_memory(store: Path, monkeypatch) -> None:
    with share(store) as kv, pickle.loads(pickle.dumps(kv)) as unpickled:
        kv.put("view/key", "1")
        kv.put("short", "x", ttl=0.2)
        wait_for(lambda: kv.get("short") is None, "the expiry")
        with kv.files.open("file", "wb") as file:
            file.write(b"contents")
        for _ in range(2):
            with pytest.raises(shardkv.IsAFile):
                kv.get("file")
            with pytest.raises(shardkv.IsAFile):
                kv.get_many(["view/key", "file"])

        for handle in (kv, unpickled):
            warm(handle, "view/key")
            view = handle.view("view/", "json")

            def reads_locally(handle=handle, view=view) -> bool:
                with monkeypatch.context() as patch, suppress(TypeError):
                    patch.setattr(CallingThread, "_read", None)  # A miss now raises `TypeError`.
                    patch.setattr(handle._calling_thread(), "_on_loop", None)
                    found = handle.get("view/key"), view["key"], view.get_many(iter(["key"]))
                    return found == (b"1", 1, {"key": 1})
                return False

            wait_for(reads_locally, "gets that send no request")


@pytest.mark.parametrize("lost", ["", "clients", "socket.rows"])
def test_open_client_reads_shared_memory_again_after_a_cleanup_job(store: Path, lost: str) -> None:
    with share(store) as kv:
        kv.put("key", "old")
        warm(kv, "key")
        pid, path = NodeInfo.read(store).pid, store / ".shardkv-shared" / lost
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
        wait_for(lambda: not is_running(pid), "the exit of the node")
        kv.put("key", "new")
        warm(kv, "key")
        assert kv.get("key") == b"new"


@pytest.mark.parametrize("mib", [200, 256, 400])
def test_store_works_under_a_memory_limit_or_names_it(store: Path, mib: int) -> None:
    program = "import shardkv, sys; shardkv.open(sys.argv[1], shared=True).put('key', 'value')"
    command = ["prlimit", f"--as={mib * 2**20}", sys.executable, "-c", program, store]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    if mib < 256:
        assert f"{mib} MiB of virtual memory (`ulimit -v`)" in ended.stderr
    else:
        assert ended.returncode == 0, ended.stderr
