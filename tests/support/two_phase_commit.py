"""Two groups of state machines, and the commands of a two-phase commit between them."""

from shardkv.protocol.commands import (
    Addition,
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    Op,
    Participant,
    Prepare,
    RaiseFeatureLevel,
    TransactionId,
)
from tests.support.recovered_machines import OLD
from tests.support.stores import S0, S2, A, B, Group, History, configure


class Bank:
    """Group A owns shard 0. Group B owns shard 2, the home shard (coordinator) of each
    transaction."""

    def __init__(self) -> None:
        self.history = History()
        self.a, self.b = Group(A), Group(B)
        self.a.machine.set_uuid(OLD)
        config = configure(self.history.then(A, A, B, B))
        for group in (self.a, self.b):
            group.apply(config)
            group.apply(RaiseFeatureLevel(3))
        self.in_a, self.in_b = self.a.open(S0), self.b.open(S2)

    def prepare(self, seq: int, key: bytes = b"a", *, floor: int = 1) -> Prepare:
        write = BatchWrite(Op.APPEND, key, b"x")
        at = (S0, self.in_a, seq, floor)
        return Prepare(*at, self.id(seq), floor, (), (write, Addition(b"n" + key, 5)))

    def commit(self, seq: int, *, floor: int = 1) -> Commit:
        part = Participant(
            S2, (Check(CheckKind.VERSION, b"b", 0),), (BatchWrite(Op.PUT, b"c", b"y"),)
        )
        return Commit(S2, self.in_b, seq, floor, (part,), (S0,))

    def id(self, seq: int) -> TransactionId:
        return TransactionId(S2, self.in_b, seq)
