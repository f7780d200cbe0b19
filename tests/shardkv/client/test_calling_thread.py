"""Tests for blocking calls on the calling thread, over sockets to a two-node `FakeStore` group."""

import asyncio
import inspect
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from labrpc.errors import Refused, Unreachable
from labrpc.grpc.client import blocking_pool
from labrpc.grpc.client.blocking import RECHECK_SECONDS
from labrpc.grpc.direct.direct_port import DirectOffer
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import CLIENT, PortLimits
from raft.types import GroupId
from shardkv import (
    Closed,
    OutcomeUnknown,
    Put,
    Store,
    Unavailable,
    VersionMismatch,
)
from shardkv.client.engine import leader_link
from shardkv.client.engine.tracing import SpanTracer
from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.common.types import Code
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import ExpireSessions, Mutation, OpenSession
from shardkv.protocol.kv import (
    KV,
    Get,
    encode_frame,
)
from shardkv.store import calling_thread
from shardkv.store.async_store import AsyncStore
from shardkv.store.calling_thread import CallingThread
from tests.support.fake_store import Fate
from tests.support.processes import wait_for
from tests.support.socket_group import World
from tests.support.thread_handoffs import hand_offs
from tests.support.wire import CLUSTER, until


@pytest.fixture(params=[True, pytest.param(False, marks=pytest.mark.long)], ids=["direct", "grpc"])
def direct(request: pytest.FixtureRequest) -> bool:
    return request.param


@pytest.fixture
def world(direct: bool) -> Iterator[World]:
    made = World(direct=direct)
    with made.kv:
        made.warm()
        yield made


@contextmanager
def handling(handler: Callable[[], object]) -> Iterator[None]:
    before = signal.signal(signal.SIGUSR1, lambda *_: handler())
    try:
        yield
    finally:
        signal.signal(signal.SIGUSR1, before)


def signal_main_thread() -> None:
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)


async def silence() -> None:
    await asyncio.Event().wait()


# The ordinary case


@pytest.mark.long
@pytest.mark.timing  # The measured speed of the link decides which thread sends a large value.
def test_single_key_calls_need_no_hand_off_and_one_frame_each(world: World) -> None:
    kv, large = world.kv, bytes(VALUE_BYTES_MAX)
    assert hand_offs(lambda: kv.put("large", large)) == 1, "the first one measures the link"

    def calls() -> None:
        version = kv.put("k", "a", if_version=0, timeout=0.9)
        with pytest.raises(VersionMismatch):
            kv.put("k", "b", if_version=version + 1)
        assert kv.get_row("k") == (b"a", version)
        kv.append("k", "b", idempotency_key="request")
        assert kv.get("k") == b"ab"
        kv.delete("k")
        assert kv.get("k", default=7) == 7
        assert "k" not in kv
        kv.put("large", large)
        assert kv.get("large") == large

    world.frames.clear()
    assert hand_offs(calls) == 0
    assert len(world.frames) == 10


def test_get_many_needs_one_frame_and_no_hand_off(world: World) -> None:
    kv = world.kv
    kv.put("k", "a")
    world.frames.clear()
    found: list[object] = []

    assert hand_offs(lambda: found.extend(kv.get_many(["absent", b"k"]).items())) == 0

    assert found == [("absent", None), (b"k", b"a")]
    assert len(world.frames) == 1


@pytest.mark.parametrize("count", [2, 3 * leader_link.FRAME_OPERATIONS])
def test_get_many_follows_a_new_leader(world: World, count: int) -> None:
    keys = [f"k{number}" for number in range(count)]
    world.kv.put(keys[-1], "last")
    world.store.groups[1].leader = world.nodes[1].address

    found = world.kv.get_many(keys)

    assert [*found.items()] == [*dict.fromkeys(keys[:-1]).items(), (keys[-1], b"last")]


def test_the_calling_thread_honors_idempotency_key(world: World) -> None:
    kv = world.kv
    for write in (partial(kv.put, "k", "a"), partial(kv.append, "k", "b"), partial(kv.delete, "k")):
        name = write.func.__name__
        write(idempotency_key=name)
        version = kv.put("k", "later")

        write(idempotency_key=name)

        assert kv.get_row("k") == (b"later", version)


