"""The key/value state machine, which applies one group's Raft log.

`StoreMachine` is deterministic: each result depends only on the command and the rows, so it is the
same on every replica. A rejection is returned as a value, never raised. The machine raises only
when it cannot determine the result, as with a command in a newer format or a damaged row. The
replica then stops instead of diverging.

`apply` dispatches every command, and `_mutate` applies a plain put, append or delete. The base
class `OwnedShards` handles shard ownership and migration. Transactions are in `transactions.py`
(one group) and `two_phase_commit.py` (several groups), key expiry is in `ttl_commands.py`, and
indexes are in `indexes.py`.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from raft.disk.overlay import Overlay
from raft.disk.range_heads import Range
from raft.host.sessions import RecordedResult, SequenceCheck
from raft.ports import Reader, Rows
from raft.types import Index
from shardctrler.types import ShardId
from shardkv.common.types import ABSENT, DONE, LOCKED, Answer, Code, Row
from shardkv.errors import InvalidArgument
from shardkv.group.statemachine import (
    execution,
    idle_notes,
    index_builds,
    ttl_commands,
    two_phase_commit,
)
from shardkv.group.statemachine.idempotency import (
    IdempotencyStats,
    IdempotencyTable,
    expired_idempotency_keys,
    idempotency_stats,
)
from shardkv.group.statemachine.old_rules import TTL_AT_FINISH_LEVEL, level_needed
from shardkv.group.statemachine.ownership import OwnedShards
from shardkv.group.statemachine.range_delete import delete_step
from shardkv.group.statemachine.rows import (
    DATA,
    after_prefix,
    decode_owner,
    decode_row,
    encode_owner,
    owner_key,
    row_version,
)
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.ttl import TtlEntry, TtlTable
from shardkv.protocol.command_codec import (
    NEWEST_FORMAT,
    StepResult,
    decode,
    decode_answer,
    encode_step,
)
from shardkv.protocol.commands import (
    NO_STAMP,
    AbandonTransfer,
    AdvanceShardAge,
    Batch,
    BatchWrite,
    Chunk,
    Command,
    Commit,
    Configure,
    DeleteRange,
    Drop,
    ExpireKeys,
    ExpireSessions,
    Finish,
    ForgetOutcomes,
    Freeze,
    HintedWrite,
    IdempotencyKey,
    IndexStep,
    Install,
    MigrationStep,
    Mutation,
    NoteIdleSessions,
    Op,
    OpenSession,
    OpenSessionFor,
    Prepare,
    RaiseFeatureLevel,
    RaiseVersions,
    RecoverMigration,
    RenewTtls,
    Reserve,
    ResolveOutcome,
    RestartTransfer,
    TrackKeys,
    Transaction,
    TransactionId,
    WithShardTimes,
    WriteStamp,
    parts_of,
)
from shardkv.protocol.indexes import CATALOG

_BAD_COMMAND: Final = Answer(Code.BAD_COMMAND)
# Every write needs these, and looking up an enum member takes 60 ns.
_OK: Final = Code.OK
_DELETE: Final = Op.DELETE
_FRESH: Final = SequenceCheck.FRESH
_TOO_MANY_IDEMPOTENCY_KEYS: Final = Code.TOO_MANY_IDEMPOTENCY_KEYS
LAZY_DIGEST_BYTES_MAX: Final = 512
"""Maximum size of a command whose digest is computed lazily.

