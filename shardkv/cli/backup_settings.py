"""The node settings that `shardkv backup` records, and the command's progress lines."""

import asyncio
from collections.abc import Callable

import click

from shardkv.cli.connection import ClusterConnection
from shardkv.cli.hinted_writes import prefixes_of
from shardkv.cluster.backup.cluster import CALL_SECONDS
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.protocol.backup import SETTINGS, NodeSettings
from shardkv.protocol.hinted_handoff import HINT_STATUS, HintQueueStatus
from shardkv.settings.backup_settings import BackupSettings, merge_settings
from shardkv.settings.table import HINTED_HANDOFF_KEY


def report(line: str) -> None:
    click.echo(f"shardkv backup: {line}", err=True)


async def fetch_settings(
    conn: ClusterConnection, report: Callable[[str], None] = report
) -> BackupSettings | None:
    """Fetch the settings that a restore carries over, or None if no node reports any."""
    found = await conn.survey()
    nodes = {status.client: name for name, status in found.seen.items() if status is not None}

    async def settings_at(to: str) -> tuple[BackupSettings | None, BackupSettings | None]:
        reply = await try_call(conn.transport, to, SETTINGS, NodeSettings, seconds=CALL_SECONDS)
        if reply is not None:
            return dict(reply.items), None
        hints = await try_call(
            conn.transport, to, HINT_STATUS, HintQueueStatus, seconds=CALL_SECONDS
        )
        return None, None if hints is None else {HINTED_HANDOFF_KEY: prefixes_of([hints])}

    answers = await asyncio.gather(*map(settings_at, nodes))
    full = [one for one, _ in answers if one is not None]
    partial = [one for _, one in answers if one is not None]
    if nodes and not full:
        recorded = "only keep_writes is" if partial else "no settings are"
        report(
            f"{recorded} recorded: nodes older than version 0.4.0 do not report their other "
            "settings"
        )
    elif any(one != full[0] for one in full):
        report(
            "the nodes have different settings; `backup verify --json` shows which ones were "
            "recorded"
        )
    if not full and not partial:
        return None
    # An older node contributes its prefixes but does not influence the other settings.
    common = merge_settings(full)
    return merge_settings([common, *({**common, **one} for one in partial)])
