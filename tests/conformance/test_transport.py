"""Conformance tests for the transports: the simulated network and gRPC.

To add an adapter, write a `Bench` for it and add it to `BENCHES`.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from typing import Any, Protocol

import pytest

from labrpc.calls import BULK, CALLER, NORMAL, annotate
from labrpc.errors import Refused, RpcError, Unknown, Unreachable
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import BODY_BYTES_MAX, CHANNEL_QUEUED_BYTES_MAX
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run as run_virtually
from labrpc.sim.network import SimNetwork
from labrpc.transport import Address, PeerTransport
from tests.support import wire

Scenario = Callable[["Bench"], Coroutine[Any, Any, None]]
Setup = Callable[[PeerTransport], None]

SOON = 5.0


class Bench(Protocol):
    """A network on which a scenario can start processes."""

    async def start(self, setup: Setup = lambda _: None) -> tuple[Address, PeerTransport]:
        """Start a listening process. `setup` runs before it listens."""
        ...

    def nowhere(self) -> Address:
        """Return an address without a listener."""
        ...


class SimBench:
    def __init__(self, _: AsyncExitStack) -> None:
        self._network = SimNetwork(RngStreams(1))
        self._started = 0

    async def start(self, setup: Setup = lambda _: None) -> tuple[Address, PeerTransport]:
        self._started += 1
        transport = self._network.transport(Address(f"p{self._started}"))
        setup(transport)
        return transport.address, transport

    def nowhere(self) -> Address:
        return Address("nowhere")


class GrpcBench:
    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack

    async def start(self, setup: Setup = lambda _: None) -> tuple[Address, PeerTransport]:
        transport = GrpcTransport(wire.CLUSTER, "p", address=wire.LOOPBACK, close_grace_seconds=0.3)
        setup(transport)
        await transport.start()
        self._stack.push_async_callback(transport.close)
        return transport.address, transport

    def nowhere(self) -> Address:
        return wire.closed_port()


BENCHES: dict[str, tuple[Callable[[AsyncExitStack], Bench], Callable[..., None]]] = {
    "sim": (SimBench, run_virtually),
    "grpc": (GrpcBench, wire.run),
}


@pytest.fixture(params=sorted(BENCHES))
def run_scenario(request: pytest.FixtureRequest) -> Callable[[Scenario], None]:
    """Runs a scenario on one adapter, on the loop that it needs."""
    make, run = BENCHES[request.param]

    async def on_a_bench(scenario: Scenario) -> None:
        async with AsyncExitStack() as stack:
            await scenario(make(stack))

    return lambda scenario: run(on_a_bench(scenario))


RunScenario = Callable[[Scenario], None]


async def echo(body: bytes) -> bytes:
    return body


def echoes(transport: PeerTransport) -> None:
    transport.serve("echo", echo)


async def outcome(call: Coroutine[Any, Any, bytes]) -> bytes | type[RpcError] | str:
    """Return the response, the code of a rejection, or the type of the failure."""
    try:
        return await call
    except Refused as error:
        return error.code
    except RpcError as error:
        return type(error)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(SOON):
        while not condition():  # noqa: ASYNC110 - one poll for both adapters
            await asyncio.sleep(0.001)


def test_call_returns_the_response(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        there, _ = await bench.start(echoes)
        _, me = await bench.start()

        assert await me.call(there, "echo", b"abc", timeout=SOON) == b"abc"
        assert await me.call(there, "echo", b"", timeout=SOON) == b""

    run_scenario(scenario)


def test_many_calls_at_once_each_get_their_own_answer(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        there, _ = await bench.start(echoes)
        _, me = await bench.start()
        bodies = [b"%d" % number for number in range(100)]

        calls = [me.call(there, "echo", body, timeout=SOON) for body in bodies]

        assert await asyncio.gather(*calls) == bodies

    run_scenario(scenario)


def test_slow_call_does_not_block_others(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        gate = asyncio.Event()

        async def slow(body: bytes) -> bytes:
            await gate.wait()
            return body

        def setup(transport: PeerTransport) -> None:
            transport.serve("slow", slow)
            echoes(transport)

        there, _ = await bench.start(setup)
        _, me = await bench.start()

        waiting = asyncio.ensure_future(me.call(there, "slow", b"s", timeout=SOON))
        assert await me.call(there, "echo", b"e", timeout=SOON) == b"e"
        gate.set()
        assert await waiting == b"s"

    run_scenario(scenario)


def test_a_process_can_call_itself(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        here, me = await bench.start(echoes)

        assert await me.call(here, "echo", b"a", timeout=SOON) == b"a"

    run_scenario(scenario)


def test_address_without_a_server_is_unreachable(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        _, me = await bench.start()

        assert await outcome(me.call(bench.nowhere(), "echo", b"", timeout=SOON)) is Unreachable

    run_scenario(scenario)


def test_zero_timeout_is_unreachable(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        there, _ = await bench.start(echoes)
        _, me = await bench.start()

        assert await outcome(me.call(there, "echo", b"", timeout=0)) is Unreachable

    run_scenario(scenario)


def test_an_unknown_method_is_refused(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        there, _ = await bench.start(echoes)
        _, me = await bench.start()

        assert await outcome(me.call(there, "nothing", b"", timeout=SOON)) == "UNIMPLEMENTED"

    run_scenario(scenario)


def test_a_refusal_keeps_its_code_and_text(run_scenario: RunScenario) -> None:
    async def refuses(_: bytes) -> bytes:
        raise Refused("FAILED_PRECONDITION", "not today")

    async def scenario(bench: Bench) -> None:
        there, _ = await bench.start(lambda transport: transport.serve("ask", refuses))
        _, me = await bench.start()

        with pytest.raises(Refused) as caught:
            await me.call(there, "ask", b"", timeout=SOON)

        assert (caught.value.code, caught.value.message) == ("FAILED_PRECONDITION", "not today")

    run_scenario(scenario)


def test_handler_exception_is_internal_and_its_text_is_only_logged(
    run_scenario: RunScenario, caplog: pytest.LogCaptureFixture
) -> None:
    async def fails(_: bytes) -> bytes:
        raise ValueError("a secret")

    async def scenario(bench: Bench) -> None:
        there, _ = await bench.start(lambda transport: transport.serve("ask", fails))
        _, me = await bench.start()

        with pytest.raises(Refused) as caught:
            await me.call(there, "ask", b"", timeout=SOON)

        assert caught.value.code == "INTERNAL"
        assert "secret" not in caught.value.message

    with caplog.at_level(logging.ERROR):
        run_scenario(scenario)
    assert "a secret" in caplog.text


def test_timeout_is_unknown_and_the_handler_keeps_running(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        gate, ended = asyncio.Event(), asyncio.Event()

        async def slow(body: bytes) -> bytes:
            await gate.wait()
            ended.set()
            return body

        there, _ = await bench.start(lambda transport: transport.serve("slow", slow))
        _, me = await bench.start()

        assert await outcome(me.call(there, "slow", b"", timeout=0.3)) is Unknown
        gate.set()
        async with asyncio.timeout(SOON):
            await ended.wait()

    run_scenario(scenario)


def test_the_server_going_away_makes_a_running_call_unknown(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        begun = asyncio.Event()

        async def endless(_: bytes) -> bytes:
            begun.set()
            await asyncio.Event().wait()
            raise AssertionError("nobody sets it")

        there, peer = await bench.start(lambda transport: transport.serve("wait", endless))
        _, me = await bench.start()

        call = asyncio.ensure_future(outcome(me.call(there, "wait", b"", timeout=60)))
        await begun.wait()
        await peer.close()

        assert await call is Unknown
        assert await outcome(me.call(there, "wait", b"", timeout=SOON)) is Unreachable

    run_scenario(scenario)


def test_close_lets_in_flight_calls_finish(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        begun = asyncio.Event()

        async def brief(body: bytes) -> bytes:
            begun.set()
            await asyncio.sleep(0.05)
            return body

        there, peer = await bench.start(lambda transport: transport.serve("brief", brief))
        _, me = await bench.start()

        call = asyncio.ensure_future(me.call(there, "brief", b"a", timeout=SOON))
        await begun.wait()
        await peer.close()
        await peer.close()  # closing is idempotent

        assert await call == b"a"

    run_scenario(scenario)


def test_closing_the_caller_ends_its_calls(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        begun, gate = asyncio.Event(), asyncio.Event()

        async def slow(body: bytes) -> bytes:
            begun.set()
            await gate.wait()
            return body

        there, _ = await bench.start(lambda transport: transport.serve("slow", slow))
        _, me = await bench.start()

        call = asyncio.ensure_future(outcome(me.call(there, "slow", b"", timeout=60)))
        await begun.wait()
        await me.close()

        assert await call is Unknown
        assert await outcome(me.call(there, "slow", b"", timeout=SOON)) is Unreachable
        gate.set()

    run_scenario(scenario)


def test_body_size_limit_is_exact(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        there, _ = await bench.start(echoes)
        _, me = await bench.start()
        body = bytes(BODY_BYTES_MAX)

        assert await me.call(there, "echo", body, timeout=SOON) == body
        too_much = me.call(there, "echo", body + b"x", timeout=SOON)
        assert await outcome(too_much) == "INVALID_ARGUMENT"

    run_scenario(scenario)


def test_frames_arrive_once_and_in_the_order_sent(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        got: list[bytes] = []
        there, _ = await bench.start(lambda transport: transport.listen(got.append))
        _, me = await bench.start()
        channel = me.channel(there)
        frames = [b"%d" % number for number in range(500)]

        for number, frame in enumerate(frames):
            assert channel.send(frame)
            if number % 50 == 0:
                await asyncio.sleep(0.001)
        await until(lambda: len(got) >= len(frames))

        assert got == frames

    run_scenario(scenario)


def test_the_same_arguments_give_the_same_channel(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        there, _ = await bench.start()
        _, me = await bench.start()

        assert me.channel(there) is me.channel(there)
        assert me.channel(there, bulk=True) is me.channel(there, bulk=True)
        assert me.channel(there) is not me.channel(there, bulk=True)

    run_scenario(scenario)


def test_both_kinds_of_channel_reach_the_same_listener(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        got: list[bytes] = []
        there, _ = await bench.start(lambda transport: transport.listen(got.append))
        _, me = await bench.start()

        assert me.channel(there).send(b"frame")
        assert me.channel(there, bulk=True).send(b"bulk")
        await until(lambda: len(got) == 2)

        assert sorted(got) == [b"bulk", b"frame"]

    run_scenario(scenario)


def test_oversized_or_excess_frames_are_dropped_and_the_queue_recovers(
    run_scenario: RunScenario,
) -> None:
    async def scenario(bench: Bench) -> None:
        got: list[int] = []
        there, _ = await bench.start(
            lambda transport: transport.listen(lambda frame: got.append(len(frame)))
        )
        _, me = await bench.start()
        channel = me.channel(there)

        assert not channel.send(bytes(BODY_BYTES_MAX + 1))
        frame = bytes(BODY_BYTES_MAX)
        sent = 0
        while channel.send(frame):  # nothing is sent until the loop runs
            sent += 1
        assert sent * len(frame) <= CHANNEL_QUEUED_BYTES_MAX + len(frame)
        assert channel.queued_bytes <= CHANNEL_QUEUED_BYTES_MAX
        await until(lambda: channel.queued_bytes * 2 < CHANNEL_QUEUED_BYTES_MAX)
        assert channel.send(b"more")
        await until(lambda: got and got[-1] == 4)

        assert got == [len(frame)] * sent + [4]
        await until(lambda: channel.queued_bytes == 0)  # a write can return after its delivery

    run_scenario(scenario)


def test_frames_to_an_unreachable_peer_are_dropped_without_error(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        _, me = await bench.start()
        channel = me.channel(bench.nowhere())

        channel.send(b"a")
        async with asyncio.timeout(SOON):
            while channel.send(b"b"):  # noqa: ASYNC110 - until the channel knows
                await asyncio.sleep(0.05)

    run_scenario(scenario)


def test_after_closing_every_frame_is_dropped(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        there, _ = await bench.start()
        _, me = await bench.start()
        used = me.channel(there)
        used.send(b"a")

        await me.close()

        assert not used.send(b"b")
        assert not me.channel(there, bulk=True).send(b"b")

    run_scenario(scenario)


def test_closed_peer_is_reported_once_to_its_senders(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        got: list[bytes] = []
        down: list[Address] = []
        there, peer = await bench.start(lambda transport: transport.listen(got.append))
        _, me = await bench.start(lambda transport: transport.on_peer_down(down.append))
        await bench.start(lambda transport: transport.on_peer_down(down.append))
        me.channel(there).send(b"frame")
        me.channel(there, bulk=True).send(b"bulk")
        await until(lambda: len(got) == 2)

        await peer.close()

        await until(lambda: down)
        assert down == [there]

    run_scenario(scenario)


def test_a_handler_learns_the_priority_and_the_remaining_time(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        loop, callers = asyncio.get_running_loop(), []

        async def record(body: bytes) -> bytes:
            callers.append(CALLER.get())
            return body

        address, _ = await bench.start(lambda server: server.serve("record", record))
        _, first = await bench.start()
        _, second = await bench.start()
        await first.call(address, annotate("record", BULK, loop.time() + 100), b"", timeout=500)
        await first.call(address, annotate("record", NORMAL, loop.time() - 1), b"", timeout=500)
        await second.call(address, "record", b"", timeout=500)

        bulk, expired, plain = callers
        assert (bulk.priority, bulk.is_annotated) == (BULK, True)
        assert (plain.priority, plain.is_annotated) == (NORMAL, False)
        assert bulk.deadline == pytest.approx(loop.time() + 100, abs=20)
        assert plain.deadline == pytest.approx(loop.time() + 500, abs=20)
        assert expired.deadline <= loop.time()
        assert bulk.source == expired.source != plain.source

    run_scenario(scenario)


def test_a_late_response_reaches_the_caller_that_asked_for_it(run_scenario: RunScenario) -> None:
    async def scenario(bench: Bench) -> None:
        loop, may_respond = asyncio.get_running_loop(), asyncio.Event()

        async def respond(body: bytes) -> bytes:
            if body:
                await may_respond.wait()
            return body

        address, _ = await bench.start(lambda server: server.serve("slow", respond))
        _, client = await bench.start()
        await client.call(address, "slow", b"", timeout=SOON)
        late, until = loop.create_future(), loop.time() + 60
        method = annotate("slow", NORMAL, until, until, late.set_result)
        with pytest.raises(Unknown):
            await client.call(address, method, b"late", timeout=0.01)
        await asyncio.sleep(0.01)
        may_respond.set()

        assert await asyncio.wait_for(late, SOON) == b"late"

    run_scenario(scenario)
