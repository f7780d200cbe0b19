"""Tests for locks that the calling thread acquires and releases, against a node in this process."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from typing import Any

import pytest

import shardkv
from labrpc.calls import CALLER, CONTROL, NORMAL
from labrpc.errors import Refused
from labrpc.grpc.client import blocking_pool
from shardkv import Closed, Forked, InvalidArgument, LockLost, LockTimeout, Store
from shardkv.client import calling_thread
from shardkv.client.engine import operation
from shardkv.client.recipes import free_locks, locks
from shardkv.protocol.kv import KV, KV_3
from shardkv.protocol.locks import QUEUE
from tests.support.interleaving import before_every_line
from tests.support.processes import wait_for
from tests.support.thread_handoffs import hand_offs
from tests.support.threaded_nodes import ThreadedNode, threaded_node
from tests.support.wire import until

pytestmark = pytest.mark.slow

DAY = 86_400
"""A TTL with which a leaked claim cannot expire during a test."""
Serve = Callable[[], Awaitable[bytes]]
_names = (f"job{number}." for number in count())


class Requests:
    """Records the node's requests about one lock, and passes each to the next fault, if any."""

    def __init__(self, node: ThreadedNode) -> None:
        self.reset()
        server = node.node._client_transport.server
        for method in (KV, KV_3, QUEUE):
            server.serve(method, partial(self._serve, method, server.handler(method)))
        self.address = node.given["client"]

    def reset(self) -> None:
        self.name = next(_names)
        self.seen: list[tuple[str, int]] = []
        self.faults: dict[str, deque[Callable[[Serve], Awaitable[bytes]]]] = defaultdict(deque)

    async def _serve(self, method: str, handler: Any, body: bytes) -> bytes:
        if self.name.encode() in body:
            self.seen.append((method, CALLER.get().priority))
            if self.faults[method]:
                return await self.faults[method].popleft()(partial(handler, body))
        return await handler(body)


class Client:
    """A client with a clock that a test can advance."""

    def __init__(self, requests: Requests) -> None:
        self.kv, self.name = shardkv.connect(requests.address), requests.name
        internals = self.kv._wrapped._internals
        skipped, clock = [0.0], internals.clock
        internals.clock = lambda: clock() + sum(skipped)
        self.skip = skipped.append
        self.warm()

    def warm(self) -> None:
        wait_for(lambda: not hand_offs(lambda: use(self.kv.lock("warm"))), "a warm pool", pause=0)

    def lock(self, **options: Any) -> shardkv.Lock:
        return self.kv.lock(self.name, **{"ttl": DAY} | options)

    def claims(self) -> list[bytes]:
        return [row.key for row in self.kv.list(f"{{{self.name}}}/lock/")]

    def on_loop(self, function: Callable[[], Any]) -> Any:
        async def call() -> Any:
            return function()

        return self.kv._on_loop(call)

    def sweep(self) -> None:
        self.on_loop(self.kv._free_locks()._adopt_all)

    def tasks(self, name: str) -> int:
        tasks = self.on_loop(lambda: [task for task in self.kv._running._tasks if not task.done()])
        return sum(getattr(task.get_coro(), "__name__", "") == name for task in tasks)

    def wait_until_released(self) -> None:
        wait_for(lambda: not self.claims() and not self.tasks("_renew"), "a release", pause=0.001)
        assert not self.kv._free_locks().unadopted


def use(lock: shardkv.Lock) -> int:
    with lock as held:
        return held.token


@pytest.fixture(scope="module")
def requests(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Requests]:
    with threaded_node(tmp_path_factory.mktemp("locks") / "node", shards=1) as node:
        yield Requests(node)


@pytest.fixture
def sweeps() -> bool:
    """Whether the timer sweeps. Otherwise, only the test does."""
    return False


