"""The node settings that `shardkv backup` records, and the command's progress lines."""

import asyncio
from collections.abc import Callable

import click

from shardkv.cli.connection import ClusterConnection
from shardkv.cli.hinted_writes import OMITTED, backup_warnings
from shardkv.cluster.backup.cluster import CALL_SECONDS
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.protocol.backup import SETTINGS, NodeSettings
from shardkv.settings.backup_settings import BackupSettings, merge_settings


def report(line: str) -> None:
    click.echo(f"shardkv backup: {line}", err=True)


async def fetch_settings(
    conn: ClusterConnection, report: Callable[[str], None] = report
) -> BackupSettings | None:
    """Fetch the settings that a restore carries over, or None if no node reports any."""
    found = await conn.survey()
    nodes = [status.client for status in found.seen.values() if status is not None]
    calls = [
        try_call(conn.transport, to, SETTINGS, NodeSettings, seconds=CALL_SECONDS) for to in nodes
    ]
    each: list[BackupSettings] = [dict(one.items) for one in await asyncio.gather(*calls) if one]
    if any(one != each[0] for one in each):
        report(
            "the nodes have different settings; `backup verify --json` shows which ones were "
            "recorded"
        )
    return merge_settings(each) if each else None


async def report_omissions(conn: ClusterConnection, settings: BackupSettings | None) -> bool:
    """Report what a backup that starts now may lack, and return whether that is certain."""
    lines = await backup_warnings(conn)
    if settings is None:
        lines.append(f"{OMITTED}the nodes' settings, because no node reported them")
    for line in lines:
        report(line)
    return any(line.startswith(OMITTED) for line in lines)
