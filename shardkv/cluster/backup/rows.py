"""Verify the chunks of a group's snapshot and summarize its rows.

The chunks are the ones that a follower receives (`raft/disk/state_snapshots.py`): each has a
checksum, and the last has the row count and a digest of all rows. A missing, duplicated or foreign
chunk is therefore detected even if the file's hash matches the manifest.
"""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final, NamedTuple, cast

from raft.disk.state_snapshots import StagedSnapshot
from raft.errors import BadChunk
from raft.ports import Disk, Reader, Write
from raft.types import EntryId, GroupId, NodeId, SnapshotMeta
from shardctrler.codec import (
    BadConfig,
    decode_access,
    decode_addresses,
    decode_config,
    decode_group,
    decode_settings,
)
from shardctrler.machine import SETTINGS_KEY
from shardctrler.old_settings import from_records
from shardctrler.setting_types import NO_SETTINGS
from shardctrler.types import (
    NO_ACCESS,
    Access,
    ConfigNumber,
    Directory,
    GroupRecord,
    NodeAddresses,
    ShardConfig,
    ShardId,
)
from shardkv.cluster.backup import ancestry
from shardkv.common.types import Generation
from shardkv.errors import ShardKVError
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import (
    CONFIG_KEY,
    DATA,
    DATA_KEY_BYTES,
    GENERATIONS,
    RECORDS,
    SESSIONS,
    RowDamaged,
    after_prefix,
    decode_config_row,
    decode_record,
    generation_prefix,
    parse_prefix,
    record_shard,
)
from shardkv.group.statemachine.transaction_table import PARTS
from shardkv.protocol.indexes import INDEX_ROWS, prefix_of

_CONTROLLER_CONFIGS: Final = (b"c", b"d")
_SESSION_KEY_BYTES: Final = 8


class BackupDamaged(ShardKVError):
    """A backup, or a chunk that was read for one, is damaged."""


class GroupSummary(NamedTuple):
    """A summary of one group's rows."""

    rows: int  # the number of rows
    config: ShardConfig | None  # the applied configuration; for the controller, the newest
    phases: tuple[tuple[ShardId, Phase], ...]  # for each shard that is not ABSENT
    keys: int  # the number of client keys, without the rows of indexes
    sessions: int
    access: Access = NO_ACCESS  # the user table (controller only)
    directory: Directory = Directory()  # the controller's directory, without the version
    prepared: int = 0  # the number of prepared participants of transactions


