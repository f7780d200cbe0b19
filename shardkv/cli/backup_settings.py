"""The node settings that `shardkv backup` records, and what it cannot record."""

from collections.abc import Callable

from shardkv.cli.connection import ClusterConnection
from shardkv.cli.hinted_writes import undelivered_writes
from shardkv.cli.output import note
from shardkv.cluster.backup.cluster import CALL_SECONDS
from shardkv.diagnosis.survey import addresses_of, call_nodes
from shardkv.protocol.backup import SETTINGS, NodeSettings
from shardkv.settings.backup_settings import BackupSettings, merge_settings


async def fetch_settings(
    conn: ClusterConnection, report: Callable[[str], None] = note
) -> BackupSettings | None:
    """Fetch the settings that a restore carries over, or None if no node reports any."""
    nodes = addresses_of((await conn.survey()).seen)
    replies = await call_nodes(conn.transport, nodes, SETTINGS, NodeSettings, CALL_SECONDS)
    each: list[BackupSettings] = [dict(one.items) for one in replies.values()]
    if any(one != each[0] for one in each):
        report(
            "the nodes have different settings; `backup verify --json` shows which ones were "
            "recorded"
        )
    return merge_settings(each) if each else None


async def report_omissions(conn: ClusterConnection, settings: BackupSettings | None) -> bool:
    """Report what a backup that starts now may lack, and return whether that is certain."""
    lines = await undelivered_writes(conn)
    if settings is None:
        lines.append("the nodes' settings, because no node reported them")
    for line in lines:
        note(f"not in this backup: {line}")
    return bool(lines)
