"""Tests that a blocking client's lock leaves no claim behind, against a node in this process."""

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
from shardkv import Closed, Forked, InvalidArgument, LockLost, LockTimeout, Store
from shardkv.client.engine import operation
from shardkv.client.scope import current_scopes
from shardkv.protocol.kv import KV, KV_TXN
from shardkv.protocol.locks import QUEUE
from shardkv.recipes import locks
from tests.support.interleaving import before_every_line
from tests.support.processes import wait_for
from tests.support.threaded_nodes import ThreadedNode, threaded_node
from tests.support.wire import until

DAY = 86_400
"""A TTL with which a leaked claim cannot expire during a test."""
Serve = Callable[[], Awaitable[bytes]]
_names = (f"job{number}." for number in count())


class Requests:
    """Records the node's requests about one lock, and passes each to the next fault, if any."""

    def __init__(self, node: ThreadedNode) -> None:
        self.reset()
        server = node.node._client_transport.server
        for method in (KV, KV_TXN, QUEUE):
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
        use(self.kv.lock("warm"))

    def lock(self, **options: Any) -> shardkv.Lock:
        return self.kv.lock(self.name, **{"ttl": DAY} | options)

    def claims(self) -> list[bytes]:
        return [row.key for row in self.kv.list(f"{{{self.name}}}/lock/")]

    def on_loop(self, function: Callable[[], Any]) -> Any:
        async def call() -> Any:
            return function()

        return self.kv._on_loop(call)

    def tasks(self, name: str) -> int:
        tasks = self.on_loop(lambda: [task for task in self.kv._running._tasks if not task.done()])
        return sum(getattr(task.get_coro(), "__name__", "") == name for task in tasks)

    def wait_until_released(self) -> None:
        wait_for(lambda: not self.claims() and not self.tasks("_renew"), "a release", pause=0.001)


def use(lock: shardkv.Lock) -> int:
    with lock as held:
        return held.token


@pytest.fixture(scope="module")
def requests(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Requests]:
    with threaded_node(tmp_path_factory.mktemp("locks") / "node", shards=1) as node:
        yield Requests(node)


@pytest.fixture
def client(requests: Requests) -> Iterator[Client]:
    requests.reset()
    made = Client(requests)
    with made.kv:
        yield made


# The ordinary case


def test_a_free_lock_takes_three_requests(client: Client, requests: Requests) -> None:
    reused = client.lock()

    tokens = list(map(use, [reused, reused, client.lock(wait=1)]))

    assert tokens == sorted(set(tokens))
    assert sorted(requests.seen) == sorted([(KV_TXN, NORMAL), (QUEUE, NORMAL), (KV, CONTROL)] * 3)
    assert not client.claims()


def test_the_query_does_not_cost_another_round_trip(client: Client, requests: Requests) -> None:
    async def wait_for_query(serve: Serve) -> bytes:
        await until(lambda: (QUEUE, NORMAL) in requests.seen)
        return await serve()

    requests.faults[KV_TXN].append(wait_for_query)
    use(client.lock())
    assert requests.seen.count((KV_TXN, NORMAL)) == 1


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


def test_waiters_keep_their_claims_and_their_order(client: Client) -> None:
    with ThreadPoolExecutor(3) as threads:
        with client.lock():
            with pytest.raises(LockTimeout, match="is held"):
                threads.submit(use, client.lock(wait=0.01)).result()
            waiters = []
            for _ in range(3):
                waiters.append(threads.submit(use, client.lock()))
                wait_for(lambda: client.tasks("_renew") == 1 + len(waiters), "a renewed claim")
            versions = sorted(client.kv.get_row(key).version for key in client.claims())
            assert not any(waiter.done() for waiter in waiters)
        assert [waiter.result() for waiter in waiters] == versions[1:]


@pytest.mark.long
def test_a_lock_that_is_held_for_long_is_renewed(client: Client) -> None:
    for _ in range(2):
        with client.lock(ttl=100) as held:
            client.skip(76)
            wait_for(lambda: held.sure, "a renewal")
        client.wait_until_released()


# Lost locks


