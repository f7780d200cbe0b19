"""Read all series of a history as one timeline: describe it, and choose one of its points.

Log positions order a cluster's points, whatever the clock said. A restored cluster continues the
timeline of its ancestors. Between any other clusters, only the operator can choose.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cmp_to_key, partial
from itertools import groupby, pairwise, product
from math import inf
from typing import Final, NamedTuple

from shardkv.client.range_delete import FIRST_STEP_KEYS
from shardkv.cluster.backup.ancestry import other_clusters
from shardkv.cluster.backup.history import segments
from shardkv.cluster.backup.history.segments import SERIES_NAME, Header, RangeDelete, SegmentName
from shardkv.cluster.backup.history.series_writer import decode_page, range_deletes
from shardkv.cluster.backup.history.targets import Archived, LocalTarget, Target
from shardkv.cluster.backup.history.times import EVERY_SECONDS_MAX, format_time, parse_compact
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.errors import ShardKVError

GAP_SECONDS: Final = 20.0
"""A point that is overdue by more than this, or by 5 s more than the interval, leaves a gap."""
_FirstSteps = dict[int, tuple[int, tuple[int, int]]]  # by shard: the group, and (term, index)


class NoSuchPoint(ShardKVError):
    """A history has no point for a time, or several that cannot be told apart."""

    def __init__(self, message: str, choices: Sequence["Point"] = ()) -> None:
        super().__init__(message)
        self.choices = choices


class Series(NamedTuple):
    """The listing of a series, or of one branch if copies that diverged were merged."""

    name: str
    segments: list[SegmentName]  # by number
    others: list[str]  # the names of all other files
    headers: dict[SegmentName, Header]  # those that have been read
    is_forked: bool = False
    is_link: bool = False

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
        if (name := self.segments[at]) not in self.headers:
            self.headers[name] = segments.read(target, self.name, name, with_body=False).header
        return self.headers[name]

    def last_header(self, target: Target) -> Header | None:
        for at in reversed(range(len(self.segments))):
            try:
                return self.header(target, at)
            except Archived:
                break  # The segments before it are older, and there may be thousands.
            except BackupDamaged:
                continue
        return None

    def lineage(self, target: Target) -> list[str]:
        """Return the IDs of the series' cluster and its ancestors, or [] if they are unreadable."""
        header = self.last_header(target)
        return [header.cluster, *[one.cluster for one in header.ancestors]] if header else []

    def initial_keys(self, target: Target) -> int | None:
        header = self.last_header(target)
        return header.initial_keys if header else None

    def cluster(self, target: Target) -> str | None:
        """Return the ID of the cluster that wrote the series, or None if that cannot be read."""
        with suppress(BackupDamaged):
            return self.header(target, 0).cluster if self.segments else None
        return None


class Point(NamedTuple):
    series: Series
    at: int  # the index in `series.segments`
    time: int

    @property
    def id(self) -> str:
        name = self.series.segments[self.at]
        return f"{self.series.name}/{name if self.series.is_forked else name.number}"


def list_series(target: Target) -> list[Series]:
    """Return the series in the order of their names."""
    found = []
    for series in sorted(filter(SERIES_NAME.fullmatch, target.names())):
        is_link = isinstance(target, LocalTarget) and target.is_link(series)
        parsed = {}
        try:
            parsed = {name: SegmentName.parse(name) for name in target.names(series)}
        except FileNotFoundError, NotADirectoryError:
            if not is_link:
                continue  # It has just been pruned, or is not a series.
        names = sorted(filter(None, parsed.values()), key=str)
        others = [name for name, one in parsed.items() if one is None]
        for branch in _branches(target, series, names):
            found.append(Series(series, branch, others, {}, branch != names, is_link))
    return found


