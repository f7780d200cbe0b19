"""A read that bypasses `t` in a transaction function is logged, and no other read is."""

import asyncio
import contextvars
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import shardkv
from shardkv import aio
from shardkv.client.txn import unchecked_reads
from tests.support.one_node import in_virtual_time, one_node
from tests.support.shared_stores import without_leftovers

Warned = Callable[[], list[int]]

BOTH: list[Callable[[Any], Any]] = [
    lambda kv: kv.get("u/a"),
    lambda kv: kv.get("u/a", consistency="stale"),
    lambda kv: kv.get_row("u/a"),
    lambda kv: kv.get_many(["u/a", "u/b"]),
    lambda kv: kv.get_many(["u/a", "u/b"], consistency="spread"),
    lambda kv: kv.get_with_ttl("u/a"),
    lambda kv: kv.remaining("u/a"),
    lambda kv: kv.list_page("u/"),
    lambda kv: kv.count("u/"),
    lambda kv: kv.copies("u/a"),
    lambda kv: kv.snapshot(["u/a", "u/b"]),
    lambda kv: kv.snapshot(prefix="u/"),
    lambda kv: kv.view("u/").get("a"),
    lambda kv: kv.view("u/").get_many(["a"]),
    lambda kv: kv.view("u/").list_page(),
]
BLOCKING: list[Callable[[Any], Any]] = [
    *BOTH,
    lambda kv: list(kv.list("u/")),
    lambda kv: "u/a" in kv,
    lambda kv: "a" in kv.view("u/"),
    lambda kv: kv.view("u/")["a"],
    lambda kv: len(kv.view("u/")),
    lambda kv: bool(kv.view("u/")),
    lambda kv: list(kv.view("u/").keys()),
    lambda kv: list(kv.view("u/").values()),
    lambda kv: ("a", 1) in kv.view("u/").items(),
    lambda kv: list(kv.view("u/").scan()),
]
ASYNC: list[Callable[[Any], Any]] = [
    *BOTH,
    lambda kv: kv.view("u/").contains("a"),
    lambda kv: kv.view("u/").count(),
]


@pytest.fixture
def warned(caplog: pytest.LogCaptureFixture) -> Warned:
    """Return a function that gives this file's lines that were reported since its last call."""
    unchecked_reads._reported.clear()

    def take() -> list[int]:
        texts = [one.getMessage() for one in caplog.records if one.name == "shardkv.transactions"]
        caplog.clear()
        assert all(text.startswith(f"{__file__}:") for text in texts), texts
        return [int(re.findall(r":(\d+): ", text)[0]) for text in texts]

    return take


