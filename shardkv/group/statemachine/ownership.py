"""Shard ownership and migration: configurations, transfer steps and garbage collection.

`OwnedShards` applies the commands that move shards between groups. Its subclass `StoreMachine` adds
the client commands. See `phases.py` for the transition table, `transitions.py` for the
preconditions of each step, `chunks.py` for the correctness of the transferred data, and
`migration/plan.py` for which node proposes each step and when.

**Safety argument** (invariants S1 to S9 in `simulator/invariants.py`). Suppose that configuration n
moves shard s from group A to group B.

1. *Configure.* A applies `Configure(n)`, and s becomes MOVING. A keeps serving s, and every row of
   s that a command puts or deletes gets a change row in the same disk batch (`change_log.py`). The
   index of the `Configure` entry is the *transfer ID*, which identifies this transfer.
2. *Transfer.* Any replica of A that has applied that entry can serve chunks: first all rows, then
   the rows named by the change rows. Each chunk is a command in B's log. B stages a chunk only if
   it belongs to the same transfer and starts at the cursor where the previous chunk ended. Late,
   duplicate and reordered chunks therefore change nothing, all replicas of B stage the same data,
   and a new leader of B can resume. `RestartTransfer` starts over with a new transfer ID, and B
   then stages that transfer from the beginning under a new generation.
3. *Freeze.* A applies `Freeze(n, transfer ID)`. From this entry on, s is LEAVING and none of its
   rows change. A write that was admitted before the freeze but is applied after it is rejected at
   apply time by `StoreMachine._mutate`, so safety does not depend on the admission check (S9). The
   number of change rows is now the transfer's *end position*. It is the same on every replica, and
   only a replica that has applied the freeze reports it.
4. *Install.* `Install(n, transfer ID, end)` takes effect only if B's cursor is at that end
   position. B then holds exactly what A froze, including the data, sessions, session counter and
   floors (S3, S4), and serves s from this entry on. A stopped serving s in step 3, so at most one
   group serves s at any instant (S1).
5. *Drop.* A deletes its frozen copy only after a later owner has confirmed, from applied state,
   that it took over s under configuration n or later (`has_taken_over`; S8). `Drop` carries n. If A
   owns s again by then, its record has a higher configuration number and the drop has no effect.

A shard without an owner stays frozen in its last group (PARKED). When it is assigned to another
group, it becomes LEAVING directly, with end position 0. A freeze-first migration, as driven by the
labs' controller, uses the same steps with the freeze immediately after the configuration.

A group applies every configuration in order, and applies n + 1 only when no shard of n is still
incoming or outgoing (S5). Each configuration names the previous owner of every shard, even of a
parked one (`ShardConfig.previous`). The owners of s therefore follow the configuration history one
at a time (S2).

Each shard's record, the configuration and the highest versions are also cached in memory. These
caches are derived from the rows alone (`reload`) and are updated together with them.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from raft.disk.stored_rows import stored_rows
from raft.errors import StopReplica
from raft.host.sessions import SessionTable
from raft.ports import Reader, Rows, Write
from raft.types import GroupId, GroupUuid, Index
from shardctrler.codec import BadConfig, decode_config
from shardctrler.machine import SESSIONS_SKIPPED
from shardctrler.types import NO_GROUP, ConfigNumber, ShardConfig, ShardId
from shardkv.common.limits import (
    CHUNK_BYTES_MAX,
    GARBAGE_BYTES_MAX,
    SESSION_WINDOW,
    SESSIONS_MAX,
    SLOTS,
)
from shardkv.common.types import DONE, NO_TRANSFER, Answer, Code
from shardkv.group.statemachine import chunks, epochs, transitions, wide_locks
from shardkv.group.statemachine.change_log import LATEST_BYTES_MAX
from shardkv.group.statemachine.idempotency import IDEMPOTENCY_KEYS_MAX
from shardkv.group.statemachine.indexes import IndexingRows
from shardkv.group.statemachine.phases import SERVING_PHASES, SETTLED_PHASES, Phase
from shardkv.group.statemachine.rows import (
    ABSENT_RECORD,
    CONFIG_KEY,
    LEVEL_MIN,
    RECORDS,
    SESSIONS,
    ShardRecord,
    decode_config_row,
    decode_level,
    decode_record,
    encode_config_row,
    encode_record,
    end_of_rows,
    generation_prefix,
    parse_prefix,
    record_key,
    record_shard,
)
from shardkv.group.statemachine.shard import HeldShard, find_garbage, live_prefixes
from shardkv.protocol.commands import (
    AbandonTransfer,
    Chunk,
    Configure,
    MigrationStep,
    RaiseFeatureLevel,
    RaiseVersions,
    RecoverMigration,
)
from shardkv.protocol.migration import PullRequest

_BAD_COMMAND: Final = Answer(Code.BAD_COMMAND)


class OwnershipStatus(NamedTuple):
    """A group's configuration and shard records, for status reports, invariant checks and tests."""

    gid: GroupId
    config: ShardConfig | None  # None before the first configuration
    records: tuple[ShardRecord, ...]  # one per shard


