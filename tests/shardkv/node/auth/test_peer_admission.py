"""Tests for peer admission, which requires a known node and a certificate that names it."""

from collections.abc import Callable, Iterable
from itertools import count
from pathlib import Path

import pytest

from labrpc.grpc.tls import NOT_YET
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
    NEW_SECONDS,
    REGISTERING_SECONDS,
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
def test_a_node_is_who_its_certificate_names(
    names: list[str], hosts: list[str], admitted: bool
) -> None:
    assert (name_mismatch("n2", names, hosts) is None) is admitted


def test_who_is_not_admitted_is_told_both_names_on_one_line() -> None:
    reason = name_mismatch("n2\n\x1b[31m", ["a\nb"], ["h"])

    assert reason == "the certificate is valid for a\\nb, but for neither node n2\\n\\x1b[31m nor h"


def known(
    directory: Path,
    members: Iterable[tuple[str, str]] = (),
    *,
    answers: bool = True,
    clock: Callable[[], float] | None = None,
) -> KnownNodes:
    """As n1 knows them, which is at 10.0.0.1, and in a group with `members`. It runs for long,
    unless a clock is given."""
    times = count(step=100)
    found = KnownNodes(
        "n1",
        ("10.0.0.1:7400", "10.0.0.1:7401"),
        directory / "nodes",
        lambda node: [address for name, address in members if name == node],
        clock or (lambda: float(next(times))),
    )
    found.controller_answers = lambda: answers
    return found


def test_a_client_is_no_node_whatever_it_calls_itself(tmp_path: Path) -> None:
    """Its certificate is of the same CA, and names it."""
    nodes = known(tmp_path, [("n2", "10.0.0.2:7401")])

    assert "unknown node app:" in str(rejection_reason("app", ["app"], nodes))
    assert "valid for app, but for neither node n2 nor 10.0.0.2" in str(
        rejection_reason("n2", ["app"], nodes)
    )


def test_who_is_registered_or_a_member_or_at_a_seed_may_speak(tmp_path: Path) -> None:
    nodes = known(tmp_path, [("n2", "10.0.0.2:7401")])
    nodes.remember([("n3", ("10.0.0.3:7400", "10.0.0.3:7401", ""))])
    nodes.meet("n4", "10.0.0.4:7400")

    for number in (1, 2, 3, 4):
        node, host = f"n{number}", f"10.0.0.{number}"
        assert rejection_reason(node, [host], nodes) is None
        assert rejection_reason(node, [node], nodes) is None
        assert rejection_reason(node, ["10.0.0.9"], nodes) is not None
    assert rejection_reason("n5", ["n5"], nodes) is not None


def test_who_was_registered_is_known_after_a_restart(tmp_path: Path) -> None:
    """Its group may need this node's vote before the controller answers again."""
    known(tmp_path).remember([("n3", ("kv-3:7400",))])

    assert rejection_reason("n3", ["kv-3"], known(tmp_path, answers=False)) is None


def test_while_the_controller_is_silent_a_nodes_certificate_is_enough_for_a_new_name(
    tmp_path: Path,
) -> None:
    """One certificate for all pods: a member that came while this node was away can be elected."""
    nodes = known(tmp_path, answers=False)

    assert rejection_reason("n4", ["10.0.0.1"], nodes) is None
    assert rejection_reason("n4", ["n4"], nodes) is not None
    assert rejection_reason("n4", ["10.0.0.1"], known(tmp_path)) is not None


def test_a_node_that_has_just_started_asks_strangers_to_come_again(tmp_path: Path) -> None:
    """Its own groups are not loaded yet, or the cluster is being founded: that is no warning."""
    now = 0.0
    nodes = known(tmp_path, answers=False, clock=lambda: now)

    assert rejection_reason("n4", ["n4"], nodes) == NOT_YET
    now = NEW_SECONDS
    assert "add its address to this node's seeds" in str(rejection_reason("n4", ["n4"], nodes))
    nodes.remember([])  # the controller is born at last, and nodes begin to register
    assert rejection_reason("n4", ["n4"], nodes) == NOT_YET
    now += REGISTERING_SECONDS
    assert "add its address to this node's seeds" in str(rejection_reason("n4", ["n4"], nodes))


def change(change: Change) -> bytes:
    return encode_command(Request(1, 1, 1, change))


def test_what_only_nodes_do_at_the_clients_port_only_nodes_may(tmp_path: Path) -> None:
    nodes = known(tmp_path, [("n2", "10.0.0.2:7401")])
    node = NodeGuard("n2", ["10.0.0.2"], nodes)
    client = NodeGuard("app", ["app"], nodes)
    members = change(UpdateMembers(GroupId(1), 1, ()))

    for method, body in ((migration.PULL, b""), (migration.SETTLED, b""), (ctrl.CHANGE, members)):
        assert node(method, body) is None
        assert "unknown node app:" in str(client(method, body))
    for method, body in (
        (KV, b""),
        (ctrl.WATCH, b""),
        (ctrl.CHANGE, change(ForgetNode(NodeId("n2")))),
        (ctrl.CHANGE, b"nonsense"),  # the controller says so
    ):
        assert client(method, body) is None


def test_a_node_registers_itself_where_its_certificate_says(tmp_path: Path) -> None:
    def register(node: str, host: str) -> bytes:
        addresses = NodeAddresses(f"{host}:7400", f"{host}:7401")
        return change(RegisterNode(NodeId(node), addresses))

    guard = NodeGuard("n5", ["10.0.0.5"], known(tmp_path))

    assert guard(ctrl.CHANGE, register("n5", "10.0.0.5")) is None
    assert "neither node n5 nor 10.0.0.6" in str(guard(ctrl.CHANGE, register("n5", "10.0.0.6")))
    assert "can register only itself" in str(guard(ctrl.CHANGE, register("n2", "10.0.0.5")))


def test_the_name_of_a_node_that_answers_cannot_be_taken(tmp_path: Path) -> None:
    """A client whose certificate names its own host could else have the others speak to it."""
    living: list[str] = ["n2"]
    nodes = known(tmp_path)
    nodes.remember([("n2", ("10.0.0.2:7400",))])
    nodes.answers = lambda node: node in living
    moves = change(RegisterNode(NodeId("n2"), NodeAddresses("10.0.0.9:7400", "10.0.0.9:7401")))

    assert NodeGuard("n2", ["10.0.0.9", "n2"], nodes)(ctrl.CHANGE, moves) is None
    assert NodeGuard("n2", ["10.0.0.9", "10.0.0.2"], nodes)(ctrl.CHANGE, moves) is None
    other = NodeGuard("n2", ["10.0.0.9"], nodes)
    assert "responding at its registered address (10.0.0.2" in str(other(ctrl.CHANGE, moves))
    living.clear()
    assert other(ctrl.CHANGE, moves) is None, "it has moved"
