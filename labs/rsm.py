"""Lab 4A of 2025: the replicated state machine API on the production implementation.

`submit` calls `ReplicatedStateMachine.submit` and maps all of its errors to ErrWrongLeader: the
server is not the leader, lost leadership, committed another command at that index, or was killed.

The service is a Python object with its own state, while the production code stores state as
records. The records therefore hold the service's last snapshot plus the commands after it, so the
state that is captured, streamed and installed is always the state at the applied index.
"""

from collections.abc import Sequence
from enum import Enum
from random import Random
from typing import Any, Final, Protocol

import msgpack

from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabEnd, LabServer
from labs.server.compaction import NEVER, CompactingMachine, Measured, compaction
from labs.server.node import LabNode, Watcher
from raft.core.config import Mode, RaftConfig
from raft.errors import RaftError
from raft.host.replica import Replica
from raft.host.rsm import ReplicatedStateMachine
from raft.ports import Reader, Rows, Write
from raft.types import Index

Request = Any
"""Any value that msgpack can encode."""

RSM_CONFIG: Final = RaftConfig(mode=Mode.LAB)
"""Plain Raft: an isolated leader does not step down, so `submit` waits until it is deposed."""

SNAPSHOT_KEY: Final = b"s"
COMMANDS: Final = (b"c", b"d")
"""The key range `[lo, hi)` of stored commands: `c`, a u64 index, a u32 position in the entry."""


class Err(Enum):
    """The status that `submit` returns."""

    OK = "OK"
    WRONG_LEADER = "ErrWrongLeader"


class Service(Protocol):
    """The replicated service. Its methods must be deterministic and fast."""

    def do_op(self, request: Request) -> object:
        """Execute a committed request and return its reply, the same on every server."""
        ...

    def snapshot(self) -> bytes: ...

    def restore(self, snapshot: bytes) -> None:
        """Replace the state with the one in `snapshot`."""
        ...


class RSM(Measured):
    """One server. Create it with `make`."""

    def __init__(
        self, node: LabNode, replica: Replica, rsm: ReplicatedStateMachine, service: Service
    ) -> None:
        self.name, self.replica, self.service = node.name, replica, service
        self.node, self._rsm = node, rsm

    @classmethod
    async def make(
        cls,
        peers: Sequence[LabEnd],
        me: int,
        drive: SimDrive,
        service: Service,
        rng: Random,
        *,
        maxraftstate: int = NEVER,
        watcher: Watcher | None = None,
        config: RaftConfig = RSM_CONFIG,
    ) -> "RSM":
        """Start server `me`, an index into `peers`, from the contents of its drive.

        Args:
            service: The service in its initial state. Any stored state is restored into it.
            maxraftstate: The log size in bytes that triggers compaction, or `NEVER` (-1) to disable
                it.
        """
        node = await LabNode.open(
            peers, me, drive, rng, config=config, compaction=compaction(maxraftstate),
            watcher=watcher,
        )  # fmt: skip
        rsm = ReplicatedStateMachine(_ServiceMachine(service, folds=maxraftstate != NEVER))
        replica = await node.start(CompactingMachine(rsm, node, maxraftstate))
        rsm.attach(replica)
        return cls(node, replica, rsm, service)

    async def submit(self, request: Request) -> tuple[Err, object]:
        """Replicate a request and return this server's reply to it.

        After `WRONG_LEADER`, the request may have been executed or may still be.
        """
        try:
            return Err.OK, await self._rsm.submit(msgpack.packb(request))
        except RaftError:
            return Err.WRONG_LEADER, None

    @property
    def waiting(self) -> int:
        """The number of requests that are pending in `submit`."""
        return self._rsm.pending

    @property
    def server(self) -> LabServer:
        """The RPC server for this server's peers."""
        return LabServer(self.node.handlers)

    def get_state(self) -> tuple[int, bool]:
        """Return the current term and whether this server believes it is the leader."""
        return self.replica.core.term, self.replica.is_leader

    def kill(self) -> None:
        """Stop the server. Pending calls to `submit` return `WRONG_LEADER`."""
        self.node.kill()


class _ServiceMachine:
    """A `raft.host.rsm.Machine` that passes each command to the service.

    Args:
        folds: Whether to replace stored commands with a snapshot of their effect.
    """

    def __init__(self, service: Service, *, folds: bool) -> None:
        self._service, self._folds = service, folds
        self._initial = service.snapshot()
        self._fresh = True  # the service has not executed anything yet
        self._index, self._place = Index(0), 0
        self._behind = 0  # commands stored since the snapshot

    def apply(self, index: Index, command: bytes, rows: Rows) -> object:
        self._place = self._place + 1 if index == self._index else 0
        self._index = index
        key = COMMANDS[0] + index.to_bytes(8, "big") + self._place.to_bytes(4, "big")
        rows.put(key, command)
        self._behind += 1
        return self._do(command)

    def reload(self, rows: Reader) -> None:
        """Restore the stored snapshot and replay the commands after it."""
        snapshot = rows.get(SNAPSHOT_KEY)
        if snapshot is not None or not self._fresh:
            self._service.restore(self._initial if snapshot is None else snapshot)
        self._behind = 0
        for _, command in rows.range(*COMMANDS):
            self._do(command)
            self._behind += 1

    def find_garbage(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        """Replace all stored commands with a snapshot, in one batch regardless of `rows_max`."""
        if not self._folds or not self._behind:
            return ()
        self._behind = 0
        folded: list[Write] = [(key, None) for key, _ in rows.range(*COMMANDS)]
        return [(SNAPSHOT_KEY, self._service.snapshot()), *folded]

    def _do(self, command: bytes) -> object:
        self._fresh = False
        return self._service.do_op(msgpack.unpackb(command))
