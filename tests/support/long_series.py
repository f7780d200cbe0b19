"""A series of any length: a recorded one, followed by the points of an idle cluster."""

import tarfile
from pathlib import Path

from shardkv.cluster.backup.history import catalog, segments
from shardkv.cluster.backup.history.targets import Target, put

RECORDED = Path(__file__).parents[1] / "formats" / "history-0.6.0.tar.gz"


def write_long_series(target: Target, count: int, is_noted: bool = False) -> None:
    """Write a series of `count` segments to an empty target."""
    with tarfile.open(RECORDED) as archive:
        for member in archive:
            parts = Path(member.name).parts[1:]
            if member.isfile():
                put(target, *parts, archive.extractfile(member).read())
            elif parts:
                target.create_series(*parts)
    [series] = catalog.list_series(target)
    name, header, digest, _ = segments.read(target, series.name, series.segments[-1])
    while name.number < count:
        name = segments.SegmentName(name.number + 1, name.time + 10, is_noted)
        header = header._replace(path=f"{series.name}/{name}", previous=digest)
        data, digest = segments.encode(header, [])
        put(target, series.name, str(name), data)
