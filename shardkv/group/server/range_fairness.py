"""Applies the rule of `reservations.py` to a group's commands, and to the expiry of its keys.

Every query in a transaction also locks a copy of its catalog, which counts as a range of one key.
"""

from collections.abc import Callable, Hashable, Sequence

from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.common.types import DEFERRED, DONE, LOCKED, Answer, Code
from shardkv.group.server.reservations import Request, Reservations, key_span
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.group.statemachine.wide_locks import meets_write_lock
from shardkv.protocol.commands import (
    Addition,
    Batch,
    BatchWrite,
    Check,
    ClientRequest,
    Commit,
    DeleteRange,
    HintedWrite,
    Mutation,
    Op,
    Prepare,
    Reserve,
    TransactionId,
    parts_of,
)
from shardkv.protocol.indexes import CATALOG
from shardkv.protocol.range_checks import Span, checked_spans, is_covered, span_of

Writer = Mutation | HintedWrite | Batch | DeleteRange | Commit | Prepare
"""The commands that write keys or lock ranges."""
type _Part = tuple[ShardId, Sequence[Span], Sequence[Span]]
"""A shard, and the ranges that a command reads and writes in it."""


class RangeFairness:
    """Decides which commands a leader defers. The commands' shards must exist.

    Args:
        rows: Returns the applied rows, which show the entries that a write would change.
    """

    def __init__(
        self, machine: StoreMachine, rows: Callable[[], Reader], clock: Callable[[], float]
    ) -> None:
        self._machine = machine
        self._rows = rows
        self.reservations = Reservations(clock)

    def reserve(self, command: Reserve) -> Answer | None:
        """Return the result of a `Reserve`, or None if it must go through the log.

        The log makes its client wait for the writes that were admitted before it.
        """
        _, ticket, lease_ms, is_exclusive, ranges = command
        if not ranges:
            self.reservations.release(ticket)
            return DONE
        spans = [span_of(*each) for each in ranges]
        request = Request(ticket, ticket, spans, spans if is_exclusive else ())
        is_granted = self.reservations.reserve(request, lease_ms / 1000)
        if is_granted is None:
            return DONE
        return None if is_granted else DEFERRED

    def is_relevant(self, command: Writer) -> bool:
        """Return False if `check` would certainly admit the command. This is much cheaper."""
        if not self.reservations.is_idle:
            return True
        shards = self._machine.shards
        if isinstance(command, Commit):
            tables = [shards[part.shard].txns for part in command.parts]
        else:
            tables = [shards[command.shard].txns]
        has_ticket = isinstance(command, Commit | Prepare) and command.ticket != 0
        if has_ticket and self._meets_wide_lock(command, None):
            return True
        return any(each.range_locks or (has_ticket and each.write_locks) for each in tables)

    def _meets_wide_lock(self, command: Writer, own: TransactionId | None) -> bool:
        shards = self._machine.shards
        return any(meets_write_lock(shards, part.checks, own) for part in parts_of(command))

    def check(self, command: Writer) -> Answer | None:
        """Return the response that defers a new command, or None if it may be proposed."""
        parts = [self._with_entries(part, command) for part in _spans_by_shard(command)]
        request = _request_of(command, parts)
        if request.ticket and request.writes:  # An earlier attempt may have had no ticket.
            self.reservations.remove(request.writes[0])
        own = command.id if isinstance(command, Prepare) else None
        meets_lock = any(self._meets_lock(part, own) for part in parts)
        meets_lock = meets_lock or self._meets_wide_lock(command, own)
        if self.reservations.admit(request, meets_lock=meets_lock):
            return None
        return deferral_of(command)

    def on_applied(self, command: ClientRequest, answer: Answer) -> None:
        """End the reservation of a command, unless its client is about to send it again."""
        if (
            isinstance(command, Writer)
            and answer != LOCKED
            and answer.code is not Code.LOCK_CONFLICT
            and not answer.needs_unique_check
        ):
            self.reservations.remove(_request_of(command, _spans_by_shard(command)).owner)

    def may_defer_expiry(self, shard: ShardId) -> bool:
        """Return whether the expiry of a shard's keys must go through `admit_expiry`."""
        return not self.reservations.is_idle or bool(self._machine.shards[shard].txns.range_locks)

    def admit_expiry(self, shard: ShardId, keys: Sequence[bytes]) -> Sequence[bytes] | None:
        """Return None if all these keys may expire now, and otherwise those that may."""
        owner, txns = ("expiry", shard), self._machine.shards[shard].txns
        entries = self._entries(shard, [BatchWrite(Op.DELETE, key) for key in keys])
        waiting = [
            key
            for key in keys
            if is_covered(key)
            and any(
                txns.is_range_locked(row) or not self.reservations.is_free(row, owner)
                for row in (key, *entries.get(key, ()))
            )
        ]
        if not waiting:
            self.reservations.remove(owner)
            return None
        rows = [row for key in waiting for row in (key, *entries.get(key, ()))]
        request = Request(owner, 0, (), [key_span(row) for row in rows])
        self.reservations.admit(request, meets_lock=True)
        return sorted({*keys} - {*waiting})

    def _with_entries(self, part: _Part, command: Writer) -> _Part:
        """Add the entries that a command changes in a shard to the ranges that it writes."""
        shard, reads, writes = part
        indexes = self._machine.shards[shard].indexes
        if not writes or not indexes.prefixes:
            return part
        if isinstance(command, DeleteRange):
            spans = [span_of(each.head, b"", None) for each in indexes.overlapping(command.prefix)]
        else:
            (named,) = [each.writes for each in parts_of(command) if each.shard == shard]
            entries = self._entries(shard, named).values()
            spans = [key_span(entry) for each in entries for entry in each]
        return shard, reads, [*writes, *spans]

    def _entries(
        self, shard: ShardId, writes: Sequence[BatchWrite | Addition]
    ) -> dict[bytes, list[bytes]]:
        indexes = self._machine.shards[shard].indexes
        return indexes.affected_entries(self._rows(), writes) if indexes.prefixes else {}

    def _meets_lock(self, part: _Part, own: TransactionId | None) -> bool:
        shard, reads, writes = part
        txns = self._machine.shards[shard].txns
        return (
            txns.has_write_lock_in(reads, own)
            or txns.has_range_lock_on(writes, own)
            or any(key.startswith(CATALOG) and txns.is_locked(key) for key, _ in writes)
        )


