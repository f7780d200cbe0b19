"""Tests for the number of new connections that a server takes from its listener."""

import asyncio
import ssl

from labrpc.admission.acceptor import CONNECTIONS_PER_TURN, HANDSHAKE_GAP_SECONDS, Acceptor
from labrpc.admission.control import AdmissionControl
from labrpc.admission.limit import COST_MAX
from labrpc.admission.loop_lag import LoopLag
from labrpc.admission.queue import BUSY_SECONDS, BUSY_SHARE
from labrpc.calls import UNKNOWN_CALLER
from labrpc.grpc.direct.tls_port import TlsPort
from labrpc.sim.loop import run


class Service:
    new_connection = asyncio.Protocol

    def __init__(self):
        self.control = AdmissionControl()
        self.queue = self.control.new_queue()
        self.vacated = 0

    def queues(self):
        return [self.queue]

    def take_vacated(self):
        return self.vacated


def test_a_flooded_port_adds_connections_only_while_it_has_spare_capacity():
    async def scenario():
        service = Service()
        acceptor = Acceptor(service, None, handshakes_max=1)
        assert acceptor.allowance(is_flooded=False) == 1
        assert not service.control.is_shedding
        assert acceptor.allowance(is_flooded=True) == CONNECTIONS_PER_TURN
        assert service.control.is_shedding

        costs = round(BUSY_SHARE * COST_MAX), 1
        tickets = [service.queue.try_admit(cost, UNKNOWN_CALLER) for cost in costs]
        assert acceptor.allowance(is_flooded=True) == 0
        service.vacated = 8
        assert acceptor.allowance(is_flooded=False) == 1
        assert 0 < acceptor.allowance(is_flooded=True) < 8

        for ticket in tickets:
            service.queue.discard(ticket)
        await asyncio.sleep(2 * BUSY_SECONDS)
        assert acceptor.allowance(is_flooded=False) == CONNECTIONS_PER_TURN
        assert acceptor.allowance(is_flooded=True) == 8 + CONNECTIONS_PER_TURN

    run(scenario(), seed=1)


def test_a_flooded_port_spaces_its_handshakes_while_the_loop_lags(monkeypatch):
    monkeypatch.setattr(LoopLag, "is_lagging", lambda _: True)
    monkeypatch.setattr(TlsPort, "adopt", lambda *_: None)

    async def scenario():
        acceptor = Acceptor(Service(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), handshakes_max=1)
        acceptor.serve(None, 0.0)
        assert acceptor.allowance(is_flooded=False) == 1
        assert acceptor.allowance(is_flooded=True) == 0
        await asyncio.sleep(2 * HANDSHAKE_GAP_SECONDS)
        assert acceptor.allowance(is_flooded=True) == 1
        assert acceptor.rejection(b"hello") == b""

    run(scenario(), seed=1)