def _branches(target: Target, series: str, names: list[SegmentName]) -> list[list[SegmentName]]:
    """Follow the hash chains wherever segments share a number."""
    ended: list[list[SegmentName]] = []
    growing = {"": list[SegmentName]()}  # by the hash of the last header, if it was read
    levels = [list(same) for _, same in groupby(names, lambda name: name.number)]
    is_shared = [len(level) > 1 for level in levels]
    for at, level in enumerate(levels):
        grown, parents = {}, dict(growing)
        for name in level if any(is_shared[max(at - 1, 0) : at + 2]) else ():
            with suppress(BackupDamaged, KeyError):  # The merge may have dropped its parent.
                segment = segments.read(target, series, name, with_body=False)
                previous = "" if "" in parents else segment.header.previous
                grown[segment.digest] = [*parents[previous], name]
                growing.pop(previous, None)
        if not grown:  # There is one chain here, or damage that its reader will report.
            grown[""] = growing.popitem()[1]
            grown[""].append(level[0])
        ended += growing.values()
        growing = grown
    return [*ended, *growing.values()]


def _compare(target: Target, a: Point, b: Point) -> int:
    """Return how far the logs of `a` are ahead of those of `b`, or 0 if that is unknown."""
    with suppress(BackupDamaged, IndexError):  # A series may be empty.
        ours, theirs = (one.series.header(target, one.at) for one in (a, b))
        other = {one.gid: one for one in theirs.positions if ours.cluster == theirs.cluster}
        pairs = [(one, other.get(one.gid, one)) for one in ours.positions]
        # A recovery changes the UUID and raises the term, but may lose entries.
        return sum(x.index - y.index if x.uuid == y.uuid else x.term - y.term for x, y in pairs)
    return 0


def _order(target: Target, a: Point, b: Point) -> int:
    return _compare(target, a, b) or a.time - b.time


def unrelated_warnings(target: Target, cluster: str) -> list[str]:
    """Return a warning for each cluster in the history that `cluster` was not restored from."""
    lineages = [ids for series in list_series(target) if (ids := series.lineage(target))]
    ancestors = [ancestor for ids in lineages if ids[0] == cluster for ancestor in ids[1:]]
    others = other_clusters(cluster, ancestors, [ids[0] for ids in lineages])
    return [f"{line}; `backup extract` will ask which one you want" for line in others.values()]


def initial_keys_clause(keys: int | None) -> str:
    """Return the end of a line about a series, or "" if its number of keys was not recorded."""
    return "" if keys is None else f", {keys} keys at the start of the series"


class Summary(NamedTuple):
    """What `backup list` shows of a series."""

    name: str
    cluster: str | None
    points: list[int]
    gaps: list[tuple[int, int]]  # the points before and after each
    deletes: list[tuple[RangeDelete, Point]]  # each with the last point before it
    unlogged: list[Point]  # the points after which log entries, and thus deletes, may be missing
    damage: str  # what hides the later points, or ""
    initial_keys: int | None
    is_archived: bool = False  # Its gaps and deletes are then unknown.


def summarize(target: Target, history: Sequence[Series]) -> list[Summary]:
    """Describe each series up to any damage that shows without reading all files in full."""
    order = cmp_to_key(partial(_order, target))
    firsts = [(one.points or [Point(one, -1, one.started)])[0] for one in history]
    summaries = []
    deadlines = []
    deletes = _DeleteFinder()
    newest: dict[str | None, Point] = {}  # of each cluster
    times: dict[str | None, list[int]] = {}  # of each cluster and those restored from it
    # `order` is consistent only within a cluster, so take one at a time, ancestors first.
    pairs = zip(firsts, lineages := [one.lineage(target) for one in history], strict=True)
    for first, ids in sorted(pairs, key=lambda p: (len(p[1]), lineages.index(p[1]), order(p[0]))):
        series = first.series
        every = 0.0
        ancestors = ids[1:]
        keys = series.initial_keys(target)
        summary = Summary(series.name, series.cluster(target), [], [], [], [], "", keys)
        last = reached = newest.get(summary.cluster)
        if last is None:  # A restored cluster ran for a while before its first snapshot.
            summary.unlogged.extend([newest[one] for one in ancestors if one in newest][-1:])
        elif order(last) > order(first):
            last = None  # An earlier series covers the start of this one.
        try:
            for at, (name, header) in enumerate(_noted_headers(target, series)):
                every = header.every if header else every
                if header and header.deletes:
                    deletes.add(segments.read(target, series.name, name), last, summary)
                if (
                    header
                    and header.starts
                    and last
                    and _skips_entries(target, last, header)
                    and last not in summary.unlogged
                ):
                    summary.unlogged.append(last)
                if name.time is not None:
                    last = Point(series, at, name.time)
                    summary.points.append(name.time)
                    deadlines.append((summary, name.time, every + min(5 + every, GAP_SECONDS)))
        except Archived:
            summary = summary._replace(points=[one.time for one in series.points], is_archived=True)
        except BackupDamaged as error:
            summary = summary._replace(damage=str(error))
        if every == EVERY_SECONDS_MAX and len(summary.points) == 1 and not summary.is_archived:
            deadlines.pop()  # No point is due after a single backup.
        if last:
            newest[summary.cluster] = max(last, reached or last, key=order)
        for cluster in (summary.cluster, *ancestors):
            times[cluster] = sorted(times.get(cluster, []) + summary.points)
        summaries.append(summary)
    for summary, time, allowed in deadlines:
        at = bisect_right(known := times[summary.cluster], time)
        summary.gaps.extend((time, one) for one in known[at : at + 1] if one > time + allowed)
    runs = [(one, one.points) for one in history]
    for summary, listed, last, entries in deletes.found:
        if last and listed:  # An overlapping series may have a later point before the delete.
            undo, has_begun = last, partial(_has_any, target, entries)
            for series, points in runs:
                if series is not last.series and series.cluster(target) == summary.cluster:
                    at = bisect_right(points, False, key=has_begun)
                    undo = max([undo, *points[max(at - 1, 0) : at]], key=order)
            summary.deletes.append((listed[0], undo))
    return summaries


