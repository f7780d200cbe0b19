"""Tests for the gets and writes of an embedded store that bypass its transport.

Races are forced with trace functions, which run one side between any two lines of the other.
"""

import _thread
import asyncio
import gc
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raft.errors
import shardkv
from labrpc.inproc import InprocTransport
from raft.disk.leveldb_writers import SyncedWriter
from shardkv import aio
from shardkv.client import loop_thread
from shardkv.client.engine import leader_link
from shardkv.client.loop_thread import LoopResult
from shardkv.common.types import Code
from shardkv.embedded.reads import EmbeddedReads
from shardkv.embedded.shared.calls import GETS_PER_YIELD
from shardkv.embedded.single_node import GROUP
from shardkv.node.assembly import GroupServices
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import BatchWrite, Finish, Op, OpenSession, Prepare, TransactionId
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.kv import KV
from shardkv.store.async_store import AsyncStore
from tests.support.interleaving import count_lines, interleave, line_tracer
from tests.support.processes import wait_for
from tests.support.thread_handoffs import hand_offs


@pytest.fixture(params=["disk", "memory"])
def kv(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[shardkv.Store]:
    with shardkv.open(tmp_path if request.param == "disk" else ":memory:", shards=2) as store:
        store.put("k", "old")
        yield store


@pytest.fixture
def on_disk(tmp_path: Path) -> Iterator[shardkv.Store]:
    """A store whose key `k` is in a table, so that a get enters LevelDB."""
    with shardkv.open(tmp_path, shards=1) as store:
        store.put("k", "old")
        store.compact()
        yield store


def reads_of(kv: shardkv.Store) -> EmbeddedReads:
    return kv._wrapped._reads


def call_on_loop(kv: shardkv.Store, function: Callable[[], object]) -> None:
    async def call() -> None:
        function()

    kv._on_loop(call)


def outcome_of(call: Callable[[], object]) -> object:
    try:
        return call()
    except shardkv.ShardKVError as error:
        return type(error), str(error)


@contextmanager
def stalled_fsync() -> Iterator[threading.Event]:
    """Stall synced writes until the block ends. Yield an event that is set when one has begun."""
    begun, may_finish, write = threading.Event(), threading.Event(), SyncedWriter.write_batch

    def stalled(*arguments: Any) -> None:
        begun.set()
        may_finish.wait()
        write(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SyncedWriter, "write_batch", stalled)
        try:
            yield begun
        finally:
            may_finish.set()


# Gets


def test_every_kind_of_get_stays_on_the_calling_thread(kv: shardkv.Store) -> None:
    view = kv.view("v/")
    view["a"] = [1]

    def gets() -> None:
        assert kv.get("k") == kv.get(b"k", consistency="linearizable", timeout=1) == b"old"
        assert kv.get("absent", 7) == kv.get("absent", default=7) == 7
        assert (kv.get_row("k"), kv.get_row("absent")) == ((b"old", 1), (None, 0))
        assert "k" in kv and "absent" not in kv
        assert view["a"] == [1] and "a" in view and view.get("b", 7) == 7

    assert hand_offs(gets) == 0
    kv.compact()
    assert hand_offs(gets) == 0


def test_a_get_in_a_session_updates_the_session(kv: shardkv.Store) -> None:
    session = kv.session()

    assert kv.get("k", session=session) == b"old"
    assert str(session) != str(kv.session())


@pytest.mark.long
@pytest.mark.parametrize("write", ["batch", "txn"])
def test_no_step_of_an_atomic_write_shows_a_part_of_it(kv: shardkv.Store, write: str) -> None:
    """A reader looks at both keys before every line that the loop's thread runs."""
    keys = [b"{a}1", b"{a}2"] if write == "batch" else [b"{a}1", b"{b}2"]
    assert len(set(kv.shards_of(keys))) == (1 if write == "batch" else 2)
    kv.put_many(dict.fromkeys(keys, "old"))
    reads, seen = reads_of(kv), []
    puts = [shardkv.Put(key, "new") for key in keys]

    def look() -> None:
        seen.append([(row := reads.read(key)) and row.value for key in keys])
        reads.served.clear()  # Sampling these gets would run more lines, and so cause more gets.

    call_on_loop(kv, partial(sys.settrace, line_tracer(look)))
    # Tracing makes the write take seconds on a busy machine.
    kv.batch(puts, timeout=100) if write == "batch" else kv.txn([], puts, timeout=100)
    acknowledged = [kv.get(key) for key in keys]
    call_on_loop(kv, partial(sys.settrace, None))

    states = [state for state, _ in groupby(seen) if state != [None, None]]
    assert [state for state, _ in groupby(states)] == [[b"old"] * 2, [b"new"] * 2]
    assert acknowledged == [b"new"] * 2


@pytest.mark.long
def test_a_write_and_a_compaction_may_run_at_any_step_of_a_get(on_disk: shardkv.Store) -> None:
    kv = on_disk

    def overwrite(value: bytes) -> None:
        kv.put("k", value)
        kv.compact()

    get, old, outcomes = partial(kv.get, "k"), b"old", set()
    for step in range(count_lines(get)):
        new = b"%d" % step
        outcomes.add([old, new].index(interleave(get, step, partial(overwrite, new))))
        old = kv.get("k")
        assert old == new
    assert outcomes == {0, 1}


def test_a_write_is_invisible_until_it_is_durable(on_disk: shardkv.Store) -> None:
    with ThreadPoolExecutor(1) as thread, stalled_fsync() as begun:
        put = thread.submit(on_disk.put, "k", "new")
        begun.wait()
        assert on_disk.get("k") == b"old"
        assert not put.done()

    assert on_disk.get_row("k") == (b"new", put.result())


@pytest.mark.long
def test_no_get_is_served_until_the_log_is_replayed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A store that was just opened has applied all that it knows to be committed, but not more."""
    with shardkv.open(tmp_path, shards=1) as kv:
        kv.put("k", "old")
        kv.compact()
        kv.put("k", "new")
    start, seen = GroupServices.start, []

    async def start_and_read(assembly: GroupServices, gid: int, **options: bool) -> None:
        await start(assembly, gid, **options)
        if gid == GROUP:
            disk, sampler = assembly.host._data_disk, assembly.service.sampler
            reads = EmbeddedReads(assembly.groups[gid].server, disk, sampler)
            reads.close()
            sys.settrace(line_tracer(lambda: seen.append((row := reads.read(b"k")) and row.value)))

    monkeypatch.setattr(GroupServices, "start", start_and_read)
    with shardkv.open(tmp_path) as kv:
        call_on_loop(kv, partial(sys.settrace, None))

    assert set(seen) == {None, b"new"}


@pytest.mark.parametrize("committed", [True, False])
def test_a_get_waits_for_a_prepared_transaction(kv: shardkv.Store, committed: bool) -> None:
    server = reads_of(kv).server
    shard = server.routing(b"k")

    def apply(command: Any) -> Any:
        answer = kv._on_loop(server.rsm.submit, encode(command))
        assert answer.code is Code.OK
        return answer

    session = apply(OpenSession(shard)).session
    id_ = TransactionId(1 - shard, session, 2)
    apply(Prepare(shard, session, 1, 1, id_, 1, (), (BatchWrite(Op.PUT, b"k", b"new"),)))

    def reports_lock(call: Callable[..., object], *arguments: str) -> bool:
        """On a slow machine, the timeout can also expire while an attempt is in flight."""
        with pytest.raises((shardkv.Unavailable, shardkv.OutcomeUnknown)) as raised:
            call(*arguments, timeout=0.02)
        error = raised.value
        return isinstance(error, shardkv.Unavailable) and "has locked the key" in str(error)

    wait_for(partial(reports_lock, kv.get, "k"), "a get that reports the lock")
    wait_for(partial(reports_lock, kv.put, "k", "other"), "a put that reports the lock")
    assert hand_offs(lambda: kv.get("{k}unlocked")) == 0
    apply(Finish(shard, id_, committed))
    assert kv.get("k") == (b"new" if committed else b"old")


def test_a_key_is_gone_once_it_has_expired(kv: shardkv.Store) -> None:
    with kv.watch(key="k") as changes:
        kv.put("k", "brief", ttl=0.001)
        next(change for change in changes if change.value is None)

    assert hand_offs(lambda: kv.get("k")) == 0
    assert kv.get("k") is None and "k" not in kv


def test_results_and_errors_are_those_of_the_ordinary_path(kv: shardkv.Store) -> None:
    with kv.files.open("file", "wb") as file:
        file.write(bytes(600_000))
    kv.put("large", os.urandom(200_000))
    kv.put("empty", "")
    kv.compact()
    clerk = kv._wrapped
    chunk, _ = next(iter(reads_of(kv).server.replica.store.range(b"", b"\xff" * 8)))
    keys = ["k", "file", "large", "empty", "absent", HIDDEN + chunk, "", "x" * 4097, 7, "\ud800"]
    options = [{}, {"max_age": 1}, {"session": "x"}]
    options += [{"timeout": seconds} for seconds in (5, 0, -1, float("nan"), "1")]
    options += [{"consistency": level} for level in ("stale", "spread", "one", "other")]

    for key, more in [*((key, {}) for key in keys), *(("k", more) for more in options)]:
        expected = outcome_of(partial(kv._on_loop, AsyncStore.get_row, clerk, key, **more))
        assert outcome_of(partial(kv.get_row, key, **more)) == expected
        assert outcome_of(partial(kv._on_loop, clerk.get_row, key, **more)) == expected
    assert "file" in kv


def test_hot_counts_puts_and_gets_that_had_no_frame(kv: shardkv.Store) -> None:
    for _ in range(10):
        kv.get("read")
        kv.put("k", "")

    report = kv.hot()

    assert [(key, round(rate)) for key, rate in report.read_keys] == [(b"read", 1)]
    assert [(key, round(rate)) for key, rate in report.written_keys] == [(b"k", 1)]


def test_served_keys_are_not_retained(kv: shardkv.Store) -> None:
    reads = reads_of(kv)
    for _ in range(2):
        kv.get("k")
        kv._on_loop(asyncio.sleep, 0.11)  # The loop runs its timers in order.
        assert reads.served == []


def test_an_asyncio_get_needs_no_frame_but_yields(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with aio.open(":memory:") as kv:
            put = asyncio.create_task(kv.put("k", "v"))
            for _ in range(10_000):
                if await kv.get("k") is not None:
                    break
            else:
                pytest.fail("polling starved the store")
            await put
            monkeypatch.setattr(kv._operations, "run", None)
            assert await kv.get_row("k") == (b"v", 1)
            monkeypatch.undo()
        with pytest.raises(shardkv.Closed):
            await kv.get("k")

    asyncio.run(main())


def test_a_get_yields_the_gil_only_while_another_call_is_in_flight(
    on_disk: shardkv.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without this, a thread that polls a key makes each call of another thread take 10 ms."""
    yields = []
    monkeypatch.setattr(loop_thread, "time", SimpleNamespace(sleep=yields.append))

    def count_yields() -> int:
        yields.clear()
        for _ in range(10 * GETS_PER_YIELD):
            on_disk.get("k")
        return len(yields)

    def wait_beside_gets(_: LoopResult[None]) -> None:
        monkeypatch.setattr(LoopResult, "result", result)
        assert 5 <= count_yields() <= 10

    assert count_yields() == 0
    result = LoopResult.result
    monkeypatch.setattr(LoopResult, "result", wait_beside_gets)
    on_disk._on_loop(asyncio.sleep, 0)
    assert yields and count_yields() == 0


# Closing, interrupts and failures


@pytest.mark.long
def test_a_signal_handler_may_close_the_store_at_any_step_of_a_get(tmp_path: Path) -> None:
    """The close must not wait for the get that it has interrupted."""
    with shardkv.open(tmp_path, shards=1) as kv:
        kv.put("k", "old")
        kv.compact()
        steps = count_lines(partial(kv.get, "k"))
    outcomes = set()
    for step in range(steps):
        with shardkv.open(tmp_path) as kv:
            kv.get("k")
            outcomes.add(outcome_of(partial(interleave, partial(kv.get, "k"), step, kv.close)))

    assert outcomes == {b"old", (shardkv.Closed, str(shardkv.Closed()))}


@pytest.mark.long
@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError, RuntimeError])
def test_an_interrupt_at_any_step_of_a_get_propagates_and_leaks_nothing(
    on_disk: shardkv.Store, error: type[BaseException]
) -> None:
    def interrupt() -> None:
        raise error

    get, tracebacks = partial(on_disk.get, "k"), []
    for step in range(count_lines(get)):
        with pytest.raises(error) as raised:
            interleave(get, step, interrupt)
        tracebacks.append(raised)
        assert get() == b"old"
    on_disk.close()  # This would hang if a stack frame in `tracebacks` still counted as a reader.


