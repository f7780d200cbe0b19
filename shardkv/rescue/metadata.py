"""Repairs the rows of a replica that are not clients' keys, and reports the damaged key ranges."""

from itertools import islice
from typing import Final

from raft.types import GroupId, GroupUuid
from shardctrler.codec import encode_config
from shardctrler.types import ConfigNumber, GroupInfo, ShardConfig, ShardId
from shardkv.common.types import Generation
from shardkv.group.statemachine import rows as layout
from shardkv.group.statemachine.epochs import config_of_version
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord, after_prefix, generation_prefix
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.transaction_table import PARTS
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.indexes import ENTRY, INDEX_ROWS
from shardkv.rescue.report import LostRange, Report
from shardkv.rescue.rows import IDEMPOTENCY_RECORDS, TTLS, SalvagedRows

_PREFIX_BYTES: Final = layout.DATA_KEY_BYTES - len(layout.DATA)


def repair_metadata(
    rows: SalvagedRows, gid: GroupId, nshards: int, report: Report, *, is_embedded: bool
) -> set[ShardId]:
    """Make the rows loadable, and return the shards whose highest versions were lost.

    An embedded store serves every shard, so its configuration and its records can be inferred.
    """
    lost_versions: set[ShardId] = set()
    newest = 1
    for shard in map(ShardId, range(nshards)):
        key = layout.record_key(shard)
        if rows.is_in_doubt(key):
            if rows.get(key) is None:
                _infer_record(rows, shard, is_embedded=is_embedded)
            if not is_embedded:
                report.add_loss(
                    f"group {gid}: a damaged table hides which shards it serves. Shards that had "
                    "moved away may be included, and others may be missing"
                )
        if (row := rows.get(key)) is None:
            continue
        record = layout.decode_record(key, row)
        if record.phase is Phase.ABSENT:
            continue
        prefix = generation_prefix(shard, record.generation)
        if rows.is_in_doubt(prefix + layout.VERSIONS):
            lost_versions.add(shard)
        epoch_start = _repair_versions(rows, prefix)
        newest = max(newest, record.number, config_of_version(epoch_start))
        _drop_damaged_idempotency_table(rows, prefix, report)
    is_missing = rows.get(layout.CONFIG_KEY) is None
    if is_missing and (rows.is_in_doubt(layout.CONFIG_KEY) or layout.CONFIG_KEY in rows.unreadable):
        groups = {gid: GroupInfo(GroupUuid(bytes(16)), ())}
        config = ShardConfig(ConfigNumber(newest), (gid,) * nshards, groups)
        rows.put(layout.CONFIG_KEY, layout.encode_config_row(encode_config(config), NEWEST_FORMAT))
        if not is_embedded:
            report.add_loss(
                f"group {gid}: its configuration is lost, so migrations were not replayed"
            )
    return lost_versions


def _infer_record(rows: SalvagedRows, shard: ShardId, *, is_embedded: bool) -> None:
    """Serve the newest generation of which a row or a gap remains."""
    lo = generation_prefix(shard, Generation(0))
    hi = generation_prefix(ShardId(shard + 1), Generation(0))
    keys = [key for key, _ in islice(rows.stored_rows(lo, hi, reverse=True), 1)]
    keys += [key for gap in rows.gaps_in(lo, hi) for key in gap if lo < key < hi]
    generations = [layout.parse_prefix(key)[1] for key in keys if len(key) > _PREFIX_BYTES]
    if generations or is_embedded:
        record = ShardRecord(Phase.SERVING, generation=max(generations, default=Generation(1)))
        rows.put(layout.record_key(shard), layout.encode_record(record))


def _repair_versions(rows: SalvagedRows, prefix: bytes) -> int:
    """Return the start of a shard's epoch. If its highest version is lost, store what remains."""
    key = prefix + layout.VERSIONS
    row = rows.get(key)
    highest, _, epoch_start = (0, 0, 0) if row is None else layout.decode_versions(key, row)
    if rows.is_in_doubt(key):
        for kind in (layout.DATA, TTLS):  # Both kinds of rows start with a format and a version.
            for found in rows.range(prefix + kind, prefix + after_prefix(kind)):
                highest = max(highest, layout.row_version(*found))
        highest += 1
        rows.put(key, layout.encode_versions(highest, highest, epoch_start))
    return epoch_start


def _drop_damaged_idempotency_table(rows: SalvagedRows, prefix: bytes, report: Report) -> None:
    """Drop the records, their index and their count together, because they must agree."""
    lo, hi = prefix + IDEMPOTENCY_RECORDS, prefix + TTLS
    if rows.gaps_in(lo, hi):
        for key, _ in rows.stored_rows(lo, hi):
            rows.delete(key)
        report_lost_idempotency_records(report)


def report_lost_idempotency_records(report: Report) -> None:
    report.add_loss(
        "idempotency records may be lost, so a retry of an earlier request may be applied again"
    )


def report_gaps(rows: SalvagedRows, held: HeldShard, report: Report) -> None:
    """Report what a rescued shard has lost to damaged tables, and its unreadable transactions."""
    for kind in (layout.DATA, TTLS):
        lo, hi = held.prefix + kind, held.prefix + after_prefix(kind)
        for start, end in rows.gaps_in(lo, hi):
            first, last = start[len(lo) :], None if end == hi else end[len(lo) :]
            if first >= ENTRY and last is not None and last.startswith(INDEX_ROWS):
                continue  # A new build derives these rows again.
            report.ranges.append(LostRange(held.id, first, last, kind == TTLS))
    parts = held.prefix + PARTS
    is_unreadable = any(key.startswith(parts) for key in rows.unreadable)
    if is_unreadable or rows.gaps_in(parts, after_prefix(parts)):
        report.add_loss(
            f"shard {held.id}: an unfinished transaction may be lost. Its keys in this shard are "
            "unknown, and would have their earlier values"
        )
