"""Tests for pickled handles, `wait_until_closed`, and the programs that host a shared store."""

import asyncio
import copy
import json
import multiprocessing
import os
import pickle
import shutil
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import shardkv
from shardkv.client import dropped_stores
from shardkv.client.loop_thread import unreleased_stores
from shardkv.datadir.shared_files import DIRECTORY, NodeInfo
from shardkv.embedded.shared import launcher
from tests.support.processes import ROOT, run, wait_for
from tests.support.shared_stores import kill_node, nodes_under, without_leftovers

pytestmark = pytest.mark.long

TIMEOUT = 60


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Path]:
    with without_leftovers(tmp_path):
        yield tmp_path / "store"


@pytest.fixture(scope="module")
def kv(tmp_path_factory: pytest.TempPathFactory) -> Iterator[shardkv.Store]:
    directory = tmp_path_factory.mktemp("handles")
    with without_leftovers(directory), share(directory / "store") as handle:
        yield handle


def share(store: Path) -> shardkv.Store:
    return shardkv.open(store, shared=True, shards=4, timeout=TIMEOUT)


def unpickled(value):
    return pickle.loads(pickle.dumps(value))


def sockets_in(store: Path) -> list[Path]:
    return [path for path in store.rglob("*") if path.is_socket()]


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_handle_and_its_views_can_be_passed_to_a_pool(method: str, kv: shardkv.Store) -> None:
    view = kv.view(f"{method}/")
    unpickled(kv).get("key")  # A forked worker must not take this idle client.

    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
        counts = list(pool.map(kv.add, [method] * 20))
        pool.submit(view.put, "ada", {"age": 36}).result()

    assert counts == list(range(1, 21))
    assert view["ada"] == {"age": 36}


