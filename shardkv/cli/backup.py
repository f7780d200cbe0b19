"""`shardkv backup`: take an online backup, and examine backups."""

import asyncio
import os
import time
from pathlib import Path
from typing import Final

import click

from raft import file_checks
from raft.host.background import cancel_and_wait
from shardctrler.types import CONTROLLER
from shardkv.cli.backup_settings import fetch_settings, report_omissions
from shardkv.cli.connection import connect_cluster
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Exit, refused
from shardkv.cli.options import single_option
from shardkv.cli.output import note
from shardkv.cli.request import (
    BoundedInt,
    PathType,
    Request,
    Seconds,
    cluster_options,
    print_result,
    run,
)
from shardkv.cluster.backup import files, retention
from shardkv.cluster.backup.cluster import BUSY_MIB_PER_SECOND
from shardkv.cluster.backup.completion import report_completion
from shardkv.cluster.backup.create import BackupCreator
from shardkv.cluster.backup.history.times import EVERY_SECONDS_MAX, EXAMPLES, format_time
from shardkv.cluster.backup.manifest import STAGGERED, Manifest
from shardkv.cluster.backup.snapshot_file import settle_files
from shardkv.common.limits import MIB
from shardkv.util.rate_limit import RateLimit

NICENESS: Final = 5
"""Niceness increment, so that a backup on a cluster machine does not take CPU from the nodes."""
RATE_MAX: Final = 10_000
KEEP_MAX: Final = 100_000
WAIT_SECONDS: Final = 30.0
PROGRESS_SECONDS: Final = 1.0
EVERY_DEFAULT: Final = 10.0
KEEP_DAYS_MAX: Final = 36_500
ACTIONS: Final = {"verify": ("DIR",), "list": ("DIR",), "extract": ("DIR", "NEW_DIR")}
"""The arguments of each action."""


