"""Brings each group of a directory to the end of its log, and selects the shards to rescue."""

from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from raft import file_checks
from raft.core.codec import decode_membership
from raft.core.membership import members
from raft.disk import records
from raft.disk.data_store import ReplicaData
from raft.disk.state_rows import PROGRESS, rows_prefix
from raft.disk.table_gaps import TableGaps
from raft.errors import DataUnusable
from raft.types import Entry, EntryKind, GroupId
from shardctrler.codec import decode_config
from shardctrler.types import CONTROLLER, ShardId
from shardkv.datadir import access_file, shard_count
from shardkv.datadir.node_directory import NODES_FILE
from shardkv.group.statemachine import rows as layout
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.shard import HeldShard
from shardkv.node.promotion import GROUP, NODE
from shardkv.rescue.metadata import repair_metadata, report_gaps
from shardkv.rescue.replay import Replay
from shardkv.rescue.report import Report
from shardkv.rescue.rows import SalvagedRows
from shardkv.rescue.source import Source
from shardkv.settings.table import ConfigError
from shardkv.util.text import plural, shown

_EMPTY_INSTALL: Final = 2**62
"""An install number under which no replica has rows."""
_MIGRATIONS: Final = {
    Phase.ARRIVING: "not copied, because it was arriving from group {peer}, which has its keys",
    Phase.MOVING: (
        "copied. It was migrating to group {peer}, which has newer data if the migration finished "
        "without this node"
    ),
    Phase.LEAVING: (
        "copied, but it was frozen for group {peer}. If that group has taken it over, this copy is "
        "outdated and must not be imported"
    ),
}


class RescuedShard(NamedTuple):
    """A shard, and the replica from which it is copied."""

    replay: Replay
    id: ShardId

    @property
    def held(self) -> HeldShard:
        return self.replay.machine.shards[self.id]


class _State(NamedTuple):
    """Where a replica's stored rows are, and how much of the log they reflect."""

    install: int = _EMPTY_INSTALL
    applied: int = 0
    is_certain: bool = True
    """If False, `applied` is only a lower bound."""


async def replay_groups(
    source: Source, gid: GroupId | None, report: Report, *, keeps_uncertain: bool
) -> list[Replay]:
    """Replay the log of one data group, or of all of them.

    Raises:
        ConfigError: The directory has no replica of the group.
        DataUnusable: Its logs or its number of shards cannot be determined.
    """
    replicas = _find_replicas(source, report)
    if gid is not None and gid not in replicas:
        raise ConfigError(
            f"{shown(source.directory)} has no replica of a data group {gid}; its groups are: "
            f"{', '.join(map(str, replicas)) or 'none'}"
        )
    if not replicas:
        raise DataUnusable(
            f"{shown(source.directory)}: neither the log nor the rows of a data group remain"
        )
    if any(True for _ in source.log.rows(records.APPLICATION)):
        report.add_loss("undelivered hinted writes are not copied; run `shardkv ctl salvage DIR`")
    if _has_users(source.directory):
        report.add_loss("users are not copied, so the new store requires no authentication")
    return [
        await _replay_group(source, each, incarnation, report, keeps_uncertain)
        for each, incarnation in replicas.items()
        if gid in (None, each)
    ]


def _has_users(directory: Path) -> bool:
    """Return whether a node has a user table, even a damaged one."""
    users = access_file.read(directory)
    return bool((directory / access_file.FILE).stat().st_size if users is None else users.version)


def _find_replicas(source: Source, report: Report) -> dict[GroupId, int]:
    """Return the incarnation of each data group's replica, from the log or else from the rows."""
    found = {gid: record.incarnation for gid, record in source.log.replicas().items()}
    is_log_damaged = bool(source.log.gaps.gaps) or source.log.has_damaged_wal or not found
    for key, _ in source.data.stored_rows(PROGRESS, layout.after_prefix(PROGRESS)):
        gid = records.group_of(key)
        if is_log_damaged and gid != CONTROLLER and gid not in found:
            found[gid] = ReplicaData(source.data, gid).incarnation
            report.add_loss(
                f"group {gid}: the log has no record of this replica, so its rows may be those of "
                "one that was removed"
            )
    found.pop(CONTROLLER, None)
    return found


async def _replay_group(
    source: Source, gid: GroupId, incarnation: int, report: Report, keeps_uncertain: bool
) -> Replay:
    state = _find_state(source, gid, incarnation)
    if state == _State():  # The rows start empty, so no damaged table concerns them.
        source = source._replace(gaps=TableGaps(source.directory, (), ()))
    rows = SalvagedRows(source, rows_prefix(gid, state.install), keeps_uncertain=keeps_uncertain)
    nshards = _count_shards(source, rows)
    start = source.log.start(gid).meta
    is_only_member = _is_only_member(source, gid, state)
    is_embedded = gid == GROUP and is_only_member and _is_embedded_node(source)
    inexact_shards = repair_metadata(rows, gid, nshards, report, is_embedded=is_embedded)
    replay = Replay(gid, nshards, rows, inexact_shards, report)
    entries = source.log.entries(gid, state.applied)
    if not state.is_certain or state.applied < start.last.index or not source.log.has_end(gid):
        replay.has_lost_entries = True
        report.add_loss(
            f"group {gid}: the stored rows cannot be matched with the log, so any key may be "
            "missing, have an older value or be back after a delete"
        )
    if state.is_certain:
        await replay.apply(entries)
    else:  # Applying an entry a second time could undo a later write.
        for entry in entries:
            replay.mark_writes(entry)
            await rows.pause()
    if not is_only_member:
        unconfirmed = max(0, source.log.last(gid).index - state.applied)
        report.add_loss(
            f"group {gid}: log entries applied without proof that they were committed: "
            f"{unconfirmed}. They may include writes that were never acknowledged. If this replica "
            "was behind, acknowledged writes are missing; rescue the one that led the group last"
        )
    return replay