@pytest.mark.parametrize("name", ["get", "get_row", "put", "append", "delete", "add"])
def test_the_calls_keep_the_signatures_of_the_clerk(name: str) -> None:
    def parameters(owner: type) -> list[object]:
        found = inspect.signature(getattr(owner, name)).parameters.values()
        return [(one.name, one.kind, one.default) for one in found]

    assert parameters(CallingThread) == parameters(Store) == parameters(AsyncStore)
    assert getattr(Store, name).__doc__ == getattr(AsyncStore, name).__doc__


@pytest.mark.long
def test_messages_of_every_size_around_the_length_prefixes_are_exact(world: World) -> None:
    """The heads of requests and replies are encoded by hand, and their lengths are varints."""
    for size in (*range(140), *range(16_330, 16_400), *range(65_480, 65_550), 1024 * 1024):
        value = bytes([size % 100]) * size

        world.kv.put("k", value)

        assert world.kv.get("k") == value


def test_a_short_lived_client_opens_no_additional_connection() -> None:
    world = World()
    with world.kv as kv:
        kv.put("k", "v")
        kv.get("k")
        world.on_loop(lambda: asyncio.sleep(0.1))
        leader = world.nodes[0]  # A slow reply makes the client probe the follower.
        assert leader.server.in_flight.clients == 1


def test_acknowledged_writes_are_remembered_for_hinted_writes(world: World) -> None:
    version = world.kv.put("k", "v")
    assert world.kv._wrapped._internals.hints.acknowledged[-1] == (b"k", version, False)


def test_a_call_has_one_span_even_if_the_engine_finishes_it() -> None:
    spans, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    world = World(tracer=SpanTracer(provider))
    with world.kv as kv:
        world.warm()
        spans.clear()
        expire_session(world)
        world.frames.clear()
        assert hand_offs(lambda: kv.get("k")) == 0
        assert hand_offs(lambda: kv.put("k", "v")) == 1

    get, put = spans.get_finished_spans()
    assert (get.name, put.name) == ("clerk.get", "clerk.put")
    parents = [frame.traces[0][1].split("-")[2] for frame in world.frames if frame.traces]
    assert parents == [f"{span.context.span_id:016x}" for span in (get, put, put)]


# A write is applied at most once


async def fail_internally() -> None:
    raise Refused("INTERNAL", "the handler failed")