@cli_command(
    "shardkv backup ./backup-1",
    "shardkv backup ./backup-1 --rate 8 --wait 120",
    "shardkv backup ./backups --keep 7",
    "shardkv backup verify ./backup-1",
    "shardkv backup ./history --follow --keep-days 7",
    "shardkv backup s3://bucket/history --follow",
    "shardkv backup list ./history",
    "shardkv backup extract ./history ./backup-2 --at '14:03 UTC'",
)
@click.argument("words", nargs=-1, required=True, metavar="[verify|list|extract] DIR [NEW_DIR]")
@click.option(
    "--rate",
    "mib_per_second",
    type=BoundedInt(1, RATE_MAX),
    metavar="MIB",
    help="Maximum read rate in MiB/s, across all groups.  "
    f"[default: {BUSY_MIB_PER_SECOND} from nodes that have clients, and no limit from idle ones]",
)
@click.option(
    "--wait",
    type=Seconds(),
    default=WAIT_SECONDS,
    show_default=True,
    help="How long to wait for consistent snapshots of all groups.",
)
@single_option(
    "--keep",
    type=BoundedInt(1, KEEP_MAX),
    metavar="COUNT",
    help="Write a timestamped backup inside DIR, then delete all but the newest COUNT.",
)
@click.option("--follow", is_flag=True, help="Back up continuously, until SIGINT or SIGTERM.")
@single_option(
    "--every",
    type=Seconds(EVERY_SECONDS_MAX),
    help=f"With --follow, the interval between points; at least 1.  [default: {EVERY_DEFAULT:g}]",
)
@single_option(
    "--keep-days",
    type=BoundedInt(1, KEEP_DAYS_MAX),
    metavar="DAYS",
    help="In a history, delete series that are not needed for the last DAYS.  [default: keep all]",
)
@single_option(
    "--at",
    metavar="TIME",
    help=f"With `extract`, take the newest point not after TIME, such as {EXAMPLES}.  "
    "[default: the newest point]",
)
@cluster_options
def backup(
    request: Request,
    words: tuple[str, ...],
    mib_per_second: int | None,
    wait: float,
    keep: int | None,
    follow: bool,
    every: float | None,
    keep_days: int | None,
    at: str | None,
) -> int:
    """Back up a running cluster to DIR, which must be new or empty.

    The cluster keeps serving reads and writes. The backup is the store's state at one instant, and
    contains every write that was acknowledged before it started. If a node holds undelivered hinted
    writes, the backup is written without them, and the command exits with status 6.

    With --keep, DIR holds a series of backups. Old ones are deleted only after the new one is
    complete, and only if --keep created them for the same cluster. Only intact backups count. If
    an old backup cannot be deleted, the command warns but exits with status 0, so that a scheduler
    does not repeat it. The run is then not recorded for monitoring, so the backup alerts fire
    unless another backup succeeds. `list` shows each backup's cluster and number of keys.

    With --follow, DIR holds a history: snapshots, the writes after them, and a point every few
    seconds. `list` shows its points, gaps and prefix deletes. `extract` turns a point into an
    ordinary backup in NEW_DIR, for `shardkv restore` or `shardkv export --from`.

    DIR can be the URL of an object store, such as s3://bucket/path, which always holds a history.
    Without --follow, the command adds a single point to it.

    With `verify`, check the integrity of a backup, or replay a whole history. `verify`, `list` and
    `extract` do not need a cluster.
    """
    action, places = _parse_words(words, is_recurring=follow or keep is not None)
    is_remote = retention.is_url(places[0])
    is_upload = is_remote and not (action or follow)
    if action:
        form = f"`{action}`"
    elif follow:
        form = "--follow"
    else:
        form = "a URL" if is_remote else ""
    for flag, is_given, is_allowed, advice in (
        ("--keep", keep is not None, not form, "a history has --keep-days"),
        ("--follow", follow, not action, "it is for `shardkv backup DIR`"),
        ("--every", every is not None, follow, "it is for --follow"),
        ("--keep-days", keep_days is not None, follow or is_upload, "it is for --follow and URLs"),
        ("--at", at is not None, action == "extract", "it is for `extract`"),
    ):
        if is_given and not is_allowed:
            other = form or "a single backup"
            raise click.UsageError(f"{flag} cannot be combined with {other}; {advice}")
    if every is not None and every < 1:
        raise click.UsageError("--every must be at least 1 second")
    directory = PathType().convert(places[-1], None, None)
    rate = None if mib_per_second is None else RateLimit(mib_per_second * MIB)
    if not form:
        return _back_up_once(request, directory, rate, wait, keep)
    if action == "verify" and not _is_history(places[0]):
        _verify(request, directory)
    elif action == "list" and not _is_history(places[0]) and retention.list_backups(directory):
        _list_backups(request, directory)
    else:
        from shardkv.cli import backup_history  # Imported lazily because it loads LevelDB.

        if follow:
            backup_history.follow(request, places[0], rate, every or EVERY_DEFAULT, keep_days)
        elif is_upload:
            return backup_history.upload(request, places[0], rate, wait, keep_days)
        elif action == "extract":
            _print_summary(request, directory, backup_history.extract(places[0], directory, at))
        elif action == "list":
            backup_history.list_points(request, places[0])
        else:
            backup_history.verify(request, places[0])
    return Exit.DONE


def _is_history(place: str) -> bool:
    return retention.is_url(place) or retention.is_history(Path(place))


def _parse_words(words: tuple[str, ...], *, is_recurring: bool) -> tuple[str, tuple[str, ...]]:
    """Return the action, or "" to take a backup, and its arguments."""
    forms = [f"`shardkv backup {name} {' '.join(names)}`" for name, names in ACTIONS.items()]
    # A recurring job continues in an existing directory that is named like an action.
    is_command = len(words) == 1 and words[0] in ACTIONS
    if is_command and not (is_recurring and file_checks.is_dir(Path(words[0]))):
        raise click.UsageError(
            f"expected {', '.join(forms)} or `shardkv restore DIR --data NEW_DIR`; to back up to "
            f"a directory named {words[0]}, write ./{words[0]}"
        )
    has_action = words[0] in ACTIONS and len(words) > 1
    action, places = (words[0], words[1:]) if has_action else ("", words)
    expected = ACTIONS.get(action, ("DIR",))
    if len(places) != len(expected) or not all(places):
        count = "exactly one DIR" if len(expected) == 1 else "DIR and NEW_DIR"
        raise click.UsageError(f"expected {count}: `shardkv backup DIR`, {', '.join(forms)}")
    if action == "extract" and retention.is_url(places[1]):
        raise click.UsageError("NEW_DIR must be a local directory")
    if "-" in places:
        raise click.UsageError(
            "a backup must be a directory; to write to a pipe, use `shardkv export '' -`"
        )
    return action, places


