"""`shardkv backup` and `shardkv restore`: online backup, and restore to a new cluster."""

import asyncio
import os
import sys
import time
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Final

import click

from raft.host.background import cancel_and_wait
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.admin.cluster_init import NODES_MAX, REPLICAS_MAX
from shardkv.backup import files, retention
from shardkv.backup.cluster import CALL_SECONDS
from shardkv.backup.completion import report_completion
from shardkv.backup.create import BackupCreator
from shardkv.backup.manifest import Manifest
from shardkv.backup.snapshot_file import settle_files
from shardkv.cli.connection import ClusterConnection, connect_controller
from shardkv.cli.hinted_writes import backup_warnings, prefixes_of
from shardkv.cli.nodes import base_port_option
from shardkv.cli.options import single_option
from shardkv.cli.request import (
    BoundedInt,
    PathType,
    Request,
    Seconds,
    cluster_options,
    print_json,
    run,
)
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.protocol.backup import SETTINGS, NodeSettings
from shardkv.protocol.hinted_handoff import HINT_STATUS, HintQueueStatus
from shardkv.settings.backup_settings import BackupSettings, merge_settings
from shardkv.util.backoff import RateLimit

MIB: Final = 1024 * 1024
RATE_DEFAULT: Final = 24
"""Default read rate in MiB/s. At this rate, 1 GB takes 43 seconds."""
NICENESS: Final = 5
"""Niceness increment, so that a backup on a cluster machine does not take CPU from the nodes."""
RATE_MAX: Final = 10_000
KEEP_MAX: Final = 100_000
WAIT_SECONDS: Final = 30.0
PROGRESS_SECONDS: Final = 1.0
VERIFY: Final = "verify"


@click.command(
    epilog="""\b
Examples:
  shardkv backup ./backup-1
  shardkv backup ./backup-1 --rate 8 --wait 120
  shardkv backup ./backups --keep 7
  shardkv backup verify ./backup-1
"""
)
@click.argument("words", nargs=-1, required=True, metavar="[verify] DIR")
@click.option(
    "--rate",
    type=BoundedInt(1, RATE_MAX),
    default=RATE_DEFAULT,
    show_default=True,
    metavar="MIB",
    help="Maximum read rate in MiB/s, across all groups.",
)
@click.option(
    "--wait",
    type=Seconds(),
    default=WAIT_SECONDS,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for every group to have a leader.",
)
@single_option(
    "--keep",
    type=BoundedInt(1, KEEP_MAX),
    metavar="COUNT",
    help="Write a timestamped backup inside DIR, then delete all but the newest COUNT.",
)
@cluster_options
def backup(
    request: Request, words: tuple[str, ...], rate: int, wait: float, keep: int | None
) -> None:
    """Back up a running cluster to DIR, which must be new or empty.

    The cluster keeps serving reads and writes. The backup is the store's state at one instant, and
    contains every write that was acknowledged before it started, except undelivered hinted writes,
    which the command reports.

    With --keep, DIR holds a series of backups. Old ones are deleted only after the new one is
    complete, and only if --keep created them for the same cluster. Only intact backups count. If
    an old backup cannot be deleted, the command warns but exits with status 0, so that a scheduler
    does not repeat it. The run is then not recorded for monitoring, so the backup alerts fire.

    With `verify`, check the integrity of an existing backup and summarize its contents. This does
    not need a cluster.
    """
    verifying = words[0] == VERIFY
    rest = words[1:] if verifying else words
    if len(rest) != 1 or not rest[0]:  # Use `./verify` for a directory with that name.
        raise click.UsageError(
            "expected exactly one DIR: `shardkv backup DIR` or `shardkv backup verify DIR`"
        )
    if rest[0] == "-":
        raise click.UsageError(
            "a backup must be a directory; to write to a pipe, use `shardkv export '' -`"
        )
    directory = PathType().convert(rest[0], None, None)
    if verifying:
        if keep is not None:
            raise click.UsageError("--keep cannot be combined with `verify`")
        retention.check_single_backup(directory)
        _print_summary(request, directory, files.verify(directory, _report)[0])
        return
    if keep is None:
        writer = files.BackupWriter(directory.absolute())
    else:
        writer = retention.start_backup(directory.absolute(), time.time())
    try:
        manifest, pruned = run(_take_backup(request, writer, rate, wait, keep))
    except BaseException:
        writer.abandon()
        raise
    place = directory if keep is None else directory / writer.directory.name
    _print_summary(request, place, manifest, pruned)


