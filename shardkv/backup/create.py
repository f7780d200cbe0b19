"""Online backup: find a consistent cut of all groups and read their snapshots.

**The cut.** A migration moves a shard from one group's log to another's, and the groups' snapshots
are not taken at the same instant. A backup therefore accepts only snapshots that are all at the
same configuration with no shard migrating. Each shard is then served by exactly the group that this
configuration names (`rows.check_cut` gives the argument and verifies it on the rows). The nodes
first pin a snapshot of every group, which takes milliseconds. If the snapshots are inconsistent,
they are released and new ones are pinned shortly after. Pinned snapshots are immutable, so shards
may migrate again while they are read.

**The cut is not a single instant across groups.** Each shard is captured at some moment between the
start of the backup and the cut. Every write acknowledged before the start is included. Of two
writes to different shards during those milliseconds, the backup may contain only the later one.

**Transactions are atomic in the backup.** A cross-group transaction uses two-phase commit. Before
the snapshots are pinned, each leader is asked to pause new cross-group transactions and to report
its state once it has no prepared participant. It is queried again afterward. If every leader
reports the same state, no group had a prepared participant in between (`LeaderState` in
`protocol/backup.py`). Every such transaction therefore finished before all the snapshots or started
after them. Plain writes and single-group transactions are not paused.

If a replica or its node fails during the read, another replica of the group pins a snapshot. That
later snapshot must also fit the cut, or the whole cut is retaken. The cut is always retaken if
cross-group transactions are possible. A failure never leaves anything that could be mistaken for a
backup (`files.py`).
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from labrpc.errors import Refused, RpcError, Unknown, Unreachable
from labrpc.transport import Address, Transport
from raft.host.background import cancel_and_wait
from raft.types import EntryId, GroupId, Index, Term
from shardctrler.client import ControllerClient
from shardctrler.types import CONTROLLER, View
from shardkv.admin.operator import Operator
from shardkv.backup.rows import BackupDamaged, Contents, RowReader, check_cut
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.errors import ShardKVError
from shardkv.protocol import admin
from shardkv.protocol.admin import BadAdmin, ReplicaStatus, Statuses
from shardkv.protocol.backup import (
    CLOSE,
    NEXT,
    OPEN,
    PAUSE_TRANSACTIONS,
    CloseSnapshot,
    LeaderState,
    NextChunk,
    OpenSnapshot,
    PauseTransactions,
    SnapshotOpened,
)
from shardkv.util.backoff import RateLimit

CALL_SECONDS: Final = 5.0
CLOSE_SECONDS: Final = 1.0
PAUSE_SECONDS: Final = 0.1
TRANSACTION_PAUSE_SECONDS: Final = 2.0
"""How long groups pause new cross-group transactions, unless they are resumed earlier."""
CROSS_GROUP_TXN_LEVEL: Final = 3
"""The lowest feature level that supports cross-group transactions."""
CUTS_MAX: Final = 3
"""The number of cuts after which a failed read no longer resets the wait deadline."""


class BackupFailed(ShardKVError):
    """No backup was created. The message gives the reason."""


class _TryAgain(Exception):
    """The snapshots are inconsistent or unreadable. A later attempt may succeed."""


class ChunkSink(Protocol):
    """A destination for the snapshot chunks of all groups."""

    def begin(self, gid: GroupId) -> None:
        """Start a group, discarding any chunks previously added for it."""
        ...

    def add(self, gid: GroupId, chunk: bytes) -> None: ...

    def end(self, gid: GroupId) -> None:
        """Mark a group as complete."""
        ...


class SnapshotSource(NamedTuple):
    """A snapshot that a node has pinned for this backup."""

    gid: GroupId
    to: Address  # the node's address
    opened: SnapshotOpened
    nodes: tuple[str, ...]  # the nodes of the group's voters


class ConsistentCut(NamedTuple):
    """The result of reading a consistent cut."""

    number: int  # the configuration that all groups are at
    nshards: int
    sources: Mapping[GroupId, SnapshotSource]
    contents: Mapping[GroupId, Contents]
    nodes: int  # the number of registered nodes


class BackupCreator:
    """The procedure that takes one backup.

    Args:
        rate: The limit on bytes read per second, across all groups.
        progress: Called with occasional progress lines.
    """

    def __init__(
        self,
        transport: Transport,
        controller: ControllerClient,
        rate: RateLimit,
        progress: Callable[[str], None],
    ) -> None:
        self._transport = transport
        self._controller = controller
        self._rate = rate
        self._progress = progress
        self._reported = ""
        self._has_txns = True  # whether cross-group transactions are possible
        self.bytes = 0  # bytes read for the current cut

    async def read_cut(self, sink: ChunkSink, *, settle_seconds: float) -> ConsistentCut:
        """Read a consistent cut of all groups into `sink`.

        Args:
            settle_seconds: How long to wait for consistent, readable snapshots of all groups.
                Reading them may take longer.

        Raises:
            BackupFailed: No consistent cut was found, or the snapshots could not be read.
            ShardCtrlerError: The controller did not respond.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + settle_seconds
        cuts = 0
        while True:
            reason = ""
            is_reading = False
            sources: dict[GroupId, SnapshotSource] = {}
            try:
                view = await self._controller.newest()
                seen = await self._observe(view)
                paused = await self._pause_transactions(view, seen, TRANSACTION_PAUSE_SECONDS)
                self._has_txns = any(one.level >= CROSS_GROUP_TXN_LEVEL for one in paused.values())
                for turn, gid in enumerate((CONTROLLER, *view.config.groups)):
                    sources[gid] = await self._open_snapshot(view, seen, gid, turn)
                self._check_settled(view, sources)
                if self._has_txns and await self._pause_transactions(view, seen, 0.0) != paused:
                    raise _TryAgain("cross-group transactions were in flight")
                cuts, is_reading = cuts + 1, True
                contents = await self._read_all(view, sources, sink)
                check_cut(contents)
                nshards, nodes = len(view.config.shards), len(view.directory.nodes)
                return ConsistentCut(view.config.number, nshards, sources, contents, nodes)
            except _TryAgain as again:
                reason = str(again)
                if is_reading and cuts < CUTS_MAX:
                    # The read may have taken hours, so restart the wait.
                    deadline = loop.time() + settle_seconds
            finally:
                await self._close_all(sources.values())
            if loop.time() >= deadline:
                raise BackupFailed(
                    f"no consistent cut within {settle_seconds:g} s: {reason}. Nothing was "
                    "written; retry later, or use a longer --wait"
                )
            if reason != self._reported:
                self._reported = reason
                self._progress(f"waiting: {reason}")
            await asyncio.sleep(PAUSE_SECONDS)

    # The cut

    async def _pause_transactions(
        self, view: View, seen: Statuses, seconds: float
    ) -> dict[GroupId, LeaderState]:
        """Pause cross-group transactions (0 seconds resumes) and return each leader's state."""
        requests = [self._pause_group(seen, gid, seconds) for gid in view.config.groups]
        return dict(zip(view.config.groups, await asyncio.gather(*requests), strict=True))

    async def _pause_group(self, seen: Statuses, gid: GroupId, seconds: float) -> LeaderState:
        for node, status in seen.items():
            replica = None if status is None else status.replica(gid)
            if replica is None or not replica.leads:
                continue
            request = PauseTransactions(gid, int(seconds * 1000))
            to = Address(self._addresses[node])
            try:
                paused = await call_node(
                    self._transport,
                    to,
                    PAUSE_TRANSACTIONS,
                    LeaderState,
                    request,
                    seconds=CALL_SECONDS,
                )
            except Refused as refusal:
                if refusal.code == "UNIMPLEMENTED":  # An older leader has no such transactions.
                    return LeaderState(0, 0, 0, 0, 0, ())
                raise _TryAgain(f"group {gid}: {refusal.message}") from None
            except (RpcError, BadAdmin) as error:
                raise _TryAgain(f"group {gid}: {node}: {error}") from None
            if paused.waiting:
                shard, home = paused.waiting[0]
                raise _TryAgain(
                    f"shard {shard} of group {gid} is waiting for shard {home} to resolve a "
                    "transaction"
                )
            if paused.migrating:
                raise _TryAgain(f"{paused.migrating} shards of group {gid} are migrating")
            return paused
        raise _TryAgain(f"group {gid} has no leader")

    async def _observe(self, view: View) -> Statuses:
        addresses = {node: at for node, at in view.directory.client_addresses().items() if at}
        for gid in view.config.groups:
            for member in view.directory.members(gid):
                addresses.setdefault(str(member.node), member.address)
        self._addresses = addresses
        return await Operator(self._transport, addresses).observe()

    async def _open_snapshot(
        self, view: View, seen: Statuses, gid: GroupId, turn: int, bad: Sequence[Address] = ()
    ) -> SnapshotSource:
        """Pin a snapshot of a group, preferably on a follower."""
        uuid = b"" if gid == CONTROLLER else view.config.groups[gid].uuid
        request = OpenSnapshot(gid, uuid)
        last = "no replica responded"
        for node, nodes in snapshot_candidates(seen, gid, uuid, turn):
            to = Address(self._addresses[node])
            if to in bad:
                continue
            try:
                opened = await call_node(
                    self._transport, to, OPEN, SnapshotOpened, request, seconds=CALL_SECONDS
                )
                return SnapshotSource(gid, to, opened, nodes)
            except (RpcError, BadAdmin) as error:
                last = f"{node}: {error}"
        raise _TryAgain(f"group {gid}: {last}")

    def _check_settled(self, view: View, sources: Mapping[GroupId, SnapshotSource]) -> None:
        number = view.config.number
        for gid, source in sources.items():
            opened = source.opened
            if opened.number != number:
                raise _TryAgain(
                    f"group {gid} is at configuration {opened.number} instead of {number}"
                )
            for shard, phase, other in opened.migrating:
                raise _TryAgain(
                    f"shard {shard} of group {gid} is migrating (phase {phase}, peer group {other})"
                )

    # Reading

    async def _read_all(
        self, view: View, sources: dict[GroupId, SnapshotSource], sink: ChunkSink
    ) -> dict[GroupId, Contents]:
        self.bytes = 0
        reading = [
            asyncio.get_running_loop().create_task(self._read_group(view, sources, gid, sink))
            for gid in sources
        ]
        try:
            return dict(zip(sources, await asyncio.gather(*reading), strict=True))
        finally:
            await cancel_and_wait(*reading)

    async def _read_group(
        self, view: View, sources: dict[GroupId, SnapshotSource], gid: GroupId, sink: ChunkSink
    ) -> Contents:
        """Read one group. If its node fails, start over with another replica."""
        bad: list[Address] = []
        while True:
            source = sources[gid]
            try:
                contents = await self._stream_snapshot(source, sink)
                self._progress(
                    f"group {gid}: {contents.rows} rows up to entry {source.opened.index}, from "
                    f"{source.opened.node}"
                )
                return contents
            except (RpcError, BackupDamaged) as error:
                bad.append(source.to)
                self._progress(f"group {gid}: {source.opened.node} failed: {error}")
                if self._has_txns:  # A later snapshot could contain half of a transaction.
                    raise _TryAgain(
                        f"{source.opened.node} failed while its snapshot was being read"
                    ) from None
            seen = await self._observe(view)
            other = await self._open_snapshot(view, seen, gid, len(bad), bad)
            sources[gid] = other
            self._check_settled(view, {gid: other})

    async def _stream_snapshot(self, source: SnapshotSource, sink: ChunkSink) -> Contents:
        gid, opened = source.gid, source.opened
        reader = RowReader(gid, EntryId(Index(opened.index), Term(opened.term)))
        sink.begin(gid)
        number = 0
        while not reader.complete:
            chunk = await self._fetch_chunk(source, number)
            await self._rate.acquire(len(chunk))
            reader.add(chunk)
            sink.add(gid, chunk)
            self.bytes += len(chunk)
            number += 1
        sink.end(gid)
        return reader.contents

    async def _fetch_chunk(self, source: SnapshotSource, number: int) -> bytes:
        """Fetch a chunk, retrying once if there is no response. The node caches its last chunk."""
        body = admin.encode(NextChunk(source.opened.stream, number))
        try:
            return await self._transport.call(source.to, NEXT, body, timeout=CALL_SECONDS)
        except (Unreachable, Unknown):
            return await self._transport.call(source.to, NEXT, body, timeout=CALL_SECONDS)

    async def _close_all(self, sources: Iterable[SnapshotSource]) -> None:
        closes = []
        for source in sources:
            body = admin.encode(CloseSnapshot(source.opened.stream))
            closes.append(self._transport.call(source.to, CLOSE, body, timeout=CLOSE_SECONDS))
        await asyncio.gather(*closes, return_exceptions=True)  # Unclosed streams expire.


def snapshot_candidates(
    seen: Statuses, gid: GroupId, uuid: bytes, turn: int
) -> list[tuple[str, tuple[str, ...]]]:
    """Return the nodes that can supply a group's snapshot, best first, each with the voter list.

    Followers come before the leader, which is busier. `turn` rotates the followers so that the
    groups are not all read from one node.
    """
    voting: list[tuple[str, ReplicaStatus]] = []
    for node in sorted(seen):
        status = seen[node]
        replica = status.replica(gid) if status is not None else None
        if (
            replica is not None
            and not replica.stopped
            and uuid in (b"", replica.uuid)
            and any(voter.node == node for voter in replica.voters)
        ):
            voting.append((node, replica))
    followers = [pair for pair in voting if not pair[1].leads]
    leaders = [pair for pair in voting if pair[1].leads]
    if followers:
        at = turn % len(followers)
        followers = followers[at:] + followers[:at]
    return [
        (node, tuple(voter.node for voter in replica.voters))
        for node, replica in (*followers, *leaders)
    ]
