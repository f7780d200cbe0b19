"""In-memory state of one shard, and the rules for assigning key versions.

Apart from the shard's record, everything in `HeldShard` is a cache derived from the rows. `refresh`
rebuilds it whenever the record changes or the rows are reloaded.

Invariant: a key never has two different values under the same version. Otherwise, an `if_version`
check could succeed against a value that the client never read (the ABA problem). As long as no data
is lost, each write gives its key a version above all of that key's earlier versions:

- An unconditional put uses the highest version ever issued in the shard, plus one. It therefore
  does not read the key's row. Among millions of rows, that lookup would cost as much as the rest of
  the put, on every replica.
- Other writes read the row anyway and increment its version, as in the labs. An absent key starts
  above the highest version of any key deleted from the shard.

Acknowledged writes can be lost in three cases: a group is recovered from a surviving replica, a
shard stays with its source because the destination was lost, or a backup is restored. A client may
then hold a version that the rows do not reflect. Each such event therefore starts a new *epoch* of
versions, numbered after the configuration that records the event. From then on, every write,
including one to an existing key, gets a version above all versions issued before. The start of the
epoch is stored in the row of the highest versions. Uncommitted entries in the survivor's log are
not covered, because their versions were assigned by the original group.

A store that was rolled back to a copy has also lost writes, but nothing records that. Its leader
therefore raises the versions to the time of day (`server/version_raiser.py`). The shard's *floor*
combines that time with the epoch, and every write gets a version above it.

A group does not serve a shard until it has reached the configuration of the shard's epoch. This
matters when a group lags far behind the configuration that abandons another group, and re-creates a
shard that it was waiting for. If the configurations in between assign that shard to the lost group
again, writes accepted in the meantime would be acknowledged and then dropped. The epoch migrates
with the rows, so a group that takes over the shard waits as well.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from raft.disk.stored_rows import stored_rows
from raft.host.sessions import SessionTable
from raft.ports import Reader, Rows
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.types import NO_GENERATION, Generation, TransferId
from shardkv.group.statemachine.batches import BatchResults
from shardkv.group.statemachine.change_log import ChangeLog, count_changes
from shardkv.group.statemachine.epochs import config_of_version, version_floor
from shardkv.group.statemachine.idempotency import ExpiryCursor
from shardkv.group.statemachine.indexes import ShardIndexes
from shardkv.group.statemachine.key_history import KeyHistory
from shardkv.group.statemachine.phases import SERVING_PHASES, Phase
from shardkv.group.statemachine.rows import (
    ABSENT_RECORD,
    CHANGES,
    DATA,
    GENERATIONS,
    RAISED,
    VERSIONS,
    RowDamaged,
    ShardRecord,
    after_prefix,
    changes_prefix,
    decode_raised,
    decode_record,
    decode_versions,
    encode_raised,
    encode_versions,
    end_of_rows,
    generation_prefix,
    parse_prefix,
    record_key,
)
from shardkv.group.statemachine.transaction_table import TransactionTable
from shardkv.group.statemachine.ttl import TtlTable
from shardkv.protocol.commands import (
    NO_STAMP,
    Addition,
    BatchWrite,
    Check,
    Op,
    TransactionId,
    WriteStamp,
)

OUTGOING_PHASES: Final = (Phase.MOVING, Phase.LEAVING)
"""The phases of an outgoing shard, in which it has change rows."""


class HeldShard:
    """A shard's record, which only the state machine changes, and the caches derived from it."""

    __slots__ = (
        "batches",
        "can_fast_read",
        "can_fast_write",
        "changes",
        "data_prefix",
        "epoch_number",
        "epoch_start",
        "expiry_cursor",
        "floor",
        "highest",
        "highest_deleted",
        "history",
        "id",
        "indexes",
        "is_named",
        "prefix",
        "raised_at",
        "raised_in",
        "record",
        "serves",
        "sessions",
        "ttls",
        "txns",
        "versions_key",
    )

    def __init__(self, shard: ShardId, record: ShardRecord, sessions: SessionTable) -> None:
        self.id = shard
        self.record = record
        self.prefix = generation_prefix(shard, record.generation)
        self.data_prefix = self.prefix + DATA
        self.versions_key = self.prefix + VERSIONS
        # The highest version issued and the highest version of a deleted key. They match their row
        # in a serving phase, except that the first is at least `floor`, and are 0 otherwise.
        self.highest = 0
        self.highest_deleted = 0
        self.floor = 0  # all new versions are above this
        self.epoch_start = 0
        self.raised_at = 0  # the time to which the versions were last raised
        self.raised_in = 0  # the start of the epoch in which they were
        self.epoch_number = ConfigNumber(0)  # the configuration that started the epoch
        self.serves = False  # whether the shard is served to clients
        self.is_named = True  # whether the configuration names the group (`OwnedShards.set_uuid`)
        # Fast-path flags, each of which combines several conditions. If a flag is false, the caller
        # checks the conditions individually.
        self.can_fast_write = False  # served, not being transferred, and no key is locked
        self.can_fast_read = False  # served, the group is named, and no key is write-locked
        self.changes: ChangeLog | None = None  # set while the shard is outgoing
        self.sessions = sessions
        self.batches = BatchResults(self.prefix)
        self.expiry_cursor = ExpiryCursor()  # for idempotency records
        self.ttls = TtlTable(self.prefix, self.data_prefix)
        self.history = KeyHistory(self.prefix)  # for hinted writes
        self.txns = TransactionTable(self.prefix)  # for two-phase commit
        self.indexes = ShardIndexes(self.data_prefix)

    def has_conflict(
        self,
        rows: Reader,
        checks: Sequence[Check],
        writes: Sequence[BatchWrite | Addition],
        own: TransactionId | None = None,
    ) -> bool:
        """Like `TransactionTable.has_conflict`, but include the entries that the writes change."""
        txns = self.txns
        if txns.has_conflict(checks, writes, own):
            return True
        if not (txns.range_locks and self.indexes.prefixes):
            return False
        affected = self.indexes.affected_entries(rows, writes).values()  # I3
        return any(txns.is_range_locked(entry, own) for entries in affected for entry in entries)

    def is_locked(self, rows: Reader, key: bytes) -> bool:
        """Return whether a lock keeps a key from being deleted."""
        return self.txns.has_locks and self.has_conflict(rows, (), (BatchWrite(Op.DELETE, key),))

    def lock_entries(self, rows: Reader) -> None:
        """Derive the locks on entries from all prepared parts (I2 in `indexes.py`)."""
        for part in self.txns.stored_parts(rows):
            self.txns.lock_entries(part, self.indexes.affected_entries(rows, part.writes))

    def start_change_log(self) -> None:
        """Start an empty change log for the record's new transfer ID.

        A new transfer ID has no change rows yet. Searching for them would step over the leftovers
        of earlier transfers.
        """
        prefix = changes_prefix(self.id, self.record.transfer_id)
        self.changes = ChangeLog(prefix, len(self.prefix))

    def _stored_versions(self, rows: Reader) -> tuple[int, int, int]:
        """Read the highest issued version, the highest deleted version and the start of the epoch.

        All three are 0 if the row is missing, as it is before the first write and may be in a
        partially transferred copy.
        """
        row = rows.get(self.versions_key)
        return (0, 0, 0) if row is None else decode_versions(self.versions_key, row)

    def check_versions_row(self, rows: Reader) -> None:
        """Check for a lost row of the highest versions, which would restart versions at 1.

        Raises:
            RowDamaged: The shard has keys but no such row.
        """
        if self.record.phase in SERVING_PHASES and rows.get(self.versions_key) is None:
            keys = rows.range(self.data_prefix, after_prefix(self.data_prefix))
            if next(iter(keys), None) is not None:
                raise RowDamaged(self.versions_key, b"")

    def begin_epoch(self, start: int, rows: Rows) -> None:
        """Make all future versions exceed `start`.

        This only writes the row, so the caller must call `refresh` afterward.
        """
        highest, highest_deleted, before = self._stored_versions(rows)
        start = max(start, before)
        versions = max(start, highest), max(start, highest_deleted), start
        rows.put(self.versions_key, encode_versions(*versions))

    def raise_versions(self, time: int, epoch_start: int, rows: Rows) -> None:
        """Like `begin_epoch`, but raise the versions to a time in microseconds."""
        rows.put(self.prefix + RAISED, encode_raised(max(time, self.raised_at), epoch_start))

    def record_version(self, version: int, rows: Rows) -> None:
        """Record that `version` was issued to a key."""
        if version > self.highest:
            self.highest = version
            self.store_versions(rows)

    def record_deleted_version(self, version: int, rows: Rows) -> None:
        """Record that a key with `version` was deleted."""
        if version > self.highest_deleted:
            self.highest_deleted = version
            self.store_versions(rows)

    def add_tombstone(self, key: bytes, rows: Rows, stamp: WriteStamp = NO_STAMP) -> None:
        """Leave a tombstone if the key is tracked, even if the key was already absent.

        The delete takes a new version, so it is above the horizon of every earlier hinted write.
        """
        if self.history.is_tracked(key):
            self.highest = self.highest_deleted = self.highest + 1
            self.store_versions(rows)
            self.history.record_delete(rows, key, self.highest, stamp)

    def last_delete(self, rows: Reader, key: bytes) -> int:
        """Return an upper bound on the version of an absent key's last delete."""
        if self.history.is_tracked(key):
            return self.history.last_delete(rows, key)
        return self.highest_deleted

    def store_versions(self, rows: Rows) -> None:
        row = encode_versions(self.highest, self.highest_deleted, self.epoch_start)
        rows.put(self.versions_key, row)

    def update_serving(self, number: ConfigNumber) -> bool:
        """Update `serves` now that the group has reached configuration `number`.

        Returns:
            Whether the shard has just started being served.
        """
        before = self.serves
        self.serves = self.record.phase in SERVING_PHASES and number >= self.epoch_number
        self.update_fast_paths()
        return self.serves and not before

    def update_fast_paths(self) -> None:
        """Recompute the fast-path flags."""
        self.can_fast_write = self.serves and self.changes is None and not self.txns.has_locks
        self.can_fast_read = self.serves and self.is_named and not self.txns.write_locks

    def refresh(self, rows: Reader, number: ConfigNumber) -> bool:
        """Rebuild all derived state from the rows, for a group at configuration `number`.

        Returns:
            Whether the shard has just started being served, because it arrived or was loaded.
        """
        record = self.record
        self.sessions.clear_cache()
        self.batches.clear_cache()
        assert record.taken_in <= record.number, record
        assert (record.generation == NO_GENERATION) == (record.phase is Phase.ABSENT), record
        stored = self._stored_versions(rows)
        serves = record.phase in SERVING_PHASES
        self.highest, self.highest_deleted, self.epoch_start = stored if serves else (0, 0, 0)
        key = self.prefix + RAISED
        raised = rows.get(key) if serves else None
        self.raised_at, self.raised_in = (0, 0) if raised is None else decode_raised(key, raised)
        self.floor = version_floor(self.raised_at, self.epoch_start)
        self.highest = max(self.highest, self.floor)
        self.epoch_number = config_of_version(stored[2])  # also reported for a frozen shard
        started_serving = self.update_serving(number)
        if serves and not self.ttls.is_loaded:
            self.ttls.load(rows)
            self.txns.load(rows)
            self.history.load(rows)
            self.indexes.load(rows)
            if self.indexes.prefixes:
                self.lock_entries(rows)
        elif not serves:
            self.ttls.is_loaded = False
        if record.phase not in OUTGOING_PHASES:
            self.changes = None
        else:
            prefix = changes_prefix(self.id, record.transfer_id)
            if self.changes is None or self.changes.prefix != prefix:
                count = count_changes(rows, prefix)
                self.changes = ChangeLog(prefix, len(self.prefix), count)
        self.update_fast_paths()
        return started_serving


