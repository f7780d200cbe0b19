"""A shard as a group's machine holds it: its record, and what makes commands on it fast.

What is kept here beside the record follows from the rows alone. `refresh` brings it in line with
them whenever the record changes or the rows are loaded anew.

A key never has two values under one version, or `if_version` could be fooled by a version that was
read before. While nothing is lost, each write gives its key a version above all that the key had:

- A put without `if_version` gives one more than the highest version that any key of the shard was
  ever given. So it need not know the key's row: to look one up among millions costs as much as all
  the rest of a put, on every replica.
- Other writes look at the row anyhow, and give one more than it has, as those of the labs do. A key
  that is absent begins above the highest version that any deleted key of the shard had.

Acknowledged writes can be lost: when a group goes on from a survivor, when a shard stays with the
group that was giving it to a lost one, when a backup is put back. Then somebody may hold a version
that the rows do not know of. So versions come in *epochs*, and each such event begins one, numbered
after the configuration that tells of the event. From there on every write gets a version above all
that came before, also a write to a key that is there. Where the epoch begins is kept in the row of
the highest versions. (Entries that the survivor's log held and that were never committed are not
covered: the former group had given them their versions.)

No group answers clients about a shard before it has come to the configuration of the shard's epoch.
The reason: a group may be far behind the configuration that gives another group up, and begin a
shard anew that it was waiting for. If the history then leads that shard to the lost group once
more, what was written to it in between would be acknowledged, and be dropped there. The epoch
travels with the rows, so a group that takes the shard over from this one waits as well.
"""

from collections.abc import Collection, Iterator
from typing import Final

from raft.host.sessions import SessionTable
from raft.ports import Reader, Rows
from shardctrler.types import ConfigNumber, ShardId
from shardkv.protocol.commands import NO_STAMP, Stamp
from shardkv.statemachine.batches import BatchAnswers
from shardkv.statemachine.change_log import ChangeLog, count_changes
from shardkv.statemachine.epochs import config_of
from shardkv.statemachine.idempotency import ExpiryCursor
from shardkv.statemachine.key_history import KeyHistory
from shardkv.statemachine.phases import SERVES, Phase
from shardkv.statemachine.rows import (
    CHANGES,
    COPIES,
    DATA,
    VERSIONS,
    RowDamaged,
    ShardRecord,
    after_prefix,
    changes_prefix,
    copy_of,
    decode_versions,
    encode_versions,
    end_of_copy,
    prefix_of,
)
from shardkv.statemachine.ttl import TtlTable
from shardkv.statemachine.two_phase_commit import TransactionTable
from shardkv.types import NO_GENERATION, CopyId, Generation

GIVEN_OUT: Final = (Phase.MOVING, Phase.LEAVING)
"""A shard in one of these has change rows."""


