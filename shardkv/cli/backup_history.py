"""The forms of `shardkv backup` that work on a history: --follow, list, extract and verify."""

import asyncio
import contextlib
import re
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from random import SystemRandom
from typing import Final

from labrpc.grpc.resolver import DaemonExecutor
from raft import file_checks
from raft.disk.leveldb import LevelDB
from raft.disk.process import error_text
from raft.errors import DataUnusable, StorageFailed
from raft.ports import Disk
from shardkv.cli.backup_settings import fetch_settings, report_omissions
from shardkv.cli.connection import connect_cluster
from shardkv.cli.failures import Exit, Failure, refused, report_for, usage_error
from shardkv.cli.output import note, print_json
from shardkv.cli.request import Request, print_result, run
from shardkv.cluster.backup import files
from shardkv.cluster.backup.cluster import ClusterAccess
from shardkv.cluster.backup.history import catalog, errors, replay
from shardkv.cluster.backup.history.catalog import (
    GAP_SECONDS,
    Point,
    Series,
    Summary,
)
from shardkv.cluster.backup.history.follower import Follower
from shardkv.cluster.backup.history.remote import RemoteTarget
from shardkv.cluster.backup.history.segments import SERIES_NAME, RangeDelete
from shardkv.cluster.backup.history.series_writer import SLOW_SECONDS, Environment, with_deadline
from shardkv.cluster.backup.history.targets import LocalTarget, Target
from shardkv.cluster.backup.history.times import EVERY_SECONDS_MAX, format_time, parse_time
from shardkv.cluster.backup.manifest import NAME as MANIFEST
from shardkv.cluster.backup.manifest import Manifest
from shardkv.cluster.backup.retention import check_single_backup, is_url
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.util.rate_limit import RateLimit
from shardkv.util.text import quoted, shown_path, text_fields

DAY_SECONDS: Final = 86400
STOP_SECONDS: Final = 20.0
"""The time for a last point. With the cleanup, it fits Kubernetes' default grace period of 30 s."""
_POINT_ID: Final = re.compile(rf"{SERIES_NAME.pattern}/\d\S*", re.ASCII)


def follow(
    request: Request, place: str, rate: RateLimit | None, every: float, keep_days: int | None
) -> None:
    """Run `backup --follow` until SIGINT or SIGTERM, and then make a last point."""

    async def work() -> int:
        loop = asyncio.get_running_loop()
        deadline = asyncio.timeout(None)
        follower = None

        def stop() -> None:
            if deadline.when() is None:
                deadline.reschedule(loop.time() + STOP_SECONDS)

        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, stop)
        try:
            async with deadline, _started(request, place, rate, every, keep_days) as (follower, _):
                return await follower.run(lambda: deadline.when() is not None)
        except Exception as error:
            if deadline.expired() and follower and (point := follower.final_point):
                why = f"the last point is {format_time(point)}, but its series could not be checked"
                raise Failure(Exit.UNKNOWN, f"{why} in time; run `backup verify`") from error
            if deadline.expired():
                why = (follower and follower.problem) or "the target or the cluster is too slow"
                raise Failure(Exit.UNKNOWN, f"stopped without a last point: {why}") from error
            (status, prefix), failure = errors.classify(error), report_for(error)
            if status == errors.TEMPORARY:  # The backup could not start.
                raise
            raise Failure(Exit(status), prefix + failure.message, failure.code) from error

    note(f"stopped; the last point is {format_time(run(work()))}")


def upload(
    request: Request, url: str, rate: RateLimit | None, wait: float, keep_days: int | None
) -> int:
    """Run `backup URL`, which writes a series with a single point."""

    async def work() -> tuple[str, int, int | None, bool]:
        async with _started(request, url, rate, None, keep_days) as (follower, is_partial):
            writer = follower.current
            point = await follower.take_one(wait, is_partial=is_partial)
            return writer.name, point, writer.initial_keys, is_partial

    series, point, keys, is_partial = run(work())
    details = {"series": series, "made": format_time(point), "exact": True, "keys": keys}
    print_result(request, details, [f"backup {series}: created {format_time(point)}, {keys} keys"])
    return Exit.PARTIAL if is_partial else Exit.DONE


