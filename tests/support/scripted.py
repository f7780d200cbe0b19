"""Drives the cluster in `tests/support/raft_sim.py` from a script instead of random faults."""

from collections.abc import Callable, Iterable
from functools import partial

from raft.core.config import Mode, RaftConfig
from raft.core.messages import AnyMessage
from raft.types import ReplicaId, Role
from tests.support.raft_sim import Cluster, Faults, Node

E = 1.0
"""The largest election timeout of the configuration, in seconds."""


class Scripted(Cluster):
    """A cluster that a script drives call by call, with all invariants of `Cluster` checked.

    Attributes:
        lost: A predicate that selects the messages to drop.
        delayed: The extra delay of a message, in seconds.
    """

    def __init__(
        self, size: int, *, seed: int = 1, mode: Mode = Mode.PRODUCTION, spare: int = 0
    ) -> None:
        self.lost: Callable[[AnyMessage], bool] = lambda message: False
        self.delayed: Callable[[AnyMessage], float] = lambda message: 0.0
        usual = RaftConfig(mode=mode, append_bytes_max=700, cache_bytes_max=1500)
        super().__init__(seed, size, Faults(), mode, spare, usual)

    def node(self, number: int) -> Node:
        return self.nodes[ReplicaId(number)]

    def numbers(self, *but: int) -> list[int]:
        return [int(number) for number in self.nodes if number not in but]

    # The network

    def send(self, message: AnyMessage) -> None:
        if self.lost(message):
            self.check_promise(message)
            return
        if seconds := self.delayed(message):
            self.check_promise(message)
            self.at(self.now + seconds, partial(self.deliver, message))
            return
        super().send(message)

    def cut_one_way(self, source: int, target: int) -> None:
        self.cut.add((ReplicaId(source), ReplicaId(target)))

    def cut_off(self, number: int, others: Iterable[int] | None = None) -> None:
        """Cut the links between this node and the given nodes, or all others."""
        for other in self.numbers(number) if others is None else others:
            self.cut_one_way(number, other)
            self.cut_one_way(other, number)

    def only_links(self, *pairs: tuple[int, int]) -> None:
        """Cut every link except these, which work in both directions."""
        for a in self.nodes:
            for b in self.nodes:
                if a != b and (int(a), int(b)) not in pairs and (int(b), int(a)) not in pairs:
                    self.cut.add((a, b))

    def reconnect(self) -> None:
        self.cut.clear()

    # The group

    def leading(self) -> list[Node]:
        """Return all nodes that believe they are the leader, with the newest last."""
        lead = [n for n in self.nodes.values() if n.core and n.core.role is Role.LEADER]
        return sorted(lead, key=lambda node: node.core.term if node.core else 0)

    def led(self, seconds: float = 20 * E) -> Node:
        """Run until a leader can commit, and return it. Fail if that takes too long (L1)."""
        self.until(lambda: bool(self.leading()), seconds, "L1: nobody leads")
        return self.leading()[-1]

    def until(self, true: Callable[[], bool], seconds: float, what: str) -> None:
        end = self.now + seconds
        while not true():
            assert self.now < end, what
            self.run(0.01)

    def propose(self, node: Node, data: bytes) -> bool:
        """Propose a command, and return whether it was accepted."""
        assert node.core is not None
        taken = node.core.propose(data) is not None
        self.turn(node)
        return taken

    def commits(self, data: bytes, seconds: float = 25 * E) -> Node:
        """Retry a command at any node that claims to lead until it commits (L2).

        Return the node that committed it first.
        """
        end, asked = self.now + seconds, 0.0
        while True:
            for node in self.nodes.values():
                if any(entry.data == data for entry in node.applied):
                    return node
            assert self.now < end, f"L2: {data!r} is not committed"
            if self.now >= asked:
                for node in self.leading():
                    self.propose(node, data)
                asked = self.now + 0.2
            self.run(0.02)

    def agree(self, numbers: Iterable[int], seconds: float = 60 * E) -> None:
        """Check that the nodes converge to the same state and the same log (L3)."""
        nodes = [self.node(number) for number in numbers]

        def same() -> bool:
            return all(node.applied == nodes[0].applied for node in nodes)

        self.until(same, seconds, f"L3: {[len(node.applied) for node in nodes]}")
        lasts = [node.core.log.last for node in nodes if node.core is not None]
        assert len(lasts) == len(nodes) and len(set(lasts)) == 1, lasts