def live_prefixes(shard: ShardId, record: ShardRecord) -> tuple[bytes, ...]:
    """Return the prefixes of all rows that a record references. Any other rows are garbage."""
    rows = (
        () if record.generation == NO_GENERATION else (generation_prefix(shard, record.generation),)
    )
    changes = (
        (changes_prefix(shard, record.transfer_id),) if record.phase in OUTGOING_PHASES else ()
    )
    return rows + changes


def is_garbage(rows: Reader, key: bytes) -> bool:
    """Return whether a row belongs to a shard copy or a transfer that no record references."""
    if not key.startswith((CHANGES[0], GENERATIONS[0])):
        return False
    shard, _ = parse_prefix(key)
    row = rows.get(record_key(shard))
    record = ABSENT_RECORD if row is None else decode_record(record_key(shard), row)
    return not key.startswith(live_prefixes(shard, record))


def find_garbage(rows: Reader, alive: Collection[bytes]) -> Iterator[bytes]:
    """Yield the prefixes that have rows but are not in `alive`, using one seek per prefix."""
    for cursor, end in (CHANGES, GENERATIONS):
        while (found := next(stored_rows(rows, cursor, end), None)) is not None:
            shard, number = parse_prefix(found[0])
            if found[0] < CHANGES[1]:
                prefix = changes_prefix(shard, TransferId(number))
            else:
                prefix = generation_prefix(shard, Generation(number))
            if prefix not in alive:
                yield prefix
            cursor = end_of_rows(prefix)