@pytest.mark.parametrize("notice", ["exit", "write", "renewal"])
def test_a_claim_that_was_overwritten_is_lost_and_spared(client: Client, notice: str) -> None:
    with pytest.raises(LockLost), client.lock() as held:
        (key,) = client.claims()
        client.kv.put(key, "taken")
        if notice == "write":
            with pytest.raises(LockLost):
                held.put("unfenced", "1")
        elif notice == "renewal":
            client.skip(locks.RENEW_SECONDS_MAX)
        assert notice == "exit" or held.lost.wait(10)
    assert (client.kv.get(key), client.kv.get("unfenced")) == (b"taken", None)


def test_a_holder_that_was_suspended_has_lost(client: Client) -> None:
    with pytest.raises(LockLost), client.lock(ttl=5) as held:
        client.skip(4.6)
        assert not held.sure and held.lost.wait(10)
    assert not client.claims()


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


@pytest.mark.long
@pytest.mark.parametrize("fault", [lose_request, lose_reply, reply_late])
@pytest.mark.parametrize("method", [KV_TXN, QUEUE, KV], ids=["put", "query", "delete"])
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

    requests.faults[KV_TXN].append(delay)
    with client.lock(ttl=100) as held:
        assert held.sure and client.tasks("_renew") == len(client.claims()) == 1


def test_a_put_with_an_unknown_outcome_is_withdrawn(
    client: Client, requests: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "QUERY_SECONDS", 0.1)
    requests.faults[KV_TXN].extend([lose_reply] * 1000)
    with pytest.raises(LockTimeout, match="could not determine"):
        use(client.lock(wait=0.01))
    client.wait_until_released()


def test_a_delete_continues_after_the_block_has_stopped_waiting(
    client: Client, requests: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "RELEASE_SECONDS", 0.1)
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
    requests.faults[KV_TXN].append(delay)
    with ExitStack() as stack, pytest.raises(KeyboardInterrupt):
        before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGUSR1, before)
        use(client.lock())
    has_left.set()

    assert was_applied.wait(10)
    client.wait_until_released()


# An event before each line


def run_with_action(
    work: Callable[[], object],
    step: int,
    action: Callable[[], object],
    files: str = "/shardkv/recipes/",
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
    lock, raised = client.lock(wait=0 if path == "no wait" else None), []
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
                if path == "early release":
                    held.release()
        except error as caught:
            assert caught is raised.pop()

    for step in count():
        if not run_with_action(work, step, interrupt, files):
            break
        assert not raised, f"the interrupt at step {step} was swallowed"
        assert not [each for each in current_scopes() if each.applies], f"step {step}"
        client.wait_until_released()
    assert step > 30


@pytest.mark.long
@pytest.mark.parametrize("path", ["free", "early release", "no wait"])
def test_an_interrupt_at_any_line_of_the_lock_leaves_no_claim(client: Client, path: str) -> None:
    check_interrupts(client, path, TimeoutError, "/shardkv/recipes/")


@pytest.mark.long
def test_an_interrupt_at_any_line_of_a_hand_off_leaves_no_claim(client: Client) -> None:
    check_interrupts(client, "free", KeyboardInterrupt, "/loop_thread.py")


@pytest.mark.long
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
            client.wait_until_released()
    assert outcomes - {LockTimeout} == {type(None), InvalidArgument}


def test_a_second_release_at_any_line_deletes_nothing(client: Client, requests: Requests) -> None:
    for step in count():
        requests.seen.clear()
        with client.lock() as held:
            if not run_with_action(held.release, step, held.release):
                break
        assert requests.seen.count((KV, CONTROL)) == 1, step
    assert step > 2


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


@pytest.mark.long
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


def test_closing_the_store_ends_the_tasks_of_a_held_lock(client: Client) -> None:
    with pytest.raises(Closed), client.lock():
        client.kv.close()
    assert all(task.done() for task in client.kv._running._tasks)
    with pytest.raises(Closed):
        use(client.lock())


@pytest.mark.long
def test_a_dropped_store_closes_without_a_collection(requests: Requests) -> None:
    stores: list[Store] = [Client(requests).kv]
    running = stores[0]._running
    gc.collect()
    with stores[0].lock("dropped"), suppress(LockTimeout):
        use(stores[0].lock("dropped"))
    stores.clear()
    assert running.is_closed