A session identifies a larger command by its digest from the start, which bounds the session's
memory.
"""
type ShardCommand = (
    Batch | DeleteRange | HintedWrite | TrackKeys | Transaction | ExpireKeys | RenewTtls
    | OpenSession | OpenSessionFor | ExpireSessions | NoteIdleSessions | AdvanceShardAge
    | RaiseVersions | MigrationStep
)  # fmt: skip
"""The commands that are addressed to one shard, apart from `Mutation`."""


class StoreMachine(OwnedShards):
    """The state machine of one group: its shards, and the client reads and writes on them.

    See `OwnedShards` for the arguments.
    """

    _decode = staticmethod(decode)
    """A hook for the simulator, which decodes each command once for all replicas in its process."""

    # Reads. The caller must ensure that the applied state is recent enough.

    def get(self, rows: Reader, shard: ShardId, key: bytes) -> Row | Answer:
        """Return the key's value and version, `ABSENT`, or a rejection.

        Ownership is checked at the moment the row is read. A read that was admitted before the
        freeze and runs after it must not see state that the new owner may have overwritten (S1).
        """
        held = self.shards[shard]
        if not held.can_fast_read:
            if not self._is_served(held):
                return self.not_served(held)
            if key in held.txns.write_locks:
                return LOCKED
        row_key = held.data_prefix + key
        row = rows.get(row_key)
        return ABSENT if row is None else decode_row(row_key, row)

    def applied_row(self, rows: Reader, shard: ShardId, key: bytes) -> Row | None:
        """Like `get`, but ignore locks. Return None if the shard is not served here."""
        held = self.shards[shard]
        if not self._is_served(held):
            return None
        row_key = held.data_prefix + key
        row = rows.get(row_key)
        return ABSENT if row is None else decode_row(row_key, row)

    def last_writer(self, rows: Reader, shard: ShardId, key: bytes, version: int) -> WriteStamp:
        """Return the stamp of the write that left the key at its current version, if it had one."""
        stamp, is_current = self.shards[shard].history.last_writer(rows, key, version)
        return stamp if is_current else NO_STAMP

    def delete_history(self, rows: Reader, shard: ShardId, key: bytes) -> tuple[int, int]:
        """Return the shard's horizon and the version of an absent key's last delete."""
        held = self.shards[shard]
        last_delete = held.last_delete(rows, key)
        # A prepared put already has its version, and the shard's horizon may have passed it since.
        is_locked = key in held.txns.write_locks
        return last_delete if is_locked else held.highest_deleted, last_delete

    def untracked_prefixes(
        self, prefixes: Sequence[bytes]
    ) -> Iterator[tuple[ShardId, list[bytes]]]:
        """Yield each served shard that does not track all of `prefixes`, with the missing ones."""
        for held in self.shards:
            missing = [prefix for prefix in prefixes if not held.history.is_tracked(prefix)]
            if missing and held.serves:
                yield held.id, missing

    def spans(
        self, shards: Sequence[ShardId], cursors: Sequence[bytes | None], prefix: bytes
    ) -> list[Range | Answer]:
        """Return each shard's row range for the keys with `prefix` that follow `cursors`.

        A shard that is not served yields a rejection instead. The caller must read the ranges
        before its next `await`, for the reason given in `get`. The client's key starts at offset
        `DATA_KEY_BYTES` of a row key.
        """
        end = after_prefix(DATA + prefix)
        found: list[Range | Answer] = []
        last, begin = None, prefix
        for shard, after in zip(shards, cursors, strict=True):
            if after != last:  # rare: a listing usually resumes after the same key in all shards
                last = after
                begin = prefix if after is None else max(prefix, after + b"\0")
            held = self.shards[shard]
            if not self._is_served(held):
                found.append(self.not_served(held))
                continue
            lo, hi = held.data_prefix + begin, held.prefix + end
            found.append((lo, hi if lo < hi else lo))
        return found

    def scan_sessions(
        self, rows: Reader, shard: ShardId, after: int = 0, seen: int = 0
    ) -> Iterator[tuple[int, int]]:
        """Yield each session with an ID above `after`, along with its highest sequence number.

        A session that shows the same sequence number after the idle timeout was idle throughout,
        and the leader then proposes `ExpireSessions` with that number. Yields nothing if the shard
        is not served here.
        """
        held = self.shards[shard]
        if self._is_served(held):
            yield from held.sessions.scan_activity(rows, after, seen)

    def session_owner(self, rows: Reader, shard: ShardId, session: int) -> str | None:
        """Return the restricted user who opened a session.

        The result is "" if the session has no owner or does not exist, and None if the shard is not
        served here.
        """
        held = self.shards[shard]
        if not self._is_served(held):
            return None
        key = owner_key(held.prefix, session)
        row = rows.get(key)
        return "" if row is None else decode_owner(key, row)

    def idempotency_stats(self, rows: Reader, shard: ShardId) -> IdempotencyStats | None:
        """Return a shard's age and idempotency record count, or None if it is not served here."""
        held = self.shards[shard]
        return idempotency_stats(rows, held.prefix) if self._is_served(held) else None

    def has_expired_records(self, rows: Reader, shard: ShardId, age: int) -> bool:
        """Return whether a served shard has idempotency records that have expired at `age`."""
        held = self.shards[shard]
        expired = expired_idempotency_keys(rows, held.prefix, age, held.expiry_cursor)
        return next(expired, None) is not None

    # Applying commands

    def apply(self, index: Index, command: bytes | Command, rows: Rows) -> Answer:
        """Apply one command of the entry at `index`. `rows` must reflect all earlier commands.

        The leader passes the command that it decoded during admission. Other replicas pass bytes,
        which decode to the same command.

        Raises:
            StopReplica: The command or configuration has a newer format or kind, or the result
                would depend on this node's own settings (`_has_same_shard_count`).
            RowDamaged, SessionRowDamaged, IllegalTransition: An invariant is violated, and the
                replica must stop.
        """
        if isinstance(command, bytes):
            try:
                decoded = self._decode(command)
            except InvalidArgument:
                # No leader of any version admits this command, so all replicas agree.
                return _BAD_COMMAND
        else:
            decoded = command
        self._index = index
        if isinstance(decoded, Mutation):
            return self._mutate(decoded, rows)
        if self.level < NEWEST_FORMAT and self.level < level_needed(decoded):
            return Answer(Code.FEATURE_LEVEL_TOO_LOW, (self.level,))
        if isinstance(decoded, Configure):
            return self._configure(index, decoded, rows)
        if isinstance(decoded, AbandonTransfer):
            return self._abandon(index, decoded, rows)
        if isinstance(decoded, RaiseFeatureLevel):
            return self._raise_level(decoded, rows)
        if isinstance(decoded, WithShardTimes):
            result = ttl_commands.apply_times(self, decoded, rows, self._decode)
            if isinstance(result, Answer):
                return result
            decoded = result
        if decoded.shard >= self.nshards:
            return _BAD_COMMAND
        held = self.shards[decoded.shard]
        if isinstance(decoded, (Batch, Commit, Prepare, HintedWrite, RenewTtls)):
            self.client_writes += 1
        return self._apply_to_shard(held, decoded, rows)

    def _apply_to_shard(self, held: HeldShard, command: ShardCommand, rows: Rows) -> Answer:
        """Dispatch a command that is addressed to one shard.

        Invariant (S4, S9): apart from the steps of its migration, a command changes a shard only
        while it is served here, and only through `track_changes`. This method ensures that for its
        handlers, except for those that do so themselves: `commit` and `prepare` may span several
        shards, and `_raise_versions` also applies to a shard that awaits its configuration.
        """
        if isinstance(command, Commit):
            return two_phase_commit.commit(self, held, command, rows)
        if isinstance(command, (Chunk, Install, Freeze, RestartTransfer, RecoverMigration, Drop)):
            return self._migrate(held, command, rows)
        if isinstance(command, RaiseVersions):
            return self._raise_versions(held, command, rows)
        if isinstance(command, Reserve):
            return DONE
        if not held.serves:
            return self.not_served(held)
        if isinstance(command, Prepare):
            return two_phase_commit.prepare(self, held, command, rows)
        rows = self.track_changes(held, rows)
        match command:
            case Batch():
                return self._apply_batch(held, command, rows)
            case DeleteRange():
                return self._delete_range(held, command, rows)
            case HintedWrite():
                return self._hinted_write(held, command, rows)
            case TrackKeys():
                held.history.track(rows, command.prefixes, held.highest_deleted)
                return DONE
            case Finish():
                return two_phase_commit.finish(self, held, command, rows)
            case ResolveOutcome():
                return two_phase_commit.settle(self, held, command, rows)
            case ForgetOutcomes():
                return two_phase_commit.forget(held, command, rows)
            case IndexStep():
                return index_builds.step(self, held, command, rows)
            case ExpireKeys():
                return ttl_commands.expire(self, held, command, rows)
            case RenewTtls():
                return ttl_commands.renew_ttls(self, held, command, rows)
            case OpenSession():
                return self._open_session(held, rows)
            case OpenSessionFor():
                return self._open_session_for(held, command, rows)
            case ExpireSessions():
                return self._expire_sessions(held, command, rows)
            case NoteIdleSessions():
                idle_notes.record(held, command, rows)
                return DONE
            case AdvanceShardAge():
                table = IdempotencyTable(rows, held.prefix, cursor=held.expiry_cursor)
                table.advance_age(command.ms)
                return DONE

    # Client commands

    def _mutate(self, command: Mutation, rows: Rows) -> Answer:
        """Apply a write at most once (C3). A retry gets the recorded result (C5).

        If the shard is not served here, neither the rows nor the session change. The session
        migrates with the shard, so the new owner treats the retry as a new command.
        """
        if command.shard >= self.nshards:
            return _BAD_COMMAND
        self.client_writes += 1
        held = self.shards[command.shard]
        locked = False
        op, _, session, seq, floor, key, value, if_version, idempotency_key = command
        if not held.can_fast_write or key.startswith(held.indexes.prefixes):
            if not held.serves:
                return self.not_served(held)
            rows = self.track_changes(held, rows)
            if held.txns.has_locks:
                locked = held.has_conflict(rows, (), (BatchWrite(op, key, value),))
        identity = command if len(key) + len(value) <= LAZY_DIGEST_BYTES_MAX else command.digest
        outcome = held.sessions.check(rows, session, seq, floor, identity)
        if outcome is _FRESH:
            if locked:
                return LOCKED  # not recorded, so a retry is evaluated again
            answer = (
                execution.write(self, held, op, key, value, if_version, rows)
                if idempotency_key is None
                else self._write_idempotent(held, command, idempotency_key, rows)
            )
            if answer.code is _TOO_MANY_IDEMPOTENCY_KEYS:
                return answer  # not recorded either
            is_plain_delete = op is _DELETE and idempotency_key is None
            if is_plain_delete and answer.code is _OK and held.history.is_tracked(key):
                answer = Answer(_OK, (0, held.highest_deleted))  # the base of a later hinted write
            held.sessions.record(rows, session, seq, floor, identity, answer)
            return answer
        if type(outcome) is RecordedResult:
            held.sessions.acknowledge(rows, session, floor)
            return decode_answer(outcome.result)
        assert isinstance(outcome, SequenceCheck)
        return execution.session_rejection(self, outcome)

    def _write_idempotent(
        self, held: HeldShard, command: Mutation, idempotency_key: IdempotencyKey, rows: Rows
    ) -> Answer:
        op, key, value, if_version = command.op, command.key, command.value, command.if_version
        return execution.run_idempotent(
            self,
            held,
            idempotency_key,
            command.digest,
            rows,
            lambda: execution.write(self, held, op, key, value, if_version, rows),
        )

    def _hinted_write(self, held: HeldShard, command: HintedWrite, rows: Rows) -> Answer:
        """Apply a hinted write at most once, as `_mutate` applies an ordinary one."""
        session, seq, floor, digest = command.session, command.seq, command.floor, command.digest
        outcome = held.sessions.check(rows, session, seq, floor, digest)
        if isinstance(outcome, RecordedResult):
            held.sessions.acknowledge(rows, session, floor)
            return decode_answer(outcome.result)
        if outcome is not SequenceCheck.FRESH:
            return execution.session_rejection(self, outcome)
        if held.has_conflict(
            rows, (), (BatchWrite(command.op, command.key, command.value or b""),)
        ):
            return LOCKED
        answer = self._write_if_unchanged(held, command, rows)
        held.sessions.record(rows, session, seq, floor, digest, answer)
        return answer

    def _write_if_unchanged(self, held: HeldShard, command: HintedWrite, rows: Rows) -> Answer:
        """Write the key if the rule in `shardkv/node/hinted_handoff/writes.py` allows it."""
        key, base, stamp = command.key, command.base, command.stamp
        row_key = held.data_prefix + key
        row = rows.get(row_key)
        version = 0 if row is None else row_version(row_key, row)
        last, is_current = held.history.last_writer(rows, key, version)
        if stamp.is_covered_by(last):
            return Answer(Code.SUPERSEDED)
        is_unchanged = base is None or (
            base.version == version
            and (version != 0 or held.last_delete(rows, key) <= base.horizon)
        )
        if not is_unchanged and not (is_current and stamp.follows(last)):
            return Answer(Code.VERSION_MISMATCH, _base_of(held, version))
        answer = execution.write(
            self, held, command.op, key, command.value or b"", None, rows, stamp
        )
        if answer.needs_unique_check:  # The node stores the value as a sibling instead.
            return Answer(Code.VERSION_MISMATCH, _base_of(held, version))
        if command.value is not None:
            held.history.record_writer(rows, key, answer.details[0], stamp)
        return Answer(_OK, _base_of(held, answer.details[0]))

    def _apply_batch(self, held: HeldShard, batch: Batch, rows: Rows) -> Answer:
        """Apply a batch atomically and at most once, like `_mutate`. See `batches.py`."""
        digest, writes = batch.digest, batch.writes
        if (earlier := execution.earlier_result(self, held, batch, digest, rows)) is not None:
            return earlier
        if held.has_conflict(rows, (), writes):
            return LOCKED
        if (key := batch.idempotency_key) is None:
            answer = self._write_all(held, writes, rows)
        else:
            answer = execution.run_idempotent(
                self, held, key, digest, rows, lambda: self._write_all(held, writes, rows)
            )
        if answer.code is not _TOO_MANY_IDEMPOTENCY_KEYS:
            execution.record_result(held, batch, digest, answer, rows)
        return answer

    def _delete_range(self, held: HeldShard, command: DeleteRange, rows: Rows) -> Answer:
        """Apply one step of a range delete at most once, like a batch. See `range_delete.py`."""
        digest = command.digest
        if (earlier := execution.earlier_result(self, held, command, digest, rows)) is not None:
            return earlier
        step = delete_step(held, command, rows, self.level)
        if step is None:
            return LOCKED  # not recorded, so a retry is evaluated again
        result = StepResult(len(step.keys), step.resume)
        answer = Answer(_OK, encode_step(result, step.is_deferred))
        execution.record_result(held, command, digest, answer, rows)
        return answer

    def _open_session(self, held: HeldShard, rows: Rows) -> Answer:
        session = held.sessions.open(rows)
        if session is None:
            return Answer(Code.SESSIONS_FULL, (self._sessions_max,))
        return Answer(Code.OK, (session,))

    def _open_session_for(self, held: HeldShard, command: OpenSessionFor, rows: Rows) -> Answer:
        """Open a session with an owner row, which migrates and is deleted with the session."""
        answer = self._open_session(held, rows)
        if answer.code is _OK:
            key = owner_key(held.prefix, answer.details[0])
            rows.put(key, encode_owner(command.user))
        return answer

    def _expire_sessions(self, held: HeldShard, command: ExpireSessions, rows: Rows) -> Answer:
        """Delete idle sessions that have not been used since the leader saw them."""
        prefix, dropped = held.prefix, 0
        for session, idle_since in command.idle:
            if held.sessions.drop(rows, session, idle_since=idle_since):
                held.batches.drop_session(rows, session)
                for key in (owner_key(prefix, session), idle_notes.note_key(prefix, session)):
                    if rows.get(key) is not None:
                        rows.delete(key)
                dropped += 1
        return Answer(Code.OK, (dropped,))

    def _write_all(self, held: HeldShard, writes: tuple[BatchWrite, ...], rows: Rows) -> Answer:
        """Run the writes in order on an overlay, and apply the overlay to `rows` if all succeed.

        A rejection has no side effects and includes the position of the failed write.
        """
        overlay = Overlay(rows)
        highest, highest_deleted = held.highest, held.highest_deleted
        versions: list[int] = []
        for at, write in enumerate(writes):
            code, details = execution.write(self, held, *write[:4], overlay)
            if code is not _OK:
                held.highest, held.highest_deleted = highest, highest_deleted
                return Answer(code, (*details, at))
            versions += details
        execution.apply_buffered_writes(overlay, rows)
        return Answer(Code.OK, tuple(versions))

    # Unfinished transactions, for the leader

    def prepared_parts(self) -> Iterator[tuple[ShardId, TransactionId, int]]:
        """Yield the unfinished prepared parts in the served shards.

        Each item is the shard, the transaction ID, and the floor of the client's session in the
        home shard.
        """
        for held in self.shards:
            if held.txns.parts and held.serves:
                for id_, home_floor in held.txns.parts.items():
                    yield held.id, id_, home_floor

    def commit_records(self) -> Iterator[tuple[TransactionId, tuple[ShardId, ...]]]:
        """Yield the served shards' commit records, each with its participant shards."""
        for held in self.shards:
            if held.txns.commit_records and held.serves:
                yield from held.txns.commit_records.items()

    def is_large(self, shard: ShardId, id_: TransactionId) -> bool:
        """Return whether the shard holds pieces of this transaction."""
        return id_ in self.shards[shard].txns.pieces

    def locked_keys(self, shard: ShardId) -> tuple[bytes, ...]:
        """Return the shard's write-locked keys, for diagnostics."""
        return tuple(self.shards[shard].txns.write_locks)

    def starts_ttls(self, command: Finish) -> bool:
        """Return whether a `Finish` must carry the time, because its prepared part sets a TTL."""
        shard = command.shard
        if self.level < TTL_AT_FINISH_LEVEL or not command.committed or shard >= self.nshards:
            return False
        return command.id in self.shards[shard].txns.with_ttl

    # Admission checks

    def passes_lock_check(self, command: Mutation | Batch | Commit) -> bool:
        """Return whether a command may be proposed as far as locks are concerned.

        That is the case if it conflicts with no lock, or if its client holds locks itself, in which
        case the rejection must go through the log.
        """
        if isinstance(command, Commit) and command.participants:
            return True
        for shard, checks, writes in parts_of(command):
            if self.shards[shard].txns.has_conflict(checks, writes):
                return False
        return True

    def is_fresh(
        self, rows: Reader, command: Mutation | HintedWrite | Batch | DeleteRange | Commit | Prepare
    ) -> bool:
        """Return whether a command is new. A retry must get its result through the log."""
        sessions = self.shards[command.shard].sessions
        digest = command.digest
        verdict = sessions.check(rows, command.session, command.seq, command.floor, digest)
        return verdict is SequenceCheck.FRESH

    # Listing

    def check_listable(self, shard: ShardId, head: bytes) -> Answer | None:
        """Return the rejection for a listing of an index's entries in a served shard (I6)."""
        held = self.shards[shard]
        if head in held.indexes.listable:
            return None
        is_changing = any(key.startswith(CATALOG) for key in tuple(held.txns.write_locks))
        return LOCKED if is_changing else Answer(Code.NO_INDEX)

    def first_locked(
        self, shards: Sequence[ShardId], spans: Sequence[Range], *, reverse: bool = False
    ) -> tuple[bytes, int] | None:
        """Return the smallest write-locked key in `spans` and the position of its span, or None.

        `spans` has one row range for each of `shards`. With `reverse`, the largest key is returned.
        """
        found = []
        for at, shard in enumerate(shards):
            held = self.shards[shard]
            if held.txns.write_locks:
                lo, hi = spans[at]
                keys = [key for key in held.txns.write_locks if lo <= held.data_prefix + key < hi]
                found += [(key, at) for key in keys]
        return max(found, default=None) if reverse else min(found, default=None)

    # TTL queries

    def ttl_table(self, shard: ShardId) -> TtlTable | None:
        """Return the shard's TTL table, or None if the shard is not served here."""
        held = self.shards[shard]
        return held.ttls if held.serves else None

    def row_with_ttl(
        self, rows: Reader, shard: ShardId, key: bytes
    ) -> tuple[Row, TtlEntry | None] | Answer:
        """Like `get`, but return the row together with its TTL entry, if it has one."""
        row = self.get(rows, shard, key)
        if isinstance(row, Answer):
            return row
        return row, self.shards[shard].ttls.lookup(rows, key, row.version) if row.version else None


def _base_of(held: HeldShard, version: int) -> tuple[int, int]:
    """Return the fields of the `BaseVersion` of a key that has this version now."""
    return version, 0 if version else held.highest_deleted