@pytest.fixture
def client(requests: Requests, sweeps: bool, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setattr(operation, "LOAN_SECONDS_MAX", 0)
    monkeypatch.setattr(blocking_pool, "MISSES_PER_DIAL", 1)
    if not sweeps:
        monkeypatch.setattr(free_locks.FreeLocks, "_sweep", lambda _: asyncio.sleep(DAY))
    requests.reset()
    made = Client(requests)
    with made.kv:
        yield made


# The ordinary case


@pytest.mark.timing  # A slow reply makes the event loop take over.
def test_a_free_lock_takes_three_requests_and_no_hand_off(
    client: Client, requests: Requests
) -> None:
    reused, tokens = client.lock(), []

    assert not hand_offs(lambda: tokens.extend(map(use, [reused, reused, client.lock(wait=1)])))

    assert tokens == sorted(set(tokens))
    assert sorted(requests.seen) == sorted([(KV_3, NORMAL), (QUEUE, NORMAL), (KV, CONTROL)] * 3)
    assert not client.claims()


@pytest.mark.timing
def test_the_query_does_not_cost_another_round_trip(client: Client, requests: Requests) -> None:
    async def wait_for_query(serve: Serve) -> bytes:
        await until(lambda: (QUEUE, NORMAL) in requests.seen)
        return await serve()

    requests.faults[KV_3].append(wait_for_query)
    assert not hand_offs(partial(use, client.lock()))


def test_a_held_lock_has_its_value_and_rejects_its_own_thread(client: Client) -> None:
    with client.lock(value="me") as held:
        assert client.kv.holder(client.name) == (b"me", held.token)
        assert held.sure and held.put("fenced", "1")
        with pytest.raises(LockTimeout, match="would wait forever"):
            use(client.lock())
        with pytest.raises(LockTimeout, match="me"):
            use(client.lock(wait=0))
        assert held.release() and not held.sure
        assert use(client.lock()) > held.token
        with pytest.raises(LockLost):
            held.check()


@pytest.mark.smoke
def test_waiters_keep_their_claims_and_their_order(client: Client) -> None:
    with ThreadPoolExecutor(3) as threads:
        with client.lock():
            with pytest.raises(LockTimeout, match="is held"):
                threads.submit(use, client.lock(wait=0.01)).result()
            waiters = []
            for _ in range(3):
                waiters.append(threads.submit(use, client.lock()))
                wait_for(lambda: client.tasks("_renew") == len(waiters), "a renewed claim")
            versions = sorted(client.kv.get_row(key).version for key in client.claims())
            assert not any(waiter.done() for waiter in waiters)
        assert [waiter.result() for waiter in waiters] == versions[1:]


def test_a_contended_lock_uses_the_event_loop_until_it_is_found_free(client: Client) -> None:
    with client.lock(), ThreadPoolExecutor(1) as thread, pytest.raises(LockTimeout):
        thread.submit(use, client.lock(wait=0.01)).result()

    assert hand_offs(partial(use, client.lock())) == 2
    wait_for(lambda: not hand_offs(partial(use, client.lock())), "a lock without a hand-off")


def test_locks_use_the_event_loop_for_a_while_after_a_crowd_of_threads(client: Client) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(calling_thread, "THREADS_MAX", 0)
        patch.setattr(free_locks, "CROWDED_LOCKS", 3)
        use(client.lock())

    assert hand_offs(partial(use, client.lock())) == 2
    client.warm()


@pytest.mark.parametrize("sweeps", [True])
def test_the_shortest_ttl_is_renewed_and_an_idle_client_has_no_timer(client: Client) -> None:
    for _ in range(2):
        with client.lock(ttl=5) as held:
            client.skip(3.8)
            wait_for(lambda: held.sure, "a renewal")
        wait_for(lambda: not client.tasks("_sweep"), "the last sweep")
        client.wait_until_released()


# Lost locks


@pytest.mark.parametrize("notice", ["exit", "write", "renewal"])
@pytest.mark.smoke("exit", "renewal")
def test_a_claim_that_was_overwritten_is_lost_and_spared(client: Client, notice: str) -> None:
    with pytest.raises(LockLost), client.lock() as held:
        (key,) = client.claims()
        client.kv.put(key, "taken")
        if notice == "write":
            with pytest.raises(LockLost):
                held.put("unfenced", "1")
        elif notice == "renewal":
            client.skip(locks.RENEW_SECONDS_MAX)
            client.sweep()
        assert notice == "exit" or held.lost.wait(10)
    assert (client.kv.get(key), client.kv.get("unfenced")) == (b"taken", None)


def test_a_holder_that_was_suspended_before_the_sweep_has_lost(client: Client) -> None:
    with pytest.raises(LockLost), client.lock(ttl=5) as held:
        client.skip(4.6)
        assert not held.sure
    assert held.lost.is_set() and not client.claims()


# Lost and late messages


async def lose_reply(serve: Serve) -> bytes:
    await serve()
    raise Refused("INTERNAL", "the handler failed")


async def lose_request(_: Serve) -> bytes:
    raise Refused("INTERNAL", "the handler failed")


async def reply_late(serve: Serve) -> bytes:
    reply = await serve()
    await asyncio.sleep(3)
    return reply


@pytest.mark.parametrize("fault", [lose_request, lose_reply, reply_late])
@pytest.mark.parametrize("method", [KV_3, QUEUE, KV], ids=["put", "query", "delete"])
def test_a_failed_request_leaves_one_claim(
    client: Client, requests: Requests, method: str, fault: Any
) -> None:
    requests.faults[method].append(fault)
    with client.lock() as held:
        assert len(client.claims()) == 1
        assert client.kv.holder(client.name) == (b"", held.token)
    assert not requests.faults[method] and (KV, NORMAL) not in requests.seen
    client.wait_until_released()


def test_a_node_without_the_queue_method_is_listed(client: Client, requests: Requests) -> None:
    async def refuse(_: Serve) -> bytes:
        raise Refused("UNIMPLEMENTED", "unknown method")

    requests.faults[QUEUE].extend([refuse] * 100)
    with client.lock(), ThreadPoolExecutor(1) as thread, pytest.raises(LockTimeout):
        thread.submit(use, client.lock(wait=0.01)).result()
    client.wait_until_released()


@pytest.mark.parametrize("fraction", [0.3, 0.8, 0.95])
def test_a_slow_put_is_renewed_at_once(client: Client, requests: Requests, fraction: float) -> None:
    async def delay(serve: Serve) -> bytes:
        client.skip(fraction * 100)
        return await serve()

    requests.faults[KV_3].append(delay)
    with client.lock(ttl=100) as held:
        assert held.sure and client.tasks("_renew") == len(client.claims()) == 1


def test_a_put_with_an_unknown_outcome_is_withdrawn(
    client: Client, requests: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "QUERY_SECONDS", 0.1)
    requests.faults[KV_3].extend([lose_reply] * 1000)
    with pytest.raises(LockTimeout, match="could not determine"):
        use(client.lock(wait=0.01))
    client.wait_until_released()


def test_a_delete_continues_after_the_block_has_stopped_waiting(
    client: Client, requests: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(free_locks, "RELEASE_SECONDS", 0.1)
    requests.faults[KV].extend([lose_request] * 1000)
    use(client.lock())
    requests.faults.clear()
    client.wait_until_released()


def test_an_interrupted_put_is_deleted_even_if_the_delete_overtakes_it(
    client: Client, requests: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_left, was_applied = threading.Event(), threading.Event()

    async def delay(serve: Serve) -> bytes:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
        await until(has_left.is_set)
        reply = await serve()
        was_applied.set()
        return reply

    # A delete in the same session would make the shard reject the put.
    monkeypatch.setattr(operation.ShardSessions, "give_back", lambda *_: None)
    requests.faults[KV_3].append(delay)
    with ExitStack() as stack, pytest.raises(KeyboardInterrupt):
        before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGUSR1, before)
        use(client.lock())
    has_left.set()

    assert was_applied.wait(10)
    client.wait_until_released()


# An event before each line


def run_with_action(
    work: Callable[[], object], step: int, action: Callable[[], object], files: str = "/recipes/"
) -> bool:
    """Call `action` before one of the product's lines in `files`. Return False if none is left."""
    steps, has_acted = count(), []

    def before_line() -> None:
        frame = sys._getframe(2)
        path = frame.f_code.co_filename
        if files in path and "/tests/" not in path and next(steps) == step:
            has_acted.append(True)
            action()

    gc.disable()  # A collection would add the lines of unrelated finalizers.
    try:
        with before_every_line(before_line):
            work()
    finally:
        gc.enable()
    return bool(has_acted)


def check_interrupts(client: Client, path: str, error: type[BaseException], files: str) -> None:
    lock, raised = client.lock(wait=0 if path == "event loop" else None), []
    unprotected: list[int] = []

    def interrupt() -> None:
        frame = sys._getframe(3)
        # No Python function can handle an exception that precedes its first `try`.
        if frame.f_code is shardkv.Lock.__exit__.__code__:
            if len(unprotected) < 2 and frame.f_lineno not in unprotected:
                unprotected.append(frame.f_lineno)
            if frame.f_lineno in unprotected:
                return
        raised.append(error())
        raise raised[-1]

    def work() -> None:
        try:
            with lock as held:
                if path == "adopted":
                    client.sweep()
                elif path == "early release":
                    held.release()
        except error as caught:
            assert caught is raised.pop()

    for step in count():
        with pytest.MonkeyPatch.context() as patch:
            if path == "resumed":
                patch.setattr(free_locks, "SWEEP_SECONDS", DAY)
            if not run_with_action(work, step, interrupt, files):
                break
        assert not raised, f"the interrupt at step {step} was swallowed"
        client.wait_until_released()
        client.kv._free_locks()._contended.clear()
        client.warm()
    assert step > 30


@pytest.mark.patches
@pytest.mark.parametrize("path", ["free", "early release", "adopted", "resumed", "event loop"])
def test_an_interrupt_at_any_line_of_the_lock_leaves_no_claim(client: Client, path: str) -> None:
    check_interrupts(client, path, TimeoutError, "/recipes/")


@pytest.mark.release
@pytest.mark.patches
@pytest.mark.parametrize(
    ("path", "files"),
    [("free", "/calling_thread.py"), ("free", "/grpc/client/"), ("resumed", "/loop_thread.py")],
)
def test_an_interrupt_at_any_line_of_a_request_leaves_no_claim(
    client: Client, path: str, files: str
) -> None:
    check_interrupts(client, path, KeyboardInterrupt, files)


def test_a_sweep_at_any_line_leaves_one_owner(client: Client, requests: Requests) -> None:
    lock = client.lock()

    def work() -> None:
        with lock:
            assert client.tasks("_renew") + len(client.kv._free_locks().unadopted) == 1

    for step in count():
        requests.seen.clear()
        if not run_with_action(work, step, client.sweep):
            break
        assert requests.seen.count((KV, CONTROL)) == 1, step
        client.wait_until_released()
    assert step > 30


def test_a_second_thread_at_any_line_is_refused_or_gets_its_own_claim(client: Client) -> None:
    lock, outcomes = client.lock(wait=0.001), set()

    def work() -> None:
        with lock as held:
            assert client.kv.holder(client.name) == (b"", held.token)

    with ThreadPoolExecutor(1) as thread:

        def enter_too() -> None:
            outcomes.add(type(thread.submit(work).exception()))

        for step in count():
            if not run_with_action(work, step, enter_too):
                break
            client.kv._free_locks()._contended.clear()
            client.wait_until_released()
    assert outcomes - {LockTimeout} == {type(None), InvalidArgument}


def test_a_second_release_at_any_line_deletes_nothing(client: Client, requests: Requests) -> None:
    for step in count():
        requests.seen.clear()
        with client.lock() as held:
            if not run_with_action(held.release, step, held.release):
                break
        assert requests.seen.count((KV, CONTROL)) == 1, step
    assert step > 5


# Greenlets, forks, finalizers and closing

GREEN = """
from gevent import monkey
monkey.patch_all()
import gevent, shardkv, sys

def work():
    lock = kv.lock("green", ttl=86_400)
    for step in range(20):
        with gevent.Timeout(0.0001 * 2**step, False), lock as held:
            tokens.append(held.token)
            gevent.sleep(0)
            assert tokens[-1] == held.token

tokens = []
with shardkv.connect(sys.argv[1]) as kv:
    gevent.joinall([gevent.spawn(work) for _ in range(3)], raise_error=True)
    with kv.lock("green", wait=30):
        assert tokens and tokens == sorted(tokens)
"""


def test_greenlets_that_time_out_leave_no_claim(requests: Requests) -> None:
    subprocess.run([sys.executable, "-c", GREEN, requests.address], timeout=60, check=True)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_does_not_release_its_parents_lock(client: Client) -> None:
    lock = client.lock()
    with lock as held:
        if not (child := os.fork()):
            try:
                with pytest.raises(Forked):
                    held.release()
                lock.__exit__(None, None, None)
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        assert held.put("by", "the parent")
    client.wait_until_released()


def test_a_finalizer_on_the_event_loop_releases_the_lock(client: Client) -> None:
    def hold() -> Iterator[None]:
        with client.lock():
            yield

    generators = [hold()]
    next(generators[0])
    client.on_loop(generators.clear)
    client.wait_until_released()
    with pytest.raises(InvalidArgument, match="own threads"):
        client.on_loop(partial(use, client.lock()))


@pytest.mark.parametrize("is_adopted", [False, True])
def test_closing_the_store_ends_the_tasks_of_a_held_lock(client: Client, is_adopted: bool) -> None:
    with pytest.raises(Closed), client.lock():
        if is_adopted:
            client.sweep()
        client.kv.close()
    assert all(task.done() for task in client.kv._running._tasks)
    with pytest.raises(Closed):
        use(client.lock())


def test_a_dropped_store_closes_without_a_collection(requests: Requests) -> None:
    stores: list[Store] = [Client(requests).kv]
    running = stores[0]._running
    gc.collect()
    with stores[0].lock("dropped"), suppress(LockTimeout):
        use(stores[0].lock("dropped"))
    stores.clear()
    assert running.is_closed