class HeldShard:
    """A shard's record, which only the machine changes, with what makes it fast to use."""

    __slots__ = (
        "batches",
        "changes",
        "data_prefix",
        "epoch_begins",
        "epoch_number",
        "forgotten",
        "highest",
        "highest_deleted",
        "history",
        "id",
        "is_named",
        "lifetimes",
        "opens",
        "plain",
        "prefix",
        "record",
        "serves",
        "sessions",
        "unfinished",
        "versions_key",
    )

    def __init__(self, shard: ShardId, record: ShardRecord, sessions: SessionTable) -> None:
        self.id = shard
        self.record = record
        self.prefix = prefix_of(shard, record.generation)
        self.data_prefix = self.prefix + DATA
        self.versions_key = self.prefix + VERSIONS
        self.highest = 0  # version given; this and the next as in their row while it serves, else 0
        self.highest_deleted = 0
        self.epoch_begins = 0  # every version given from now on is above it
        self.epoch_number = ConfigNumber(0)  # the configuration that began the epoch
        self.serves = False  # whether it answers clients
        self.is_named = True  # whether the configuration knows the group (`OwnedShards.be`)
        # The questions of the hot path. Each is several others at once: where the answer is no, the
        # others are asked one by one.
        self.plain = False  # for a write: it serves, is not being copied, and no key is locked
        self.opens = False  # for a read: it serves, is named, and no key is about to change
        self.changes: ChangeLog | None = None  # while it is on its way from here
        self.sessions = sessions
        self.batches = BatchAnswers(self.prefix)
        self.forgotten = ExpiryCursor()  # of the names of requests
        self.lifetimes = TtlTable(self.prefix, self.data_prefix)  # of keys that end
        self.history = KeyHistory(self.prefix)  # for hinted writes
        self.unfinished = TransactionTable(self.prefix)  # of transactions over several groups

    def begin_copy(self) -> None:
        """The record has a new copy id, so there are no change rows of that copy yet. They are not
        looked for: that would mean to walk over what is left of those of older copies."""
        prefix = changes_prefix(self.id, self.record.copy_id)
        self.changes = ChangeLog(prefix, len(self.prefix))

    def _stored_versions(self, rows: Reader) -> tuple[int, int, int]:
        """What the row of the highest versions says: the highest given, the highest of any deleted
        key, and where the epoch begins. There is no such row before the first write, nor in a copy
        that is half here."""
        row = rows.get(self.versions_key)
        return (0, 0, 0) if row is None else decode_versions(self.versions_key, row)

    def check(self, rows: Reader) -> None:
        """Check that the row of the highest versions was not lost: versions would begin again at 1.

        Raises:
            RowDamaged: there are keys, and no such row.
        """
        if self.record.phase in SERVES and not self.highest:
            keys = rows.range(self.data_prefix, after_prefix(self.data_prefix))
            if next(iter(keys), None) is not None:
                raise RowDamaged(self.versions_key, b"")

    def begin_epoch(self, begins: int, rows: Rows) -> None:
        """Let versions be above `begins` from here on. Only the row is written;
        `refresh` follows."""
        highest, highest_deleted, before = self._stored_versions(rows)
        begins = max(begins, before)
        figures = max(begins, highest), max(begins, highest_deleted), begins
        rows.put(self.versions_key, encode_versions(*figures))

    def give(self, version: int, rows: Rows) -> None:
        """Note that a key is given this version."""
        if version > self.highest:
            self.highest = version
            self.store_versions(rows)

    def delete(self, version: int, rows: Rows) -> None:
        """Note that a key of this version is deleted."""
        if version > self.highest_deleted:
            self.highest_deleted = version
            self.store_versions(rows)

    def record_delete(self, key: bytes, rows: Rows, stamp: Stamp = NO_STAMP) -> None:
        """Leave a tombstone if the key is tracked, even if the key was already absent.

        The delete takes a new version, so it is above the horizon of every earlier hinted write.
        """
        if self.history.tracks(key):
            self.highest = self.highest_deleted = self.highest + 1
            self.store_versions(rows)
            self.history.bury(rows, key, self.highest, stamp)

    def last_delete(self, rows: Reader, key: bytes) -> int:
        """Return an upper bound on the version of an absent key's last delete."""
        if self.history.tracks(key):
            return self.history.last_delete(rows, key)
        return self.highest_deleted

    def store_versions(self, rows: Rows) -> None:
        row = encode_versions(self.highest, self.highest_deleted, self.epoch_begins)
        rows.put(self.versions_key, row)

    def come_to(self, number: ConfigNumber) -> bool:
        """Note that the group has come to configuration `number`.

        Returns:
            Whether the shard is served from here on, and was not before.
        """
        before = self.serves
        self.serves = self.record.phase in SERVES and number >= self.epoch_number
        self.note()
        return self.serves and not before

    def note(self) -> None:
        """Bring the questions of the hot path in line with what they are made of."""
        self.plain = self.serves and self.changes is None and not self.unfinished.parts
        self.opens = self.serves and self.is_named and not self.unfinished.written

    def refresh(self, rows: Reader, number: ConfigNumber) -> bool:
        """Bring all that is derived in line with the rows, in a group at configuration `number`.

        Returns:
            As `come_to`: the shard came in, or was loaded.
        """
        record = self.record
        self.sessions.forget()
        self.batches.reload()
        assert record.taken <= record.number, record
        assert (record.generation == NO_GENERATION) == (record.phase is Phase.ABSENT), record
        stored, serves = self._stored_versions(rows), record.phase in SERVES
        self.highest, self.highest_deleted, self.epoch_begins = stored if serves else (0, 0, 0)
        self.epoch_number = config_of(stored[2])  # also of a frozen shard: its answers tell it
        came = self.come_to(number)
        if serves and not self.lifetimes.are_loaded:
            self.lifetimes.load(rows)
            self.unfinished.load(rows)
            self.history.load(rows)
        elif not serves:
            self.lifetimes.are_loaded = False
        if record.phase not in GIVEN_OUT:
            self.changes = None
        else:
            prefix = changes_prefix(self.id, record.copy_id)
            if self.changes is None or self.changes.prefix != prefix:
                count = count_changes(rows, prefix)
                self.changes = ChangeLog(prefix, len(self.prefix), count)
        self.note()
        return came


def prefixes(shard: ShardId, record: ShardRecord) -> tuple[bytes, ...]:
    """The prefixes of all rows that a record keeps alive."""
    rows = () if record.generation == NO_GENERATION else (prefix_of(shard, record.generation),)
    changes = (changes_prefix(shard, record.copy_id),) if record.phase in GIVEN_OUT else ()
    return rows + changes


def find_dead(rows: Reader, alive: Collection[bytes]) -> Iterator[bytes]:
    """Prefixes that have rows and are not `alive`; one seek each, not a scan."""
    for cursor, end in (CHANGES, COPIES):
        while (found := next(iter(rows.range(cursor, end)), None)) is not None:
            shard, number = copy_of(found[0])
            if found[0] < CHANGES[1]:
                prefix = changes_prefix(shard, CopyId(number))
            else:
                prefix = prefix_of(shard, Generation(number))
            if prefix not in alive:
                yield prefix
            cursor = end_of_copy(prefix)
