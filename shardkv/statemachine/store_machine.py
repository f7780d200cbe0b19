"""The key/value state machine, which applies one group's Raft log.

`StoreMachine` is deterministic: each result depends only on the command and the rows, so it is the
same on every replica. A rejection is returned as a value, never raised. The machine raises only
when it cannot determine the result, as with a command in a newer format or a damaged row. The
replica then stops instead of diverging.

The base class `OwnedShards` handles shard ownership and migration. The correctness arguments for
transactions are in `transactions.py` (one group) and `two_phase_commit.py` (several groups).

**TTLs.** `ttl.py` defines the rows and explains why every key expires, but never early. Three
commands drive expiry: `At` wraps a command that sets or renews TTLs and carries the current time,
`Expire` deletes the keys that are due, and `RenewTtls` renews or changes TTLs.

The clock of a shard that is not served here is never updated, because it migrates with the other
rows and must not change after the freeze (S4). An `At` that is applied after the freeze therefore
leaves the clock alone, and the wrapped command is rejected by its own ownership check.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeAlias, cast

from raft.disk.overlay import Overlay
from raft.disk.range_heads import Range
from raft.host.sessions import Command as SessionCommand
from raft.host.sessions import Recorded, Verdict
from raft.mypyc_attributes import mypyc_attr
from raft.ports import Reader, Rows
from raft.types import GroupId, Index
from shardctrler.machine import SESSIONS_SKIPPED
from shardctrler.types import ShardId
from shardkv.errors import InvalidArgument
from shardkv.limits import INTEGER_MAX, SESSION_WINDOW, SESSIONS_MAX, VALUE_BYTES_MAX
from shardkv.protocol import hinted_codec, range_delete_codec, two_phase_codec
from shardkv.protocol.command_codec import decode, decode_answer
from shardkv.protocol.commands import (
    KEEP_TTL_MS,
    NO_STAMP,
    Abandoned,
    Addition,
    At,
    Batch,
    BatchWrite,
    Chunk,
    Command,
    Commit,
    Configure,
    DeleteRange,
    Drop,
    Expire,
    ExpireSessions,
    Finish,
    Forget,
    Freeze,
    HintedWrite,
    IdempotencyKey,
    Install,
    Mutation,
    Op,
    OpenSession,
    OpenSessionFor,
    Part,
    PassTime,
    Prepare,
    PreparedId,
    Raise,
    Renew,
    RenewTtls,
    Restart,
    Settle,
    Stamp,
    TrackKeys,
    TransactionId,
)
from shardkv.protocol.files import HEAD
from shardkv.protocol.transaction_codec import LARGE_FORMAT, commit_format
from shardkv.protocol.ttl_codec import FORMAT, oldest_format
from shardkv.statemachine import transactions
from shardkv.statemachine.idempotency import (
    IDEMPOTENCY_KEYS_MAX,
    IdempotencyStats,
    IdempotencyTable,
    expired_idempotency_keys,
    idempotency_stats,
)
from shardkv.statemachine.ownership import OwnedShards
from shardkv.statemachine.range_delete import delete_step, would_damage_collection
from shardkv.statemachine.rows import (
    DATA,
    ROW_OVERHEAD_BYTES,
    after_prefix,
    decode_owner,
    decode_row,
    encode_owner,
    encode_row,
    owner_key,
    row_version,
)
from shardkv.statemachine.shard import HeldShard
from shardkv.statemachine.transactions import parse_integer
from shardkv.statemachine.ttl import TtlEntry, TtlTable
from shardkv.statemachine.two_phase_commit import KEEP_TTL, PreparedPart, PreparedWrite
from shardkv.types import ABSENT, DONE, LOCKED, Answer, Code, Row, SessionId, Version

_BAD_COMMAND: Final = Answer(Code.BAD_COMMAND)
_LOCK_CONFLICT: Final = Answer(Code.TAKEN)
_new: Final = tuple.__new__  # half the cost of a NamedTuple's constructor
# Every write needs these, and looking up an enum member takes 60 ns.
_OK: Final = Code.OK
_DELETE: Final = Op.DELETE
_APPEND: Final = Op.APPEND
_PUT: Final = Op.PUT
_FRESH: Final = Verdict.FRESH
_NAMES_FULL: Final = Code.NAMES_FULL
LAZY_DIGEST_BYTES_MAX: Final = 512
"""Maximum size of a command whose digest is computed lazily.

A session identifies a larger command by its digest from the start, which bounds the session's
memory.
"""
_MultiResultCommand: TypeAlias = Batch | DeleteRange | Commit | Prepare | RenewTtls
FILES_LEVEL: Final = 3
"""From this feature level on, every replica rejects an append to the head of a file."""
_Puts: TypeAlias = tuple[BatchWrite, ...]
TTL_AT_FINISH_LEVEL: Final = 4
"""From this feature level on, the TTL of a prepared write starts at `Finish` instead of `Prepare`.

