"""State hashing, and the check that a snapshot equals its group's state at that index (R13).

Data and change records of shard generations that a group has dropped are garbage. Each replica
deletes them on its own schedule, so they are not part of the state. Neither is the key directory,
which each replica builds on its own schedule too.
"""

from collections.abc import Iterator
from hashlib import blake2b
from typing import Any, Final

from raft.core.codec import encode_membership
from raft.host.replica import Replica
from raft.host.snapshot_stream import SnapshotChunk
from raft.ports import Reader
from raft.types import GroupId, Index, Membership
from shardctrler.types import ShardId
from shardkv.group.statemachine.rows import CHANGES, DERIVED, GENERATIONS, generation_prefix
from shardkv.group.statemachine.shard import live_prefixes
from shardkv.group.statemachine.store_machine import StoreMachine
from simulator.observer import Observer

LAST_KEY: Final = b"\xff" * 8
KINDS: Final = (GENERATIONS[0], CHANGES[0])
PREFIX_BYTES: Final = len(generation_prefix(ShardId(0), 0))  # type: ignore[arg-type]


def state_hash(replica: Replica) -> bytes:
    """Return a hash of a replica's live records and its membership."""
    store: Any = replica.store
    machine: Any = replica._machine
    return rows_hash(store.reader, _unwrap(machine), store.membership)


def _unwrap(machine: Any) -> Any:
    while True:
        inner = getattr(machine, "_inner", None) or getattr(machine, "machine", None)
        if inner is None:
            return machine
        machine = inner


def live_rows(replica: Replica) -> Iterator[tuple[bytes, bytes]]:
    """Return the records that make up a replica's current state."""
    machine: Any = replica._machine
    return _live_records(replica.store.reader, _unwrap(machine))


def live_bytes(replica: Replica) -> int:
    """Return the size of a replica's live records, including their keys."""
    store: Any = replica.store
    machine: Any = replica._machine
    own = store._prefix
    skip, kind_end = len(own), len(own) + 1
    alive = _live_prefixes(_unwrap(machine))
    size = 0
    for prefix, (rows, held) in store._disk.usage_by_prefix(skip + PREFIX_BYTES).items():
        if prefix.startswith(own) and (
            alive is None or prefix[skip:] in alive or prefix[skip:kind_end] not in KINDS
        ):
            size += held - rows * skip  # exclude the store's prefix from each key
    return size


def _live_prefixes(machine: object) -> set[bytes] | None:
    """Return the key prefixes of live shard generations, or None if all records are live."""
    if not isinstance(machine, StoreMachine):
        return None
    return {
        prefix
        for number, record in enumerate(machine.status.records)
        for prefix in live_prefixes(ShardId(number), record)
    }


def _live_records(rows: Reader, machine: object) -> Iterator[tuple[bytes, bytes]]:
    alive = _live_prefixes(machine)
    if alive is None:
        return rows.range(b"", LAST_KEY)
    return (
        row
        for row in rows.range(b"", LAST_KEY)
        if row[0][:1] not in KINDS or row[0][:PREFIX_BYTES] in alive
    )


def rows_hash(rows: Reader, machine: object, members: Membership) -> bytes:
    hash_ = blake2b(encode_membership(members), digest_size=8)
    for key, row in _live_records(rows, machine):
        if DERIVED[0] <= key < DERIVED[1] and isinstance(machine, StoreMachine):
            continue
        hash_.update(len(key).to_bytes(4, "big") + key)
        hash_.update(len(row).to_bytes(4, "big") + row)
    return hash_.digest()


class SnapshotInvariants:
    """Checker for the snapshots of one group (R13)."""

    def __init__(self, gid: GroupId, observer: Observer) -> None:
        self._gid, self._observer = gid, observer
        self._hashes: dict[Index, tuple[bytes, str]] | None = None

    def enable(self) -> None:
        """Start checking every snapshot that is sent or installed."""
        if self._hashes is None:
            self._hashes = {}

    def on_sent(self, node: str, replica: Replica, first: SnapshotChunk) -> None:
        """Check a snapshot as its first chunk is sent, in the step in which it was taken."""
        if first.meta.last.index == replica.applied:  # otherwise it is a retransmission
            self.check_state(node, replica, "sent")

    def check_state(self, node: str, replica: Replica, does: str) -> None:
        """Check that a replica's state equals every other state seen at the same index."""
        if self._hashes is None:
            return  # checking is disabled
        here, index = state_hash(replica), replica.applied
        known, other = self._hashes.setdefault(index, (here, node))
        if known != here:
            self._observer.fail(
                "R13",
                f"group {self._gid}: {node} {does} a snapshot at index {index} that differs "
                f"from the state of {other}",
            )
