"""Tests that a rehearsal tells a blocked port from an overloaded node, in virtual time."""

import pytest

from labrpc.errors import Refused
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import SimNetwork
from shardctrler.types import NodeAddresses
from shardkv.process.connection_checks import ConnectionChecks
from shardkv.protocol.admin import Empty, rpc_handler
from shardkv.protocol.placement import PING, Pong
from shardkv.protocol.self_check import Rehearsal

N2 = {"n2": NodeAddresses("n2:client", "n2:peer", "")}


def check(*, blocked=(), refusal=None, overloaded=""):
    """Connect from n1 to n2, of which `overloaded` may name one."""

    async def pong(_):
        return Pong("n2", int(overloaded == "n2"))

    async def refuse(_):
        raise Refused(refusal, "no")

    async def main():
        network = SimNetwork(RngStreams("connections"))
        network.transport("n2:peer").serve(PING, rpc_handler(Empty, pong))
        network.transport("n2:client").serve(PING, refuse if refusal else rpc_handler(Empty, pong))
        for source, target in blocked:
            network.cut(source, target)
        checks = ConnectionChecks(
            new=network.transport("new"),
            peers=network.transport("open"),
            is_overloaded=lambda: overloaded == "n1",
        )
        return await checks.run(N2, are_running=True)

    return run(main())


def ports(connections):
    return [connection.port for connection in connections]


@pytest.mark.parametrize("overloaded", ["", "n1", "n2"])
def test_working_connections_are_a_success_under_any_load(overloaded):
    assert check(overloaded=overloaded) == Rehearsal()


def test_a_timeout_between_calm_nodes_is_a_failure():
    result = check(blocked=[("new", "n2:peer")])

    assert (ports(result.failed_connections), result.inconclusive) == (["peer"], ())
    assert "check firewalls" in result.failed_connections[0].reason


@pytest.mark.parametrize("overloaded", ["n1", "n2"])
@pytest.mark.parametrize(
    "fault", [{"blocked": [("new", "n2:peer")]}, {"refusal": "RESOURCE_EXHAUSTED"}], ids=str
)
def test_a_timeout_or_a_full_port_proves_nothing_during_overload(overloaded, fault):
    assert check(overloaded=overloaded, **fault) == Rehearsal(inconclusive=("n2",))


def test_rejected_credentials_are_a_failure_during_overload_too():
    result = check(refusal="UNAUTHENTICATED", overloaded="n2")

    assert (ports(result.failed_connections), result.inconclusive) == (["client"], ())


def test_a_node_that_responds_on_no_connection_is_unreachable():
    result = check(blocked=[("new", "n2:peer"), ("open", "n2:peer")])

    assert (ports(result.unreachable), result.failed_connections) == (["peer"], ())
