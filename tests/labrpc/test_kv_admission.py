"""Tests for the admission of typed gRPC calls, and for the port's reserve for control calls."""

import asyncio
from types import SimpleNamespace

import grpc.aio
import pytest

from labrpc.admission.control import Workload
from labrpc.admission.light_sources import PERIOD_SECONDS
from labrpc.calls import CONTROL, annotate
from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.in_flight import PortInFlight
from labrpc.grpc.server.kv import KV_SERVICE, RETRY_PUSHBACK, kv_service
from labrpc.grpc.server.kv_admission import AdmissionHooks, KvAdmission
from labrpc.grpc.server.kv_screen import WAVE_SECONDS_MAX, KvScreen
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import PortLimits
from labrpc.sim.loop import run
from tests.support import wire
from tests.support.grpc_services import Shelf, Stub, health

PUT_SECONDS = 0.01


class SerialStore(Shelf):
    """Executes one put at a time, so that it has a capacity."""

    def __init__(self):
        super().__init__()
        self._lock = asyncio.Lock()

    async def put(self, request, timeout):
        async with self._lock:
            await asyncio.sleep(PUT_SECONDS)
            return await super().put(request, timeout)

    async def renew(self, request, timeout):
        return kv.RenewReply()

    async def status(self, request, timeout):
        return kv.StatusReply()


class Call:
    """The context of a call, which records its failure."""

    def __init__(self, peer, timeout):
        self.code = grpc.StatusCode.OK
        self.peer = lambda: peer
        self.time_remaining = lambda: timeout
        self.invocation_metadata = tuple

    async def abort(self, code, details, metadata):
        self.code, self.details, self.metadata = code, details, dict(metadata)
        raise grpc.aio.AbortError


class Port:
    """The typed service without a network. One write may run at a time."""

    def __init__(self, **limits):
        self.store, self.rejected = SerialStore(), []
        self.in_flight = PortInFlight(PortLimits(**limits))
        hooks = AdmissionHooks(count_rejected=self.rejected.append)
        self.admission = KvAdmission(hooks, self.in_flight.connections)
        self.admission.queues[Workload.WRITES].limit.cost = 1
        self._service = kv_service(self.store, self.in_flight, self.admission)

    async def call(self, method, raw=b"", peer="busy", timeout=0.5):
        call = Call(peer, timeout)
        handler = self._service.service(SimpleNamespace(method=f"/{KV_SERVICE}/{method}"))
        try:
            await handler.unary_unary(raw, call)
        except grpc.aio.AbortError:
            assert call.code is not grpc.StatusCode.OK
        return call

    def puts(self, count, **options):
        requests = [kv.PutRequest(key=b"%d" % n).SerializeToString() for n in range(count)]
        return asyncio.gather(*[self.call("Put", raw, **options) for raw in requests])


def test_the_excess_is_rejected_without_effect_and_with_a_retry_delay():
    async def scenario():
        port = Port()
        calls = await port.puts(100)

        served = {b"%d" % n for n, call in enumerate(calls) if call.code is grpc.StatusCode.OK}
        assert 30 < len(served) < 50
        assert set(port.store.rows) == served
        assert port.rejected == ["overloaded"] * (100 - len(served))
        assert calls[-1].code is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "this attempt had no effect" in calls[-1].details
        assert 100 <= int(calls[-1].metadata[RETRY_PUSHBACK]) <= 1000
        assert port.in_flight.operations == 0

    run(scenario(), seed=1)


def test_a_burst_succeeds_and_a_light_client_does_not_wait_behind_it():
    async def scenario():
        port = Port()
        burst = port.puts(100, timeout=1.2)
        await asyncio.sleep(0.1)
        light = await port.call("Put", peer="light", timeout=10 * PUT_SECONDS)

        assert {call.code for call in (light, *await burst)} == {grpc.StatusCode.OK}

    run(scenario(), seed=1)


@pytest.mark.parametrize("method", ["Renew", "Status"])
def test_control_calls_pass_a_full_queue_and_a_full_port(method):
    async def scenario():
        port = Port(node_operations_max=10)
        flood = port.puts(20)
        await asyncio.sleep(PUT_SECONDS / 2)

        assert (await port.call(method)).code is grpc.StatusCode.OK
        assert not port.store.rows
        assert (await flood)[-1].metadata[RETRY_PUSHBACK] == "100"

    run(scenario(), seed=1)


def test_waiting_calls_do_not_start_on_a_closing_port():
    async def scenario():
        port = Port()
        calls = port.puts(3)
        await asyncio.sleep(PUT_SECONDS / 2)
        port.in_flight.close()

        assert [call.code.name for call in await calls] == ["OK", "UNAVAILABLE", "UNAVAILABLE"]
        assert port.in_flight.operations == 0

    run(scenario(), seed=1)


class UnreadCall(Call):
    """A call as the screen sees it."""

    was_abandoned = False

    def __init__(self, screen, method="Put", peer="busy", timeout=0.5):
        super().__init__(peer, timeout)
        self.events = []
        screen.start(f"/{KV_SERVICE}/{method}".encode(), self, None)

    def start(self, handler):
        self.events.append("started")

    def reject(self, code, details, metadata):
        self.events.append(code.name)


