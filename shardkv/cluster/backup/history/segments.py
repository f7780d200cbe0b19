"""The files of a history. Each is written once.

    20270301T020000Z-1a2b3c4d/                     a series, named after its start
        00000001-noted.segment                     names the cluster, before anything else exists
        group-1-4711-5e6f7a8b.rows                 a snapshot, in the format of a backup's files
        00000003-20270301T020004Z-noted.segment    log entries of all groups, up to a point
        00000004-20270301T020014Z.segment

A segment's name has its number, and the time of its point if it has one. `-noted` means that its
header has more than routine fields. A listing and a few headers thus describe a whole history.

    shardkv-segment 1 <SHA-256 of the next line>
    {"path": ..., "previous": ..., ...}
    <msgpack: [[gid, page], ...], where a page is from a reply to `backup.log`>

The header has the hashes of the body, of the previous header and of new snapshots, and the
segment's own path. Reading a series from its start therefore detects any missing, altered, renamed
or foreign file, except that segments may be missing at its end.
"""

import hashlib
import json
import re
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import IO, Any, Final, NamedTuple, Self

import msgpack

from labrpc.grpc.resolver import DaemonExecutor
from shardkv.cluster.backup import files
from shardkv.cluster.backup.ancestry import Ancestor
from shardkv.cluster.backup.history.targets import Target
from shardkv.cluster.backup.history.times import format_compact, parse_compact
from shardkv.cluster.backup.manifest import UnknownBackupFormat
from shardkv.cluster.backup.rows import BackupDamaged

FORMAT: Final = 1
HEADER_BYTES_MAX: Final = 64 * 1024 * 1024
SERIES_NAME: Final = re.compile(r"(\d{8}T\d{6}Z)-[0-9a-f]{8}", re.ASCII)
SNAPSHOT_NAME: Final = re.compile(r"group-\d+-\d+-[0-9a-f]{8}\.rows", re.ASCII)
_SEGMENT_NAME: Final = re.compile(r"(\d{8})(?:-(\d{8}T\d{6}Z))?(-noted)?\.segment", re.ASCII)
_PARTIAL_NAME: Final = re.compile(r"(.*)\.[0-9a-f]{8}\.partial", re.ASCII)
_MAGIC: Final = b"shardkv-segment"

Page = tuple[int, bytes]
"""A group's ID, and some of its log entries."""


class SegmentName(NamedTuple):
    number: int
    time: int | None  # of its point, in seconds since the epoch
    is_noted: bool

    def __str__(self) -> str:
        time = "" if self.time is None else f"-{format_compact(self.time)}"
        noted = "-noted" if self.is_noted else ""
        return f"{self.number:08}{time}{noted}.segment"

    @classmethod
    def parse(cls, name: str) -> Self | None:
        if (found := _SEGMENT_NAME.fullmatch(name)) is None:
            return None
        time = parse_compact(found[2]) if found[2] else None
        return None if found[2] and time is None else cls(int(found[1]), time, bool(found[3]))


def is_partial(name: str) -> bool:
    """Return whether a name is that of a segment or snapshot that was never completed."""
    found = _PARTIAL_NAME.fullmatch(name)
    return found is not None and bool(
        SegmentName.parse(found[1]) or SNAPSHOT_NAME.fullmatch(found[1])
    )


class SeriesPosition(NamedTuple):
    """The last entry that a series has of a group."""

    gid: int
    uuid: str  # in hex
    index: int  # type: ignore[assignment]
    term: int


class SnapshotStart(NamedTuple):
    """A snapshot from which a group's later pages continue. It may never be completed."""

    position: SeriesPosition
    file: str


class Snapshot(NamedTuple):
    """A completed snapshot."""

    file: str
    bytes: int
    sha256: str


class Member(NamedTuple):
    """A group that is part of a point."""

    gid: int
    newest_term: int
    nodes: tuple[str, ...]  # the nodes of its voters


class PointInfo(NamedTuple):
    """What a backup needs besides the rows. The point's indexes are the header's positions."""

    groups: tuple[Member, ...]
    nodes: int  # the number of registered nodes
    settings: dict[str, tuple[str, ...]] | None


class RangeDelete(NamedTuple):
    """The selection of a prefix or range delete, in hex."""

    prefix: str
    start: str
    end: str | None


class Header(NamedTuple):
    """A segment's header. Its starts apply before its pages, and the other fields after them."""

    path: str  # SERIES/NAME
    previous: str  # the hash of the previous header, or ""
    cluster: str
    nshards: int
    every: float  # the intended number of seconds between points
    starts: tuple[SnapshotStart, ...]
    snapshots: tuple[Snapshot, ...]
    deletes: tuple[RangeDelete, ...]
    positions: tuple[SeriesPosition, ...]  # of the groups whose snapshots are complete
    point: PointInfo | None
    log_bytes: int  # in the series so far
    snapshot_bytes: int
    body_sha256: str = ""
    ancestors: tuple[Ancestor, ...] = ()  # known once the controller's snapshot is complete
    config: int = 0  # the cluster's configuration number at the series' latest point
    initial_keys: int | None = None  # in the snapshots of the series' first point; for display only