async def _take_backup(
    request: Request, writer: files.BackupWriter, rate: int, wait: float, keep: int | None
) -> tuple[Manifest, retention.Pruned | None]:
    async with connect_controller(request, "backup") as (client, conn):
        conn.require_backup_permission()
        for line in await backup_warnings(conn):
            _report(line)
        settings = await _fetch_settings(conn)
        creator = BackupCreator(
            conn.transport, client, RateLimit(rate * MIB), _report, _yield_cpu_to_nodes
        )
        watch = asyncio.get_running_loop().create_task(_report_bytes_read(creator))
        try:
            cut = await creator.read_cut(writer, settle_seconds=wait)
            created = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            if cut.unsettled:
                _report("finishing the migrations and transactions that were in progress")
                cut = settle_files(writer, cut)
            manifest = writer.finish(cut, cluster=conn.cluster, made=created, settings=settings)
        finally:
            await cancel_and_wait(watch)
        # The backup is complete, so later problems are only warnings. A scheduler would retry a
        # failure, and each retry would replace one more old backup with a copy of the present.
        pruned = None if keep is None else await _prune(writer.directory, keep)
        controller = cut.groups[CONTROLLER].contents.directory
        nodes = dict.fromkeys(
            (*conn.addresses, *filter(None, controller.client_addresses().values()))
        )
        if pruned is not None and pruned.failed:
            why = "pruning failed; fix that, or the backup alerts will fire"
        else:
            why = await report_completion(conn.transport, nodes)
        if why:
            _report(f"the backup is complete, but its time was not recorded for monitoring: {why}")
        return manifest, pruned


@cache
def _yield_cpu_to_nodes() -> None:
    os.nice(NICENESS)


async def _prune(newest: Path, keep: int) -> retention.Pruned:
    pruned = await asyncio.to_thread(retention.prune, newest, keep)
    for line in (*pruned.skipped, *pruned.failed):
        _report(line)
    return pruned


async def _fetch_settings(conn: ClusterConnection) -> BackupSettings | None:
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
        return None, None if hints is None else {"keep_writes": prefixes_of([hints])}

    answers = await asyncio.gather(*map(settings_at, nodes))
    full = [one for one, _ in answers if one is not None]
    partial = [one for _, one in answers if one is not None]
    if not full:
        recorded = "only keep_writes is" if partial else "no settings are"
        _report(
            f"{recorded} recorded: nodes older than version 0.4.0 do not report their other "
            "settings"
        )
    elif any(one != full[0] for one in full):
        _report(
            "the nodes have different settings; `backup verify --json` shows which ones were "
            "recorded"
        )
    if not full and not partial:
        return None
    # An older node contributes its prefixes but does not influence the other settings.
    common = merge_settings(full)
    return merge_settings([common, *({**common, **one} for one in partial)])


async def _report_bytes_read(creator: BackupCreator) -> None:
    """Report the number of bytes read, once per second."""
    reported = 0
    while True:
        await asyncio.sleep(PROGRESS_SECONDS)
        if creator.bytes != reported:
            reported = creator.bytes
            _report(f"{reported / MIB:.0f} MiB")


def _report(line: str) -> None:
    click.echo(f"shardkv backup: {line}", err=True)