The level selects the behavior because all replicas of a group must agree.
"""
TimedCommand: TypeAlias = Commit | Prepare | RenewTtls | Finish
"""The commands that `At` may wrap."""


@mypyc_attr(allow_interpreted_subclasses=True)
class StoreMachine(OwnedShards):
    """The state machine of one group: its shards, and the client reads and writes on them.

    Args:
        idempotency_keys_max: The maximum number of idempotency keys per shard. See `OwnedShards`
            for the other arguments.
    """

    _decode = staticmethod(decode)
    """A hook for the simulator, which decodes each command once for all replicas in its process."""
    parts_prepared = 0
    """The number of transaction parts prepared here since the process started.

    While this counter and the leader are unchanged, no cross-group transaction has started in this
    group (`backup/staggered.py`).
    """

    def __init__(
        self,
        gid: GroupId,
        nshards: int,
        *,
        window: int = SESSION_WINDOW,
        sessions_max: int = SESSIONS_MAX,
        idempotency_keys_max: int = IDEMPOTENCY_KEYS_MAX,
    ) -> None:
        super().__init__(gid, nshards, window=window, sessions_max=sessions_max)
        self._idempotency_keys_max = idempotency_keys_max
        self.client_writes = 0
        """The number of client writes that this object has applied. It is not replicated state."""

    # Reads. The caller must ensure that the applied state is recent enough.

    def get(self, rows: Reader, shard: ShardId, key: bytes) -> Row | Answer:
        """Return the key's value and version, `ABSENT`, or a rejection.

        Ownership is checked at the moment the row is read. A read that was admitted before the
        freeze and runs after it must not see state that the new owner may have overwritten (S1).
        """
        held = self._shards[shard]
        if not held.can_fast_read:
            if not self._is_served(held):
                return self._not_served(held)
            if key in held.txns.write_locks:
                return LOCKED
        row_key = held.data_prefix + key
        row = rows.get(row_key)
        return ABSENT if row is None else decode_row(row_key, row)

    def applied_row(self, rows: Reader, shard: ShardId, key: bytes) -> Row | None:
        """Like `get`, but ignore locks. Return None if the shard is not served here."""
        held = self._shards[shard]
        if not self._is_served(held):
            return None
        row_key = held.data_prefix + key
        row = rows.get(row_key)
        return ABSENT if row is None else decode_row(row_key, row)

    def last_writer(self, rows: Reader, shard: ShardId, key: bytes, version: int) -> Stamp:
        """Return the stamp of the write that left the key at its current version, if it had one."""
        stamp, is_current = self._shards[shard].history.last_writer(rows, key, version)
        return stamp if is_current else NO_STAMP

    def delete_history(self, rows: Reader, shard: ShardId, key: bytes) -> tuple[int, int]:
        """Return the shard's horizon and the version of an absent key's last delete."""
        held = self._shards[shard]
        last_delete = held.last_delete(rows, key)
        # A prepared put already has its version, and the shard's horizon may have passed it since.
        is_locked = key in held.txns.write_locks
        return last_delete if is_locked else held.highest_deleted, last_delete

    def untracked_prefixes(
        self, prefixes: Sequence[bytes]
    ) -> Iterator[tuple[ShardId, list[bytes]]]:
        """Yield each served shard that does not track all of `prefixes`, with the missing ones."""
        for held in self._shards:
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
                last, begin = after, prefix if after is None else max(prefix, after + b"\0")
            held = self._shards[shard]
            if not self._is_served(held):
                found.append(self._not_served(held))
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
        held = self._shards[shard]
        if self._is_served(held):
            yield from held.sessions.scan_activity(rows, after, seen)

    def session_digests(self, rows: Reader, shard: ShardId, session: int) -> tuple[bytes, ...]:
        """Return the digests of the commands whose results a session still holds."""
        return self._shards[shard].sessions.digests(rows, session)

    def session_owner(self, rows: Reader, shard: ShardId, session: int) -> str | None:
        """Return the restricted user who opened a session.

        The result is "" if the session has no owner or does not exist, and None if the shard is not
        served here.
        """
        held = self._shards[shard]
        if not self._is_served(held):
            return None
        key = owner_key(held.prefix, session)
        row = rows.get(key)
        return "" if row is None else decode_owner(key, row)

    def idempotency_stats(self, rows: Reader, shard: ShardId) -> IdempotencyStats | None:
        """Return a shard's age and idempotency record count, or None if it is not served here."""
        held = self._shards[shard]
        return idempotency_stats(rows, held.prefix) if self._is_served(held) else None

    def has_expired_records(self, rows: Reader, shard: ShardId, age: int) -> bool:
        """Return whether a served shard has idempotency records that have expired at `age`."""
        held = self._shards[shard]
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
        if isinstance(decoded, Configure):
            return self._configure(index, decoded, rows)
        if isinstance(decoded, Abandoned):
            return self._abandon(index, decoded, rows)
        if isinstance(decoded, Raise):
            return self._raise_level(decoded, rows)
        if isinstance(decoded, At):
            result = self._apply_times(decoded, rows)
            if isinstance(result, Answer):
                return result
            decoded = result
        if decoded.shard >= self.nshards:
            return _BAD_COMMAND
        held = self._shards[decoded.shard]
        self.client_writes += isinstance(decoded, (Batch, Commit, Prepare, HintedWrite, RenewTtls))
        match decoded:
            case Batch():
                return self._apply_batch(held, decoded, rows)
            case DeleteRange():
                return self._delete_range(held, decoded, rows)
            case HintedWrite():
                return self._hinted_write(held, decoded, rows)
            case TrackKeys():
                return self._track_keys(held, decoded, rows)
            case Commit():
                return self._commit(held, decoded, rows)
            case Prepare():
                return self._prepare(held, decoded, rows)
            case Finish():
                return self._finish(held, decoded, rows)
            case Settle():
                return self._settle(held, decoded, rows)
            case Forget():
                return self._forget(held, decoded, rows)
            case Expire():
                return self._expire(held, decoded, rows)
            case RenewTtls():
                return self._renew_ttls(held, decoded, rows)
            case OpenSession():
                return self._open_session(held, rows)
            case OpenSessionFor():
                return self._open_session_for(held, decoded, rows)
            case ExpireSessions():
                return self._expire_sessions(held, decoded, rows)
            case PassTime():
                return self._pass_time(held, decoded, rows)
            case Chunk():
                return self._stage_chunk(held, decoded, rows)
            case Install():
                return self._install(held, decoded, rows)
            case Freeze():
                return self._freeze(held, decoded, rows)
            case Restart():
                return self._restart(held, decoded, rows)
            case Renew():
                return self._renew(held, decoded, rows)
            case Drop():
                return self._drop(held, decoded, rows)

    # Client commands

    def _mutate(self, command: Mutation, rows: Rows) -> Answer:
        """Apply a write at most once (C3). A retry gets the recorded result (C5).

        If the shard is not served here, neither the rows nor the session change. The session
        migrates with the shard, so the new owner treats the retry as a new command.
        """
        if command.shard >= self.nshards:
            return _BAD_COMMAND
        self.client_writes += 1
        held = self._shards[command.shard]
        locked = False
        if not held.can_fast_write:
            if not held.serves:
                return self._not_served(held)
            if held.changes is not None:
                rows = held.changes.track(rows, self._index)
            locked = held.txns.is_locked(command.key)
        op, _, session, seq, floor, key, value, if_version, once = command
        identity = command if len(key) + len(value) <= LAZY_DIGEST_BYTES_MAX else command.digest
        outcome = held.sessions.check(rows, session, seq, floor, identity)
        if outcome is _FRESH:
            if locked:
                return LOCKED  # not recorded, so a retry is evaluated again
            answer = (
                self._write(held, op, key, value, if_version, rows)
                if once is None
                else self._write_idempotent(held, command, once, rows)
            )
            if answer.code is _NAMES_FULL:
                return answer  # not recorded either
            is_plain_delete = op is _DELETE and once is None
            if is_plain_delete and answer.code is _OK and held.history.is_tracked(key):
                answer = Answer(_OK, (0, held.highest_deleted))  # the base of a later hinted write
            held.sessions.record(rows, session, seq, floor, identity, answer)
            return answer
        if type(outcome) is Recorded:
            held.sessions.acknowledge(rows, session, floor)
            return decode_answer(outcome.result)
        assert isinstance(outcome, Verdict)
        return self._session_rejection(outcome)

    def _write_idempotent(
        self, held: HeldShard, command: Mutation, once: IdempotencyKey, rows: Rows
    ) -> Answer:
        op, key, value, if_version = command.op, command.key, command.value, command.if_version
        return self._run_idempotent(
            held,
            once,
            command.digest,
            rows,
            lambda: self._write(held, op, key, value, if_version, rows),
        )

    def _hinted_write(self, held: HeldShard, command: HintedWrite, rows: Rows) -> Answer:
        """Apply a hinted write at most once, as `_mutate` applies an ordinary one."""
        if self.level < hinted_codec.FORMAT:
            return Answer(Code.TOO_EARLY, (self.level,))
        if not held.serves:
            return self._not_served(held)
        rows = self._track_changes(held, rows)
        session, seq, floor, digest = command.session, command.seq, command.floor, command.digest
        outcome = held.sessions.check(rows, session, seq, floor, digest)
        if isinstance(outcome, Recorded):
            held.sessions.acknowledge(rows, session, floor)
            return decode_answer(outcome.result)
        if outcome is not Verdict.FRESH:
            return self._session_rejection(outcome)
        if held.txns.is_locked(command.key):
            return LOCKED
        answer = self._write_if_unchanged(held, command, rows)
        held.sessions.record(rows, session, seq, floor, digest, answer)
        return answer

    def _write_if_unchanged(self, held: HeldShard, command: HintedWrite, rows: Rows) -> Answer:
        """Write the key if the rule in `shardkv/hinted_handoff/writes.py` allows it."""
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
        answer = self._write(held, command.op, key, command.value or b"", None, rows, stamp)
        if command.value is not None:
            held.history.record_writer(rows, key, answer.facts[0], stamp)
        return Answer(_OK, _base_of(held, answer.facts[0]))

    def _track_keys(self, held: HeldShard, command: TrackKeys, rows: Rows) -> Answer:
        if self.level < hinted_codec.FORMAT:
            return Answer(Code.TOO_EARLY, (self.level,))
        if not held.serves:
            return self._not_served(held)
        held.history.track(self._track_changes(held, rows), command.prefixes, held.highest_deleted)
        return DONE

    def _apply_batch(self, held: HeldShard, batch: Batch, rows: Rows) -> Answer:
        """Apply a batch atomically and at most once, like `_mutate`. See `batches.py`."""
        if not held.serves:
            return self._not_served(held)
        rows = self._track_changes(held, rows)
        _, session, seq, floor, _, once = batch
        digest = batch.digest
        outcome = held.sessions.check(rows, session, seq, floor, digest)
        if outcome is Verdict.FRESH:
            if held.txns.has_conflict((), batch.writes):
                return LOCKED
            answer = (
                self._write_all(held, batch.writes, rows)
                if once is None
                else self._run_idempotent(
                    held, once, digest, rows, lambda: self._write_all(held, batch.writes, rows)
                )
            )
            if answer.code is Code.NAMES_FULL:
                return answer
            self._record_result(held, batch, digest, answer, rows)
            return answer
        if isinstance(outcome, Verdict):
            return self._session_rejection(outcome)
        return self._replay_result(held, batch, outcome, rows)

    def _delete_range(self, held: HeldShard, command: DeleteRange, rows: Rows) -> Answer:
        """Apply one step of a range delete at most once, like a batch. See `range_delete.py`."""
        if self.level < range_delete_codec.format_of(command):
            return Answer(Code.TOO_EARLY, (self.level,))
        if not held.serves:
            return self._not_served(held)
        rows, digest = self._track_changes(held, rows), command.digest
        outcome = held.sessions.check(rows, command.session, command.seq, command.floor, digest)
        if isinstance(outcome, Recorded):
            return self._replay_result(held, command, outcome, rows)
        if outcome is not Verdict.FRESH:
            return self._session_rejection(outcome)
        step = delete_step(held, command, rows, self.level)
        if step is None:
            return LOCKED  # not recorded, so a retry is evaluated again
        result = range_delete_codec.StepResult(len(step.keys), step.resume)
        answer = Answer(_OK, range_delete_codec.encode_step(result, step.is_deferred))
        self._record_result(held, command, digest, answer, rows)
        return answer

    def _open_session(self, held: HeldShard, rows: Rows) -> Answer:
        if not held.serves:
            return self._not_served(held)
        session = held.sessions.open(self._track_changes(held, rows))
        if session is None:
            return Answer(Code.SESSIONS_FULL, (self._sessions_max,))
        return Answer(Code.OK, (session,))

    def _open_session_for(self, held: HeldShard, command: OpenSessionFor, rows: Rows) -> Answer:
        """Open a session with an owner row, which migrates and is deleted with the session."""
        answer = self._open_session(held, rows)
        if answer.code is _OK:
            key = owner_key(held.prefix, answer.facts[0])
            self._track_changes(held, rows).put(key, encode_owner(command.user))
        return answer

    def _expire_sessions(self, held: HeldShard, command: ExpireSessions, rows: Rows) -> Answer:
        """Delete idle sessions, unless the shard is frozen and must not change (S4)."""
        if not held.serves:
            return self._not_served(held)
        rows = self._track_changes(held, rows)
        dropped = 0
        for session, idle_since in command.idle:
            if held.sessions.drop(rows, session, idle_since=idle_since):
                held.batches.drop_session(rows, session)
                if rows.get(owner := owner_key(held.prefix, session)) is not None:
                    rows.delete(owner)
                dropped += 1
        return Answer(Code.OK, (dropped,))

    def _pass_time(self, held: HeldShard, command: PassTime, rows: Rows) -> Answer:
        """Advance the shard's age, unless the shard is frozen (S4)."""
        if not held.serves:
            return self._not_served(held)
        tracked = self._track_changes(held, rows)
        IdempotencyTable(tracked, held.prefix, cursor=held.expiry_cursor).advance_age(command.ms)
        return DONE

    # Executing writes and recording their results

    def _write_all(self, held: HeldShard, writes: tuple[BatchWrite, ...], rows: Rows) -> Answer:
        """Run the writes in order on an overlay, and apply the overlay to `rows` if all succeed.

        A rejection has no side effects and includes the position of the failed write.
        """
        overlay = Overlay(rows)
        highest, highest_deleted = held.highest, held.highest_deleted
        versions: list[int] = []
        for at, write in enumerate(writes):
            code, facts = self._write(held, *write[:4], overlay)
            if code is not _OK:
                held.highest, held.highest_deleted = highest, highest_deleted
                return Answer(code, (*facts, at))
            versions += facts
        apply_buffered_writes(overlay, rows)
        return Answer(Code.OK, tuple(versions))

    def _write(
        self,
        held: HeldShard,
        op: Op,
        key: bytes,
        value: bytes,
        if_version: Version | None,
        rows: Rows,
        stamp: Stamp = NO_STAMP,
    ) -> Answer:
        """Execute one write or reject it permanently. The caller records either result.

        A version that a client has read is never reused for another value; see `shard.py`.
        """
        user_key, key = key, held.data_prefix + key
        if op is _PUT and if_version is None:  # a blind write, which needs no lookup
            version = held.highest + 1
            held.record_version(version, rows)
            rows.put(key, encode_row(version, value))
            return _new(Answer, (_OK, (version,)))
        row = rows.get(key)
        version = 0 if row is None else row_version(key, row)
        if if_version is not None and if_version != version:
            return Answer(Code.VERSION_MISMATCH, (version,))
        if op is _DELETE:
            if row is not None:
                held.record_deleted_version(version, rows)
                rows.delete(key)
            held.add_tombstone(user_key, rows, stamp)
            return Answer(_OK, (0,))
        if op is _APPEND and row is not None:
            if row.startswith(HEAD, ROW_OVERHEAD_BYTES) and self.level >= FILES_LEVEL:
                return Answer(Code.VALUE_TOO_LONG, (INTEGER_MAX,))  # it would corrupt the file
            length = len(row) - ROW_OVERHEAD_BYTES + len(value)
            if length > VALUE_BYTES_MAX:
                return Answer(Code.VALUE_TOO_LONG, (length,))
            value = row[ROW_OVERHEAD_BYTES:] + value
        version = version or held.highest_deleted
        if version < held.epoch_start:
            version = held.epoch_start
        version += 1
        held.record_version(version, rows)
        rows.put(key, encode_row(version, value))
        return _new(Answer, (_OK, (version,)))

    def _put_all(self, held: HeldShard, writes: Sequence[BatchWrite], rows: Rows) -> list[int]:
        """Execute unconditional puts in order, as `_write` would, and return their versions."""
        version = held.highest
        versions: list[int] = []
        for _, key, value, _, _ in writes:
            version += 1
            versions.append(version)
            rows.put(held.data_prefix + key, encode_row(version, value))
        held.record_version(version, rows)
        return versions

    def _add(self, held: HeldShard, addition: Addition, rows: Rows) -> Answer:
        """Add to an integer value.

        The result's facts are the new version, the absolute value of the sum, and 1 if the sum is
        negative (otherwise 0).
        """
        key, number, if_version, _ = addition
        row_key = held.data_prefix + key
        data = rows.get(row_key)
        value, version = ABSENT if data is None else decode_row(row_key, data)
        if if_version is not None and if_version != version:
            return Answer(Code.VERSION_MISMATCH, (version,))
        found = parse_integer(value)
        if found is None or abs(found + number) > INTEGER_MAX:
            return Answer(Code.NOT_A_NUMBER)
        total = found + number
        code, versions = self._write(held, _PUT, key, b"%d" % total, version, rows)
        return Answer(code, (*versions, abs(total), int(total < 0)))

    def _run_idempotent(
        self,
        held: HeldShard,
        once: IdempotencyKey,
        digest: bytes,
        rows: Rows,
        execute: Callable[[], Answer],
    ) -> Answer:
        """Call `execute` unless the idempotency key already has a result (`idempotency.py`).

        Args:
            digest: The digest that identifies the request.
        """
        table = IdempotencyTable(rows, held.prefix, self._idempotency_keys_max, held.expiry_cursor)
        recorded = table.lookup(once, digest)
        if type(recorded) is bytes:
            return decode_answer(recorded)
        if recorded is not None:
            return Answer(Code.NAME_REUSED)
        if not table.ensure_capacity():
            return Answer(Code.NAMES_FULL, (self._idempotency_keys_max,))
        answer = execute()
        table.record(once, digest, answer.encode())
        return answer

    def _record_result(
        self,
        held: HeldShard,
        command: _MultiResultCommand,
        identity: SessionCommand,
        answer: Answer,
        rows: Rows,
    ) -> None:
        """Record a result that may have more facts than fit into the session's row.

        Args:
            identity: The command's digest, or an object that computes it on demand.
        """
        session, seq, floor = command.session, command.seq, command.floor
        if answer.code is Code.OK:
            held.batches.record(rows, session, seq, floor, answer.facts)
            answer = DONE
        held.sessions.record(rows, session, seq, floor, identity, answer)

    def _replay_result(
        self, held: HeldShard, command: _MultiResultCommand, outcome: Recorded, rows: Rows
    ) -> Answer:
        """Return the result that the command had when it was first applied."""
        held.sessions.acknowledge(rows, command.session, command.floor)
        answer = decode_answer(outcome.result)
        if answer.code is Code.OK:
            facts = held.batches.lookup(rows, command.session, command.seq)
            answer = Answer(Code.OK, facts)
        return answer

    def _track_changes(self, held: HeldShard, rows: Rows) -> Rows:
        """Return `rows`, with change tracking if the shard is being transferred (safeguard H01)."""
        return rows if held.changes is None else held.changes.track(rows, self._index)

    def _session_rejection(self, verdict: Verdict) -> Answer:
        match verdict:
            case Verdict.STALE:
                return Answer(Code.SEQUENCE_STALE)
            case Verdict.EXPIRED:
                return Answer(Code.SESSION_EXPIRED)
            case Verdict.OVER_WINDOW:
                return Answer(Code.SEQUENCE_OVER_WINDOW, (self._window,))
            case Verdict.REUSED:
                return Answer(Code.SEQUENCE_REUSED)
            case Verdict.FRESH:
                raise AssertionError("a fresh command must be applied, not rejected")

    # Unfinished transactions, for the leader

    def prepared_parts(self) -> Iterator[tuple[ShardId, TransactionId, int]]:
        """Yield the unfinished prepared parts in the served shards.

        Each item is the shard, the transaction ID, and the floor of the client's session in the
        home shard.
        """
        for held in self._shards:
            if held.txns.parts and held.serves:
                for id_, home_floor in held.txns.parts.items():
                    yield held.id, id_, home_floor

    def commit_records(self) -> Iterator[tuple[TransactionId, tuple[ShardId, ...]]]:
        """Yield the served shards' commit records, each with its participant shards."""
        for held in self._shards:
            if held.txns.commit_records and held.serves:
                yield from held.txns.commit_records.items()

    def is_large(self, shard: ShardId, id_: TransactionId) -> bool:
        """Return whether the shard holds pieces of this transaction."""
        return id_ in self._shards[shard].txns.pieces

    def locked_keys(self, shard: ShardId) -> tuple[bytes, ...]:
        """Return the shard's write-locked keys, for diagnostics."""
        return tuple(self._shards[shard].txns.write_locks)

    def starts_ttls(self, command: Finish) -> bool:
        """Return whether a `Finish` must carry the time, because its prepared part sets a TTL."""
        shard = command.shard
        if self.level < TTL_AT_FINISH_LEVEL or not command.committed or shard >= self.nshards:
            return False
        return command.id in self._shards[shard].txns.with_ttl

    # Admission checks

    def passes_lock_check(self, command: Mutation | Batch | Commit) -> bool:
        """Return whether a command may be proposed as far as locks are concerned.

        That is the case if it conflicts with no lock, or if its client holds locks itself, in which
        case the rejection must go through the log.
        """
        if isinstance(command, Mutation):
            return not self._shards[command.shard].txns.is_locked(command.key)
        if isinstance(command, Batch):
            return not self._shards[command.shard].txns.has_conflict((), command.writes)
        return bool(command.participants) or not self._has_lock_conflict(command.parts)

    def is_unsafe_at_level(self, rows: Reader, command: DeleteRange) -> bool:
        """Return whether a new step must wait for level 7, because it would damage a collection."""
        return (
            self.level == range_delete_codec.FORMAT
            and self.is_fresh(rows, command)
            and would_damage_collection(self._shards[command.shard], command, rows)
        )

    def is_fresh(self, rows: Reader, command: Mutation | Batch | Commit | DeleteRange) -> bool:
        """Return whether a command is new. A retry must get its result through the log."""
        sessions = self._shards[command.shard].sessions
        digest = command.digest
        verdict = sessions.check(rows, command.session, command.seq, command.floor, digest)
        return verdict is Verdict.FRESH

    def _has_lock_conflict(self, parts: Sequence[Part]) -> bool:
        for shard, checks, writes in parts:
            txns = self._shards[shard].txns
            if txns.parts and txns.has_conflict(checks, writes):
                return True
        return False

    # Listing

    def first_locked(
        self, shards: Sequence[ShardId], spans: Sequence[Range], *, reverse: bool = False
    ) -> tuple[bytes, int] | None:
        """Return the smallest write-locked key in `spans` and the position of its span, or None.

        `spans` has one row range for each of `shards`. With `reverse`, the largest key is returned.
        """
        found = []
        for at, shard in enumerate(shards):
            held = self._shards[shard]
            if held.txns.write_locks:
                lo, hi = spans[at]
                keys = [key for key in held.txns.write_locks if lo <= held.data_prefix + key < hi]
                found += [(key, at) for key in keys]
        return max(found, default=None) if reverse else min(found, default=None)

    # Two-phase commit: the home shard (coordinator)

    def _commit(self, home: HeldShard, command: Commit, rows: Rows) -> Answer:
        """Apply a transaction atomically and at most once, and record the decision."""
        if self.level < two_phase_codec.FORMAT and self.level < commit_format(command):
            return Answer(Code.TOO_EARLY, (self.level,))
        if not command.parts and self.level < LARGE_FORMAT:
            return Answer(Code.TOO_EARLY, (self.level,))
        if not home.serves:
            return self._not_served(home)
        tracked = self._track_changes(home, rows)
        identity, participants = command.id, command.participants
        if participants and participants[-1] >= self.nshards:
            return Answer(Code.BAD_COMMAND)  # it could never be finished or forgotten
        outcome = home.sessions.check(
            tracked, command.session, command.seq, command.floor, identity
        )
        if isinstance(outcome, Recorded):
            return self._replay_result(home, command, outcome, tracked)
        if outcome is not Verdict.FRESH:
            return self._session_rejection(outcome)
        if participants and self._predates_recovery(home, command.session, tracked):
            return Answer(Code.SESSION_EXPIRED)
        for part in command.parts:
            if part.shard >= self.nshards or not self._shards[part.shard].serves:
                return Answer(Code.ELSEWHERE, (part.shard,))
        if self._has_lock_conflict(command.parts):
            if not participants:
                return LOCKED
            answer = _LOCK_CONFLICT
        elif participants and not home.txns.can_record_commit:
            answer = _LOCK_CONFLICT
        elif command.once is None:
            answer = self._transact(command.parts, rows)
        else:
            answer = self._transact_idempotent(home, command, rows)
            if answer.code is Code.NAMES_FULL:
                return answer
        if participants and answer.code is _OK:
            home.txns.record_commit(tracked, identity, participants)
        self._record_result(home, command, identity, answer, tracked)
        return answer

    def _predates_recovery(self, held: HeldShard, session: SessionId, rows: Rows) -> bool:
        """Return whether a recovery may have lost results recorded for this session.

        See property 6 in `two_phase_commit.py`.
        """
        return held.sessions.opened_since(rows, session) >= SESSIONS_SKIPPED

    def _transact_idempotent(self, home: HeldShard, command: Commit, rows: Rows) -> Answer:
        assert command.once is not None and len(command.parts) == 1, "guaranteed by the codec"
        return self._run_idempotent(
            home,
            command.once,
            command.content_digest,
            self._track_changes(home, rows),
            lambda: self._transact(command.parts, rows),
        )

    def _transact(self, parts: tuple[Part, ...], rows: Rows) -> Answer:
        """Evaluate all checks and apply all writes, or reject permanently without side effects."""
        before = 0
        for shard, checks, _ in parts:
            if checks:
                data_prefix = self._shards[shard].data_prefix
                failed_check = transactions.first_failed_check(rows, data_prefix, checks)
                if failed_check is not None:
                    return Answer(Code.CHECK_FAILED, (before + failed_check[0], failed_check[1]))
                before += len(checks)
        if self._are_plain_puts(parts):  # nothing else can fail, so no overlay is needed
            versions: list[int] = []
            for shard, _, writes in parts:
                versions += self._put_all(self._shards[shard], cast(_Puts, writes), rows)
            return Answer(_OK, tuple(versions))
        shards = [self._shards[part.shard] for part in parts]
        highest = [(held.highest, held.highest_deleted) for held in shards]
        overlays = [Overlay(rows) for _ in parts]
        facts: list[int] = []
        at = 0
        for held, part, overlay in zip(shards, parts, overlays, strict=True):
            for write in part.writes:
                keeps_ttl = write.ttl_ms == KEEP_TTL_MS
                before = held.ttls.key_version(overlay, write.key) if keeps_ttl else 0
                code, new = self._try_write(held, write, overlay)
                if code is not _OK:
                    for changed, (issued, deleted) in zip(shards, highest, strict=True):
                        changed.highest, changed.highest_deleted = issued, deleted
                    return Answer(code, (*new, at))
                if keeps_ttl:
                    held.ttls.keep_ttl(overlay, write.key, before, new[0])
                elif write.ttl_ms is not None:
                    held.ttls.set_ttl(overlay, write.key, new[0], write.ttl_ms)
                facts += new
                at += 1
        for held, overlay in zip(shards, overlays, strict=True):
            apply_buffered_writes(overlay, self._track_changes(held, rows))
        return Answer(Code.OK, tuple(facts))

    def _are_plain_puts(self, parts: tuple[Part, ...]) -> bool:
        """Return whether all writes are unconditional puts and no shard is being transferred.

        During a transfer, the overlay ensures that each row is tracked once per transaction,
        however often the transaction writes it.
        """
        for shard, _, writes in parts:
            if self._shards[shard].changes is not None or not _are_puts(writes):
                return False
        return True

    def _try_write(self, held: HeldShard, write: BatchWrite | Addition, overlay: Rows) -> Answer:
        if isinstance(write, Addition):
            return self._add(held, write, overlay)
        return self._write(held, *write[:4], overlay)

    def _settle(self, home: HeldShard, command: Settle, rows: Rows) -> Answer:
        """Return a transaction's outcome, and abort the transaction if it is still undecided.

        OK with 1 means committed. OK with 0 means aborted, and no later `Commit` can change that.
        GONE means that the session no longer knows the sequence number: the transaction cannot
        commit now, and if a part is still prepared, it never did.
        """
        if self.level < two_phase_codec.FORMAT:
            return Answer(Code.TOO_EARLY, (self.level,))
        if not home.serves:
            return self._not_served(home)
        if command.id in home.txns.commit_records:
            return Answer(_OK, (1,))
        rows = self._track_changes(home, rows)
        _, session, seq, floor = command
        identity = command.id
        outcome = home.sessions.check(rows, session, seq, floor, identity)
        if isinstance(outcome, Recorded):
            return Answer(_OK, (int(decode_answer(outcome.result).code is _OK),))
        if outcome is Verdict.OVER_WINDOW:  # unreachable for a prepared part; see `_prepare`
            return self._session_rejection(outcome)
        if outcome is not Verdict.FRESH or self._predates_recovery(home, session, rows):
            return Answer(Code.GONE)
        home.sessions.record(rows, session, seq, floor, identity, Answer(Code.SETTLED))
        return Answer(_OK, (0,))

    def _forget(self, home: HeldShard, command: Forget, rows: Rows) -> Answer:
        if self.level < two_phase_codec.FORMAT:
            return Answer(Code.TOO_EARLY, (self.level,))
        if not home.serves:
            return self._not_served(home)
        rows = self._track_changes(home, rows)
        for id_ in command.ids:
            home.txns.forget_commit(rows, id_)
        return DONE

    # Two-phase commit: the participants

    def _prepare(self, held: HeldShard, command: Prepare, rows: Rows) -> Answer:
        """Check and lock the keys and store the pending writes, or reject the part permanently."""
        needed = oldest_format(command) if command.is_piece else two_phase_codec.FORMAT
        if self.level < needed:
            return Answer(Code.TOO_EARLY, (self.level,))
        id_ = command.id
        if id_.home >= self.nshards or id_.seq >= command.home_floor + self._window:
            return Answer(Code.BAD_COMMAND)  # the home shard could never resolve it
        if not held.serves:
            return self._not_served(held)
        rows = self._track_changes(held, rows)
        identity = PreparedId(command.id)
        outcome = held.sessions.check(rows, command.session, command.seq, command.floor, identity)
        if isinstance(outcome, Recorded):
            return self._replay_result(held, command, outcome, rows)
        if outcome is not Verdict.FRESH:
            return self._session_rejection(outcome)
        if self._predates_recovery(held, command.session, rows):
            return Answer(Code.SESSION_EXPIRED)
        answer = self._prepare_part(held, command, rows)
        self._record_result(held, command, identity, answer, rows)
        return answer

    def _prepare_part(self, held: HeldShard, command: Prepare, rows: Rows) -> Answer:
        """Validate and store a prepared part. The result's facts are as for a `Commit`."""
        txns, id_, writes = held.txns, command.id, command.writes
        is_piece = command.is_piece
        if not txns.can_add_part(id_, is_piece) or txns.has_conflict(command.checks, writes):
            return _LOCK_CONFLICT
        failed_check = transactions.first_failed_check(rows, held.data_prefix, command.checks)
        if failed_check is not None:
            return Answer(Code.CHECK_FAILED, failed_check)
        highest = held.highest, held.highest_deleted
        facts: list[int] = []
        prepared: list[PreparedWrite] = []
        if _are_puts(writes):  # these cannot fail, so no trial run is needed
            for put in cast(_Puts, writes):
                held.highest += 1
                facts.append(held.highest)
                prepared.append(PreparedWrite(_PUT, put.key, put.value, held.highest))
        else:
            overlay = Overlay(rows)
            for at, write in enumerate(writes):
                code, new = self._try_write(held, write, overlay)
                if code is not _OK:
                    held.highest, held.highest_deleted = highest
                    return Answer(code, (*new, at))
                facts += new
                prepared.append(_to_prepared_write(write, new, held.ttls.time))
        if highest != (held.highest, held.highest_deleted):
            held.store_versions(rows)
        checked = tuple(sorted({check.key for check in command.checks})) if command.checks else ()
        part = PreparedPart(id_, command.home_floor, checked, tuple(prepared), is_piece)
        txns.add_part(rows, part)
        held.update_fast_paths()
        self.parts_prepared += 1
        return Answer(Code.OK, tuple(facts))

    def _finish(self, held: HeldShard, command: Finish, rows: Rows) -> Answer:
        """Commit or abort a prepared part, or one piece. Do nothing if there is none."""
        if self.level < two_phase_codec.FORMAT:
            return Answer(Code.TOO_EARLY, (self.level,))
        if not held.serves:
            return self._not_served(held)
        rows = self._track_changes(held, rows)
        part = held.txns.pop_part(rows, command.id)
        if part is not None:
            held.update_fast_paths()
            ttl_starts_now = self.level >= TTL_AT_FINISH_LEVEL
            for write in part.writes if command.committed else ():
                _apply_prepared_write(held, write, rows, ttl_starts_now=ttl_starts_now)
            if part.is_piece and command.id in held.txns.parts:
                return LOCKED  # the sender repeats the command for the next piece
        return DONE

    # Key expiry

    def ttl_table(self, shard: ShardId) -> TtlTable | None:
        """Return the shard's TTL table, or None if the shard is not served here."""
        held = self._shards[shard]
        return held.ttls if held.serves else None

    def row_with_ttl(
        self, rows: Reader, shard: ShardId, key: bytes
    ) -> tuple[Row, TtlEntry | None] | Answer:
        """Like `get`, but return the row together with its TTL entry, if it has one."""
        held = self._shards[shard]
        if not self._is_served(held):
            return self._not_served(held)
        if key in held.txns.write_locks:
            return LOCKED
        row_key = held.data_prefix + key
        data = rows.get(row_key)
        if data is None:
            return ABSENT, None
        row = decode_row(row_key, data)
        return row, held.ttls.lookup(rows, key, row.version)

    def _apply_times(self, at: At, rows: Rows) -> TimedCommand | Answer:
        """Set the shard clocks to the times that the leader put into an `At` command.

        Returns:
            The wrapped command, which the caller must still apply, or a rejection.
        """
        if self.level < FORMAT:
            return Answer(Code.TOO_EARLY, (self.level,))
        try:
            command = self._decode(at.command)
        except InvalidArgument:
            return Answer(Code.BAD_COMMAND)
        if isinstance(command, Finish):
            level_needed = TTL_AT_FINISH_LEVEL
        elif isinstance(command, Commit | Prepare | RenewTtls):
            level_needed = oldest_format(command)
        else:
            return Answer(Code.BAD_COMMAND)
        if self.level < level_needed:
            return Answer(Code.TOO_EARLY, (self.level,))
        for shard, time in at.times:
            if shard < self.nshards and self._shards[shard].serves:
                self._advance_clock(self._shards[shard], time, at.wall, rows)
        return command

    def _advance_clock(self, held: HeldShard, time: int, wall: int, rows: Rows) -> Rows:
        """Advance the shard's clock, and return the view of `rows` to use for further changes."""
        tracked = self._track_changes(held, rows)
        held.ttls.advance_clock(tracked, time, wall)
        self.clocks_set[held.id] = None
        return tracked

    def _expire(self, held: HeldShard, command: Expire, rows: Rows) -> Answer:
        """Delete expired keys. The result's only fact is the number of keys deleted."""
        if self.level < FORMAT:
            return Answer(Code.TOO_EARLY, (self.level,))
        if not held.serves:
            return self._not_served(held)
        tracked = self._advance_clock(held, command.time, command.wall, rows)

        def delete(key: bytes, version: int) -> None:
            held.record_deleted_version(version, tracked)
            tracked.delete(held.data_prefix + key)
            held.add_tombstone(key, tracked)

        expired = held.ttls.expire(
            tracked, command.limit, command.keys, held.txns.is_locked, delete
        )
        return Answer(Code.OK, (expired,))

    def _renew_ttls(self, held: HeldShard, command: RenewTtls, rows: Rows) -> Answer:
        """Renew or change TTLs.

        The result's facts are the positions of the keys that are absent or were overwritten.
        """
        if self.level < FORMAT:
            return Answer(Code.TOO_EARLY, (self.level,))
        if not held.serves:
            return self._not_served(held)
        tracked, ttls = self._track_changes(held, rows), held.ttls
        if not command.ttls:
            renewed = [ttls.renew(tracked, key, version) for key, version in command.keys]
            if self._has_pending_write(held, command, rows):
                return LOCKED  # the other keys were renewed anyway
            return Answer(Code.OK, tuple([at for at, done in enumerate(renewed) if not done]))
        digest = command.digest
        outcome = held.sessions.check(tracked, command.session, command.seq, command.floor, digest)
        if isinstance(outcome, Recorded):
            return self._replay_result(held, command, outcome, tracked)
        if outcome is not Verdict.FRESH:
            return self._session_rejection(outcome)
        if self._has_pending_write(held, command, rows):
            return LOCKED
        missing = []
        for at, ((key, version), ttl) in enumerate(zip(command.keys, command.ttls, strict=True)):
            if ttl is None:
                done = ttls.renew(tracked, key, version)
            else:
                done = ttls.change_ttl(tracked, key, version, ttl)
            if not done:
                missing.append(at)
        answer = Answer(Code.OK, tuple(missing))
        self._record_result(held, command, digest, answer, tracked)
        return answer

    def _has_pending_write(self, held: HeldShard, command: RenewTtls, rows: Reader) -> bool:
        """Return whether a prepared write may be about to give a key the requested version.

        That is so if the key is write-locked and is absent or has a different version. The client
        may already have been told that the transaction committed, and with which version.
        """
        written = held.txns.write_locks
        for key, version in command.keys if written else ():
            if key in written:
                row_key = held.data_prefix + key
                row = rows.get(row_key)
                if row is None or version not in (0, row_version(row_key, row)):
                    return True
        return False


