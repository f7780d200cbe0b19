"""Tests for peer admission, which requires a known node and a certificate that names it."""

from collections.abc import Callable, Iterable
from itertools import count
from pathlib import Path

import pytest

from labrpc.grpc.tls import MEMBERS_UNKNOWN
from raft.types import GroupId, NodeId
from shardctrler import protocol as ctrl
from shardctrler.commands import (
    Change,
    ForgetNode,
    RegisterNode,
    Request,
    UpdateMembers,
    encode_command,
)
from shardctrler.types import NodeAddresses
from shardkv.node.auth.peer_admission import (
    REGISTERING_SECONDS,
    STARTUP_GRACE_SECONDS,
    KnownNodes,
    NodeGuard,
    name_mismatch,
    rejection_reason,
)
from shardkv.protocol import migration
from shardkv.protocol.kv import KV


@pytest.mark.parametrize(
    ("names", "hosts", "admitted"),
    [
        pytest.param(["n2"], ["kv-2.kv"], True, id="its node id"),
        pytest.param(["n2"], [], False, id="an id that nobody knows"),
        pytest.param(["::1"], ["0:0::1"], True, id="an address, however it is written"),
        pytest.param(["kv-2.kv"], ["kv-2.kv"], True, id="the host under which it is known"),
        pytest.param(["KV-2.kv"], ["kv-2.KV"], True, id="hosts have no case"),
        pytest.param(["10.0.0.2"], ["10.0.0.2"], True, id="the address under which it is known"),
        pytest.param(["*.kv"], ["kv-2.kv"], True, id="all hosts of a domain"),
        pytest.param(["*.kv"], ["a.kv-2.kv"], False, id="a wildcard is one label"),
        pytest.param(["*.kv"], ["kv"], False, id="a wildcard is a label"),
        pytest.param(["*"], ["kv-2.kv"], False, id="everything"),
        pytest.param(["n1", "kv-1.kv"], ["kv-2.kv"], False, id="another node"),
        pytest.param(["kv-2.kv"], [], False, id="a host of a node that nobody knows"),
        pytest.param(["someone"], ["kv-2.kv"], False, id="a client"),
        pytest.param([], ["kv-2.kv"], False, id="no names"),
    ],
)
def test_peer_certificate_must_name_the_node_or_its_host(
    names: list[str], hosts: list[str], admitted: bool
) -> None:
    assert (name_mismatch("n2", names, hosts) is None) is admitted


def test_name_mismatch_message_is_one_line_with_both_names() -> None:
    reason = name_mismatch("n2\n\x1b[31m", ["a\nb"], ["h"])

    assert reason == "the certificate is valid for a\\nb, but for neither node n2\\n\\x1b[31m nor h"


def known(
    directory: Path,
    members: Iterable[tuple[str, str]] = (),
    *,
    answers: bool = True,
    clock: Callable[[], float] | None = None,
) -> KnownNodes:
    """Return the known nodes of n1, which is at 10.0.0.1 and in a group with `members`. Unless a
    clock is given, n1 has been running for a long time."""
    times = count(step=100)
    found = KnownNodes(
        "n1",
        ("10.0.0.1:7400", "10.0.0.1:7401"),
        directory / "nodes",
        lambda node: [address for name, address in members if name == node],
        clock or (lambda: float(next(times))),
    )
    found.is_controller_reachable = lambda: answers
    return found


def test_client_certificate_cannot_impersonate_a_node(tmp_path: Path) -> None:
    """The client's certificate is from the same CA, but names only the client."""
    nodes = known(tmp_path, [("n2", "10.0.0.2:7401")])

    assert "unknown node app:" in str(rejection_reason("app", ["app"], nodes))
    assert "valid for app, but for neither node n2 nor 10.0.0.2" in str(
        rejection_reason("n2", ["app"], nodes)
    )


def test_registered_member_and_seed_nodes_are_admitted(tmp_path: Path) -> None:
    nodes = known(tmp_path, [("n2", "10.0.0.2:7401")])
    nodes.update_registered([("n3", ("10.0.0.3:7400", "10.0.0.3:7401", ""))])
    nodes.record_seed("n4", "10.0.0.4:7400")

    for number in (1, 2, 3, 4):
        node, host = f"n{number}", f"10.0.0.{number}"
        assert rejection_reason(node, [host], nodes) is None
        assert rejection_reason(node, [node], nodes) is None
        assert rejection_reason(node, ["10.0.0.9"], nodes) is not None
    assert rejection_reason("n5", ["n5"], nodes) is not None