@contextlib.asynccontextmanager
async def _started(
    request: Request, place: str, rate: RateLimit | None, every: float | None, keep_days: int | None
) -> AsyncIterator[tuple[Follower, bool]]:
    """Start a backup that makes a point `every` so many seconds, or once if that is None.

    Also yield whether its first point will lack something.
    """
    offload = partial(asyncio.get_running_loop().run_in_executor, DaemonExecutor())
    async with contextlib.AsyncExitStack() as stack:
        warning = "no new point: still waiting for the target or the cluster in order to start"
        timer = asyncio.get_running_loop().call_later(SLOW_SECONDS, note, warning)
        stack.callback(timer.cancel)
        target = await with_deadline(offload(partial(_target, place)))
        tag = b""
        if isinstance(target, LocalTarget):
            tag = await with_deadline(offload(partial(stack.enter_context, target.locked())))
        conn = await stack.enter_async_context(connect_cluster(request, "backup"))
        conn.require_backup_permission()
        settings = partial(fetch_settings, conn, cache(note))  # Each warning appears once.
        is_partial = await report_omissions(conn, await settings())
        env = Environment(
            cluster=ClusterAccess(conn.transport, conn.controller, rate),
            cluster_id=conn.cluster.hex(),
            target=target,
            offload=offload,
            wall_clock=time.time,
            rng=SystemRandom(),
            settings=settings,
            report=note,
            tag=tag,
        )
        is_single_and_partial = is_partial and every is None  # It must displace no older backup.
        keep_seconds = keep_days * DAY_SECONDS if keep_days and not is_single_and_partial else None
        follower = Follower(env, every or EVERY_SECONDS_MAX, keep_seconds)
        stack.push_async_callback(follower.aclose)
        await follower.start(resume=every is not None and isinstance(target, LocalTarget))
        timer.cancel()
        yield follower, is_partial


def _target(place: str) -> Target:
    place = re.sub("^(file|local)://", "", place)
    return RemoteTarget(place) if is_url(place) else LocalTarget(Path(place).absolute())


def _open_history(place: str) -> tuple[Target, list[Series]]:
    target, reason = _target(place), "is not a history"
    try:
        if history := catalog.list_series(target):
            for name in [one.name for one in history if one.is_link and not one.segments]:
                note(f"warning: {name} is a symbolic link that leads to no series")
            return target, history
    except FileNotFoundError as error:
        reason += f" ({error.strerror})"
    if not is_url(place):
        check_single_backup(Path(place))
        if file_checks.exists(Path(place) / MANIFEST):
            reason = "is a single backup, which does not need to be extracted"
    raise refused(
        f"'{shown_path(_public(place))}' {reason}; `shardkv backup DIR --follow` writes a history"
    )


def _public(place: str) -> str:
    return re.sub(r"//[^/]*@", "//", place)  # A URL may contain a password.


def list_points(request: Request, place: str) -> None:
    """Run `backup list`."""
    target, history = _open_history(place)
    summaries = catalog.summarize(target, history)
    print_result(request, {"series": [*map(_summary_fields, summaries)]}, _summary_lines(summaries))
    if damaged := [summary for summary in summaries if summary.damage]:
        raise refused(f"{len(damaged)} of {len(summaries)} series are damaged: {damaged[0].damage}")


def _summary_fields(summary: Summary) -> dict[str, object]:
    deletes = [
        {"after_point": format_time(point.time), "after_point_id": point.id}
        | text_fields("prefix", bytes.fromhex(prefix))
        | text_fields("start", bytes.fromhex(start))
        | ({} if end is None else text_fields("end", bytes.fromhex(end)))
        for (prefix, start, end), point in summary.deletes
    ]
    return {
        "name": summary.name,
        "cluster": summary.cluster,
        "initial_keys": summary.initial_keys,
        "points": [format_time(point) for point in summary.points],
        "gaps": [[format_time(before), format_time(after)] for before, after in summary.gaps],
        "deletes": deletes,
        "unlisted_deletes_after": [format_time(point.time) for point in summary.unlogged],
        "damage": summary.damage or None,
        "archived": summary.is_archived,
    }


def _summary_lines(summaries: list[Summary]) -> Iterator[str]:
    repeated = [(b, a) for a, b in pairwise(t for one in summaries for t in one.points) if b <= a]
    is_mixed = len({one.cluster for one in summaries} - {None}) > 1

    def label(point: Point) -> str:  # Its last word selects the point in `--at`.
        needs_id = is_mixed or any(low <= point.time <= high for low, high in repeated)
        label = f"point {format_time(point.time)}"
        return f"{label} with ID {point.id}" if needs_id else label

    for name, cluster, points, gaps, deletes, unlogged, damage, keys, is_archived in summaries:
        yield f"series {name}, cluster {cluster or 'unknown'}{catalog.initial_keys_clause(keys)}"
        if points:
            count = {0: "no gaps", 1: "1 gap"}.get(len(gaps), f"{len(gaps)} gaps")
            count = "archived, so its gaps and deletes are unknown" if is_archived else count
            yield f"  points {format_time(points[0])} to {format_time(points[-1])}, {count}"
        else:
            yield "  no points"
        yield from (f"  no points between {format_time(a)} and {format_time(b)}" for a, b in gaps)
        yield from (f"  unlisted deletes may follow {label(point)}" for point in unlogged)
        yield from (f"  delete of {_selection(one)} follows {label(at)}" for one, at in deletes)
        if damage:
            yield f"  damaged after that: {damage}"


