"""Raft cores with read leases and drifting clocks, checked for R19 after every input."""

from contextlib import suppress
from functools import partial
from random import Random

from raft.core.leases import DRIFT_MAX, LeaseOptions
from raft.core.messages import AnyMessage
from raft.core.raft import Raft
from raft.errors import TransferRefused
from raft.types import Index, Role
from tests.support.raft_sim import Faults, Node
from tests.support.scripted import Scripted

SLOW, FAST = 1 - DRIFT_MAX, 1 + DRIFT_MAX


class LeaseCluster(Scripted):
    """A group whose nodes have lease clocks of their own.

    Attributes:
        rates: The speed of each node's lease clock, by node number. The default is 1. A change
            takes effect immediately and makes the clock jump, so set it before any read.
        disabled: The nodes that have leases disabled at their next start.
    """

    def __init__(self, size: int, *, seed: int = 1, spare: int = 0) -> None:
        self.rates: dict[int, float] = {}
        self.disabled: set[int] = set()
        self.sent: list[AnyMessage] = []
        self.leased_reads = 0
        super().__init__(size, seed=seed, spare=spare)

    def lease_options(self, node: Node) -> LeaseOptions:
        offset = Random(f"{self.seed}/{node.id}/{node.incarnation}/boot").uniform(0, 1000)
        return LeaseOptions(
            node.id not in self.disabled, lambda: offset + self.rates.get(node.id, 1) * self.now
        )

    def send(self, message: AnyMessage) -> None:
        self.sent.append(message)
        super().send(message)

    def check(self, node: Node, core: Raft) -> None:
        super().check(node, core)
        for other in self.leading():
            assert other.core is not None
            assert not other.core.holds_lease or other.core.term == max(self.leaders), (
                f"R19: {other.id} holds a lease in term {other.core.term}, but term "
                f"{max(self.leaders)} has a leader (seed {self.seed})"
            )

    def read(self, node: Node) -> Index:
        """Try a read under the node's lease, and return its index, or 0 without a lease."""
        assert node.core is not None
        index = node.core.leased_read_index()
        assert not index or index >= len(self.canonical), f"R14: a stale read (seed {self.seed})"
        self.leased_reads += bool(index)
        self.turn(node)
        return index

    def keep_reading(self, seconds: float) -> None:
        """Read every 10 ms from each node that believes it is the leader."""
        end = self.now + seconds
        while self.now < end:
            for node in self.leading():
                self.read(node)
            self.run(0.01)

    def report_leader_down(self, node: Node) -> None:
        if node.core is not None:
            node.core.report_leader_down(self.now)
            self.turn(node)

    def restart(self, node: Node) -> None:
        self.crash(node)
        self.start(node)

    def provoke_elections(self, seconds: float) -> None:
        """Read constantly, under the faults that can elect a leader within a lease's duration."""
        rng = self.rng
        self.faults = Faults(loss=0.03, repeat=0.05, late=0.02, busy=0.1, members_change=True)
        self.rates = {number: rng.choice((SLOW, FAST)) for number in self.nodes}
        end = self.now + seconds
        while self.now < end:
            self.keep_reading(rng.uniform(0, 0.15))
            act, node = rng.random(), rng.choice(list(self.nodes.values()))
            leader = next(reversed(self.leading()), node)
            assert leader.core is not None
            if act < 0.2:
                self._depose(leader)
            elif act < 0.3:
                self.disabled = {number for number in self.nodes if rng.random() < 0.2}
                self.restart(node)
            elif act < 0.4 and leader.core.role is Role.LEADER:
                with suppress(TransferRefused):
                    leader.core.transfer_leadership(node.id)
                self.turn(leader)
            elif act < 0.5 and self.past:
                rng.choice(self.past[rng.choice(list(self.past))])()
            elif act < 0.6:
                self.report_leader_down(node)
            elif act < 0.75:
                self.ask(leader, leader.core)
            else:
                self.reconnect()

    def _depose(self, leader: Node) -> None:
        """Cut the leader off, and make each other node forget it at once."""
        self.cut_off(leader.id)
        for node in self.nodes.values():
            if node is not leader:
                forget = self.restart if self.rng.random() < 0.3 else self.report_leader_down
                self.at(self.now + self.rng.uniform(0, 0.005), partial(forget, node))
