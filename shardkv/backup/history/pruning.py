"""Delete the series that `--keep-days` no longer needs.

**Invariant (P6): pruning deletes nothing that a retained point needs.** A series is self-contained
and is deleted whole, and only if all of these hold:

- Its first segment names this cluster and the series' present name, and it has no foreign file.
- Another series of the cluster has a point that is older than the window, so the window's start
  stays covered. That series is intact, according to the hashes of all its files.
- That point is not older than any of the deleted points, both by its time and by the controller's
  log index. The index protects recent points that a wrong clock has labeled as old.

A clock that is far ahead makes every series look old. At most one series with points is therefore
deleted for each new one, so the number of series never shrinks.

Segments are deleted from the last to the first. After a crash, a shorter valid series remains.
"""

from collections.abc import Sequence

from shardkv.backup.history import catalog, segments
from shardkv.backup.history.catalog import Point, Series
from shardkv.backup.history.segments import SNAPSHOT_NAME
from shardkv.backup.history.targets import Target
from shardkv.backup.rows import BackupDamaged


def check_files(target: Target, series: Series) -> None:
    """Raise `BackupDamaged` unless all files of a series match their hashes."""
    for segment in segments.read_chain(target, series.name, series.segments):
        for snapshot in segment.header.snapshots:
            for _ in segments.read_snapshot(target, series.name, snapshot):
                pass


def prune(target: Target, cluster: str, current: str, cutoff: float) -> list[str]:
    """Delete old series after the series `current` has begun, and return lines for the operator.

    Args:
        cutoff: The start of the window in which points are kept.
    """
    lines: list[str] = []
    own = [series for series in catalog.list_series(target) if series.cluster(target) == cluster]
    cover = _covering_point(target, own, cutoff, lines)
    expired = []
    for series in own:
        if series.name == current or series.started > cutoff:
            continue
        try:
            if not series.points or (cover is not None and _is_covered(target, series, cover)):
                _check_no_other_files(series)
                expired.append(series)
        except BackupDamaged as error:
            lines.append(f"warning: series {series.name} is not pruned: {error}")
    spared = [series for series in expired if series.points][1:]
    for series in expired:
        if series not in spared:
            _delete(target, series)
            lines.append(f"pruned series {series.name}")
    if spared:
        lines.append(
            f"warning: {len(spared)} more series have expired, from {spared[0].name} to "
            f"{spared[-1].name}; if the clock is right, you may delete them"
        )
    return lines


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
    for name in series.others:
        if not (SNAPSHOT_NAME.fullmatch(name) or segments.is_partial(name)):
            raise BackupDamaged(f"it contains {name!r:.100}, which is not part of a backup")


def _delete(target: Target, series: Series) -> None:
    first, *later = map(str, series.segments)
    for name in (*reversed(later), *series.others, first):
        target.delete(series.name, name)
    target.delete_series(series.name)