def _base_of(held: HeldShard, version: int) -> tuple[int, int]:
    """Return the fields of the `Base` of a key that has this version now."""
    return version, 0 if version else held.highest_deleted


def apply_buffered_writes(overlay: Overlay, rows: Rows) -> None:
    """Apply an overlay's writes to `rows`."""
    for key, row in overlay.writes():
        if row is None:
            rows.delete(key)
        else:
            rows.put(key, row)


def _are_puts(writes: Sequence[BatchWrite | Addition]) -> bool:
    """Return whether all writes are unconditional puts without a TTL."""
    for write in writes:
        if not isinstance(write, BatchWrite) or write.op is not _PUT:
            return False
        if write.if_version is not None or write.ttl_ms is not None:
            return False
    return True


def _to_prepared_write(
    write: BatchWrite | Addition, facts: Sequence[int], now: int
) -> PreparedWrite:
    """Convert a write that passed its trial run to a `PreparedWrite`. `now` is the shard's time."""
    ttl = KEEP_TTL if write.ttl_ms == KEEP_TTL_MS else write.ttl_ms or 0
    due = now + ttl if ttl > 0 else 0
    if isinstance(write, Addition):
        total = -facts[1] if facts[2] else facts[1]
        return PreparedWrite(Op.PUT, write.key, b"%d" % total, facts[0], ttl, due)
    return PreparedWrite(write.op, write.key, write.value, facts[0], ttl, due)


def _apply_prepared_write(
    held: HeldShard, write: PreparedWrite, rows: Rows, *, ttl_starts_now: bool
) -> None:
    """Apply a prepared write. The lock guarantees that the key is unchanged since the trial run.

    Args:
        ttl_starts_now: Whether the TTL starts now instead of at `Prepare`.
    """
    key = held.data_prefix + write.key
    row = None if write.op is Op.PUT else rows.get(key)
    if write.op is Op.DELETE:
        if row is not None:
            rows.delete(key)
        held.add_tombstone(write.key, rows)
        return
    ttls = held.ttls
    old_version = ttls.key_version(rows, write.key) if write.ttl == KEEP_TTL else 0
    before = b"" if row is None else row[ROW_OVERHEAD_BYTES:]
    rows.put(key, encode_row(write.version, before + write.value))
    if write.ttl == KEEP_TTL:
        ttls.keep_ttl(rows, write.key, old_version, write.version)
    elif write.ttl:
        # Even if the `Finish` carried no time, the deadline is at least the one set at `Prepare`.
        due = max(write.due, ttls.time + write.ttl) if ttl_starts_now else write.due
        ttls.set_ttl(rows, write.key, write.version, write.ttl, due)