def test_registered_peers_are_remembered_across_restart(tmp_path: Path) -> None:
    """The peer's group may need this node's vote before the controller is available again."""
    known(tmp_path).update_registered([("n3", ("kv-3:7400",))])

    assert rejection_reason("n3", ["kv-3"], known(tmp_path, answers=False)) is None


def test_node_certificate_admits_new_peer_if_controller_is_down(
    tmp_path: Path,
) -> None:
    """If all pods share one certificate, a member that joined while this node was down can be
    elected."""
    nodes = known(tmp_path, answers=False)

    assert rejection_reason("n4", ["10.0.0.1"], nodes) is None
    assert rejection_reason("n4", ["n4"], nodes) is not None
    assert rejection_reason("n4", ["10.0.0.1"], known(tmp_path)) is not None


def test_starting_node_asks_unknown_peers_to_retry(tmp_path: Path) -> None:
    """The node's groups are not loaded yet, or the cluster is bootstrapping. Neither needs a
    warning."""
    now = 0.0
    nodes = known(tmp_path, answers=False, clock=lambda: now)

    assert rejection_reason("n4", ["n4"], nodes) == MEMBERS_UNKNOWN
    now = STARTUP_GRACE_SECONDS
    assert "add its address to this node's seeds" in str(rejection_reason("n4", ["n4"], nodes))
    nodes.update_registered([])  # the controller is bootstrapped, and nodes begin to register
    assert rejection_reason("n4", ["n4"], nodes) == MEMBERS_UNKNOWN
    now += REGISTERING_SECONDS
    assert "add its address to this node's seeds" in str(rejection_reason("n4", ["n4"], nodes))


def change(change: Change) -> bytes:
    return encode_command(Request(1, 1, 1, change))


def test_node_only_rpcs_on_client_port_reject_clients(tmp_path: Path) -> None:
    nodes = known(tmp_path, [("n2", "10.0.0.2:7401")])
    node = NodeGuard("n2", ["10.0.0.2"], nodes)
    client = NodeGuard("app", ["app"], nodes)
    members = change(UpdateMembers(GroupId(1), 1, ()))

    for method, body in ((migration.PULL, b""), (migration.TAKEOVER, b""), (ctrl.CHANGE, members)):
        assert node(method, body) is None
        assert "unknown node app:" in str(client(method, body))
    for method, body in (
        (KV, b""),
        (ctrl.WATCH, b""),
        (ctrl.CHANGE, change(ForgetNode(NodeId("n2")))),
        (ctrl.CHANGE, b"nonsense"),  # the controller rejects this itself
    ):
        assert client(method, body) is None


def test_node_registers_only_itself_at_certified_addresses(tmp_path: Path) -> None:
    def register(node: str, host: str) -> bytes:
        addresses = NodeAddresses(f"{host}:7400", f"{host}:7401")
        return change(RegisterNode(NodeId(node), addresses))

    guard = NodeGuard("n5", ["10.0.0.5"], known(tmp_path))

    assert guard(ctrl.CHANGE, register("n5", "10.0.0.5")) is None
    assert "neither node n5 nor 10.0.0.6" in str(guard(ctrl.CHANGE, register("n5", "10.0.0.6")))
    assert "can register only itself" in str(guard(ctrl.CHANGE, register("n2", "10.0.0.5")))


def test_name_of_responding_node_cannot_be_taken_over(tmp_path: Path) -> None:
    """Otherwise a client with a certificate for its own host could divert that node's traffic."""
    live_nodes: list[str] = ["n2"]
    nodes = known(tmp_path)
    nodes.update_registered([("n2", ("10.0.0.2:7400",))])
    nodes.is_responding = lambda node: node in live_nodes
    moves = change(RegisterNode(NodeId("n2"), NodeAddresses("10.0.0.9:7400", "10.0.0.9:7401")))

    assert NodeGuard("n2", ["10.0.0.9", "n2"], nodes)(ctrl.CHANGE, moves) is None
    assert NodeGuard("n2", ["10.0.0.9", "10.0.0.2"], nodes)(ctrl.CHANGE, moves) is None
    other = NodeGuard("n2", ["10.0.0.9"], nodes)
    assert "responding at its registered address (10.0.0.2" in str(other(ctrl.CHANGE, moves))
    live_nodes.clear()
    assert other(ctrl.CHANGE, moves) is None, "an unresponsive node may have moved"
