"""The Raft lab's API on the production code: make, start, get_state, snapshot and kill.

A lab server is a complete node: the production host with one group, its log and data databases on a
simulated drive, and lab network RPCs as its transport. Only the configuration differs from
production. The core runs in lab mode, without a no-op entry at the start of a term, because the
lab's tests expect the first command at index 1. The set of voters is fixed at bootstrap.

The state machine is the lab's *service*, which reads `ApplyMsg`s from a queue and passes snapshots
back. Commands applied since its last snapshot are stored as records. The state that the production
code captures, streams and installs is therefore always the state at the applied index: the last
snapshot plus the commands after it.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from random import Random
from typing import Any, Final, NamedTuple

import msgpack

from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabEnd, LabServer
from labs.server.node import DATA, GID, LOG, UUID, LabNode, Watcher
from raft.core.config import Mode, RaftConfig
from raft.host.replica import Replica
from raft.ports import Reader, Rows, Write
from raft.types import Entry, EntryKind, Index, Role, Term

__all__ = [
    "Raft",
    "ApplyMsg",
    "ApplyQueue",
    "Command",
    "Started",
    "Watcher",
    "GID",
    "UUID",
    "LAB_CONFIG",
    "DATA",
    "LOG",
]

Command = Any
"""Any value that msgpack can encode and `==` can compare. The tests use ints and strings."""

LAB_CONFIG: Final = RaftConfig(mode=Mode.LAB, empty_entry_at_start=False)

ROWS_MAX: Final = 1_000
SNAPSHOT_KEY: Final = b"s"
COMMAND_KEY: Final = b"c"


class ApplyMsg(NamedTuple):
    """A message to the service: a committed command, or a snapshot that replaces its state."""

    command_valid: bool = False
    command: Command = None
    command_index: int = 0
    snapshot_valid: bool = False
    snapshot: bytes = b""
    snapshot_term: int = 0
    snapshot_index: int = 0


class Started(NamedTuple):
    """The result of `start`: the command's index if it is ever committed, and the current term."""

    at: int
    term: int
    is_leader: bool


ApplyQueue = asyncio.Queue[ApplyMsg | None]
"""The queue that the service reads, where None marks the end.

Its size is 1, to approximate the lab's unbuffered channel.
"""


class Raft:
    """One Raft server of the lab. Create it with `make`."""

    def __init__(self, node: LabNode, replica: Replica, machine: "_ServiceMachine") -> None:
        self.name, self.replica = node.name, replica
        self._node, self._machine = node, machine
        self._loop = asyncio.get_running_loop()
        self._compactions: dict[asyncio.Task[None], None] = {}

    @classmethod
    async def make(
        cls,
        peers: Sequence[LabEnd],
        me: int,
        drive: SimDrive,
        apply_queue: ApplyQueue,
        rng: Random,
        *,
        watcher: Watcher | None = None,
        config: RaftConfig = LAB_CONFIG,
    ) -> "Raft":
        """Start server `me`, an index into `peers`, from the contents of its drive.

        Args:
            peers: An endpoint for each server. The server's own is not used.
            drive: The persister. An empty drive creates a new server.
            apply_queue: Receives committed commands and installed snapshots, in order.
            rng: Randomizes the election timeouts.
        """
        node = await LabNode.open(peers, me, drive, rng, config=config, watcher=watcher)
        machine = _ServiceMachine(apply_queue)
        made = cls(node, await node.start(machine), machine)
        machine.begin()
        return made

    @property
    def server(self) -> LabServer:
        """The RPC server for this server's peers."""
        return LabServer(self._node.handlers)

    def start(self, command: Command) -> Started:
        """Propose a command if this server is the leader.

        This returns immediately, with no guarantee that the command will be committed.
        """
        term, leads = self.get_state()
        if not leads:
            return Started(-1, term, False)
        placed = self.replica.propose(encode_command(command))
        if placed is None:
            return Started(-1, term, False)
        return Started(placed.index, placed.term, True)

    def get_state(self) -> tuple[int, bool]:
        """Return the current term and whether this server believes it is the leader."""
        core = self.replica.core
        return core.term, core.role is Role.LEADER and not self._node.dead

    def snapshot(self, index: int, data: bytes) -> None:
        """Accept the service's snapshot up to and including `index`, and compact the log."""
        if self._node.dead or self.replica.stop_reason is not None:
            return
        self._machine.snapshot = (index, data)
        self.replica.collect_garbage(ROWS_MAX)
        if self._machine.is_asked:
            return  # a snapshot is being installed; the driver calls `find_garbage` later
        task = self._loop.create_task(self._compact(Index(index)))
        self._compactions[task] = None
        task.add_done_callback(self._compacted)

    async def _compact(self, index: Index) -> None:
        """Compact the log once the snapshot is durable, as compaction cannot be undone."""
        durable = await self.replica.store.flush()
        if not self._node.dead:
            self.replica.compact(durable, index)

    def _compacted(self, task: "asyncio.Task[None]") -> None:
        self._compactions.pop(task, None)
        if not task.cancelled():
            task.result()  # a failure here is a bug, so let the loop report it

    def read_snapshot(self) -> tuple[int, bytes]:
        """Return the index and data of the stored snapshot, or (0, b"") if there is none."""
        index, _, data = _read_snapshot(self.replica.store.reader)
        return index, data

    def persist_bytes(self) -> int:
        """Return the size of the hard state and the log entries, without framing."""
        return self._node.persist_bytes()

    def kill(self) -> None:
        """Stop sending, storing and applying, and end the apply queue with None."""
        if self._node.dead:
            return
        self._node.kill()
        for task in self._compactions:
            task.cancel()
        self._machine.end()