def encode(header: Header, pages: Sequence[Page]) -> tuple[bytes, str]:
    """Return a segment's contents, and the hash of its header."""
    body: bytes = msgpack.packb(pages)
    fields = header._replace(body_sha256=hashlib.sha256(body).hexdigest())._asdict()
    line = json.dumps(fields, separators=(",", ":")).encode() + b"\n"
    digest = hashlib.sha256(line).hexdigest()
    return b"%s %d %s\n%s%s" % (_MAGIC, FORMAT, digest.encode(), line, body), digest


class Segment(NamedTuple):
    name: SegmentName
    header: Header
    digest: str
    pages: Sequence[Page]


def read(target: Target, series: str, name: SegmentName, *, with_body: bool = True) -> Segment:
    """Read and verify a segment, or only its header. Raise `BackupDamaged` if that fails."""
    path = f"{series}/{name}"
    open_file = target.open if with_body else getattr(target, "open_header", target.open)
    try:
        with open_file(series, str(name)) as file:
            header, digest = _read_header(file, path)
            body = file.read() if with_body else None
    except FileNotFoundError:
        raise BackupDamaged(f"{path}: missing") from None
    if body is not None and hashlib.sha256(body).hexdigest() != header.body_sha256:
        raise BackupDamaged(f"{path}: truncated or damaged: the hash does not match its header")
    return Segment(name, header, digest, () if body is None else msgpack.unpackb(body))


def _read_header(file: IO[bytes], path: str) -> tuple[Header, str]:
    words = file.readline(100).split()
    if len(words) != 3 or words[0] != _MAGIC or not words[1].isdigit():
        raise BackupDamaged(f"{path}: truncated, damaged, or not a segment")
    if int(words[1]) != FORMAT:
        raise UnknownBackupFormat(
            f"{path}: has format {int(words[1])}, but this version reads format {FORMAT}; use the "
            "version that wrote it"
        )
    line = file.readline(HEADER_BYTES_MAX)
    if (digest := hashlib.sha256(line).hexdigest()).encode() != words[2]:
        raise BackupDamaged(f"{path}: truncated or damaged: the header's hash does not match")
    try:
        header = _parse_header(json.loads(line))
    except (KeyError, TypeError, ValueError) as error:
        raise BackupDamaged(f"{path}: the header has invalid fields: {error}") from error
    if header.path != path:
        raise BackupDamaged(f"{path}: was renamed or copied from {header.path!r:.100}")
    return header, digest


def _parse_header(fields: dict[str, Any]) -> Header:
    """Convert a header's JSON. Unknown fields are ignored, so that later versions can add some."""
    # 0.6.0 wrote none of these, and 0.7.0 did not write `initial_keys`.
    fields = {"ancestors": (), "config": 0, "initial_keys": None, **fields}
    header = Header(*[fields[name] for name in Header._fields])
    point = None
    if fields["point"] is not None:
        groups, nodes, settings = fields["point"]
        members = tuple(Member(gid, term, tuple(voters)) for gid, term, voters in groups)
        settings = settings and {key: tuple(items) for key, items in settings.items()}
        point = PointInfo(members, nodes, settings)
    starts = tuple(
        SnapshotStart(SeriesPosition(*position), file) for position, file in fields["starts"]
    )
    snapshots = tuple(Snapshot(*one) for one in fields["snapshots"])
    if not all(SNAPSHOT_NAME.fullmatch(name) for name in [one.file for one in snapshots]):
        raise ValueError("a snapshot has an invalid name")
    return header._replace(
        starts=starts,
        snapshots=snapshots,
        deletes=tuple(RangeDelete(*one) for one in fields["deletes"]),
        positions=tuple(SeriesPosition(*one) for one in fields["positions"]),
        point=point,
        ancestors=tuple(Ancestor(*one) for one in fields["ancestors"]),
    )


def read_chain(
    target: Target, series: str, names: Sequence[SegmentName], ahead: int = 0
) -> Iterator[Segment]:
    """Yield a series' first segments. Raise `BackupDamaged` at one that breaks the chain."""
    previous, pool = "", DaemonExecutor()  # A hung request must not delay the exit.
    fetches = (pool.submit(read, target, series, name) for name in names if ahead)
    pending = list(islice(fetches, ahead))
    for number, name in enumerate(names, 1):
        if name.number != number:
            raise BackupDamaged(out_of_sequence(series, number, name))
        pending += islice(fetches, 1)
        segment = pending.pop(0).result() if ahead else read(target, series, name)
        if segment.header.previous != previous:
            raise BackupDamaged(f"{series}/{name}: does not continue the segment before it")
        previous = segment.digest
        yield segment


def out_of_sequence(series: str, expected: int, found: SegmentName) -> str:
    """Describe a segment that has another number than its place in the listing."""
    if found.number < expected:
        return f"{series}/{found}: another segment has the same number"
    return f"{series}/{expected:08}*.segment: missing"


def read_snapshot(target: Target, series: str, snapshot: Snapshot) -> Iterator[bytes]:
    """Yield a snapshot's chunks. Raise `BackupDamaged`, possibly only after the last one."""
    path = f"{series}/{snapshot.file}"
    try:
        with target.open(series, snapshot.file) as file:
            yield from files.chunks_in(file, path, snapshot.sha256)
    except FileNotFoundError:
        raise BackupDamaged(f"{path}: missing") from None