def test_a_signal_that_did_not_wake_the_caller_still_interrupts_it(on_disk: shardkv.Store) -> None:
    """That happens to a signal that arrives after a thread has released the GIL, and before it
    sleeps. `interrupt_main` has the same effect at any time."""
    finished = []

    async def long_call() -> None:
        await asyncio.sleep(0.02)
        _thread.interrupt_main()
        await asyncio.sleep(10)
        finished.append(True)

    with pytest.raises(KeyboardInterrupt):
        on_disk._on_loop(long_call)
    assert not finished


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_forked_child_does_not_read_its_copy_of_the_store(kv: shardkv.Store) -> None:
    assert kv.get("k") == b"old"
    child = os.fork()
    if child == 0:
        signal.alarm(20)
        calls = [partial(kv.get, "k"), partial(kv.get_row, "k"), lambda: "k" in kv]
        refused = 0
        try:
            for call in [*calls, partial(kv.put, "k", "new")]:
                try:
                    call()
                except shardkv.Forked:
                    refused += 1
        finally:
            os._exit(refused)

    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 4


@pytest.mark.long
def test_no_get_is_served_after_a_write_has_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError("I/O error")

    with shardkv.open(tmp_path, shards=1) as kv:
        kv.put("k", "old")
        monkeypatch.setattr(SyncedWriter, "write_batch", fail)
        with pytest.raises(shardkv.OutcomeUnknown):
            kv.put("k", "new")
        with pytest.raises(shardkv.Closed):
            kv.get("k")
    del kv
    gc.collect()  # The failed saves log their errors now, and not during another test.


