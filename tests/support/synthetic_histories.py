"""Histories with valid hashes but no rows, for tests that need hundreds of them."""

import hashlib
import io
from collections.abc import Sequence
from typing import NamedTuple

import msgpack

from raft.host.rsm import encode_entry
from raft.types import Entry, EntryKind
from shardkv.cluster.backup import files
from shardkv.cluster.backup.ancestry import Ancestor
from shardkv.cluster.backup.history import segments
from shardkv.cluster.backup.history.segments import (
    Header,
    Member,
    PointInfo,
    RangeDelete,
    SegmentName,
    SeriesPosition,
    Snapshot,
    SnapshotStart,
)
from shardkv.cluster.backup.history.times import format_compact
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import DeleteRange

OURS, THEIRS = "aa" * 16, "bb" * 16
"""Two cluster IDs."""


class Step(NamedTuple):
    """The description of a segment."""

    time: int | None  # of its point
    controller_index: int = 1
    deletes: tuple[DeleteRange, ...] = ()
    has_snapshot: bool = False
    store_index: int = 1
    recoveries: int = 0  # of the controller
    config: int = 0


class SyntheticHistory:
    """A `Target` in memory that can be read and pruned."""

    def __init__(self) -> None:
        self.files: dict[str, dict[str, bytes]] = {}

    def add_series(
        self,
        started: int,
        steps: Sequence[Step],
        cluster: str = OURS,
        every: float = 10,
        ancestors: Sequence[str] = (),
    ) -> str:
        """Write a series and return its name. `steps` start at segment 2."""
        series, previous = f"{format_compact(started)}-{len(self.files):08x}", ""
        stored = self.files[series] = {}
        for number, step in enumerate([Step(None), *steps], 1):
            is_noted = bool(number == 1 or step.deletes or step.has_snapshot)
            name = str(SegmentName(number, step.time, is_noted))
            positions = (
                SeriesPosition(
                    0, f"{step.recoveries:032}", step.controller_index, 1 + step.recoveries
                ),
                SeriesPosition(1, "11" * 16, step.store_index, 1),
            )
            starts = tuple(
                SnapshotStart(one, f"group-{one.gid}-{one.index}-{number:08x}.rows")
                for one in positions
                if step.has_snapshot
            )
            rows = files.HEADER + files.LENGTH.pack(4) + b"rows"
            digest = hashlib.sha256(rows).hexdigest()
            members = tuple(Member(one.gid, 1, ("n1",)) for one in positions)
            header = Header(
                path=f"{series}/{name}",
                previous=previous,
                cluster=cluster,
                nshards=1,
                every=every,
                starts=starts,
                snapshots=tuple(Snapshot(start.file, len(rows), digest) for start in starts),
                deletes=tuple(
                    dict.fromkeys(RangeDelete(one.prefix.hex(), "", None) for one in step.deletes)
                ),
                ancestors=tuple(Ancestor(one, "") for one in ancestors if number > 1),
                positions=positions,
                point=None if step.time is None else PointInfo(members, 1, None),
                config=step.config,
                log_bytes=0,
                snapshot_bytes=0,
            )
            stored |= {start.file: rows for start in starts}
            data = encode_entry([*map(encode, step.deletes)])
            entry = Entry(index=step.store_index, term=1, kind=EntryKind.COMMAND, data=data)
            page = msgpack.packb([entry])
            stored[name], previous = segments.encode(header, [(1, page)])
        return series

    def names(self, series: str = "") -> list[str]:
        return sorted(self.files[series] if series else self.files, reverse=True)

    def open(self, series: str, name: str) -> io.BytesIO:
        if name not in self.files[series]:
            raise FileNotFoundError(name)
        return io.BytesIO(self.files[series][name])

    def delete(self, series: str, name: str) -> None:
        assert name != "00000001-noted.segment" or len(self.files[series]) == 1, (
            "after a crash, the remaining files would belong to no cluster"
        )
        del self.files[series][name]

    def delete_series(self, series: str) -> None:
        assert not self.files.pop(series), "the series still has files"
