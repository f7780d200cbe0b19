"""The garbage collector may end any object of a client, on any thread.

Automatic collection is off, so each test chooses the thread that runs the finalizers.
"""

import asyncio
import gc
import io
import os
import secrets
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import shardkv
from raft.disk.worker import Worker
from shardkv.client.blocking import ROWS_PER_FETCH
from shardkv.protocol.files import CHUNK_BYTES
from tests.support import private_cluster
from tests.support.processes import processes_naming, wait_for

cluster = private_cluster.cluster

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore:a file opened for writing was never closed"),
]

THREADS = ("loop", "storage", "user")
TTL = 3600  # Nothing expires during a test.
HasEnded = Callable[[], bool]


@pytest.fixture(autouse=True, scope="module")
def manual_collection() -> Iterator[None]:
    gc.collect()
    gc.freeze()  # Scanning pytest's heap would take most of the time.
    gc.disable()
    yield
    gc.enable()
    gc.unfreeze()


class World:
    """Opens stores of one kind, and runs functions on the threads of the latest one."""

    def __init__(self, opener: Callable[[], shardkv.Store]) -> None:
        self._opener = opener
        self.name = f"collected/{secrets.token_hex(8)}"
        self.workers: list[Worker] = []
        self.runners: list[Any] = []

    def open(self) -> shardkv.Store:
        kv = self._opener()
        self.runners.append(kv._running)
        kv.put(f"{self.name}/key", "value")
        return kv

    def drop_on(self, thread: str, references: list[Any]) -> None:
        """Clear the list and collect garbage on a thread."""
        loop, done = self.runners[-1]._thread.loop, threading.Event()

        def drop() -> None:
            references.clear()
            gc.collect()
            done.set()

        if thread == "user":
            drop()
        elif thread == "loop":
            loop.call_soon_threadsafe(drop)
        else:
            loop.call_soon_threadsafe(self.workers[-1].submit, drop, lambda _: None)
        wait_for(done.is_set, "the end of the finalizers")