def _verify(request: Request, directory: Path) -> None:
    retention.check_single_backup(directory)
    manifest, _ = files.verify(directory, note)
    _print_summary(request, directory, manifest)


def _list_backups(request: Request, directory: Path) -> None:
    """Run `backup list` on a directory that `--keep` writes to."""
    backups = retention.list_backups(directory)
    details = {"backups": [one._asdict() for one in backups]}
    print_result(request, details, [f"backup {one}" for one in backups])
    if damaged := [one for one in backups if one.damage]:
        raise refused(f"{len(damaged)} of {len(backups)} backups are unreadable")


def _back_up_once(
    request: Request, directory: Path, rate: RateLimit | None, wait: float, keep: int | None
) -> int:
    if keep is None:
        writer = files.BackupWriter(directory.absolute())
    else:
        writer = retention.start_backup(directory.absolute(), time.time())
    try:
        manifest, pruned, is_partial = run(_take_backup(request, writer, rate, wait, keep))
    except BaseException:
        writer.abandon()
        raise
    place = directory if keep is None else directory / writer.directory.name
    _print_summary(request, place, manifest, pruned)
    return Exit.PARTIAL if is_partial else Exit.DONE


async def _take_backup(
    request: Request,
    writer: files.BackupWriter,
    rate: RateLimit | None,
    wait: float,
    keep: int | None,
) -> tuple[Manifest, retention.PruneResult | None, bool]:
    async with connect_cluster(request, "backup") as conn:
        conn.require_backup_permission()
        settings = await fetch_settings(conn)
        is_partial = await report_omissions(conn, settings)
        os.nice(NICENESS)
        creator = BackupCreator(conn.transport, conn.controller, rate, note)
        watch = asyncio.get_running_loop().create_task(_report_bytes_read(creator))
        try:
            cut = await creator.read_cut(writer, settle_seconds=wait)
            created = format_time(time.time())
            if cut.unsettled:
                note("finishing the migrations and transactions that were in progress")
                cut = settle_files(writer, cut)
            manifest = writer.finish(cut, cluster=conn.cluster, made=created, settings=settings)
        finally:
            await cancel_and_wait(watch)
        if is_partial:  # It must not displace a complete backup, or silence the alerts.
            return manifest, None, True
        # The backup is complete, so later problems are only warnings. A scheduler would retry a
        # failure, and each retry would replace one more old backup with a copy of the present.
        pruned = None if keep is None else await _prune(writer.directory, keep)
        if pruned is not None and pruned.failed:
            why = "pruning failed; fix that, or the backup alerts will fire"
        else:
            registered = cut.groups[CONTROLLER].contents.directory.client_addresses().values()
            nodes = [address for address in registered if address] or conn.addresses
            why = await report_completion(conn.transport, nodes, time.time(), note)
        if why:
            note(f"the backup is complete, but its time was not recorded for monitoring: {why}")
        return manifest, pruned, False


async def _prune(newest: Path, keep: int) -> retention.PruneResult:
    pruned = await asyncio.to_thread(retention.prune, newest, keep)
    for line in (*pruned.skipped, *pruned.failed):
        note(line)
    return pruned


async def _report_bytes_read(creator: BackupCreator) -> None:
    """Report the number of bytes read, once per second."""
    reported = 0
    while True:
        await asyncio.sleep(PROGRESS_SECONDS)
        if creator.bytes != reported:
            reported = creator.bytes
            note(f"{reported / MIB:.0f} MiB")


def _print_summary(
    request: Request,
    directory: Path,
    manifest: Manifest,
    pruned: retention.PruneResult | None = None,
) -> None:
    total = sum(group.bytes for group in manifest.groups)
    keys = manifest.keys
    for line in retention.unrelated_warnings(directory, manifest):
        note(line)
    details = {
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
    if not manifest.is_one_instant:
        lines.append(STAGGERED)
    if pruned is not None:
        lines += [f"pruned {name}" for name in pruned.removed]
    print_result(request, details, lines)
