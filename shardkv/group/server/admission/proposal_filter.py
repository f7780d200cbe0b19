"""Rejects commands that would fail before they reach the log.

For shard ownership and key locks, this only saves log space, because the state machine checks both
again on apply (S9). Four conditions are checked only here: that each key belongs to the shard that
the command names, because the state machine does not know the routing, that the command spares the
rows of indexes, that it need not wait after a loss of writes, and that there is enough disk space.

Commands that release key locks are always admitted, even with a full disk or under overload,
because other requests are waiting for those keys.
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.common.routing import Routing
from shardkv.common.types import LOCKED, Answer, Code
from shardkv.errors import InvalidArgument
from shardkv.group.server.admission.index_costs import index_weight
from shardkv.group.server.admission.lost_writes import LossGate
from shardkv.group.server.range_fairness import RangeFairness, Writer, deferral_of
from shardkv.group.statemachine.old_rules import USER_KEYS_LEVEL, level_needed
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.group.statemachine.wide_locks import check_local
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.commands import (
    Addition,
    Batch,
    BatchWrite,
    CheckKind,
    ClientRequest,
    Commit,
    DeleteRange,
    HintedWrite,
    IndexStep,
    Mutation,
    Op,
    Prepare,
    RenewTtls,
    Reserve,
    TransactionId,
    parts_of,
    unlocks_keys,
)
from shardkv.protocol.files import GUARD
from shardkv.protocol.indexes import (
    CATALOG,
    DEFINITIONS_LEVEL,
    ENTRY,
    GUARD_BYTES_MAX,
    INDEX_ROWS,
    LOSS_REPORT,
    Index,
    IndexState,
    check_fields,
    check_prefix,
    decode_catalog,
    head_of_guard,
    prefix_of,
    row_head,
    shard_tags,
)
from shardkv.protocol.kv import FailureReason, Result

_BAD_COMMAND = Answer(Code.BAD_COMMAND)
_RANGE: Final = CheckKind.RANGE  # A lookup in an enum class costs as much as a function call.


class ProposalFilter:
    """Rejects commands before they are proposed to the group's Raft log.

    Shard ownership and key locks are checked here only to save log space; the state machine checks
    them again on apply. Key-to-shard routing and free disk space are checked only here. The filter
    also rejects commands above the group's feature level, and lets older requests on a range go
    first (`reservations.py`). Each replica has one instance.

    Args:
        rows: Returns the rows that the state machine has applied.
        cluster_level: Returns the cluster's feature level.
    """

    def __init__(
        self,
        machine: StoreMachine,
        routing: Routing,
        rows: Callable[[], Reader],
        cluster_level: Callable[[], int] = lambda: 0,
    ) -> None:
        self._machine = machine
        self._routing = routing
        self._rows = rows
        self.fairness = RangeFairness(machine, rows, asyncio.get_running_loop().time)
        self._reservations = self.fairness.reservations
        self.losses = LossGate(machine, rows, cluster_level)
        self.on_prepare: Callable[[TransactionId], None] | None = None
        """Called for each `Prepare` that arrives, which shows that its client is alive."""

    def check(self, command: ClientRequest, *, has_disk_space: bool = True) -> Result | None:
        """Return the rejection for a command, or None if it may be proposed.

        Args:
            has_disk_space: Whether there is enough free disk space for client writes.

        Raises:
            Refused: The command appends too much (`index_costs.py`).
        """
        machine = self._machine
        if isinstance(command, Mutation):
            if self._routing(command.key) != command.shard or command.shard >= machine.nshards:
                return _BAD_COMMAND
            if command.key.startswith(INDEX_ROWS):
                return _BAD_COMMAND
            if (
                has_disk_space
                and machine.can_fast_admit(command.shard)
                and self._reservations.is_idle
                and not self.losses.is_closed(command.shard)
            ):
                return None  # the common case
        elif command.shard >= machine.nshards or not self._has_valid_keys(command):
            return _BAD_COMMAND
        if (refusal := machine.refusal_for(command.shard)) is not None:
            return refusal
        if machine.level < NEWEST_FORMAT and machine.level < _admission_level(command):
            # A member that does not support the format would stop.
            return Answer(Code.FEATURE_LEVEL_TOO_LOW, (machine.level,))
        if isinstance(command, Reserve):
            return self.fairness.reserve(command)
        if isinstance(command, Prepare) and self.on_prepare is not None:
            self.on_prepare(command.id)
        if isinstance(command, Mutation | HintedWrite | Batch | DeleteRange | Commit | Prepare):
            conflict = self._check_conflicts(command)
            if conflict is not None and machine.is_fresh(self._rows(), command):
                return conflict
        if has_disk_space:
            return None
        if isinstance(command, IndexStep):  # A cleanup frees space.
            head = row_head(ENTRY, command.prefix) + command.id
            is_allowed = head not in machine.shards[command.shard].indexes.by_head
        else:
            is_allowed = is_allowed_when_disk_full(command) and not self._adds_an_index(command)
        return None if is_allowed else FailureReason.DISK_FULL

    def _adds_an_index(self, command: ClientRequest) -> bool:
        """Return whether a command would start a build, which a full disk could not continue."""
        machine = self._machine
        return any(
            machine.serves(shard) and index.head not in machine.shards[shard].indexes.by_head
            for shard, index in _written_indexes(command)
        )

    def _check_conflicts(self, command: Writer) -> Answer | None:
        """Return a new command's rejection for a missing shard, a loss, a reservation or a lock."""
        if isinstance(command, Commit):
            for part in command.parts[1:]:
                if not self._machine.serves(part.shard):
                    return Answer(Code.SHARD_NOT_LOCAL, (part.shard,))
        if isinstance(command, Commit | Prepare) and command.ticket:
            for _, checks, _ in parts_of(command):
                if (elsewhere := check_local(self._machine.shards, checks)) is not None:
                    return elsewhere
        if self.losses.holds_back(command):
            return deferral_of(command)
        if self.fairness.is_relevant(command):
            if not self._machine.is_fresh(self._rows(), command):
                return None  # A duplicate must not reserve, because no client would release it.
            index_weight(self._machine, command, self._rows())  # It refuses too much to parse.
            if (deferral := self.fairness.check(command)) is not None:
                return deferral
        if isinstance(command, Mutation | Batch | Commit):
            return None if self._machine.passes_lock_check(command) else LOCKED
        return None

    def _has_valid_keys(self, command: ClientRequest) -> bool:
        """Return whether every key routes to the shard named for it, and no write harms an index.

        Only transactions with a ticket may write the rows of an index, because every replica
        understands those. Any transaction may come to have a ticket, so the client also keeps
        applications from writing guards and catalogs (`plan_write`).
        """
        routing, nshards = self._routing, self._machine.nshards
        if isinstance(command, RenewTtls):
            return all(
                routing(key) == command.shard and not key.startswith(INDEX_ROWS)
                for key, _ in command.keys
            )
        has_ticket = isinstance(command, (Commit, Prepare)) and command.ticket != 0
        for shard, checks, writes in parts_of(command):
            if shard >= nshards:
                return False
            for write in writes:
                if routing(write.key) != shard:
                    return False
                if write.key.startswith(INDEX_ROWS) and not (
                    has_ticket and _is_valid_index_row(write, shard_tags(nshards)[shard])
                ):
                    return False
            for kind, key, _ in checks:
                # A range check applies to the keys of whichever shard it is sent to.
                if kind is not _RANGE and routing(key) != shard:
                    return False
        return True