class RowReader:
    """A consumer of one snapshot's chunks, in order. `contents` is valid once it is `complete`.

    Args:
        last: The last entry in the snapshot. Every chunk must carry it.
    """

    def __init__(self, gid: GroupId, last: EntryId) -> None:
        self.gid = gid
        self.ancestors: tuple[ancestry.Ancestor, ...] = ()  # controller only
        self._staging = StagedSnapshot(
            SnapshotMeta(last), 0, b"", cast(Disk, self), _reject_install, lambda _: None
        )
        self._rows = self._keys = self._sessions = self._prepared = 0
        self._config: ShardConfig | None = None
        self._access = NO_ACCESS
        self._settings = NO_SETTINGS
        self._groups: dict[GroupId, GroupRecord] = {}
        self._nodes: dict[NodeId, NodeAddresses] = {}
        self._phases: list[tuple[ShardId, Phase]] = []
        self._live_generations: dict[ShardId, Generation] = {}

    @property
    def complete(self) -> bool:
        """Whether the last chunk has arrived and all chunks are consistent."""
        return self._staging.complete

    @property
    def contents(self) -> GroupSummary:
        assert self.complete, "the snapshot must be complete"
        phases = tuple(self._phases)
        directory = from_records(Directory(0, self._groups, self._nodes, self._settings))
        return GroupSummary(
            self._rows,
            self._config,
            phases,
            self._keys,
            self._sessions,
            self._access,
            directory,
            self._prepared,
        )

    def add(self, chunk: bytes) -> None:
        """Consume the next chunk.

        Raises:
            BackupDamaged: The chunk is damaged, out of order, or from another snapshot.
        """
        try:
            self._staging.add(chunk)
        except (BadChunk, BadConfig, RowDamaged) as error:
            raise BackupDamaged(f"group {self.gid}: {error}") from error

    def write(self, batch: Sequence[Write]) -> None:
        """Record the rows of one chunk. `StagedSnapshot` calls this after verifying them."""
        self._rows += len(batch)
        if self.gid:
            at = 0
            while at < len(batch):
                at = self._store_rows(batch, at)
            return
        for key, row in batch:
            assert row is not None
            if _CONTROLLER_CONFIGS[0] <= key < _CONTROLLER_CONFIGS[1]:
                self._config = decode_config(row)  # The keys ascend, so the newest comes last.
            elif key == b"a":
                self._access = decode_access(row)
            elif key == SETTINGS_KEY:
                self._settings = decode_settings(row)
            elif key == ancestry.KEY:
                self.ancestors = ancestry.decode(row)
            elif key[:1] == b"g":
                self._groups[GroupId(int.from_bytes(key[1:]))] = decode_group(row)
            elif key[:1] == b"n":
                self._nodes[NodeId(key[1:].decode(errors="replace"))] = decode_addresses(row)
            elif key[:1] == b"s" and len(key) == 1 + _SESSION_KEY_BYTES and any(key[1:]):
                self._sessions += 1

    def _store_rows(self, batch: Sequence[Write], at: int) -> int:
        """Record the row at a position, or a run of like rows. Return the position after them."""
        key, row = batch[at]
        assert row is not None
        if key == CONFIG_KEY:
            self._config = decode_config(decode_config_row(row))
        elif RECORDS[0] <= key < RECORDS[1]:
            record = decode_record(key, row)
            if record.phase is not Phase.ABSENT:
                self._phases.append((record_shard(key), record.phase))
                self._live_generations[record_shard(key)] = record.generation
        elif GENERATIONS[0] <= key < GENERATIONS[1]:
            shard, generation = parse_prefix(key)
            head = key[:DATA_KEY_BYTES]
            if len(head) == DATA_KEY_BYTES:
                end = bisect_left(batch, (after_prefix(head),), at)
                if self._live_generations.get(shard) == generation:  # Others await collection.
                    self._count_run(head, batch[at:end])
                return end
        return at + 1

    def _count_run(self, head: bytes, run: Sequence[Write]) -> None:
        """Count rows whose keys start with `head`, which names a generation and a kind of row."""
        kind = head[-1:]
        if kind == DATA:
            hidden = run[bisect_left(run, (head + INDEX_ROWS,)) :]
            self._keys += len(run) - sum(_is_index_row(key[len(head) :]) for key, _ in hidden)
        elif kind == SESSIONS:
            self._sessions += sum(any(key[len(head) :]) for key, _ in run)
        elif kind == PARTS:
            self._prepared += len(run)


def count_keys(rows: Reader) -> int:
    """Return the number of client keys in the shards that a data group serves."""
    count = 0
    for key, row in rows.range(*RECORDS):
        record = decode_record(key, row)
        if record.phase is Phase.SERVING:
            prefix = generation_prefix(record_shard(key), record.generation)
            data = rows.range(prefix + DATA, prefix + after_prefix(DATA))
            count += sum(not _is_index_row(name[DATA_KEY_BYTES:]) for name, _ in data)
    return count


def _is_index_row(key: bytes) -> bool:
    return key.startswith(INDEX_ROWS) and prefix_of(key) is not None


def check_cut(contents: dict[GroupId, GroupSummary]) -> None:
    """Check that the snapshots form a consistent cut, in which exactly one group serves each shard.

    This holds if all groups are at the same configuration and no shard is migrating. Each group
    then serves exactly the shards that the configuration assigns to it, because an extra shard
    would be `LEAVING` and a missing one `ARRIVING`, and a configuration assigns each shard to one
    group. Both conditions are checked on the rows, regardless of what the replicas reported.

    Raises:
        BackupDamaged: The cut is inconsistent. The message names the group and the reason.
    """
    newest = contents[GroupId(0)].config
    if newest is None:
        if len(contents) > 1:
            raise BackupDamaged("the backup has groups but no configuration")
        return
    if tuple(sorted(contents)) != (GroupId(0), *newest.groups):
        raise BackupDamaged(
            f"configuration {newest.number} lists groups {list(newest.groups)}, but the backup "
            f"has {sorted(set(contents) - {0})}"
        )
    for gid in newest.groups:
        found = contents[gid]
        number = ConfigNumber(0) if found.config is None else found.config.number
        if number != newest.number:
            raise BackupDamaged(
                f"group {gid} is at configuration {number}, but the controller is at "
                f"{newest.number}"
            )
        owned = tuple((shard, Phase.SERVING) for shard in newest.shards_of(gid))
        if found.phases != owned:
            raise BackupDamaged(
                f"group {gid} does not serve exactly the shards that configuration "
                f"{newest.number} assigns to it"
            )
    parked = newest.shards_of(GroupId(0))
    if parked:
        raise BackupDamaged(f"shards {list(parked)} are not assigned to any group")


async def _reject_install(_: StagedSnapshot) -> None:
    raise AssertionError("a snapshot that is only being read must not be installed")