def _spans_by_shard(command: Writer) -> list[_Part]:
    if isinstance(command, DeleteRange):
        return [(command.shard, (), [span_of(command.prefix, command.start, command.end)])]
    return [
        (shard, _spans_read(checks), _spans_of([write.key for write in writes]))
        for shard, checks, writes in parts_of(command)
    ]


def _request_of(command: Writer, parts: Sequence[_Part]) -> Request:
    ticket = command.ticket if isinstance(command, Commit | Prepare) else 0
    reads = [*dict.fromkeys([span for _, spans, _ in parts for span in spans])]
    writes = [span for _, _, spans in parts for span in spans]
    owner: Hashable = command.shard, command.session, command.seq
    if _holds_locks(command):  # Its next attempt has a new ID, but the same keys.
        first = writes[0] if writes else None
        owner = (ticket, command.shard, first) if ticket else first
    return Request(owner, ticket, reads, writes)


def deferral_of(command: Writer) -> Answer:
    """Return the response that makes a client send a command again later."""
    return DEFERRED if _holds_locks(command) else LOCKED


def _holds_locks(command: Writer) -> bool:
    """Return whether a command is a step of two-phase commit, whose client must not wait."""
    return isinstance(command, Prepare) or (
        isinstance(command, Commit) and bool(command.participants)
    )


def _spans_of(keys: Sequence[bytes]) -> list[Span]:
    return [key_span(key) for key in keys if is_covered(key) or key.startswith(CATALOG)]


def _spans_read(checks: Sequence[Check]) -> list[Span]:
    catalogs = [key_span(check.key) for check in checks if check.key.startswith(CATALOG)]
    return [(lo, hi) for lo, hi in checked_spans(checks) if lo < hi] + catalogs
