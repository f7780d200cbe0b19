"""Tests based on leadership transfer bugs in other Raft implementations."""

from contextlib import suppress

from raft.core.config import RaftConfig
from raft.core.messages import AppendEntries
from raft.errors import TransferRefused
from raft.types import Role
from tests.support.raft_sim import Node
from tests.support.scripted import E, Scripted


def test_hashicorp_696_aborted_transfer_does_not_block_later_term() -> None:
    """hashicorp/raft#696 (2026): A was waiting for B to catch up for a leadership transfer when it
    lost leadership to C. The transfer's goroutine blocked forever, and its "in progress" flag
    stayed set. When A was elected again much later, it silently and permanently rejected every
    command."""
    cluster = Scripted(3)
    a = cluster.commits(b"before")
    cluster.run(2 * E)
    a = cluster.leading()[-1]
    b = cluster.node(cluster.numbers(a.id)[0])
    cluster.lost = lambda m: m.target == b.id and isinstance(m, AppendEntries)
    cluster.propose(a, b"b has it not")
    cluster.run(0.05)
    cluster.cut_off(a.id)
    cluster.run(0.9 * E)  # it still believes that it leads
    assert a.core is not None
    a.core.transfer_leadership(b.id)
    cluster.turn(a)
    assert not cluster.propose(a, b"during the transfer"), "the transfer is still waiting for b"
    cluster.lost = lambda m: False
    cluster.run(0.5 * E)
    assert a.core.role is not Role.LEADER, "a must step down before the transfer times out"
    cluster.commits(b"c leads")
    cluster.reconnect()
    cluster.agree((1, 2, 3))
    hand_over_to(cluster, a)

    assert cluster.propose(a, b"much later"), "the re-elected leader rejected a proposal"
    cluster.commits(b"much later", seconds=E)


def test_hashicorp_493_leader_resumes_after_failed_transfer() -> None:
    """hashicorp/raft#493 (2022): the flag was cleared only when a transfer succeeded."""
    cluster = Scripted(3)
    cluster.commits(b"before")
    cluster.run(2 * E)
    a = cluster.leading()[-1]
    b = cluster.node(cluster.numbers(a.id)[0])
    cluster.cut_off(b.id)
    assert a.core is not None
    a.core.transfer_leadership(b.id)
    cluster.turn(a)

    cluster.run(RaftConfig().election_seconds_max + 0.3)

    assert cluster.leading() == [a], "no other replica can win"
    assert cluster.propose(a, b"after"), "R16: a transfer must end within E"
    cluster.commits(b"after", seconds=E)


def hand_over_to(cluster: Scripted, node: Node) -> None:
    """Transfer leadership to this replica, and retry if another one wins the election."""
    for _ in range(20):
        lead = cluster.led()
        if lead is node:
            return
        assert lead.core is not None
        with suppress(TransferRefused):
            lead.core.transfer_leadership(node.id)
        cluster.turn(lead)
        cluster.run(E)
    raise AssertionError("L5: the leadership does not move")