class _ServiceMachine:
    """The state machine for the lab's service, which stores and queues commands in order."""

    def __init__(self, queue: ApplyQueue) -> None:
        self._queue = queue
        self._outbox: deque[ApplyMsg] = deque()
        self._outbox_ready = asyncio.Event()
        # the last index queued for the service, or None before startup
        self._last_enqueued: int | None = None
        self._pump: asyncio.Task[None] | None = None
        self.snapshot: tuple[int, bytes] | None = None
        """The service's pending snapshot as (index, data), stored by the next `find_garbage`."""

    @property
    def is_asked(self) -> bool:
        """Whether a snapshot is waiting for `find_garbage` to store it."""
        return self.snapshot is not None

    def begin(self) -> None:
        """Start delivering messages to the service."""
        self._pump = asyncio.get_running_loop().create_task(self._run())

    def end(self) -> None:
        """Discard unread messages and end the queue with None."""
        if self._pump is not None:
            self._pump.cancel()
        while not self._queue.empty():
            self._queue.get_nowait()
        self._queue.put_nowait(None)

    # The state machine interface

    def apply(self, entries: Sequence[Entry], rows: Rows) -> int:
        for index, term, kind, data in entries:
            if kind is EntryKind.COMMAND:
                rows.put(_command_key(index), term.to_bytes(8, "big") + data)
                self._enqueue_command(index, data)
        return len(entries)

    def reload(self, rows: Reader) -> None:
        """Deliver the stored snapshot if it is new to the service, then the commands after it.

        At startup, the service reads the stored snapshot itself.
        """
        index, term, data = _read_snapshot(rows)
        if self._last_enqueued is None:
            self._last_enqueued = index
        elif index > self._last_enqueued:
            self._last_enqueued = index
            self._enqueue(ApplyMsg(
                snapshot_valid=True, snapshot=data, snapshot_term=term, snapshot_index=index,
            ))  # fmt: skip
        behind = rows.range(_command_key(self._last_enqueued + 1), _command_key(2**63))
        for key, value in behind:
            self._enqueue_command(int.from_bytes(key[1:], "big"), value[8:])

    def on_leadership_change(self, is_leader: bool) -> None:
        """Do nothing, because the lab's service polls `get_state`."""

    def on_snapshot_installed(self, index: Index) -> None:
        """Do nothing, because `reload` has already delivered the snapshot."""

    def on_stop(self) -> None:
        """Do nothing, because `Raft.kill` ends the queue."""

    def find_garbage(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        """Return the writes that replace stored commands with the service's new snapshot."""
        if self.snapshot is None:
            return ()
        (index, data), self.snapshot = self.snapshot, None
        if index <= _read_snapshot(rows)[0]:
            return ()  # a newer snapshot was installed in the meantime
        value = rows.get(_command_key(index))
        assert value is not None, (
            f"the snapshot includes command {index}, which has not been applied yet"
        )
        replaced = rows.range(_command_key(0), _command_key(index + 1))
        stored = (SNAPSHOT_KEY, index.to_bytes(8, "big") + value[:8] + data)
        return [stored, *((key, None) for key, _ in replaced)]

    # The queue

    def _enqueue_command(self, index: int, data: bytes) -> None:
        self._last_enqueued = index
        command = decode_command(data)
        self._enqueue(ApplyMsg(command_valid=True, command=command, command_index=index))

    def _enqueue(self, message: ApplyMsg) -> None:
        self._outbox.append(message)
        self._outbox_ready.set()

    async def _run(self) -> None:
        while True:
            while self._outbox:
                await self._queue.put(self._outbox.popleft())
            self._outbox_ready.clear()
            await self._outbox_ready.wait()


def encode_command(command: Command) -> bytes:
    packed: bytes = msgpack.packb(command)
    return packed


def decode_command(data: bytes) -> Command:
    return msgpack.unpackb(data)


def _command_key(index: int) -> bytes:
    return COMMAND_KEY + index.to_bytes(8, "big")


def _read_snapshot(rows: Reader) -> tuple[int, Term, bytes]:
    raw = rows.get(SNAPSHOT_KEY)
    if raw is None:
        return 0, Term(0), b""
    index, term = int.from_bytes(raw[:8], "big"), int.from_bytes(raw[8:16], "big")
    return index, Term(term), raw[16:]