@pytest.fixture(params=["embedded", "cluster"])
def world(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[World]:
    if request.param == "embedded":
        world = World(partial(shardkv.open, tmp_path / "store", shards=2))
    else:
        world = World(partial(shardkv.connect, request.getfixturevalue("cluster").endpoints))
    submit, unrelated = Worker.submit, Worker("another store")

    def recording(worker: Worker, *job: Any) -> None:
        world.workers.append(worker)  # The last one has synced the latest write.
        submit(worker, *job)

    world.workers.append(unrelated)
    monkeypatch.setattr(Worker, "submit", recording)
    yield world
    unrelated.stop()
    for runner in world.runners:
        runner.close()


# Each resource yields a function that tells whether it has ended, without keeping it alive.


@contextmanager
def lock(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    with kv.lock(name, ttl=TTL):
        yield lambda: kv.holder(name) is None


@contextmanager
def lock_released_early(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    held = kv.lock(name, ttl=TTL).__enter__()
    try:
        yield lambda: kv.holder(name) is None
    finally:
        assert held.release() is True


@contextmanager
def lease(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    with kv.lease(TTL) as keys:
        keys.put(name, "alive")
        yield lambda: name not in kv


def has_stopped(watch: Any) -> HasEnded:
    tasks = [*watch._feed._tasks]
    return lambda: all(task.done() for task in tasks)


@contextmanager
def watch(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    with kv.watch(name) as changes:
        yield has_stopped(changes._watch)


@contextmanager
def unclosed_watch(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    changes = kv.watch(name)
    yield has_stopped(changes._watch)


@contextmanager
def cache(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    with kv.cache(name) as values:
        yield values._wrapped._watch_task.done


@contextmanager
def unclosed_cache(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    values = kv.cache(name)
    yield values._wrapped._watch_task.done


@contextmanager
def writer(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    with kv.files.open(name, "wb") as file:
        file.write(bytes(CHUNK_BYTES))
        yield file._file._renewing.done


@contextmanager
def text_writer(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    reported = pytest.raises(shardkv.FileNotWritten, match="GeneratorExit")
    with reported, io.TextIOWrapper(kv.files.open(name, "wb"), "utf-8") as text:
        text.write("half")
        yield partial(getattr, text.buffer._file, "_closed")


@contextmanager
def reader(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    kv.files.open(f"{name}/file", "wb").close()
    with kv.files.open(f"{name}/file") as file:
        yield partial(getattr, file.raw._file, "_closed")


@contextmanager
def iterator(kv: shardkv.Store, name: str) -> Iterator[HasEnded]:
    kv.put_many({f"{name}/{number}": "" for number in range(ROWS_PER_FETCH + 1)})
    with closing(kv.list(name)) as rows:
        next(rows)
        yield lambda: rows.gi_frame is None


RESOURCES = [
    lock,
    lease,
    watch,
    unclosed_cache,
    text_writer,
    lock_released_early,
    unclosed_watch,
    cache,
    writer,
    reader,
    iterator,
]


class Finalizer:
    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def __del__(self) -> None:
        self._function()


def in_cycle(*objects: object) -> object:
    cycle = [*objects]
    cycle.append(cycle)
    return cycle


ENDINGS: dict[str, Callable[[Any], object]] = {
    "generator": lambda generator: generator,
    "generator in a cycle": in_cycle,
    "__del__": lambda generator: Finalizer(generator.close),
    "__del__ in a cycle": lambda generator: in_cycle(Finalizer(generator.close)),
}


@pytest.mark.parametrize("resource", RESOURCES)
def test_collected_resource_ends_and_publishes_nothing(world: World, resource: Any) -> None:
    kv = world.open()
    for thread in THREADS:
        for ending, wrap in ENDINGS.items():
            generator = resource(kv, world.name).gen
            has_ended, references = next(generator), [wrap(generator)]
            del generator
            assert not has_ended()

            world.drop_on(thread, references)

            wait_for(has_ended, f"the end by a {ending} on the {thread} thread")
            assert world.name not in kv


@pytest.mark.parametrize("thread", THREADS)
@pytest.mark.parametrize("closes", [False, True])
def test_collected_store_releases_its_lock_and_lease_and_is_closed(
    world: World, thread: str, closes: bool
) -> None:
    def work() -> Iterator[None]:
        kv = world.open()
        assert kv.holder(world.name) is None and world.name not in kv
        try:
            with kv.lock(world.name, ttl=TTL), kv.lease(TTL) as keys:
                keys.put(world.name, "alive")
                yield
        finally:
            if closes:
                kv.close()

    def is_released() -> bool:
        gc.collect()
        return world.runners[-1].is_released

    for wrap in ENDINGS.values():
        generator = work()
        next(generator)
        references = [wrap(generator)]
        del generator
        world.drop_on(thread, references)
        wait_for(is_released, "the end of the store")
    assert world.open().holder(world.name) is None


@pytest.mark.parametrize("thread", THREADS)
def test_write_from_a_finalizer_works_or_is_refused_without_effect(
    world: World, thread: str
) -> None:
    kv, was_written = world.open(), {}

    def attempt(write: Callable[[str], object], key: str) -> None:
        try:
            write(key)
        except shardkv.InvalidArgument:
            assert thread != "user"
            was_written[key] = False
        else:
            was_written[key] = True

    writes = {
        "put": lambda key: kv.put(key, "1"),
        "add": kv.add,
        "put_many": lambda key: kv.put_many({key: "1"}),
        "transact": lambda key: kv.transact(lambda t: t.__setitem__(key, "1")),
        "file": lambda key: kv.files.open(key, "wb").close(),
    }
    calls = [partial(attempt, write, world.name + name) for name, write in writes.items()]
    world.drop_on(thread, [in_cycle(*map(Finalizer, calls))])

    assert was_written == {world.name + name: world.name + name in kv for name in writes}


def test_finalizer_can_use_a_store_that_is_collected_with_it(world: World) -> None:
    world.drop_on("user", [in_cycle(Finalizer(partial(world.open().put, world.name, "last")))])

    assert world.runners[0].is_closed
    assert world.open().get(world.name) == b"last"


def test_wrapper_that_is_finalized_before_its_file_does_not_publish_it(world: World) -> None:
    kv = world.open()
    text = io.TextIOWrapper.__new__(io.TextIOWrapper)  # The older object is finalized first.
    text.__init__(kv.files.open(world.name, "wb"), "utf-8")
    text.write("half")
    references = [in_cycle(text)]
    del text

    world.drop_on("user", references)

    assert world.name not in kv


def enter_and_leave(manager: Any) -> None:
    with manager:
        pass


DERIVED: dict[str, tuple[Callable[..., Any], Callable[[Any], object]]] = {
    "view": (lambda kv, name: kv.view(f"{name}/"), len),
    "lock": (lambda kv, name: kv.lock(name), enter_and_leave),
    "lease": (lambda kv, name: kv.lease(), enter_and_leave),
    "watch": (lambda kv, name: kv.watch(name, existing=True), next),
    "cache": (lambda kv, name: kv.cache("collected/"), lambda cache: cache.get("collected/")),
    "file": (lambda kv, name: kv.files.open(name, "wb"), enter_and_leave),
    "iterator": (lambda kv, name: kv.list(name), next),
}


@pytest.mark.parametrize("kind", DERIVED)
def test_store_stays_open_exactly_as_long_as_an_object_from_it(world: World, kind: str) -> None:
    create, use = DERIVED[kind]
    derived = create(world.open(), world.name)
    gc.collect()
    use(derived)
    assert not world.runners[0].is_closed

    del derived

    wait_for(lambda: gc.collect() >= 0 and world.runners[0].is_released, "the end of the store")


@pytest.mark.parametrize("world", ["embedded"], indirect=True)
@pytest.mark.parametrize("thread", THREADS)
def test_directory_can_be_opened_right_after_the_drop(world: World, thread: str) -> None:
    world.drop_on(thread, [world.open()])
    in_cycle(world.open())
    generator = lock(world.open(), world.name).gen
    next(generator)
    in_cycle(generator)
    del generator

    kv = world.open()

    with pytest.raises(shardkv.StoreInUse):
        world.open()
    assert kv.holder(world.name) is None


def test_dropped_shared_store_lets_its_node_exit(tmp_path: Path) -> None:
    in_cycle(shardkv.open(tmp_path))
    in_cycle(shardkv.open(tmp_path, shared=True))
    shardkv.open(tmp_path).put("key", "value")

    assert shardkv.open(tmp_path, shared=True).get("key") == b"value"

    wait_for(lambda: not processes_naming(tmp_path), "the exit of the node")


FORKS = """
import gc, os, sys, shardkv

kv = getattr(shardkv, sys.argv[1])(sys.argv[2])
kv.put("collected/fork", "before")
if os.fork() == 0:
    running = kv._running
    del kv
    gc.collect()
    os._exit(running.is_closed)
assert os.wait()[1] == 0
kv.put("collected/fork", "after")
"""


def test_store_that_a_forked_child_drops_stays_open(cluster: Any, tmp_path: Path) -> None:
    for call in (("open", os.fspath(tmp_path)), ("connect", cluster.endpoints[0])):
        command = [sys.executable, "-Wignore::DeprecationWarning", "-c", FORKS, *call]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, done.stderr) == (0, "")


IN_GEVENT = """
from gevent import get_hub, monkey
monkey.patch_all()
import sys, shardkv

def work():
    with kv.lock("collected/gevent", ttl=3600):
        yield

kv = shardkv.connect(sys.argv[1])
for call_soon in (get_hub().loop.run_callback, kv._running._thread.loop.call_soon_threadsafe):
    references = [work()]
    next(references[0])
    call_soon(references.clear)
    while kv.holder("collected/gevent"):
        pass
"""


def test_lock_is_released_from_the_hub_and_the_native_thread_of_gevent(cluster: Any) -> None:
    command = [sys.executable, "-c", IN_GEVENT, cluster.endpoints[0]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_abandoned_async_generator_releases_its_lock_and_lease(tmp_path: Path) -> None:
    async def work(kv: shardkv.aio.Store) -> AsyncIterator[None]:
        async with kv.lock("lock", ttl=TTL), kv.lease(TTL) as keys:
            await keys.put("key", "alive")
            async with kv.files.open("file", "wb") as file:
                await file.write("half")
                yield

    async def main() -> None:
        async with shardkv.aio.open(tmp_path) as kv:
            generator = work(kv)
            await anext(generator)
            in_cycle(generator)
            del generator
            await asyncio.to_thread(gc.collect)
            async with kv.lock("lock", wait=30):
                assert await kv.get("key") is None and await kv.get("file") is None

    asyncio.run(main())