def screen_with_waves_of(size, throughput=0):
    admission = Port().admission
    limit = admission.queues[Workload.WRITES].limit
    limit.cost, limit.is_engaged = size, True
    limit._peak_throughput = throughput
    return KvScreen(admission)


def test_held_calls_start_in_waves_and_others_pass_them():
    async def scenario():
        screen = screen_with_waves_of(20)
        calls = [UnreadCall(screen) for _ in range(50)]
        started = []
        for call in calls[:20]:
            screen.on_release(call)
            started.append(sum(len(each.events) for each in calls))
        assert started == [20] * 14 + [40] * 6

        for options in {"method": "Renew"}, {"method": "Watch"}:
            assert UnreadCall(screen, **options).events == ["started"]
        screen.close()
        await asyncio.sleep(1)
        assert [call.events for call in calls] == [["started"]] * 40 + [["UNAVAILABLE"]] * 10

    run(scenario(), seed=1)


def test_a_light_connection_does_not_wait_for_a_wave():
    async def scenario():
        screen = screen_with_waves_of(20, throughput=100)
        for _ in range(50):
            UnreadCall(screen)
        await asyncio.sleep(PERIOD_SECONDS)
        calls = [UnreadCall(screen) for _ in range(50)]

        assert calls[-1].events == []
        assert UnreadCall(screen, peer="light").events == ["started"]

    run(scenario(), seed=1)


def test_stuck_calls_delay_a_wave_and_the_rest_is_rejected_before_its_deadline():
    async def scenario():
        screen = screen_with_waves_of(10)
        calls = [UnreadCall(screen, timeout=2 * WAVE_SECONDS_MAX) for _ in range(30)]
        await asyncio.sleep(1.9 * WAVE_SECONDS_MAX)

        assert [call.events for call in calls] == [["started"]] * 20 + [["RESOURCE_EXHAUSTED"]] * 10

    run(scenario(), seed=1)


def test_a_call_that_is_canceled_while_it_waits_is_not_executed():
    async def scenario():
        shelf, rejected = Shelf(), []
        hooks = AdmissionHooks(count_rejected=rejected.append, bytes_per_cost=1)
        transport = GrpcTransport(wire.CLUSTER, "n1", address=wire.LOOPBACK)
        transport.server.serve_kv(shelf, hooks)
        async with grpc.aio.insecure_channel(await transport.start()) as channel:
            ask = Stub(channel)
            shelf.hold.clear()
            large = kv.PutRequest(key=b"first", value=bytes(100_000))
            first = asyncio.create_task(ask(large, kv.PutReply))
            await wire.until(lambda: shelf.begun)
            second = asyncio.create_task(ask(kv.PutRequest(key=b"second"), kv.PutReply))
            await wire.until(lambda: hooks.control.queued)

            second.cancel()
            await wire.until(lambda: rejected)
            assert await health(channel) == "SERVING"
            shelf.hold.set()
            await first
        await transport.close()

        assert (list(shelf.rows), rejected) == ([b"first"], ["expired"])

    wire.run(scenario())


def test_a_full_port_still_takes_control_calls_of_the_wire_protocol():
    async def scenario():
        gate, limits = wire.Gate(), PortLimits(node_operations_max=1)
        handlers = {"slow": gate, "echo": wire.echo, "status": wire.echo}
        async with wire.server(limits=limits, **handlers) as peer, wire.client() as me:
            peer.server.in_flight.control_methods = frozenset({"status"})
            slow = asyncio.create_task(me.call(peer.address, "slow", b"", timeout=wire.SOON))
            await wire.until(lambda: gate.begun)

            with pytest.raises(Refused):
                await me.call(peer.address, "echo", b"", timeout=wire.SOON)
            deadline = asyncio.get_running_loop().time() + wire.SOON
            for method in "status", annotate("echo", CONTROL, deadline):
                assert await me.call(peer.address, method, b"x", timeout=wire.SOON) == b"x"
            gate.open.set()
            await slow

    wire.run(scenario())


def test_long_polls_do_not_take_the_place_of_other_calls():
    async def scenario():
        gate = wire.Gate()
        limits = PortLimits(node_operations_max=1, connection_operations_max=1)
        async with (
            wire.server(limits=limits, poll=gate, echo=wire.echo) as peer,
            wire.client() as me,
        ):
            in_flight = peer.server.in_flight
            in_flight.long_poll_methods = frozenset({"poll"})
            calls = [me.call(peer.address, "poll", b"", timeout=wire.SOON) for _ in range(5)]
            polls = asyncio.gather(*calls)
            await wire.until(lambda: in_flight.long_polls == 5)

            assert await me.call(peer.address, "echo", b"x", timeout=wire.SOON) == b"x"
            gate.open.set()
            await polls
            await wire.until(lambda: (in_flight.long_polls, in_flight.operations) == (0, 0))

    wire.run(scenario())