def _is_valid_index_row(write: BatchWrite | Addition, tag: bytes) -> bool:
    """Return whether a write is one of a guard, or of the shard's loss report or catalog."""
    if isinstance(write, Addition) or write.op is Op.APPEND or write.ttl_ms is not None:
        return False
    if write.key.startswith(GUARD):
        is_guard = head_of_guard(write.key) is not None
        return is_guard and write.op is Op.PUT and len(write.value) <= GUARD_BYTES_MAX
    if write.key == LOSS_REPORT + tag:
        return write.op is Op.PUT
    prefix = prefix_of(write.key)
    if prefix is None or write.key != row_head(CATALOG, prefix) + tag:
        return False
    try:
        check_prefix(prefix)
        for index in decode_catalog(prefix, write.value if write.op is Op.PUT else None):
            check_fields(index.fields)
    except InvalidArgument:
        return False
    return True


def _written_indexes(command: ClientRequest) -> Iterator[tuple[ShardId, Index]]:
    """Yield the indexes in the catalogs that a command writes, each with its shard."""
    for shard, _, writes in parts_of(command):
        for write in writes:
            prefix = prefix_of(write.key) if write.key.startswith(CATALOG) else None
            if prefix is not None and isinstance(write, BatchWrite) and write.op is Op.PUT:
                yield from [(shard, index) for index in decode_catalog(prefix, write.value)]


def _admission_level(command: ClientRequest) -> int:
    """Return the feature level from which a leader proposes a command."""
    for _, index in _written_indexes(command):
        if index.definitions or index.state in (IndexState.SUSPENDED, IndexState.RECHECKING):
            return DEFINITIONS_LEVEL
    if isinstance(command, DeleteRange):
        return USER_KEYS_LEVEL  # Below it, a step would take internal rows.
    return level_needed(command)


def is_allowed_when_disk_full(command: ClientRequest) -> bool:
    """Return whether a command frees space, uses almost none, or releases key locks.

    A change of a catalog counts as a delete, so that an index can be dropped.
    """
    return unlocks_keys(command) or all(
        isinstance(write, BatchWrite) and (write.op is Op.DELETE or write.key.startswith(CATALOG))
        for _, _, writes in parts_of(command)
        for write in writes
    )