def _has_any(target: Target, entries: _FirstSteps, point: Point) -> bool:
    """Return whether a point may include one of these log entries."""
    with suppress(BackupDamaged, KeyError):
        had = {one.gid: one for one in point.series.header(target, point.at).positions}
        return any((had[gid].term, had[gid].index) >= at for gid, at in entries.values())
    return True


def _skips_entries(target: Target, last: Point, header: Header) -> bool:
    """Return whether a store group restarts from a snapshot that is beyond the point `last`."""
    had = {one.gid: one for one in last.series.header(target, last.at).positions if one.gid}
    return any(
        (old := had.get(new.gid, new)).uuid != new.uuid or old.index < new.index
        for new, _ in header.starts
    )


class _DeleteFinder:
    """Finds the first step of each delete. Its other steps may span points and series."""

    def __init__(self) -> None:
        self.found: list[tuple[Summary, list[RangeDelete], Point | None, _FirstSteps]] = []
        self._seen: set[object] = set()
        self._running: dict[object, tuple[int, dict[int, bytes]]] = {}  # index, cursor by shard

    def add(self, segment: segments.Segment, last: Point | None, summary: Summary) -> None:
        """Record the steps in a segment that follows the point `last`."""
        header, known = segment.header, set(self._running)
        entries = ((gid, one) for gid, page in segment.pages if gid for one in decode_page(page))
        for gid, entry, step in ((g, e, one) for g, e in entries for one in range_deletes([e])):
            if (id_ := (header.cluster, step.shard, step.session, step.seq)) in self._seen:
                continue  # This is a retry, or an overlapping series has it too.
            self._seen.add(id_)
            key = (header.cluster, step.prefix.hex(), None if step.end is None else step.end.hex())
            at, starts = self._running.get(key, (-1, {}))
            # Only a shard's first step is small, and one that resumes just after a deferred row.
            is_first = step.keys_max <= FIRST_STEP_KEYS and not step.start.endswith(b"\0")
            # A delete visits each shard once, and its cursor only advances.
            is_repeat = step.shard in starts and (is_first or step.start <= starts[step.shard])
            if is_repeat or at < 0:
                starts = {}
                if at < 0 or self.found[at][2] != last:
                    listed = [one for one in header.deletes if (one.prefix, one.end) == key[1:]]
                    at = len(self.found)
                    self.found.append((summary, listed, last, {}))
            _, listed, _, firsts = self.found[at]
            if key not in known and step.shard not in firsts and step.keys_max > FIRST_STEP_KEYS:
                listed.clear()  # It began before the snapshot, so `last` may be half deleted.
            firsts.setdefault(step.shard, (gid, (entry.term, entry.index)))
            self._running[key] = (at, starts | {step.shard: step.start})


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


