"""Leaves nothing in progress in the rescued shards, and repairs their versions and TTLs.

As in a backup (`cluster/backup/settling.py`), a prepared participant commits if a commit record
exists. Unlike there, a missing record proves an abort only if the home shard (coordinator) is in
the same replica and is undamaged, because no other state is known to be from the same instant.
"""

from collections.abc import Collection, Mapping, Sequence

from raft.types import Index
from shardctrler.types import ShardId
from shardkv.common.types import DONE, LOCKED
from shardkv.group.statemachine import rows as layout
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.transaction_table import PARTS, decode_part
from shardkv.group.statemachine.wide_locks import RELEASED
from shardkv.protocol.commands import Finish, TransactionId
from shardkv.rescue.replay import Replay
from shardkv.rescue.report import Reason
from shardkv.rescue.rows import SalvagedRows, placeholder_in
from shardkv.rescue.shards import RescuedShard


async def settle(
    replays: Sequence[Replay], shards: Mapping[ShardId, RescuedShard], floor: int
) -> None:
    """Settle the shards. `floor` is above every version that the old store has issued."""
    coordinators = {
        replay: {held.id for held in replay.machine.shards if _proves_aborts(replay, held)}
        for replay in replays
    }
    for replay in replays:
        _thaw(replay, [shard.held for shard in shards.values() if shard.replay is replay])
    committed = {id_ for replay in replays for id_, _ in replay.machine.commit_records()}
    for shard in shards.values():
        await _finish_parts(shard, committed, coordinators[shard.replay])
        if shard.replay.rows.gaps_in(shard.held.prefix, layout.end_of_rows(shard.held.prefix)):
            await _rebuild_expiry_index(shard.replay.rows, shard.held)
    for replay in replays:
        inexact = [
            (replay.machine.shards[number].ttls.key_version(replay.rows, key), number, key)
            for number, key in replay.renumbered
            if shards.get(number) == (replay, number)
        ]
        for _, number, key in sorted(inexact):  # This keeps a lock's queue in order.
            _renumber(replay.rows, replay.machine.shards[number], key, floor)
            await replay.rows.pause()


def _proves_aborts(replay: Replay, held: HeldShard) -> bool:
    return held.serves and not replay.is_damaged(held)


def _thaw(replay: Replay, shards: Sequence[HeldShard]) -> None:
    """Make frozen shards accept commands, and stop tracking changes for migrations."""
    for held in shards:
        record = layout.ShardRecord(Phase.SERVING, generation=held.record.generation)
        replay.rows.put(layout.record_key(held.id), layout.encode_record(record))
        if (row := replay.rows.get(held.versions_key)) is not None:
            highest, deleted, _ = layout.decode_versions(held.versions_key, row)
            # A shard is not served while its epoch is ahead of the group's configuration.
            replay.rows.put(held.versions_key, layout.encode_versions(highest, deleted, 0))
    replay.machine.reload(replay.rows)


async def _finish_parts(
    shard: RescuedShard, committed: Collection[TransactionId], coordinators: Collection[ShardId]
) -> None:
    replay, held = shard.replay, shard.held
    prefix = held.prefix + PARTS
    # A lost entry may have finished a part, and later writes may have replaced its values.
    commits = () if replay.has_lost_entries else committed
    for key, row in replay.rows.range(prefix, layout.after_prefix(prefix)):
        part = decode_part(key, row)
        is_aborted = part.id.home in coordinators and part.id not in replay.undecided
        if part.id not in commits and not is_aborted:
            for write in part.writes:
                replay.rows.mark_unknown(held.data_prefix + write.key, Reason.UNDECIDED_TRANSACTION)
    while parts := list(held.txns.parts):  # Each pass finishes one piece of each.
        for id_ in parts:
            finish = Finish(held.id, id_, id_ in commits)
            answer = replay.machine.apply(Index(0), finish, replay.rows)
            assert answer in (DONE, RELEASED, LOCKED), answer
            await replay.rows.pause()


async def _rebuild_expiry_index(rows: SalvagedRows, held: HeldShard) -> None:
    """Give every TTL its index row again, and move a lost clock up to the latest TTL's start."""
    ttls = held.ttls
    for key, version, _ in ttls.scan(rows, b""):
        entry = ttls.lookup(rows, key, version)
        assert entry is not None, "the scan has just read it"
        if not ttls.has_clock or ttls.time < entry.due - entry.ttl:
            ttls.advance_clock(rows, entry.due - entry.ttl)
        ttls.change_ttl(rows, key, version, 0)
        ttls.set_ttl(rows, key, version, entry.ttl, entry.due, is_lease=entry.is_lease)
        await rows.pause()


def _renumber(rows: SalvagedRows, held: HeldShard, key: bytes, floor: int) -> None:
    """Replace an inexact version with one above the old store's, and below the new store's."""
    row_key = held.data_prefix + key
    row = rows.get(row_key)
    if row is None or placeholder_in(row):
        return
    inexact = layout.row_version(row_key, row)
    version = max(held.highest, floor) + 1
    held.record_version(version, rows)
    rows.put(row_key, layout.encode_row(version, row[layout.ROW_OVERHEAD_BYTES :]))
    held.ttls.keep_ttl(rows, key, inexact, version)