@pytest.mark.long
def test_a_get_that_finds_a_damaged_table_closes_the_store(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    value = os.urandom(50_000)
    with shardkv.open(tmp_path, shards=1) as kv:
        kv.put("k", value)
        kv.compact()
        for table in tmp_path.glob("data/*.ldb"):
            if (at := table.read_bytes().find(value)) >= 0:
                with table.open("r+b") as file:
                    file.seek(at)
                    file.write(bytes(100))

        with pytest.raises((shardkv.Unavailable, shardkv.Closed)):
            kv.get("k")
        with pytest.raises(shardkv.Closed):
            kv.get("absent")
    assert "checksum mismatch" in caplog.text


def test_a_store_built_around_another_client_can_use_sockets() -> None:
    """Programs may pass `shardkv.aio.connect` to the constructor."""
    with shardkv.Store(lambda: aio.open(":memory:")) as kv:
        assert isinstance(kv._wrapped._loop, asyncio.SelectorEventLoop)
        assert kv.get("k") is None


# Writes


def test_a_write_needs_one_hand_off_and_no_link(
    kv: shardkv.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    call, methods = InprocTransport.call, []

    def recorded(transport: InprocTransport, to: str, method: str, *more: Any, **named: Any) -> Any:
        methods.append(method)
        return call(transport, to, method, *more, **named)

    def writes() -> None:
        assert kv.put("k", "a", if_version=1) == 2
        assert kv.append("k", "b", idempotency_key="x") == kv.append("k", "b", idempotency_key="x")
        with pytest.raises(shardkv.VersionMismatch):
            kv.put("k", "c", if_version=1)
        assert kv.get("k") == b"ab"
        kv.delete("k")

    monkeypatch.setattr(InprocTransport, "call", recorded)

    assert hand_offs(writes) == 5
    assert KV not in methods
    assert "k" not in kv


def test_a_write_in_a_session_updates_the_session(kv: shardkv.Store) -> None:
    session = kv.session()
    kv.put("k", "new", session=session)

    assert str(session) != str(kv.session())


@pytest.mark.parametrize("error", [raft.errors.OutcomeUnknown, raft.errors.Overloaded])
def test_a_write_whose_first_attempt_fails_is_applied_once(
    kv: shardkv.Store, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    rsm = reads_of(kv).server.rsm

    def failing(*arguments: Any, **_: object) -> asyncio.Future[list[object]]:
        monkeypatch.undo()
        if error is raft.errors.OutcomeUnknown:
            rsm.submit_frame(*arguments)
        failed = asyncio.get_running_loop().create_future()
        failed.set_result([error("injected")])
        return failed

    monkeypatch.setattr(rsm, "submit_frame", failing)

    assert kv.append("k", "+") == 2
    assert kv.get_row("k") == (b"old+", 2)


@pytest.mark.parametrize(
    ("error", "reported"),
    [
        (raft.errors.OutcomeUnknown, shardkv.OutcomeUnknown),
        (raft.errors.Overloaded, shardkv.Unavailable),
    ],
)
def test_a_timeout_is_definite_only_if_the_first_attempt_failed_definitely(
    kv: shardkv.Store, monkeypatch: pytest.MonkeyPatch, error: type[Exception], reported: type
) -> None:
    errors = iter([error("injected")])

    def failing(*_: object, **__: object) -> asyncio.Future[list[object]]:
        failed = asyncio.get_running_loop().create_future()
        failed.set_result([next(errors, raft.errors.Overloaded("injected"))])
        return failed

    monkeypatch.setattr(reads_of(kv).server.rsm, "submit_frame", failing)

    assert issubclass(outcome_of(partial(kv.put, "k", "new", timeout=0.01))[0], reported)


def test_a_write_to_a_stalled_disk_times_out_and_is_applied_once(on_disk: shardkv.Store) -> None:
    with stalled_fsync(), pytest.raises(shardkv.OutcomeUnknown):
        on_disk.append("k", "+", timeout=0.01)

    on_disk.append("k", "!")
    assert on_disk.get("k") == b"old+!"


@pytest.mark.long
def test_a_write_in_flight_during_close_has_an_unknown_outcome(on_disk: shardkv.Store) -> None:
    with ThreadPoolExecutor(2) as threads, stalled_fsync() as begun:
        put = threads.submit(on_disk.put, "k", "new")
        begun.wait()
        closing = threads.submit(on_disk.close)
        assert type(put.exception()) is shardkv.OutcomeUnknown

    closing.result()


def test_an_interrupted_write_is_released_at_once(
    on_disk: shardkv.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object) -> None:
        monkeypatch.undo()
        begun.wait()
        raise KeyboardInterrupt

    monkeypatch.setattr(LoopResult, "wait", interrupted)
    with stalled_fsync() as begun:
        with pytest.raises(KeyboardInterrupt):
            on_disk.append("k", "+")
        on_disk._on_loop(asyncio.sleep, 0)
        assert on_disk._wrapped._operations.shared.budget.operations == 0

    on_disk.append("k", "!")
    assert on_disk.get("k") == b"old+!"


def test_a_full_disk_rejects_puts_but_not_gets_and_deletes(
    kv: shardkv.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_link, "DISK_FULL_WAIT_SECONDS", -1)
    monkeypatch.setattr(reads_of(kv).server, "has_disk_space", lambda: False)

    with pytest.raises(shardkv.DiskFull):
        kv.put("k", "new")
    assert kv.get("k") == b"old"
    kv.delete("k")
    assert kv.get("k") is None


def test_a_blocking_write_is_paced_by_compaction_debt(on_disk: shardkv.Store) -> None:
    gauge = reads_of(on_disk).server.replica.store._disk.debt_gauge
    handler = on_disk._wrapped._operations.network.transport.handlers[KV]
    gauge._queue_share = lambda: 0.99
    call_on_loop(on_disk, gauge.on_debt)

    on_disk.put("k", bytes(20_000))

    assert handler.__self__.pacer.queue.waited_seconds > 0.1
    assert on_disk.get("k") == bytes(20_000)
