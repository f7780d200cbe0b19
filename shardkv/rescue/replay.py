"""Applies a replica's log to rows of which some are unknown.

The log holds commands, not their results, so damage can make a result impossible to compute:

- *The command depends on a placeholder,* as an append or a conditional write does. It is skipped,
  and every key that it writes becomes a placeholder, because it was applied whole or not at all. A
  range check depends on every key in its range, including those that a damaged table may hide. A
  write may also depend on an index (`indexes.py`).
- *Its version is inexact.* A skipped command may have used up versions of its shard, so later puts
  there get lower ones than their clients were told. Such keys are *renumbered* in the end
  (`settling.py`), and a command that compares their versions is skipped too.
- *An entry is lost.* It may have written any key, which the report says. Later commands are
  applied, but one that is rejected may have been accepted originally, so its keys become
  placeholders. The same holds in a shard that has lost other rows, such as TTLs.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import msgpack

from raft.errors import StopReplica
from raft.host.rsm import decode_entry
from raft.host.sessions import SequenceCheck
from raft.types import Entry, EntryKind, GroupId, Index, Term
from shardctrler.types import ShardId
from shardkv.common.types import LOCKED, Code
from shardkv.errors import InvalidArgument
from shardkv.group.statemachine.range_checks import visible_rows
from shardkv.group.statemachine.rows import end_of_rows
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol import commands
from shardkv.protocol.command_codec import decode
from shardkv.protocol.commands import Command, TransactionId
from shardkv.protocol.indexes import CATALOG, ENTRY
from shardkv.protocol.range_checks import is_covered
from shardkv.rescue.accesses import Access, accesses_of
from shardkv.rescue.indexes import IndexDoubts
from shardkv.rescue.report import LostRange, Reason, Report
from shardkv.rescue.rows import SalvagedRows, placeholder_in
from shardkv.rescue.stopped_log import LostEntry

_SessionCommand = (
    commands.Mutation | commands.HintedWrite | commands.Batch | commands.DeleteRange
    | commands.Commit | commands.Prepare | commands.RenewTtls
)  # fmt: skip
_REJECTIONS: Final = (Code.VERSION_MISMATCH, Code.CHECK_FAILED, LOCKED.code, Code.LOCK_CONFLICT)
_NEW_SESSION: Final = b"\x01" + (1).to_bytes(8)
"""The row of a session without results: its format and its floor (`raft/host/sessions.py`)."""


class Replay:
    """A group's state machine on salvaged rows.

    Args:
        inexact_shards: The shards whose highest versions are unknown from the start.
    """

    def __init__(
        self,
        gid: GroupId,
        nshards: int,
        rows: SalvagedRows,
        inexact_shards: set[ShardId],
        report: Report,
    ) -> None:
        self.rows: Final = rows
        self.machine: Final = StoreMachine(gid, nshards)
        self.renumbered: Final[set[tuple[ShardId, bytes]]] = set()
        self.undecided: Final[set[TransactionId]] = set()
        """The transactions whose `Commit` was skipped."""
        self.has_lost_entries = False
        self._inexact_shards = inexact_shards
        self._report = report
        self.machine.reload(rows)
        self._doubts = IndexDoubts(rows, self.machine.shards)
        rows.unknown_versions.clear()  # Loading a shard does not use its keys' versions.

    async def apply(self, entries: Iterable[Entry | LostEntry]) -> None:
        lost: list[Index] = []
        for entry in entries:
            if isinstance(entry, LostEntry):
                lost.append(entry.at)
                self.mark_writes(entry)
            elif entry.kind is EntryKind.COMMAND:
                for logged, command in _commands_in(entry):
                    self._apply_command(entry.index, logged, command)
            await self.rows.pause()
        if lost:
            self._report.add_loss(
                f"group {self.machine.gid}: {len(lost)} of its log entries cannot be read, from "
                f"index {lost[0]} to {lost[-1]}. Their keys are listed only as far as they can be "
                "recognized, so any key may be missing, have an older value or be back after a "
                "delete"
            )

    def mark_writes(self, entry: Entry | LostEntry) -> None:
        """Make placeholders of the keys that an entry writes, instead of applying it."""
        self.has_lost_entries = True
        for command in _recognizable_commands(entry):
            self._mark(accesses_of(command), Reason.DAMAGED_LOG)
            if isinstance(command, commands.DeleteRange):
                start = max(command.prefix, command.start)
                self._report.ranges.append(LostRange(command.shard, start, command.end))

    def is_damaged(self, held: HeldShard) -> bool:
        """Return whether a shard may lack rows for which there is no placeholder."""
        return (
            self.has_lost_entries
            or bool(self.rows.gaps_in(held.prefix, end_of_rows(held.prefix)))
            or any(key.startswith(held.prefix) for key in self.rows.unreadable)
        )

    def _apply_command(self, index: Index, logged: Command, command: Command) -> None:
        """Apply `logged`, which is `command` or wraps it."""
        if isinstance(command, commands.ExpireSessions) and self._lacks_rows(command.shard):
            return  # The count of sessions may be lost, and the new store has no sessions anyway.
        if isinstance(command, _SessionCommand) and command.session and not self._is_fresh(command):
            return
        accesses = [each for each in accesses_of(command) if self._serves(each.shard)]
        verified = (
            command.verified if isinstance(command, commands.Commit | commands.Prepare) else ()
        )
        if any(
            self._is_undecidable(each) or self._doubts.is_undecidable(each, verified)
            for each in accesses
        ):
            self._mark(accesses, Reason.UNDECIDED_WRITE)
            if isinstance(command, commands.Commit):
                self.undecided.add(command.id)
            return
        if isinstance(command, commands.RenewTtls) and self._serves(command.shard):
            self._mark(self._undecidable_renewals(command), Reason.UNDECIDED_WRITE)
        if isinstance(command, commands.IndexStep) and self._has_unknown_entries(command.shard):
            self._inexact_shards.add(command.shard)  # Only an unfinished step uses up a version.
        inexact = [(each.shard, each.key) for each in accesses if self._gets_inexact_version(each)]
        answer = self.machine.apply(index, logged, self.rows)
        if isinstance(command, commands.Finish) or any(
            each.is_write and each.key.startswith(CATALOG) for each in accesses
        ):
            self._doubts.refresh()
        if answer.code is Code.OK:
            self.renumbered.update(inexact)
            self._inexact_shards.update(shard for shard, _ in inexact)
        elif answer.code in _REJECTIONS and any(self._lacks_rows(each.shard) for each in accesses):
            self._mark(accesses, Reason.UNDECIDED_WRITE)
            if isinstance(command, commands.Commit):
                self.undecided.add(command.id)

    def _serves(self, shard: ShardId) -> bool:
        return shard < self.machine.nshards and self.machine.shards[shard].serves

    def _lacks_rows(self, shard: ShardId) -> bool:
        return self._serves(shard) and self.is_damaged(self.machine.shards[shard])

    def _has_unknown_entries(self, shard: ShardId) -> bool:
        return self._lacks_rows(shard) or self._doubts.has_unknown_entries(shard)

    def _is_fresh(self, command: _SessionCommand) -> bool:
        """Return whether a command is not a retry. A lost session is opened again."""
        if not self._serves(command.shard):
            return True  # The state machine rejects it.
        sessions = self.machine.shards[command.shard].sessions
        request = command.session, command.seq, command.floor
        outcome = sessions.check(self.rows, *request, command)
        if outcome is SequenceCheck.EXPIRED and self._lacks_rows(command.shard):
            self.rows.put(sessions.prefix + command.session.to_bytes(8), _NEW_SESSION)
            self._report.add_loss(
                "the deduplication record of a client is lost, so a logged write that it retried "
                "may have been applied twice"
            )
            outcome = sessions.check(self.rows, *request, command)
        return outcome is SequenceCheck.FRESH

    def _row(self, access: Access) -> bytes | None:
        return self.rows.get(self.machine.shards[access.shard].data_prefix + access.key)

    def _is_undecidable(self, access: Access) -> bool:
        if access.end is not None:
            return self._is_range_undecidable(access, access.end)
        if not (access.needs_value or access.needs_version):
            return False
        if (unknown := placeholder_in(self._row(access))) is not None:
            return access.needs_value or not unknown.version
        # After a lost entry, all versions are inexact. One that matches is accepted, or no
        # conditional write could be rescued.
        is_inexact = (access.shard, access.key) in self.renumbered and not self.has_lost_entries
        return access.compares_version and is_inexact

    def _is_range_undecidable(self, check: Access, end: bytes) -> bool:
        """Return whether a range check depends on a key whose existence or version is unknown."""
        if check.key.startswith(ENTRY):  # Entries have the versions of their records.
            is_inexact = check.shard in self._inexact_shards
            return is_inexact or self._has_unknown_entries(check.shard)
        base = self.machine.shards[check.shard].data_prefix
        lo, hi = base + check.key, base + end
        is_in_doubt, existing = lo < hi and bool(self.rows.gaps_in(lo, hi)), 0
        for row_key, row in visible_rows(self.rows.range, base, lo, hi):
            if not is_covered(key := row_key.removeprefix(base)):
                continue
            unknown = placeholder_in(row)
            existing += unknown is None or unknown.version != 0
            if existing > check.keys:
                return False  # The check has certainly failed.
            version = Access(check.shard, key, False, needs_version=True, compares_version=True)
            is_in_doubt = is_in_doubt or self._is_undecidable(version)
        return is_in_doubt

    def _undecidable_renewals(self, command: commands.RenewTtls) -> Iterator[Access]:
        ttls = self.machine.shards[command.shard].ttls
        for key, version in command.keys:
            is_inexact = version and (command.shard, key) in self.renumbered
            if is_inexact and ttls.key_version(self.rows, key) not in (0, version):
                yield Access(command.shard, key, is_write=True)

    def _gets_inexact_version(self, access: Access) -> bool:
        if not access.is_write or access.is_delete:
            return False
        if self.has_lost_entries:
            return True
        is_inexact = access.shard in self._inexact_shards
        if access.is_blind_put:
            return is_inexact
        # A new key starts above the highest deleted version, which may have been a placeholder's.
        is_in_doubt = is_inexact or access.shard in self.rows.unknown_versions
        return is_in_doubt and self._row(access) is None

    def _mark(self, accesses: Iterable[Access], reason: Reason) -> None:
        for access in accesses:
            if access.is_write and self._serves(access.shard):
                data_prefix = self.machine.shards[access.shard].data_prefix
                self.rows.mark_unknown(data_prefix + access.key, reason)
                self._inexact_shards.add(access.shard)
                self._doubts.note_unknown_write(access.key)


def _commands_in(entry: Entry) -> Iterator[tuple[Command, Command]]:
    """Yield each command as it was logged, and without the times that may wrap it."""
    for encoded in decode_entry(entry):
        try:
            logged = decode(encoded)
            command = (
                decode(logged.command) if isinstance(logged, commands.WithShardTimes) else logged
            )
        except InvalidArgument:  # Every replica rejects such a command.
            continue
        yield logged, command


def _recognizable_commands(entry: Entry | LostEntry) -> Iterator[Command]:
    if isinstance(entry, LostEntry):
        entry = Entry(entry.at, Term(0), EntryKind.COMMAND, entry.remains)
    if entry.kind is not EntryKind.COMMAND:
        return
    try:
        yield from (command for _, command in _commands_in(entry))
    except StopReplica, ValueError, TypeError, LookupError, msgpack.UnpackException:
        return  # The caller reports the entry as a whole.