class OwnedShards:
    """The shards of one group, as assigned and removed by its Raft log.

    Args:
        gid: The group ID, starting at 1.
        nshards: The number of shards in the cluster, in [1, 16384]. It is fixed at bootstrap.
        window: The maximum number of unacknowledged requests per session.
        sessions_max: The maximum number of sessions per shard.
        idempotency_keys_max: The maximum number of idempotency keys per shard.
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
        if gid == NO_GROUP:
            raise ValueError("gid 0 is reserved for the controller, which owns no shards")
        if not 1 <= nshards <= SLOTS:
            raise ValueError(f"shards must be between 1 and {SLOTS}, not {nshards}")
        self.gid = gid
        self.nshards = nshards
        self.window = window
        self._sessions_max = sessions_max
        self.idempotency_keys_max = idempotency_keys_max
        self._uuid: GroupUuid | None = None
        self.client_writes = 0
        """The number of client writes that this object has applied. It is not replicated state."""
        self.chunks_staged = 0
        """The number of chunks that this object has staged. It is not replicated state."""
        self.parts_prepared = 0
        """The number of transaction parts prepared here since the process started."""
        self._clear({})

    @property
    def uuid(self) -> GroupUuid | None:
        """The group's UUID, or None if `set_uuid` was not called."""
        return self._uuid

    def set_uuid(self, uuid: GroupUuid) -> None:
        """Set the group's UUID. Clients are admitted only while the configuration names it.

        A group that was recovered under a new UUID (`shardctrler.commands.Recover`) may have lost
        its latest migrations. It resumes serving only when it reaches the configuration that names
        it, and by then it has applied every earlier migration.

        The check applies to admission and to reads, but not when a write is applied. The entries in
        the survivor's log were admitted by the original group and must be applied, and no other
        client command enters the log before admission resumes. If no UUID is set, any UUID matches.
        """
        self._uuid = uuid
        self._update_is_named()

    def _clear(self, records: Mapping[ShardId, ShardRecord]) -> None:
        self.config: ShardConfig | None = None
        self.level = LEVEL_MIN
        """The feature level: the newest command format accepted. It never decreases."""
        self.is_named = True  # whether the configuration names this group's UUID
        shards = [ShardId(number) for number in range(self.nshards)]
        self.shards = [self._new_shard(s, records.get(s, ABSENT_RECORD)) for s in shards]
        self.stored: dict[ShardId, None] = {}
        """The shards of which the group has a live copy, in any phase."""
        self.has_directory = False
        """Whether the key directory is complete. Only its keeper on a replica sets this (D5)."""
        self._migrating: dict[ShardId, None] = {}
        # Maps each garbage prefix to the first key that may still exist under it. Scanning from the
        # start of the prefix each time would step over the tombstones of all rows deleted so far.
        self._garbage_cursors: dict[bytes, bytes] = {}
        self._index = Index(0)  # index of the entry being applied
        # `clocks_set` collects the shards whose clock was set by a command, and `clocks_loaded` the
        # shards that started being served with a clock. `shardkv/group/server/key_expiry.py` drains
        # both.
        self.clocks_set: dict[ShardId, None] = {}
        self.clocks_loaded: dict[ShardId, None] = {}
        self.unraised: dict[ShardId, None] = {}
        """The shards whose versions have not been raised since their epoch began."""

    # Queries

    @property
    def config_number(self) -> ConfigNumber:
        """The number of the current configuration, or 0 before the first."""
        return ConfigNumber(0) if self.config is None else self.config.number

    def _update_is_named(self) -> None:
        """Recompute `is_named` from the configuration.

        A configuration still names a departed group while shards have to migrate out of it. If it
        does not name the group at all, the group cannot tell whether it was recovered, so it serves
        nothing. Such a group may still hold shards if a later configuration abandoned their
        destination.
        """
        info = None if self.config is None else self.config.group(self.gid)
        if info is not None:
            self.is_named = self._uuid in (None, info.uuid)
        else:
            self.is_named = self._uuid is None or all(
                held.record.phase is Phase.ABSENT for held in self.shards
            )
        for held in self.shards:
            held.is_named = self.is_named
            held.update_fast_paths()

    @property
    def status(self) -> OwnershipStatus:
        """A snapshot of the cached ownership state, built in O(nshards) time."""
        return OwnershipStatus(self.gid, self.config, tuple(shard.record for shard in self.shards))

    @property
    def migrating(self) -> tuple[tuple[ShardId, ShardRecord], ...]:
        """The incoming and outgoing shards, ordered by shard ID."""
        return tuple((shard, self.shards[shard].record) for shard in sorted(self._migrating))

    @property
    def migrating_count(self) -> int:
        return len(self._migrating)

    @property
    def has_garbage(self) -> bool:
        return bool(self._garbage_cursors)

    @property
    def is_directory_exact(self) -> bool:
        """Whether the key directory has exactly the keys of the shards in `stored` (S13)."""
        return self.has_directory and not self._garbage_cursors

    def serves(self, shard: ShardId) -> bool:
        """Return whether this group serves client requests for the shard."""
        return self._is_served(self.shards[shard])

    def can_fast_admit(self, shard: ShardId) -> bool:
        """Return whether a write to the shard can be admitted without further checks."""
        held = self.shards[shard]
        return held.can_fast_write and held.is_named

    def check_ownership(self, shard: ShardId) -> Answer | None:
        """Return the rejection for a shard that this group does not serve, or None if it does."""
        held = self.shards[shard]
        return None if held.serves and self.is_named else self.not_served(held)

    def refusal_for(self, shard: ShardId) -> Answer | None:
        """Return what a client is told about any shard that it names, or None if that is served."""
        if shard >= self.nshards:
            return _BAD_COMMAND
        answer = self.check_ownership(shard)
        return None if answer is None else self.with_owner_hint(answer, shard)

    def with_owner_hint(self, answer: Answer, shard: ShardId) -> Answer:
        """Add the shard's last known owner to a `WRONG_GROUP` result as a redirect hint.

        If that configuration is outdated, the hinted group either still has the shard or redirects
        the client to the next owner.
        """
        if answer.code is Code.WRONG_GROUP and self.config is not None:
            return Answer(Code.WRONG_GROUP, (self.config_number, self.config.holder(shard)))
        return answer

    def _is_served(self, held: HeldShard) -> bool:
        """Return whether the shard is served here. See `set_uuid` for the `is_named` condition."""
        return held.serves and self.is_named

    def not_served(self, held: HeldShard) -> Answer:
        """Return the rejection for a shard that is known not to be served here."""
        if held.record.phase is Phase.ARRIVING:
            return Answer(Code.NOT_READY, (self.config_number, held.record.peer))
        return Answer(Code.WRONG_GROUP, (self.config_number,))

    def track_changes(self, held: HeldShard, rows: Rows) -> Rows:
        """Return the view of `rows` through which a command must change a shard.

        It tracks changes during a transfer (safeguard H01), and maintains the shard's indexes (I1).
        """
        if held.changes is not None:
            rows = held.changes.track(rows, self._index)
        return IndexingRows(rows, held.indexes, held.data_prefix) if held.indexes.prefixes else rows

    def record(self, shard: ShardId) -> ShardRecord:
        return self.shards[shard].record

    def epoch(self, shard: ShardId) -> int:
        """Return the epoch by which causal tokens distinguish the logs that held the shard.

        See `shardkv/protocol/causal_tokens.py`.
        """
        held = self.shards[shard]
        return max(2 * held.record.taken_in + 1, 2 * held.epoch_number)

    def has_taken_over(self, shard: ShardId, number: ConfigNumber) -> bool:
        """Return whether this group took over `shard` under configuration `number` or a later one.

        True means that the frozen copy that a previous owner keeps for `number` is no longer needed
        (S8). The result stays true after the shard has moved on. Call this only on applied state,
        which is known to be committed.
        """
        return 0 <= shard < self.nshards and self.shards[shard].record.taken_in >= number > 0

    # Configurations

    def _configure(self, index: Index, command: Configure, rows: Rows) -> Answer:
        """Apply the next configuration, which starts the migration of every reassigned shard."""
        config = _decode_logged_config(command.config, index)
        if not self._has_same_shard_count(config, index):
            return _BAD_COMMAND
        if config.number == self.config_number:  # S7: a duplicate succeeds, an older one is a no-op
            return DONE
        if config.number < self.config_number:
            return Answer(Code.STALE_CONFIG, (self.config_number,))
        if config.number != self.config_number + 1:
            return Answer(Code.CONFIG_OUT_OF_ORDER, (self.config_number,))
        if self._migrating:
            return Answer(Code.MIGRATION_IN_PROGRESS, (self.config_number,))

        if not self._matches_history(config):
            return _BAD_COMMAND
        wide_locks.narrow_all(self.shards, rows)
        if self._changes_uuid(config):
            self._skip_all_lost_ids(config.number, rows)
        for shard, owner in enumerate(config.shards):
            held, previous = self.shards[shard], config.previous[shard]
            record = held.record
            if record.number > config.number:
                continue  # a later configuration already set it (`transitions.abandon`)
            after = transitions.assign(record, self.gid, owner, previous, config.number, index)
            if after is not record:
                held = self._set_record(held, after, rows)
                if previous == NO_GROUP and shard in config.lost:
                    self._init_lost_shard(held, config.number, rows)
        self.config = config
        self._update_is_named()
        self._split_change_budget()
        for held in self.shards:
            if held.update_serving(config.number) and held.ttls.has_clock:
                self.clocks_loaded[held.id] = None  # the shard was waiting for this configuration
        rows.put(CONFIG_KEY, encode_config_row(command.config, self.level))
        return DONE

    def _raise_level(self, command: RaiseFeatureLevel, rows: Rows) -> Answer:
        """Raise the feature level, so that the group accepts a newer command format.

        The leader proposes this once every node has reported support for the format. The level is
        stored in the configuration row, so the command has no effect before the first
        configuration.
        """
        row = rows.get(CONFIG_KEY)
        if row is not None and self.level < command.level:
            self.level = command.level
            rows.put(CONFIG_KEY, encode_config_row(decode_config_row(row), self.level))
        return DONE

    def _has_same_shard_count(self, config: ShardConfig, index: Index) -> bool:
        """Return whether a configuration has the same number of shards as this group.

        False must be a rejection on which all replicas agree. They do agree once an earlier
        configuration in the log has fixed the number. Before that, the only source is this node's
        own setting. If that is wrong, every other replica accepts the entry, so this replica must
        stop instead of diverging.

        Raises:
            StopReplica: The numbers differ, and no earlier configuration confirms this node's
                number.
        """
        if len(config.shards) == self.nshards:
            return True
        if self.config is None:
            raise StopReplica(
                f"configuration {config.number} in entry {index} has {len(config.shards)} "
                f"shards, but this node expects {self.nshards}"
            )
        return False

    def _split_change_budget(self) -> None:
        """Divide the change index's memory budget among the outgoing shards.

        If the group is leaving the cluster, all of its shards are outgoing at once.
        """
        logs = [held.changes for held in self.shards if held.changes is not None]
        for changes in logs:
            changes.bytes_max = LATEST_BYTES_MAX // len(logs)

    def _abandon(self, index: Index, command: AbandonTransfer, rows: Rows) -> Answer:
        """Stop waiting for the groups that a later configuration abandons as permanently lost."""
        config = _decode_logged_config(command.config, index)
        if not self._has_same_shard_count(config, index):
            return _BAD_COMMAND
        if config.number <= self.config_number:
            return DONE
        for shard, record in self.migrating:
            is_incoming = record.phase is Phase.ARRIVING
            if record.peer not in config.abandoned or is_incoming != command.arriving:
                continue
            previous, lost = config.previous[shard], shard in config.lost
            after = transitions.abandon(record, self.gid, previous, lost, config.number, index)
            held = self._set_record(self.shards[shard], after, rows)
            if is_incoming:
                self._init_lost_shard(held, config.number, rows)
            elif after.phase is Phase.PARKED:  # it was frozen, so the lost group may have served it
                self._skip_lost_ids(held, config.number, rows)
        self._update_is_named()
        return DONE

    def _changes_uuid(self, config: ShardConfig) -> bool:
        """Return whether `config` changes this group's UUID."""
        before = None if self.config is None else self.config.groups.get(self.gid)
        after = config.groups.get(self.gid)
        return before is not None and after is not None and before.uuid != after.uuid

    def _raise_versions(self, held: HeldShard, command: RaiseVersions, rows: Rows) -> Answer:
        if held.record.phase not in SERVING_PHASES:  # A frozen shard must not change (S4).
            return self.not_served(held)
        held.raise_versions(command.time, held.epoch_start, self.track_changes(held, rows))
        self._refresh_shard(held, rows)
        return DONE

    def _skip_all_lost_ids(self, number: ConfigNumber, rows: Rows) -> None:
        """Skip the session IDs and versions that the entries lost in a recovery may have issued.

        No shard is migrating at this point, so the writes need no change rows.
        """
        for held in self.shards:
            if held.record.phase is not Phase.ABSENT:
                self._skip_lost_ids(held, number, rows)

    def _skip_lost_ids(self, held: HeldShard, number: ConfigNumber, rows: Rows) -> None:
        """Advance a shard past every session ID and version that lost entries may have issued.

        `number` is the configuration that records the loss.
        """
        held.sessions.skip(rows, SESSIONS_SKIPPED)
        held.begin_epoch(epochs.epoch_start(number), rows)
        self._refresh_shard(held, rows)

    def _init_lost_shard(self, held: HeldShard, number: ConfigNumber, rows: Rows) -> None:
        """Initialize an empty replacement for a shard whose data was lost.

        Session IDs and versions start above any that the shard can have issued, so one that a
        client still holds is never confused with a new one (C3, S4). This may happen several times
        before the group reaches configuration `number`, which is safe because the shard admits no
        clients until then.
        """
        first_id = epochs.epoch_start(number)
        held.sessions.skip(rows, first_id)
        held.begin_epoch(first_id, rows)
        self._refresh_shard(held, rows)

    def _matches_history(self, config: ShardConfig) -> bool:
        """Return whether `config.previous` names this group for exactly its own shards (S2).

        The controller guarantees this. Applying a configuration from a different history could
        create an empty shard alongside the one that holds the data, so such a configuration is
        rejected and no shard moves.
        """
        return all(
            (held.record.phase is Phase.ABSENT) == (previous != self.gid)
            or held.record.number > config.number
            for held, previous in zip(self.shards, config.previous, strict=True)
        )

    # Migration steps

    def pull(self, rows: Reader, request: PullRequest) -> chunks.PullResult | Answer:
        """Return the next chunk of a shard that is outgoing under the request's configuration.

        Any replica may respond from its applied state, regardless of what its own group is waiting
        for (L12).

        A shard that is only PARKED is not transferred. This replica may be lagging, and its group
        may have served the shard again between the parking and the request's configuration.

        Returns:
            The chunk, or a rejection. STALE_CONFIG means that the shard was dropped because the
            destination or a later owner has installed it. TRANSFER_MISMATCH means that this replica
            has not reached that configuration or transfer ID yet, and the caller should retry.
        """
        _, shard, number, transfer_id, *_ = request
        if not 0 <= shard < self.nshards:
            return _BAD_COMMAND
        held = self.shards[shard]
        record = held.record
        dropped = record.phase is Phase.ABSENT and record.number == number > 0
        if number < record.number or dropped:
            return Answer(Code.STALE_CONFIG, (record.number,))
        if record.phase not in (Phase.MOVING, Phase.LEAVING) or record.number != number:
            return transitions.TRANSFER_MISMATCH
        if transfer_id > record.transfer_id:
            return transitions.TRANSFER_MISMATCH
        if not self.is_named and not epochs.is_renewed(record.transfer_id):
            # The group was recovered and has not restarted this transfer yet (`transitions.renew`).
            # A destination that staged rows which this group has lost would mix two different
            # states of the shard and continue with the resulting sessions.
            return transitions.TRANSFER_MISMATCH
        assert held.changes is not None, record
        frozen = record.phase is Phase.LEAVING
        # Feature level 2 adds no rows that a group at level 1 cannot read.
        level = self.level if self.level > 2 else LEVEL_MIN
        source = chunks.OutgoingShard(
            shard, number, record.transfer_id, held.prefix, held.changes, frozen, level
        )
        # A request for an older transfer starts the current one from the beginning.
        cursor = request.cursor if transfer_id in (NO_TRANSFER, record.transfer_id) else b""
        return chunks.pull(rows, source, cursor, min(request.bytes_max, CHUNK_BYTES_MAX))

    def row_range(self, shard: ShardId) -> tuple[bytes, bytes]:
        """Return the key range `[lo, hi)` of the shard's rows in this group."""
        prefix = self.shards[shard].prefix
        return prefix, end_of_rows(prefix)

    def change_count(self, shard: ShardId) -> int:
        """Return the number of change rows of an outgoing shard, or 0 for any other shard."""
        changes = self.shards[shard].changes
        return 0 if changes is None else changes.count

    def _migrate(self, held: HeldShard, step: MigrationStep, rows: Rows) -> Answer:
        """Apply a step of a shard's migration, if the shard's record allows it (S3, S7).

        After a recovery, this also skips the session IDs and versions that lost entries may have
        issued. `_configure` does the same when it reaches the configuration that names the group,
        but the shard may have left by then.
        """
        after = transitions.advance(held.record, step, self._index)
        if isinstance(after, Answer):
            return after
        held = self._set_record(held, after, rows)
        if isinstance(step, Chunk):
            for key, row in step.rows:
                if row is None:
                    rows.delete(held.prefix + key)
                else:
                    rows.put(held.prefix + key, row)
            self.chunks_staged += 1
        elif isinstance(step, RecoverMigration):
            if step.arriving:
                self._init_lost_shard(held, step.recovered_in, rows)
            else:
                self._skip_lost_ids(held, step.recovered_in, rows)
        return DONE

    def _set_record(self, held: HeldShard, after: ShardRecord, rows: Rows) -> HeldShard:
        """Replace a shard's record on disk and in memory, and mark unreferenced rows as garbage.

        This is the only place where a record changes.

        Returns:
            The shard, which is a new object if its generation changed.
        """
        before = held.record
        assert after.number >= before.number and after.taken_in >= before.taken_in, (before, after)
        rows.put(record_key(held.id), encode_record(after))
        for prefix in live_prefixes(held.id, before):
            if prefix not in live_prefixes(held.id, after):
                self._garbage_cursors[prefix] = prefix
        if after.generation != before.generation:
            self.shards[held.id] = held = self._new_shard(held.id, after)
        else:
            held.record = after
        is_new_transfer = after.transfer_id != before.transfer_id
        if is_new_transfer:
            held.start_change_log()
        self._refresh_shard(held, rows)
        if is_new_transfer:  # a new change log starts with the whole memory budget
            self._split_change_budget()
        if after.phase in SERVING_PHASES and before.phase not in SERVING_PHASES:
            # No leader could raise the shard's versions while it was frozen.
            time = max(other.raised_at for other in self.shards)
            if time > held.raised_at:
                held.raise_versions(time, held.raised_in, self.track_changes(held, rows))
                self._refresh_shard(held, rows)
        return held

    # In-memory caches

    def reload(self, rows: Reader) -> None:
        """Rebuild all in-memory state from `rows`, after a restart or a snapshot installation.

        Raises:
            RowDamaged: A row has an unknown format or is malformed.
            StopReplica: The rows were written for a different number of shards.
        """
        records = {record_shard(key): decode_record(key, row) for key, row in rows.range(*RECORDS)}
        self._clear(records)
        data = rows.get(CONFIG_KEY)
        if data is not None:
            self.config = decode_config(decode_config_row(data))
            self.level = decode_level(data)
            if len(self.config.shards) != self.nshards:
                raise StopReplica(
                    f"the replica's data has {len(self.config.shards)} shards, but this node "
                    f"expects {self.nshards}"
                )
        for shard in records:
            assert shard < self.nshards, (shard, self.nshards)
            held = self.shards[shard]
            self._refresh_shard(held, rows)
            held.check_versions_row(rows)
        for carrier, part in wide_locks.wide_parts(self.shards, rows):
            wide_locks.lock(self.shards, carrier, part)
        self._update_is_named()
        self._split_change_budget()
        alive = [prefix for held in self.shards for prefix in live_prefixes(held.id, held.record)]
        garbage = find_garbage(rows, dict.fromkeys(alive))
        self._garbage_cursors = {prefix: prefix for prefix in garbage}

    def _refresh_shard(self, held: HeldShard, rows: Reader) -> None:
        """Update and check the state derived from a shard's record, also after a reload."""
        if held.refresh(rows, self.config_number) and held.ttls.has_clock:
            self.clocks_loaded[held.id] = None
        if held.raised_in == held.epoch_start:
            self.unraised.pop(held.id, None)
        else:
            self.unraised[held.id] = None
        if held.record.phase is Phase.ABSENT:
            self.stored.pop(held.id, None)
        else:
            self.stored[held.id] = None
        if held.record.phase in SETTLED_PHASES:
            self._migrating.pop(held.id, None)
        else:
            self._migrating[held.id] = None

    def _new_shard(self, shard: ShardId, record: ShardRecord) -> HeldShard:
        sessions = SessionTable(
            generation_prefix(shard, record.generation) + SESSIONS,
            window=self.window,
            sessions_max=self._sessions_max,
        )
        held = HeldShard(shard, record, sessions)
        held.is_named = self.is_named
        return held

    # Garbage collection

    def find_garbage(self, rows: Reader, rows_max: int) -> list[Write]:
        """Return deletes for up to `rows_max` rows or 4 MiB of garbage, or [] if none remains.

        Each replica collects garbage independently of the log. This is safe because no command
        reads these rows and their generation is never reused. The caller must write the deletes
        before calling again.
        """
        deletes: list[Write] = []
        size = 0
        while self._garbage_cursors and len(deletes) < rows_max and size < GARBAGE_BYTES_MAX:
            prefix = next(iter(self._garbage_cursors))
            held = self.shards[parse_prefix(prefix)[0]]
            assert prefix not in live_prefixes(held.id, held.record), held.record
            for key, value in stored_rows(rows, self._garbage_cursors[prefix], end_of_rows(prefix)):
                if len(deletes) == rows_max or size >= GARBAGE_BYTES_MAX:
                    self._garbage_cursors[prefix] = key
                    return deletes
                deletes.append((key, None))
                size += len(value)  # LevelDB reads and checksums the value
            del self._garbage_cursors[prefix]
        return deletes


def _decode_logged_config(data: bytes, index: Index) -> ShardConfig:
    try:
        return decode_config(data)
    except BadConfig as error:
        # The proposing leader could decode it, so it comes from a newer version.
        raise StopReplica(f"cannot decode the configuration in entry {index}: {error}") from error
