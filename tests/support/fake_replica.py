"""A fake Raft replica whose log the test controls."""

import asyncio

from raft.errors import NotLeader, Overloaded
from raft.host.rsm import ReplicatedStateMachine
from raft.types import Entry, EntryId, EntryKind, Index, Member, Term
from tests.support.memory_rows import MemoryRows


class FakeReplica:
    """Appends proposals, and commits them when the test says so."""

    def __init__(self, rsm: ReplicatedStateMachine, rows: MemoryRows) -> None:
        self.rsm, self.rows = rsm, rows
        self.term = Term(1)
        self.log: list[Entry] = []
        self.applied = 0
        self.is_leader, self.overloaded = True, False
        self.leader: Member | None = None
        rsm.attach(self)

    def propose(self, data: bytes) -> EntryId | None:
        if self.overloaded:
            raise Overloaded("4 MiB wait for commit")
        return self.append(EntryKind.COMMAND, data).id if self.is_leader else None

    def read_barrier(self) -> "asyncio.Future[None]":
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self.is_leader:
            future.set_result(None)
        else:
            future.set_exception(NotLeader(self.leader))
        return future

    def leased_read_barrier(self) -> "asyncio.Future[None]":
        return self.read_barrier()

    def append(self, kind: EntryKind, data: bytes = b"") -> Entry:
        entry = Entry(Index(len(self.log) + 1), self.term, kind, data)
        self.log.append(entry)
        return entry

    def truncate(self, after: int) -> None:
        del self.log[after:]

    def commit(self) -> None:
        entries, self.applied = self.log[self.applied :], len(self.log)
        self.rsm.apply(entries, self.rows)
