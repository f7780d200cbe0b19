"""Delete the series that `--keep-days` no longer needs.

**Invariant (P6): pruning deletes nothing that a retained point needs.** A series is self-contained
and is deleted whole, and only if all of these hold:

- Its first segment names this cluster and the series' present name, and it has no foreign file.
- Another series of the cluster has a point that is older than the window, so the window's start
  stays covered. That series is intact, according to the hashes of all its files.
- That point is not older than any of the deleted points, both by its time and by the controller's
  log index. The index protects recent points that a wrong clock has labeled as old.

A clock that is far ahead makes every series look old. A point is therefore older than the window
only if the nodes' clock agrees, and without the longest pause since then, which may be a jump of
both clocks. Neither rule depends on how often pruning runs.

Segments are deleted from the last to the first. After a crash, a shorter valid series remains.
"""

from collections.abc import Sequence
from itertools import pairwise
from math import inf

from shardkv.cluster.backup.history import catalog, segments
from shardkv.cluster.backup.history.catalog import Point, Series
from shardkv.cluster.backup.history.segments import SNAPSHOT_NAME
from shardkv.cluster.backup.history.targets import Target
from shardkv.cluster.backup.rows import BackupDamaged


def check_files(target: Target, series: Series) -> None:
    """Raise `BackupDamaged` unless all files of a series match their hashes."""
    list(catalog.intact_points(target, series))


def prune(
    target: Target, cluster: str, active: set[str], now: float, keep: float, nodes_time: int = 0
) -> list[str]:
    """Delete inactive series that the last `keep` seconds do not need. Return lines to report.

    Args:
        nodes_time: A past reading of the nodes' clock, or 0 if there is none.
    """
    history = [(series.cluster(target), series) for series in catalog.list_series(target)]
    own = [series for owner, series in history if owner == cluster]
    lines = [
        f"warning: the series of cluster {other} are never pruned; delete them when you no longer "
        f"need them: {' '.join(series.name for owner, series in history if owner == other)}"
        for other in sorted({owner for owner, _ in history if owner and owner != cluster})
    ]
    cutoff = min(now, nodes_time or now) - keep
    cover = _covering_point(target, own, min(cutoff, _window_start(own, now, keep)), lines)
    for name in sorted({s.name for s in own if s.started <= cutoff and s.name not in active}):
        branches = [series for series in own if series.name == name]
        try:
            if all(cover and _is_covered(target, one, cover) for one in branches if one.points):
                _check_no_other_files(branches[0])
                _delete(target, branches[0])
                lines.append(f"pruned series {name}")
        except BackupDamaged as error:
            lines.append(f"warning: series {name} is not pruned: {error}")
    return lines


def _window_start(own: Sequence[Series], now: float, keep_seconds: float) -> float:
    """Return the time of the newest point that is old enough without the longest pause after it."""
    times = [one.time for series in own for one in series.points if one.time <= now]
    pause = 0.0
    for later, time in pairwise([now, *sorted(times, reverse=True)]):
        pause = max(pause, later - time)
        if now - time - pause >= keep_seconds:
            return time
    return -inf


def _covering_point(
    target: Target, own: Sequence[Series], cutoff: float, lines: list[str]
) -> Point | None:
    """Return the newest point before the window that is in an intact series."""
    last_before = [
        old[-1] for series in own if (old := [one for one in series.points if one.time <= cutoff])
    ]
    # The oldest of them has nothing to cover, so there is no need to read it.
    for point in sorted(last_before, key=lambda one: (one.time, one.series.name))[:0:-1]:
        try:
            check_files(target, point.series)
        except BackupDamaged as error:
            lines.append(f"warning: {error}")
        else:
            return point
    return None


def _is_covered(target: Target, series: Series, cover: Point) -> bool:
    return (
        series.name != cover.series.name
        and all(point.time <= cover.time for point in series.points)
        and _controller_index(target, series.points[-1]) <= _controller_index(target, cover)
    )


def _controller_index(target: Target, point: Point) -> int:
    return point.series.header(target, point.at).positions[0].index


def _check_no_other_files(series: Series) -> None:
    if series.is_link:
        raise BackupDamaged("it is a symbolic link")
    for name in series.others:
        if not (SNAPSHOT_NAME.fullmatch(name) or segments.is_partial(name)):
            raise BackupDamaged(f"it contains {name!r:.100}, which is not part of a backup")


def _delete(target: Target, series: Series) -> None:
    first, *later = sorted(filter(segments.SegmentName.parse, target.names(series.name)))
    for name in (*reversed(later), *series.others, first):
        target.delete(series.name, name)
    target.delete_series(series.name)