def _is_embedded_node(source: Source) -> bool:
    """Return whether this is an embedded store that no other node has joined."""
    identity = source.log.get(records.IDENTITY_KEY)
    if identity is not None and records.decode_identity(identity).node != NODE:
        return False
    return not file_checks.exists(source.directory / NODES_FILE)


def _is_only_member(source: Source, gid: GroupId, state: _State) -> bool:
    """Return whether the group has no other replica, which might have a different log."""
    memberships = [source.log.start(gid).meta.membership, ReplicaData(source.data, gid).membership]
    memberships += [
        decode_membership(entry.data)
        for entry in source.log.entries(gid, state.applied)
        if isinstance(entry, Entry) and entry.kind is EntryKind.MEMBERSHIP
    ]
    return all(len(members(membership)) <= 1 for membership in memberships)


def _find_state(source: Source, gid: GroupId, incarnation: int) -> _State:
    data = ReplicaData(source.data, gid)
    is_current = data.incarnation == incarnation
    lo, hi = rows_prefix(gid, 0), rows_prefix(GroupId(gid + 1), 0)
    is_certain = not source.gaps.is_in_doubt(records.group_key(PROGRESS, gid))
    if (not is_certain or source.gaps.overlaps(lo, hi)) and _has_whole_history(source, gid):
        return _State()
    if is_current:
        is_replaced = data.installed == data.applied and _is_other_log(source, gid, data)
        applied = max(data.applied.index, source.log.last(gid).index if is_replaced else 0)
        return _State(data.install, applied, is_certain)
    if is_certain:
        return _State()
    # The progress record is lost. A later install is likely to be an unfinished transfer.
    for key, _ in islice(source.data.stored_rows(lo, hi), 1):
        return _State(int.from_bytes(key[len(lo) - 8 : len(lo)]), 0, is_certain=False)
    return _State(is_certain=False)


def _has_whole_history(source: Source, gid: GroupId) -> bool:
    """Return whether the log alone can rebuild the rows."""
    is_untrimmed = source.log.start(gid).meta.last.index == 0 and source.log.has_end(gid)
    return is_untrimmed and all(isinstance(entry, Entry) for entry in source.log.entries(gid, 0))


def _is_other_log(source: Source, gid: GroupId, data: ReplicaData) -> bool:
    """Return whether the node stopped between installing a snapshot and resetting its log."""
    entry = next(source.log.entries(gid, data.applied.index - 1), None)
    if not isinstance(entry, Entry):
        return False
    return entry.id.index == data.applied.index and entry.id != data.applied


def _count_shards(source: Source, rows: SalvagedRows) -> int:
    if (row := rows.get(layout.CONFIG_KEY)) is not None:
        return len(decode_config(layout.decode_config_row(row)).shards)
    if (saved := shard_count.read_saved(source.directory)) is None:
        raise DataUnusable(
            f"{shown(source.directory / shard_count.FILE)}: missing or damaged, and the data does "
            "not show the number of shards. Copy that file from a store with the same number"
        )
    return saved


def select_shards(
    replays: Sequence[Replay], report: Report, *, is_one_group: bool
) -> dict[ShardId, RescuedShard]:
    """Return the newest complete copy of each shard, and report migrations and gaps."""
    selected: dict[ShardId, RescuedShard] = {}
    for shard in sorted(_copies(replays), key=lambda shard: shard.held.record.taken_in):
        if shard.held.record.phase is not Phase.ARRIVING:
            selected[shard.id] = shard
    for shard in _copies(replays):
        record, chosen = shard.held.record, selected.get(shard.id, shard)
        if record.phase in _MIGRATIONS and chosen == shard:
            outcome = _MIGRATIONS[record.phase].format(peer=record.peer)
            report.add_loss(f"shard {shard.id} of group {shard.replay.machine.gid}: {outcome}")
    nshards = replays[0].machine.nshards
    if len(selected) < nshards:
        (report.warnings if is_one_group else report.losses).append(
            f"the new store has {len(selected)} of {nshards} {plural('shard', nshards)}. Files and "
            "Redis collections whose keys are in other shards may have parts here, which an export "
            "does not include"
        )
    selected = dict(sorted(selected.items()))
    for shard in selected.values():
        report_gaps(shard.replay.rows, shard.held, report)
    return selected


def _copies(replays: Sequence[Replay]) -> Iterator[RescuedShard]:
    for replay in replays:
        for held in replay.machine.shards:
            if held.record.phase is not Phase.ABSENT:
                yield RescuedShard(replay, held.id)