def _selection(delete: RangeDelete) -> str:
    prefix = bytes.fromhex(delete.prefix)
    start = bytes.fromhex(delete.start)
    if delete.end is None and (prefix or not start):
        return f"prefix {quoted(prefix)}" if prefix else "all keys"
    end = "the end" if delete.end is None else quoted(bytes.fromhex(delete.end))
    return f"the keys from {quoted(max(prefix, start))} to {end}"


def extract(place: str, directory: Path, at: str | None) -> Manifest:
    """Run `backup extract`, and return the new backup's manifest."""
    target, history = _open_history(place)
    try:
        point = _select(target, history, at)
    except catalog.NoSuchPoint as error:
        _suggest("choose one of these points", target, place, directory, error.choices)
        raise
    writer = files.BackupWriter(directory.absolute())
    note(f"extracting point {format_time(point.time)} ({point.id})")

    async def work() -> Manifest:
        async with _scratch_database(writer.directory.parent) as disk:
            cut, header = await replay.extract(target, point, disk, writer)
        assert header.point is not None
        cluster, made = bytes.fromhex(header.cluster), format_time(point.time)
        return writer.finish(cut, cluster=cluster, made=made, settings=header.point.settings)

    try:
        return run(work())
    except BaseException as error:
        writer.abandon()
        good = isinstance(error, BackupDamaged) and catalog.last_good_point(target, history, point)
        if good and good != point:
            _suggest("the history's last good point", target, place, directory, [good])
        raise


def _suggest(title: str, target: Target, place: str, to: Path, points: Sequence[Point]) -> None:
    """Print the command that extracts each point."""
    lines = [
        f"\n  shardkv backup extract {shlex.join([_public(place), str(to), '--at', one.id])}"
        f"  # {format_time(one.time)}, cluster {one.series.cluster(target) or 'unknown'}"
        f"{catalog.initial_keys_clause(one.series.initial_keys(target))}"
        for one in points
    ]
    if lines:
        note(f"{title}:{''.join(lines)}")


def _select(target: Target, history: list[Series], at: str | None) -> Point:
    if at is not None and _POINT_ID.fullmatch(at):
        return catalog.point_with_id(history, at)
    now = time.time()
    if at is None or at.lower() == "latest":
        point = catalog.select(target, history)
        if point.time > now + EVERY_SECONDS_MAX:
            raise refused(
                f"the last point is dated {format_time(point.time)}, so a clock is wrong and it "
                f"may not be the newest; choose --at now or --at {point.id}"
            )
        return point
    try:
        wanted = now + 1 if at.lower() == "now" else parse_time(at, now)  # Times are rounded up.
    except ValueError as error:
        raise usage_error(f"--at {quoted(at)}: {error}") from None
    point = catalog.select(target, history, wanted)
    if wanted - point.time > GAP_SECONDS:
        note(
            f"warning: the last point before {format_time(wanted)}"
            f"{', which is in the future,' if wanted > now + 1 else ''} is "
            f"{wanted - point.time:,.0f} seconds earlier"
        )
    return point


def verify(request: Request, place: str) -> None:
    """Run `backup verify` on a history."""
    target, history = _open_history(place)

    async def work() -> list[replay.SeriesVerification]:
        results = []
        async for one in replay.verify(target, history, _scratch_database):
            results.append(one)
            outcome = f"DAMAGED: {one.damage}" if one.damage else "verified"
            keys = "" if one.keys is None else f"{one.keys} keys at the last point, "
            if not request.as_json:
                sys.stdout.write(
                    f"series {one.name}: {one.points} points, {one.commands} commands replayed, "
                    f"{one.comparisons} later snapshots matched, {keys}{outcome}\n"
                )
        return results

    results = run(work())
    if request.as_json:
        print_json({"series": [one._asdict() | {"damage": one.damage or None} for one in results]})
    if damaged := [one for one in results if one.damage]:
        verified = zip(reversed(history), results, strict=True)
        good = [series.points[one.points - 1] for series, one in verified if one.points]
        last = {one.series.cluster(target): one for one in sorted(good, key=lambda one: one.time)}
        _suggest("each cluster's last good point", target, place, Path("newest"), [*last.values()])
        raise refused(f"{len(damaged)} of {len(results)} series are damaged: {damaged[0].damage}")
    if not any(one.points for one in results):
        raise refused("the history has no points")


@contextlib.asynccontextmanager
async def _scratch_database(parent: Path | None = None) -> AsyncIterator[Disk]:
    """Yield an empty database in a new directory in `parent`, or in TMPDIR."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A replay's reads block the loop.
    with tempfile.TemporaryDirectory(prefix="shardkv-replay-", dir=parent) as directory:
        try:
            disk = LevelDB.create(Path(directory), on_failure=lambda _: None)
            try:
                yield disk
                await disk.flush_now()  # Unlike `close`, this reports a failed buffered write.
            finally:
                await disk.close()
        except (StorageFailed, DataUnusable) as error:  # Their advice is meant for a node.
            place = quoted(Path(directory).parent)
            cause = error_text(error.__cause__ or error)
            raise refused(f"the disk holding {place} is full or failing: {cause}") from error