@pytest.mark.long
@pytest.mark.parametrize("fault", ["unknown", "internal", "silence", "shutdown", "move"])
def test_ambiguous_write_is_retried_with_the_same_sequence_number(
    world: World, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    closing = []

    async def shut_down() -> None:
        world.store.groups[1].leader = world.nodes[1].address
        closing.append(asyncio.ensure_future(world.nodes[0].close()))
        await silence()

    async def move() -> None:
        world.store.configure([2])
        await fail_internally()

    if fault == "unknown":
        world.fates.append(Fate.UNKNOWN)
    else:
        hooks = {"internal": fail_internally, "silence": silence, "shutdown": shut_down}
        world.hooks.append(hooks.get(fault, move))

    world.kv.append("log", "x")

    first, *retries = world.numbers(b"log")
    assert set(retries) == {first}
    assert world.kv.get("log") == b"x"
    world.warm()
    assert len(world.commands(OpenSession)) == 1


def test_a_waiting_thread_follows_the_new_leader_without_a_timeout(world: World) -> None:
    async def hang() -> None:
        world.store.groups[1].leader = world.nodes[1].address
        await silence()

    world.kv._running.client._internals.engine._links[1]._attempt_timeout = 3600
    world.hooks.append(hang)
    frames = len(world.frames)

    world.kv.append("log", "x", timeout=leader_link.CALL_SECONDS_MAX - 0.1)

    assert len(world.frames) == frames + 2 and len(set(world.numbers(b"log"))) == 1
    assert world.kv.get("log") == b"x"


def test_a_waiting_thread_does_not_resend_to_a_leader_that_is_only_slow(world: World) -> None:
    world.kv._running.client._internals.engine._links[1]._attempt_timeout = 3600
    world.hooks.append(lambda: until(lambda: world.store.probes >= 2))

    world.kv.append("log", "x")

    assert len(world.numbers(b"log")) == 1


def expire_session(world: World) -> None:
    last = world.commands(Mutation)[-1]
    command = encode(ExpireSessions(last.shard, ((last.session, last.seq),)))
    assert world.store.groups[1].apply(command).code is Code.OK


def test_a_write_is_renumbered_if_its_session_expired_before_it_was_sent(world: World) -> None:
    expire_session(world)
    world.kv.append("log", "x")
    assert world.kv.get("log") == b"x"


def test_a_write_is_not_renumbered_if_its_session_expired_after_it_was_applied(
    world: World,
) -> None:
    async def expire() -> None:
        expire_session(world)
        await fail_internally()

    world.hooks.append(expire)
    with pytest.raises(OutcomeUnknown):
        world.kv.append("log", "x")
    assert world.kv.get("log") == b"x"


def test_a_call_on_a_connection_that_the_node_has_closed_fails_definitely(world: World) -> None:
    connection = world.transport.blocking_pool().borrow(world.nodes[0].address)
    world.on_loop(world.nodes[0].close)
    connection.used_at -= 2 * RECHECK_SECONDS

    with pytest.raises(Unreachable):
        connection.call(KV, b"", 1.0)
    assert not connection.is_reusable


def test_a_write_that_a_stopping_node_rejects_fails_definitely(world: World) -> None:
    """The test expires the write between two attempts.

    A real deadline may pass while a retry is in flight, and the outcome is then rightly unknown.
    """
    engine, stopping = world.kv._wrapped._internals.engine, world.nodes[0]

    def was_rejected_again() -> bool:
        is_waiting = any(write.send_count > 1 and not write.in_flight for write in engine._pending)
        return is_waiting and stopping.address in engine._links[1].failure

    async def expire() -> None:
        await until(was_rejected_again)
        engine._on_deadline(*engine._pending)

    world.on_loop(stopping.server.in_flight.close)
    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(world.kv.put, "k", "v")
        world.on_loop(expire)
        with pytest.raises(Unavailable) as failed:
            writing.result()

    assert str(failed.value) == (
        f"request timed out ({stopping.address}: this node is shutting down): nothing was done"
    )
    assert world.store.value(b"k") is None


# Signals, close and fork


@pytest.mark.parametrize("error", [KeyboardInterrupt(), TimeoutError(110, "alarm"), Closed()])
def test_a_late_reply_does_not_answer_the_call_after_an_interrupted_one(
    world: World, error: BaseException
) -> None:
    interrupted = threading.Event()

    async def reply_late() -> None:
        signal_main_thread()
        await until(interrupted.is_set)

    def interrupt() -> None:
        raise error

    world.kv.put("a", "A")
    world.hooks.append(reply_late)
    with handling(interrupt), pytest.raises(type(error)) as raised:
        world.kv.append("log", "x")
    interrupted.set()

    assert raised.value is error
    assert world.kv.get("a") == b"A"
    world.kv.append("log", "y")
    assert world.kv.get("log") == b"xy"
    assert len(set(world.numbers(b"log"))) == len(world.numbers(b"log")) == 2


@pytest.mark.long
@pytest.mark.parametrize("path", ["calling thread", "engine"])
def test_an_interrupt_at_any_line_leaves_the_client_correct_and_fast(
    world: World, path: str
) -> None:
    def append_interrupted_at(step: int) -> bool:
        def trace(frame: FrameType, event: str, _: object) -> Any:
            nonlocal step
            if event == "line" and "/tests/" not in frame.f_code.co_filename:
                step -= 1
                if step == 0:
                    raise KeyboardInterrupt
            return trace

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            world.kv.append("log", b"[%d]" % at)
        except KeyboardInterrupt:
            return True
        finally:
            sys.settrace(before)
        return False

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shardkv.client.engine.operation.LOAN_SECONDS_MAX", 0)
        patch.setattr(blocking_pool, "MISSES_PER_DIAL", 1)
        if path == "engine":
            patch.setattr(calling_thread, "THREADS_MAX", 0)
        at = 1
        while append_interrupted_at(at):
            version = world.kv.put("k", b"%d" % at)
            assert world.kv.get_row("k") == (b"%d" % at, version)
            while path != "engine" and hand_offs(lambda: world.kv.put("warm", "")):
                pass
            at += 1

    log = world.kv.get("log", b"")
    assert at > 50
    assert world.kv._wrapped._internals.engine.shared.budget.operations == 0
    assert max(log.count(b"[%d]" % step) for step in range(at + 1)) == 1


def test_a_signal_handler_may_write_to_the_shard_of_the_call_that_it_interrupts(
    world: World,
) -> None:
    handled = threading.Event()

    async def wait_for_handler() -> None:
        signal_main_thread()
        await until(handled.is_set)

    def handler() -> None:
        world.kv.append("log", "inner")
        handled.set()

    world.hooks.append(wait_for_handler)
    with handling(handler):
        world.kv.append("log", "outer")

    assert world.kv.get("log") == b"outerinner"
    (outer, _), (inner, _) = dict.fromkeys(world.numbers(b"log"))  # without retries
    assert outer != inner, "a session has one user at a time"


@pytest.mark.parametrize("after", ["send", "recv"])
def test_a_handlers_os_error_is_not_taken_for_an_error_of_the_socket(
    world: World, after: str
) -> None:
    def handler(_: FrameType, event: str, function: Any) -> None:
        if event == "c_return" and function.__name__ == after:
            raise TimeoutError(110, "alarm")

    sys.setprofile(handler)
    try:
        with pytest.raises(TimeoutError, match="alarm"):
            world.kv.get("k")
    finally:
        sys.setprofile(None)


def test_periodic_signals_do_not_extend_a_timeout(world: World) -> None:
    returned, signals = threading.Event(), []

    async def keep_signalling() -> None:
        while not returned.is_set() and len(signals) < 200:
            signal_main_thread()
            await asyncio.sleep(0.01)

    world.hooks.append(silence)
    with handling(lambda: signals.append(1)):
        signalling = asyncio.run_coroutine_threadsafe(keep_signalling(), world.kv._wrapped._loop)
        try:
            wait_for(lambda: signals, "the first signal")
            with pytest.raises(OutcomeUnknown):
                world.kv.put("k", "v", timeout=0.1)
        finally:
            returned.set()
            signalling.result()

    assert len(signals) < 200
    assert len(wait_for(lambda: world.numbers(b"k"), "the write reaches the node")) == 1


def test_close_wakes_a_thread_that_waits_for_a_reply(world: World) -> None:
    sent = threading.Event()

    async def hold() -> None:
        sent.set()
        await silence()

    world.hooks.append(hold)
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as thread:
        patch.setattr(world.kv._wrapped._internals.engine._links[1], "_attempt_timeout", 60.0)
        patch.setattr(leader_link, "CALL_SECONDS", 60.0)
        offers: list[DirectOffer] = []  # like a hung node, this one does not close its sockets
        patch.setattr(DirectOffer, "close", lambda offer: offers.append(offer))
        writing = thread.submit(world.kv.put, "k", "v", timeout=20)
        sent.wait()
        loop = world.kv._wrapped._loop
        world.kv.close()
        try:
            assert isinstance(writing.exception(10), OutcomeUnknown)
        finally:
            patch.undo()
            for offer in offers:
                loop.call_soon_threadsafe(offer.close)
    with pytest.raises(Closed):
        world.kv.get("k")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_neither_uses_nor_ends_the_connections_of_its_parent(world: World) -> None:
    pool = world.transport.blocking_pool()
    connection = pool.borrow(world.nodes[0].address)
    assert connection is not None
    pool.release(connection)
    world.frames.clear()

    if not (child := os.fork()):
        try:
            world.kv.close()
            connection.abort()
            world.kv.put("child", "v")
        finally:
            os._exit(0)
    os.waitpid(child, 0)

    assert hand_offs(lambda: world.kv.put("parent", "v")) == 0
    assert len(world.frames) == 1


# Bounds


def test_many_threads_use_a_bounded_number_of_connections_and_sessions(world: World) -> None:
    def work(thread: int) -> None:
        for _ in range(8):
            world.kv.append("log", bytes([thread]))
            world.kv.put(f"own{thread}", bytes([thread]))
            assert world.kv.get(f"own{thread}") == bytes([thread])

    with ThreadPoolExecutor(32) as threads:
        list(threads.map(work, range(32)))

    assert sorted(world.kv.get("log", b"")) == sorted([*range(32)] * 8)
    assert world.connections <= 1 + blocking_pool.CONNECTIONS_MAX
    assert len(world.commands(OpenSession)) <= 2


def test_a_call_uses_the_engine_while_too_many_threads_are_in_a_call(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calling_thread, "THREADS_MAX", 1)
    released = threading.Event()
    world.hooks.append(lambda: until(released.is_set))

    with ThreadPoolExecutor(1) as thread:
        thread.submit(world.kv.get, "k")
        wait_for(lambda: not world.hooks, "the first read")
        monkeypatch.setattr(world.transport.blocking_pool(), "borrow", None)  # must not be called
        assert world.kv.get("warm") == b""
        released.set()


def test_the_engine_and_the_calling_thread_take_turns_with_one_session(world: World) -> None:
    for _ in range(3):
        world.on_loop(lambda: world.kv._wrapped.batch([Put("a", "1")]))
        world.kv.put("a", "2")
    assert len(world.commands(OpenSession)) == 1


def test_a_shard_that_opens_no_more_sessions_still_serves_all_threads(world: World) -> None:
    world.sessions_full = True

    world.hooks.append(lambda: until(lambda: len(world.commands(OpenSession)) >= 2))
    with ThreadPoolExecutor(2) as threads:
        first = threads.submit(world.kv.append, "log", "x")
        wait_for(lambda: not world.hooks, "the first write")
        world.kv.append("log", "y", timeout=3)
        first.result()

    assert world.kv.get("log") == b"xy"


def test_a_node_at_its_connection_limit_is_served_through_the_engine(direct: bool) -> None:
    world = World(PortLimits(connections_max=1), direct=direct)
    with world.kv as kv:
        kv.put("k", "v")
        node = world.transport.blocking_pool()._nodes[world.nodes[0].address]
        wait_for(lambda: kv.put("k", "v") and node.paused_until, "a refusal")
        world.frames.clear()
        for _ in range(20):
            kv.put("k", "v", timeout=0.9)
        assert len(world.frames) == 20


def test_pooled_connection_is_evicted_for_new_client_at_the_limit(direct: bool) -> None:
    world = World(PortLimits(connections_max=2), direct=direct)

    async def call_as_another_client() -> None:
        other = GrpcTransport(CLUSTER, CLIENT)
        try:
            frame = encode_frame(GroupId(1), 1, [Get(b"k")])
            await other.call(world.nodes[0].address, KV, frame, timeout=5)
        finally:
            await other.close()

    with world.kv as kv:
        world.warm()
        assert world.connections == 2
        world.on_loop(call_as_another_client)
        kv.append("log", "x")
        assert kv.get("log") == b"x"


def test_idle_connections_are_closed(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    assert world.connections >= 2
    monkeypatch.setattr(blocking_pool, "IDLE_SECONDS", 0)

    def is_trimmed() -> bool:  # The pool may still be opening another connection.
        world.on_loop(world.transport.blocking_pool().trim)
        return world.connections == 1

    wait_for(is_trimmed, "the end of the idle connection")


def test_a_connection_to_the_wrong_node_is_not_used(world: World) -> None:
    address = world.nodes[0].address
    world.nodes[0].server.wire.address = "elsewhere:1"
    world.on_loop(lambda: world.transport.blocking_pool().drop_idle(address))
    world.warm()

    world.on_loop(lambda: world.transport.book.update(1, {address: ["another"]}))

    assert world.transport.blocking_pool().borrow(address) is None


def test_a_late_reply_to_the_first_attempt_is_accepted(world: World) -> None:
    was_retried = asyncio.Event()

    async def ignore_retry() -> None:
        was_retried.set()
        await silence()

    world.hooks.extend([was_retried.wait, *[ignore_retry] * 100])
    world.kv.append("late", "once")

    assert was_retried.is_set()
    assert world.store.value(b"late") == b"once"