@pytest.fixture(scope="module", params=["memory", pytest.param("shared", marks=pytest.mark.slow)])
def kv(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[shardkv.Store]:
    directory, is_shared = tmp_path_factory.mktemp("unchecked"), request.param == "shared"
    path = directory / "store" if is_shared else ":memory:"
    with without_leftovers(directory), shardkv.open(path, shared=is_shared, shards=4) as store:
        store.put("u/a", "1")
        yield store


def line_of(function: Any, offset: int = 0) -> int:
    return int(function.__code__.co_firstlineno) + offset


def test_each_blocking_read_is_reported_once_at_its_line(kv: shardkv.Store, warned: Warned) -> None:
    for read in BLOCKING:
        read(kv)
        assert warned() == []
        for _ in range(2):
            kv.transact(lambda t, read=read: read(kv))
        assert warned() == [line_of(read)]


async def check_async_reads(kv: aio.Store, warned: Warned) -> None:
    await kv.put("u/a", "1")
    for read in ASYNC:

        async def function(t: aio.Transaction, read: Any = read) -> None:
            await read(kv)

        unchecked_reads._reported.clear()
        await read(kv)
        assert warned() == []
        await kv.transact(function)
        await kv.transact(function)
        assert warned() == [line_of(function, 1)], line_of(read)

    async def iterate(t: aio.Transaction) -> None:
        assert [row async for row in kv.list("u/")]
        assert [key async for key in kv.view("u/")]
        assert [value async for value in kv.view("u/").values()]

    await kv.transact(iterate)
    assert warned() == [line_of(iterate, offset) for offset in (1, 2, 3)]


@in_virtual_time
async def test_each_async_read_is_reported_once_at_its_line(warned: Warned) -> None:
    async with one_node(1, 2) as node:
        await check_async_reads(node.kv, warned)


def test_async_reads_of_an_embedded_store_are_reported(warned: Warned) -> None:
    async def main() -> None:
        async with aio.open(":memory:", shards=4) as kv:
            await check_async_reads(kv, warned)

    asyncio.run(main())


def test_fenced_failing_and_modify_functions_are_watched(kv: shardkv.Store, warned: Warned) -> None:
    def fenced(t: shardkv.Transaction) -> None:
        kv.get("u/a")

    def failing(t: shardkv.Transaction) -> None:
        raise LookupError(kv.get("u/a"))

    def modify(old: int) -> int:
        return kv.count("u/")

    with kv.lock("job") as held:
        held.transact(fenced)
    with pytest.raises(LookupError):
        kv.transact(failing)
    kv.view("m/").modify("a", modify, default=0)
    kv.get("u/a")
    assert warned() == [line_of(function, 1) for function in (fenced, failing, modify)]


def test_blocking_reads_that_are_not_mistakes_are_silent(kv: shardkv.Store, warned: Warned) -> None:
    view = kv.view("own/")

    def function(t: shardkv.Transaction) -> None:
        assert t["u/a"] and t.list("u/") and kv.view("u/").within(t).scan()
        other.get("u/a")
        with shardkv.unchecked_reads():
            kv.get("u/a")
        thread = threading.Thread(target=contextvars.copy_context().run, args=[lambda: "a" in kv])
        thread.start()
        thread.join()
        view.setdefault("a", 1)  # shardkv reads in order to write.
        view.delete("a")
        with kv.lock("inner"), kv.files.open("own/file", "wb") as file:
            file.write(b"x")
        kv.delete_prefix("own/")

    with shardkv.open(":memory:", shards=1) as other:
        kv.transact(function)
    assert warned() == []


def test_a_watch_continues_after_inner_blocks(kv: shardkv.Store, warned: Warned) -> None:
    def function(t: shardkv.Transaction) -> None:
        other.transact(lambda inner: kv.get("u/a"))
        with shardkv.unchecked_reads():
            kv.get("u/a")
        kv.get("u/a")

    with shardkv.open(":memory:", shards=1) as other:
        kv.transact(function)
    assert warned() == [line_of(function, 1), line_of(function, 4)]


@in_virtual_time
async def test_reads_in_tasks_that_the_function_awaits_are_reported(warned: Warned) -> None:
    async def helper() -> None:
        await kv.get("a")

    async def function(t: aio.Transaction) -> None:
        await asyncio.gather(kv.get("a"), kv.count("b"))
        await asyncio.wait_for(kv.view("u/").get("a"), 5)
        await asyncio.create_task(helper())

    async with one_node(1, 2) as node:
        kv = node.kv
        async with kv.lock("job") as held:
            await held.transact(function)
    assert warned() == [line_of(function, 1), line_of(function, 2), line_of(helper, 1)]


@in_virtual_time
async def test_async_reads_that_are_not_mistakes_are_silent(warned: Warned) -> None:
    tasks: list[asyncio.Task[None]] = []

    async def poll() -> None:
        for _ in range(100):
            await kv.get("a")
            await asyncio.sleep(1)

    async def function(t: aio.Transaction) -> None:
        tasks.append(asyncio.create_task(poll()))  # It outlives the function.
        await asyncio.gather(t["a"], t.get("b"), t.list("u/"), kv.view("u/").within(t).scan())
        with shardkv.unchecked_reads():
            await asyncio.gather(kv.get("a"), kv.get("b"))
        await kv.delete_many(["x", "y"])
        async with kv.lock("inner", ttl=5), kv.lease(5) as lease, kv.cache("c/") as cache:
            await lease.put("c/a", "1")
            await cache.get("c/a")
            async with kv.files.open("file", "wb") as file:
                await file.write(b"x" * 1_500_000)
            await asyncio.sleep(6)

    async with one_node(1, 2) as node:
        kv = node.kv
        tasks.append(asyncio.create_task(poll()))
        await kv.transact(function, timeout=60)
        await asyncio.gather(*tasks)
    assert warned() == []


@pytest.mark.slow
def test_the_warning_is_printed_and_does_not_raise_under_w_error() -> None:
    program = (
        "import shardkv\n"
        "with shardkv.open(':memory:', shards=1) as kv:\n"
        "    kv.transact(lambda t: t.put('n', str(kv.count())))\n"
        "    print(kv.get('n'))\n"
    )
    command = [sys.executable, "-W", "error", "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout == "b'0'\n"
    assert done.stderr.startswith("<string>:3: unchecked read")
    assert all(form in done.stderr for form in ("t[key]", "t.list(", "view.within(t)"))
