"""Describe a history from its listing and a few headers, and choose one of its points."""

from collections.abc import Iterator, Sequence
from math import inf
from typing import Final, NamedTuple

from shardkv.backup.history import segments
from shardkv.backup.history.segments import SERIES_NAME, Header, RangeDelete, SegmentName
from shardkv.backup.history.targets import Target
from shardkv.backup.history.times import format_time, parse_compact
from shardkv.backup.rows import BackupDamaged
from shardkv.errors import ShardKVError

EVERY_SECONDS_MAX: Final = 300.0
"""The longest interval between points. Two points that are this close to a time compete for it."""
GAP_SECONDS: Final = 20.0
"""A point that is overdue by more than this, or by 5 s more than the interval, leaves a gap."""


class NoSuchPoint(ShardKVError):
    """A history has no point for a time, or several that cannot be told apart."""


class Series(NamedTuple):
    """The listing of a series."""

    name: str
    segments: list[SegmentName]  # by number
    others: list[str]  # the names of all other files

    @property
    def started(self) -> int:
        return parse_compact(self.name.partition("-")[0]) or 0

    @property
    def points(self) -> list["Point"]:
        return [
            Point(self, at, one.time)
            for at, one in enumerate(self.segments)
            if one.time is not None
        ]

    def header(self, target: Target, at: int) -> Header:
        return segments.read(target, self.name, self.segments[at], with_body=False).header

    def cluster(self, target: Target) -> str | None:
        """Return the ID of the cluster that wrote the series, or None if that cannot be read."""
        try:
            return self.header(target, 0).cluster if self.segments else None
        except BackupDamaged:
            return None


class Point(NamedTuple):
    series: Series
    at: int  # the index in `series.segments`
    time: int

    @property
    def id(self) -> str:
        return f"{self.series.name}/{self.series.segments[self.at].number}"


def list_series(target: Target) -> list[Series]:
    """Return the series in the order of their names."""
    found = []
    for series in sorted(filter(SERIES_NAME.fullmatch, target.names())):
        try:
            parsed = {name: SegmentName.parse(name) for name in target.names(series)}
        except (FileNotFoundError, NotADirectoryError):
            continue  # It has just been pruned, or is not a series.
        names = sorted(filter(None, parsed.values()), key=str)
        found.append(Series(series, names, [name for name, one in parsed.items() if one is None]))
    return found


class Summary(NamedTuple):
    """What `backup list` shows of a series."""

    name: str
    cluster: str | None
    points: list[int]
    gaps: list[tuple[int, int]]  # the points before and after each
    deletes: list[tuple[RangeDelete, int]]  # each with the last point before it
    damage: str  # what hides the later points, or ""


def summarize(target: Target, series: Series) -> Summary:
    """Describe a series up to any damage that shows without reading the files in full."""
    summary = Summary(series.name, None, [], [], [], "")
    points, every = summary.points, 0.0
    # A delete has many steps, which may span points. Only its first step is listed.
    continuing: set[tuple[str, str | None]] = set()
    since_point: set[tuple[str, str | None]] = set()
    try:
        for name, header in _noted_headers(target, series):
            if header is not None:
                summary, every = summary._replace(cluster=header.cluster), header.every
            for delete in header.deletes if header else ():
                if points and (delete.prefix, delete.end) not in continuing | since_point:
                    summary.deletes.append((delete, points[-1]))
                since_point.add((delete.prefix, delete.end))
            if name.time is not None:
                if points and name.time - points[-1] > every + min(5 + every, GAP_SECONDS):
                    summary.gaps.append((points[-1], name.time))
                points.append(name.time)
                continuing, since_point = since_point, set()
    except BackupDamaged as error:
        return summary._replace(damage=str(error))
    return summary


def _noted_headers(target: Target, series: Series) -> Iterator[tuple[SegmentName, Header | None]]:
    others = set(series.others)
    for at, name in enumerate(series.segments):
        if name.number != at + 1:
            raise BackupDamaged(segments.out_of_sequence(series.name, at + 1, name))
        header = series.header(target, at) if name.is_noted else None
        for snapshot in header.snapshots if header else ():
            if snapshot.file not in others:
                raise BackupDamaged(f"{series.name}/{snapshot.file}: missing")
        yield name, header


def point_with_id(history: Sequence[Series], id_: str) -> Point:
    for series in history:
        for point in series.points if id_.startswith(series.name) else ():
            if point.id == id_:
                return point
    raise NoSuchPoint(f"the history has no point {id_}")


def select(target: Target, history: Sequence[Series], time: float = inf) -> Point:
    """Return the newest point that is not after `time`.

    Raises:
        NoSuchPoint: There is none. Or the time is ambiguous, because the backup's clock was set
            back, or because the history has several clusters.
        BackupDamaged: A segment that may have had a better point is missing.
    """
    candidates = []
    for series in history:
        points = series.points
        later = [point.time for point in points[1:]] + [inf]
        candidates += [
            point
            for point, next_time in zip(points, later, strict=False)
            if point.time <= time and (time < next_time or point is points[-1])
        ]
    if not candidates:
        oldest = min((point.time for series in history for point in series.points), default=None)
        if oldest is None:
            raise NoSuchPoint("the history has no points")
        raise NoSuchPoint(f"the history starts later, at {format_time(oldest)}")
    best = max(candidates, key=lambda point: (point.time, point.series.name))
    for rival in candidates:
        if rival is best or best.time - rival.time > EVERY_SECONDS_MAX:
            continue
        if rival.series is best.series:
            reason = "the backup's clock was set back"
        elif len({one.series.cluster(target) for one in (best, rival)} - {None}) == 2:
            reason = "two clusters were backed up here"
        else:
            continue
        choices = " or ".join(f"--at {one.id} ({format_time(one.time)})" for one in (rival, best))
        raise NoSuchPoint(f"the time is ambiguous, because {reason}; choose {choices}")
    _check_no_point_is_missing(best, time)
    return best


def _check_no_point_is_missing(point: Point, time: float) -> None:
    """Raise `BackupDamaged` if a segment is missing between this point and the next."""
    series = point.series
    for at in range(point.at + 1, len(series.segments) if point.time < time else 0):
        name, expected = series.segments[at], series.segments[at - 1].number + 1
        if name.number != expected:
            problem = segments.out_of_sequence(series.name, expected, name)
            raise BackupDamaged(f"{problem}; the last point before it is {format_time(point.time)}")
        if name.time is not None:
            return