def intact_points(target: Target, series: Series) -> Iterator[Point]:
    """Yield the points whose files match their hashes. Raise `BackupDamaged` at any other file."""
    for at, segment in enumerate(segments.read_chain(target, series.name, series.segments)):
        for snapshot in segment.header.snapshots:
            for _ in segments.read_snapshot(target, series.name, snapshot):
                pass
        if segment.name.time is not None:
            yield Point(series, at, segment.name.time)


def last_good_point(target: Target, history: Sequence[Series], bad: Point) -> Point | None:
    """Return the newest intact point that is not after `bad`, of its cluster or an ancestor."""
    best = None
    lineage = bad.series.lineage(target)
    order = partial(_order, target)
    for series in reversed(history):
        is_better = any(not best or order(one, best) > 0 for one in series.points[-1:])
        if is_better and (not lineage or series.cluster(target) in lineage):
            with suppress(BackupDamaged):
                for one in intact_points(target, series):
                    if series is bad.series or order(one, bad) <= 0:
                        best = one if order(one, best or one) >= 0 else best
    return best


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
            back, or because the history has unrelated clusters.
        BackupDamaged: A segment that may have had a better point is missing.
    """
    candidates = []
    for series in history:
        points = series.points
        # If the clock was set back after a point, it may have run on for a while before that.
        ends = [b.time if b.time >= a.time else a.time + GAP_SECONDS for a, b in pairwise(points)]
        candidates += [a for a, end in zip(points, ends, strict=False) if a.time <= time < end]
        candidates += [one for one in points[-1:] if one.time <= time]
    if not candidates:
        oldest = min((point.time for series in history for point in series.points), default=None)
        if oldest is None:
            raise NoSuchPoint("the history has no points")
        raise NoSuchPoint(f"the history starts later, at {format_time(oldest)}")
    by_log = cmp_to_key(partial(_compare, target))
    candidates.sort(key=lambda point: (point.time, by_log(point)))
    best = candidates[-1]
    lineages = [(one, ids) for one in candidates if (ids := one.series.lineage(target))]
    newest = {ids[0]: one for one, ids in lineages} or {"": best}
    # An ancestor remains a choice if it was still backed up after the restore, or if a descendant
    # started after `time` and is a candidate only because the clock was then set back.
    for cluster, last in list(newest.items()):
        descendants = [one.series.points[0].time for one, ids in lineages if cluster in ids[1:]]
        is_restored = bool(descendants) and max(descendants) <= time
        if is_restored and last is not best and last.series.points[-1].time < min(descendants):
            del newest[cluster]
    is_past_end = all(one.time <= time for series in history for one in series.points)
    choices = {one.id: one for one in newest.values()}
    for last, rival in product(newest.values(), candidates):
        is_near = last.time - rival.time <= EVERY_SECONDS_MAX
        if (is_near and rival.series is last.series) or (
            (is_near or is_past_end)
            and (_is_set_back(target, last, rival) or _is_set_back(target, rival, last))
        ):
            choices = choices if rival is last else {rival.id: rival} | choices
    if len(newest) > 1:
        raise NoSuchPoint("at least two clusters were backed up here", [*choices.values()])
    if len(choices) > len(newest):
        raise NoSuchPoint("the backup's clock was set back", [*choices.values()])
    _check_no_point_is_missing(best, time)
    return best


def _is_set_back(target: Target, a: Point, b: Point) -> bool:
    """Return whether the point after `a`, or else `a`, has a later time than `b` but older data."""
    after = next((one for one in a.series.points if one.at > a.at), a)
    return after.time > b.time and _compare(target, after, b) < 0


def _check_no_point_is_missing(point: Point, time: float) -> None:
    """Raise `BackupDamaged` if a segment is missing between this point and the next."""
    series = point.series
    for at in range(point.at + 1, len(series.segments) if point.time < time else 0):
        name = series.segments[at]
        expected = series.segments[at - 1].number + 1
        if name.number != expected:
            problem = segments.out_of_sequence(series.name, expected, name)
            raise BackupDamaged(f"{problem}; the last point before it is {format_time(point.time)}")
        if name.time is not None:
            return