def _print_summary(
    request: Request, directory: Path, manifest: Manifest, pruned: retention.Pruned | None = None
) -> None:
    total = sum(group.bytes for group in manifest.groups)
    keys = sum(group.keys for group in manifest.groups)
    if request.as_json:
        print_json(
            {
                "backup": str(directory),
                "cluster": manifest.cluster,
                "made": manifest.made,
                "exact": manifest.exact,
                "config": manifest.config,
                "shards": manifest.nshards,
                "keys": keys,
                "bytes": total,
                "settings": manifest.settings,
                "groups": [
                    {"gid": g.gid, "index": g.index, "keys": g.keys, "bytes": g.bytes}
                    for g in manifest.groups
                ],
                **({} if pruned is None else {"pruned": pruned.removed}),
                **({"prune_errors": pruned.failed} if pruned and pruned.failed else {}),
            }
        )
        return
    lines = [
        f"backup {directory}: cluster {manifest.cluster}, created {manifest.made}",
        f"configuration {manifest.config}, {manifest.nshards} shards, {keys} keys, {total} bytes",
    ]
    for group in manifest.groups:
        name = f"group {group.gid}" if group.gid else "controller"
        lines.append(
            f"{name}: entry {group.index}, {group.keys} keys, {group.sessions} sessions, "
            f"{group.bytes} bytes"
        )
    if not manifest.exact and len(manifest.groups) > 2:
        lines.append("not one instant: the groups were captured one after another")
    if pruned is not None:
        lines += [f"pruned {name}" for name in pruned.removed]
    sys.stdout.write("\n".join(lines) + "\n")


@click.command(
    epilog="""\b
Examples:
  shardkv restore ./backup-1 --data ./new
  shardkv restore ./backup-1 --data ./new --nodes 5 --base-port 7600
  shardkv restore ./backup-1 --data ./new --names kv-0,kv-1,kv-2
  shardkv up --data ./new
"""
)
@click.argument("directory", type=PathType(), metavar="DIR")
@click.option(
    "--data",
    type=PathType(),
    required=True,
    help="Data directory of the new cluster; must be new or empty.",
)
@click.option(
    "--nodes",
    type=BoundedInt(1, NODES_MAX),
    help="Number of nodes. [default: as in the old cluster]",
)
@click.option(
    "--names",
    metavar="NAME,...",
    help="Node names, such as pod names. [default: the old nodes' names, or n1, n2, ... if "
    "they were numbered that way or --nodes adds more]",
)
@click.option(
    "--replicas",
    type=BoundedInt(1, REPLICAS_MAX),
    help="Replication factor (voters per group). [default: as in the old cluster, or "
    "--nodes if that is smaller]",
)
@base_port_option
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
def restore(
    directory: Path,
    data: Path,
    nodes: int | None,
    names: str | None,
    replicas: int | None,
    base_port: int | None,
    as_json: bool,
) -> None:
    """Restore the backup in DIR to a new cluster, which you then start with `shardkv up`.

    The whole backup is verified before anything is written. The new cluster has its own ID, so it
    and the old cluster reject each other's nodes and clients.

    The new cluster keeps the replication factor and the settings that the old cluster's guarantees
    depended on, such as hinted_handoff_prefixes. To run it in containers or on several machines,
    copy each node's directory there and start `shardkv auto` as usual.
    """
    from shardkv.backup.restore import RestoreOptions, restore_to

    retention.check_single_backup(directory)
    restored = restore_to(
        directory,
        data.absolute(),
        RestoreOptions(
            nodes=nodes,
            names=None if names is None else tuple(names.split(",")),
            replicas=replicas,
            base_port=base_port,
        ),
        lambda line: click.echo(f"shardkv restore: {line}", err=True),
    )
    gids = sorted(GroupId(gid) for gid in restored.groups)
    if as_json:
        print_json({"cluster": restored.cluster, "nodes": list(restored.nodes), "groups": gids})
    else:
        sys.stdout.write(
            f"cluster {restored.cluster}: {len(restored.nodes)} nodes, {len(gids)} groups, "
            f"in {data}\n"
        )
    click.echo(f"node directories: {', '.join(restored.nodes)}", err=True)
    click.echo(f"start it with: shardkv up --data {data}", err=True)