def test_consecutive_handles_reuse_one_client(kv, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each new client would take one of the shard's sessions."""
    monkeypatch.setattr(dropped_stores, "IDLE_SECONDS", TIMEOUT)
    clients, threads = set(), threading.active_count()

    for count in range(1, 51):
        handle = unpickled(kv)
        assert handle.add("reused") == count
        clients.add(handle._running)
        del handle

    assert len(clients) == 1
    assert threading.active_count() <= threads
    unpickled(kv).close()
    assert clients.isdisjoint(unreleased_stores())


def test_unpickled_handles_are_independent(kv: shardkv.Store) -> None:
    unpickled(kv).put("key", "value")
    first, second = unpickled(kv), unpickled(unpickled(kv))
    assert first.get("key") == second.get("key") == b"value"

    first.close()

    with second:
        assert second.get("key") == kv.get("key") == b"value"
    with pytest.raises(shardkv.Closed):
        first.get("key")


@pytest.mark.parametrize("codec", ["json", "msgpack", "text", json, pickle])
def test_a_pickled_view_keeps_its_prefix_codec_and_ttl(codec, kv: shardkv.Store) -> None:
    view = kv.view("view/", codec, ttl=1000)

    unpickled(view)["key"] = "value"

    assert repr(unpickled(view)) == repr(view)
    assert view["key"] == "value"
    assert 0 < kv.remaining("view/key") <= 1000


def test_other_handles_refuse_to_be_pickled() -> None:
    async def scenario() -> None:
        async with shardkv.aio.open(":memory:") as client:
            assert copy.copy(client) is copy.deepcopy(client) is client
            with pytest.raises(TypeError, match="belongs to its event loop"):
                pickle.dumps(client)

    run(scenario())
    with shardkv.connect("127.0.0.1:1", user="web", password="hunter2", lazy=True) as cluster:
        for handle in (cluster, cluster.view("a/")):
            with pytest.raises(TypeError, match=r"shardkv\.connect in each process") as raised:
                pickle.dumps(handle)
            assert "hunter2" not in str(raised.value)


def test_an_unpickled_handle_creates_no_store_and_follows_a_new_one(store: Path) -> None:
    with share(store) as kv:
        saved = pickle.dumps(kv)
        assert pickle.loads(saved).add("n") == 1
    shardkv.wait_until_closed(store)  # The idle client closes by itself.
    shutil.rmtree(store)

    with pickle.loads(saved) as handle:
        with pytest.raises(shardkv.ConfigError, match="contains no store"):
            handle.get("n")
        assert not store.exists()
        with share(store):
            assert handle.add("n") == 1


def test_a_replaced_directory_does_not_match_its_idle_clients(store: Path) -> None:
    store.mkdir()
    before = dropped_stores.IdleClients.of(store, TIMEOUT)
    assert dropped_stores.IdleClients.of(store, TIMEOUT) == before

    store.rename(store.with_name("old"))
    store.mkdir()

    assert dropped_stores.IdleClients.of(store, TIMEOUT) != before


def test_a_store_can_be_copied_once_it_is_closed(store: Path) -> None:
    with share(store) as kv:
        kv.put("key", "value")
        pid = NodeInfo.read(store).pid
        with pytest.raises(shardkv.StoreInUse, match=r"after 0\.1 s, it still has clients"):
            shardkv.wait_until_closed(store, timeout=0.1)
        assert kv.get("key") == b"value" and nodes_under(store) == [pid]

    shardkv.wait_until_closed(store)

    assert "the store is closed" in (store / DIRECTORY / "node.log").read_text()
    with shardkv.open(shutil.copytree(store, store.with_name("copy"))) as copied:
        assert copied.get("key") == b"value"


def test_waiting_removes_the_sockets_of_a_killed_node(store: Path) -> None:
    share(store).close()
    kill_node(store)
    assert sockets_in(store)

    shardkv.wait_until_closed(store)

    assert not sockets_in(store)


@pytest.mark.parametrize("shared", [True, False])
def test_waiting_does_not_block_the_event_loop(shared: bool, store: Path) -> None:
    async def scenario() -> None:
        async with shardkv.aio.open(store, shared=shared, shards=4) as kv:
            with pytest.raises(shardkv.StoreInUse, match=f"clients|process {os.getpid()} still"):
                await shardkv.aio.wait_until_closed(store, timeout=0.05)
            waiting = asyncio.create_task(shardkv.aio.wait_until_closed(store))
            await kv.put("key", "value")
            assert not waiting.done()
        await waiting

    run(scenario())

    assert not sockets_in(store)
    wait_for(lambda: not nodes_under(store), "the end of the process")


def test_waiting_rejects_bad_arguments_and_creates_nothing(store: Path) -> None:
    with pytest.raises(shardkv.InvalidArgument, match="is not a directory"):
        shardkv.wait_until_closed(store)
    with pytest.raises(shardkv.InvalidArgument, match="in-memory"):
        shardkv.wait_until_closed(":memory:")
    with pytest.raises(shardkv.InvalidArgument, match="timeout"):
        shardkv.wait_until_closed(store.parent, timeout="soon")
    shardkv.wait_until_closed(store.parent, timeout=0)

    assert not list(store.parent.iterdir())


def test_waiting_rejects_the_parent_of_a_store(store: Path) -> None:
    """A success would tell the caller that the open store below it can be copied."""
    with shardkv.open(store, shards=4), pytest.raises(shardkv.InvalidArgument, match="no store"):
        shardkv.wait_until_closed(store.parent)
    (store / "node.yaml").unlink()

    shardkv.wait_until_closed(store)  # Restoring a damaged store starts with this call.


def test_waiting_deletes_nothing_but_sockets(store: Path) -> None:
    shared_files = store / DIRECTORY
    (shared_files / "clients").mkdir(parents=True)
    (shared_files / "socket.txt").write_text("notes")

    shardkv.wait_until_closed(store)

    assert (shared_files / "socket.txt").read_text() == "notes"


def test_a_node_starts_after_the_working_directory_was_deleted(store: Path, monkeypatch) -> None:
    (working := store.with_name("working")).mkdir()
    monkeypatch.chdir(working)
    monkeypatch.setattr(sys, "path", ["", *sys.path])
    working.rmdir()

    with share(store) as kv:
        assert kv.add("n") == 1
    with pytest.raises(shardkv.InvalidArgument, match="working directory was deleted"):
        shardkv.open("./relative")


def test_the_node_prefers_pythonpath_but_not_the_scripts_directory(monkeypatch) -> None:
    standard = str(Path(os.__file__).parent)
    monkeypatch.setenv("PYTHONPATH", "/libraries/")
    monkeypatch.setattr(sys, "path", ["/script", "/libraries", standard, "/site-packages"])

    found = launcher._import_path()

    assert found == [standard, "/libraries", str(ROOT), "/site-packages", "/script"]


def test_a_frozen_program_is_told_why_it_cannot_start_a_node(store: Path, monkeypatch) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)

    with pytest.raises(shardkv.InvalidArgument, match=r"frozen.*without shared=True"):
        share(store)

    with shardkv.open(store, shards=4) as kv:
        assert kv.add("n") == 1


@pytest.mark.parametrize(
    ("has_threads", "worker", "master", "processes", "outcome"),
    [
        (1, 0, 7, 2, "works"),
        (0, 0, 7, 1, "refuses"),
        (0, 0, 0, 2, "refuses"),
        (0, 1, 7, 2, "warns"),
        (0, 0, 0, 1, "warns"),
    ],
)
def test_uwsgi_needs_threads(
    has_threads, worker, master, processes, outcome, monkeypatch, caplog
) -> None:
    uwsgi = SimpleNamespace(
        has_threads=has_threads,
        worker_id=lambda: worker,
        masterpid=lambda: master,
        numproc=processes,
    )
    monkeypatch.setitem(sys.modules, "uwsgi", uwsgi)

    if outcome == "refuses":
        with pytest.raises(shardkv.InvalidArgument, match="--enable-threads"):
            shardkv.open(":memory:")
    else:
        shardkv.open(":memory:").close()

    assert ("--enable-threads" in caplog.text) == (outcome == "warns")
