"""Takes a backup of a running cluster: finds states of all groups that fit together and reads them.

**The cut.** A hand-over moves a shard from one group's log to another's, and the groups' snapshots
are not of the same instant. So a backup takes only states that are all at the same configuration,
with no shard on its way. Then each shard is served by exactly the group that this configuration
names (`rows.check_cut` has the argument, and checks it on the rows). First the nodes are asked to
hold the states of all groups, which takes milliseconds. If the states do not fit together, they are
let go, and a little later others are held. Once they fit, nothing that the cluster does changes
them, so shards may move again while the states are read.

**It is not one instant over all groups.** Each shard is as it was at some moment between the start
of the backup and the cut. Everything that was acknowledged before the start is in the backup. Of
two writes to different shards during those milliseconds, it may have the later one only.

**But it has whole transactions.** One over several groups is first kept as parts, then decided,
then finished. So before the states are held each group's leader is asked to stand still: to begin
no such transaction, and to say how it stands once it has no part. Afterwards it is asked again. If
each says the same, no group had a part in between (`protocol/backup.py`, `LeaderState`). So every
transaction ended before all of the states, or began after them. Plain writes, and transactions
within one group, go on.

If a replica or its node fails, its state can no longer be read. Then another replica of the group
is asked to hold its state. That is a later one, but it must fit as well; if not, the whole cut is
made again. It is made again, too, where there may be transactions over several groups. No failure
leaves anything that could be taken for a backup (`files.py`).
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
from shardkv.diagnosis.ask_nodes import answer_of
from shardkv.errors import ShardKVError
from shardkv.protocol import admin
from shardkv.protocol.admin import BadAdmin, ReplicaStatus, Seen
from shardkv.protocol.backup import (
    CLOSE,
    NEXT,
    OPEN,
    STILL,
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
"""For so long groups begin no transactions over several groups, unless they may go on sooner."""
LEVEL_OVER_GROUPS: Final = 3
"""Groups below this level have no transactions over several groups."""
CUTS_MAX: Final = 3
"""If a cut breaks off while it is read, the wait for another one begins anew; but not after this
many cuts."""


class BackupFailed(ShardKVError):
    """Certainly no backup was made; the message says why."""


class _TryAgain(Exception):
    """The states do not fit together, or could not be read. Later ones may do."""


class ChunkSink(Protocol):
    """Takes the chunks of all groups."""

    def begin(self, gid: GroupId) -> None:
        """The group's first chunk comes next. If it had any chunks before, they are void."""
        ...

    def add(self, gid: GroupId, chunk: bytes) -> None: ...

    def end(self, gid: GroupId) -> None:
        """The group is complete."""
        ...


class SnapshotSource(NamedTuple):
    """A state that a node holds for us."""

    gid: GroupId
    to: Address  # the node's
    opened: SnapshotOpened
    nodes: tuple[str, ...]  # the nodes of the group's voters


class ConsistentCut(NamedTuple):
    """What was read."""

    number: int  # the configuration that all groups are at
    nshards: int
    sources: Mapping[GroupId, SnapshotSource]
    contents: Mapping[GroupId, Contents]
    nodes: int  # how many are registered


class BackupCreator:
    """Takes one backup.

    Args:
        rate: Bounds how many bytes are read a second, over all groups.
        progress: Called with a line of text now and then.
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
        self._told = ""
        self._whole = True  # whether there may be transactions over several groups
        self.bytes = 0  # how many were read of the present cut

    async def take(self, sink: ChunkSink, *, settle_seconds: float) -> ConsistentCut:
        """Read a consistent cut of all groups into `sink`.

        Args:
            settle_seconds: How long to wait until the states of all groups fit together, and every
                group can be read. The reading itself may take longer.

        Raises:
            BackupFailed: no such moment came, or the states could not be read.
            ShardCtrlerError: the controller did not answer.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + settle_seconds
        cuts = 0
        while True:
            reason = ""
            reads = False
            sources: dict[GroupId, SnapshotSource] = {}
            try:
                view = await self._controller.newest()
                seen = await self._observe(view)
                stood = await self._stand_still(view, seen, TRANSACTION_PAUSE_SECONDS)
                self._whole = any(one.level >= LEVEL_OVER_GROUPS for one in stood.values())
                await self._open_all(view, seen, sources)
                self._check_settled(view, sources)
                if self._whole and await self._stand_still(view, seen, 0.0) != stood:
                    raise _TryAgain("cross-group transactions were in flight")
                cuts, reads = cuts + 1, True
                contents = await self._read_all(view, sources, sink)
                check_cut(contents)
                number = view.config.number
                return ConsistentCut(
                    number,
                    len(view.config.shards),
                    sources,
                    contents,
                    len(view.directory.nodes),
                )
            except _TryAgain as again:
                reason = str(again)
                if reads and cuts < CUTS_MAX:  # it may have read for hours, so the wait begins anew
                    deadline = loop.time() + settle_seconds
            finally:
                await self._close_all(sources.values())
            if loop.time() >= deadline:
                raise BackupFailed(
                    f"no consistent cut within {settle_seconds:g} s: {reason}. Nothing was "
                    "written; retry later, or use a longer --wait"
                )
            if reason != self._told:
                self._told = reason
                self._progress(f"waiting: {reason}")
            await asyncio.sleep(PAUSE_SECONDS)

    # The cut

    async def _stand_still(
        self, view: View, seen: Seen, seconds: float
    ) -> dict[GroupId, LeaderState]:
        """How the leader of each group stands. (0 seconds: they may go on.)"""
        asked = [self._stand(seen, gid, seconds) for gid in view.config.groups]
        return dict(zip(view.config.groups, await asyncio.gather(*asked), strict=True))

    async def _stand(self, seen: Seen, gid: GroupId, seconds: float) -> LeaderState:
        for node, status in seen.items():
            replica = None if status is None else status.replica(gid)
            if replica is None or not replica.leads:
                continue
            question = PauseTransactions(gid, int(seconds * 1000))
            to = Address(self._addresses[node])
            try:
                stood = await answer_of(
                    self._transport, to, STILL, LeaderState, question, seconds=CALL_SECONDS
                )
            except Refused as refusal:
                if refusal.code == "UNIMPLEMENTED":  # an older node leads it: there is nothing
                    return LeaderState(0, 0, 0, 0, 0, ())
                raise _TryAgain(f"group {gid}: {refusal.message}") from None
            except (RpcError, BadAdmin) as error:
                raise _TryAgain(f"group {gid}: {node}: {error}") from None
            if stood.waiting:
                shard, home = stood.waiting[0]
                raise _TryAgain(
                    f"shard {shard} of group {gid} is waiting for shard {home} to resolve a "
                    "transaction"
                )
            if stood.unsettled:
                raise _TryAgain(f"{stood.unsettled} shards of group {gid} are migrating")
            return stood
        raise _TryAgain(f"group {gid} has no leader")

    async def _open_all(
        self, view: View, seen: Seen, sources: dict[GroupId, SnapshotSource]
    ) -> None:
        for turn, gid in enumerate((CONTROLLER, *view.config.groups)):
            sources[gid] = await self._open(view, seen, gid, turn)

    async def _observe(self, view: View) -> Seen:
        addresses = {
            str(node): found.client for node, found in view.directory.nodes.items() if found.client
        }
        for gid in view.config.groups:
            for member in view.directory.members(gid):
                addresses.setdefault(str(member.node), member.address)
        self._addresses = addresses
        return await Operator(self._transport, addresses).observe()

    async def _open(
        self, view: View, seen: Seen, gid: GroupId, turn: int, bad: Sequence[Address] = ()
    ) -> SnapshotSource:
        """Have a node hold its replica's state of a group: a follower, if one can do it."""
        uuid = b"" if gid == CONTROLLER else view.config.groups[gid].uuid
        found = candidates(seen, gid, uuid, turn)
        last = "no replica responded"
        for node, nodes in found:
            to = Address(self._addresses[node])
            if to in bad:
                continue
            try:
                opened = await answer_of(
                    self._transport,
                    to,
                    OPEN,
                    SnapshotOpened,
                    OpenSnapshot(gid, uuid),
                    seconds=CALL_SECONDS,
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
            for shard, phase, other in opened.unsettled:
                raise _TryAgain(
                    f"shard {shard} of group {gid} is migrating (phase {phase}, peer group {other})"
                )

    # Reading out

    async def _read_all(
        self, view: View, sources: dict[GroupId, SnapshotSource], sink: ChunkSink
    ) -> dict[GroupId, Contents]:
        self.bytes = 0
        reading = [
            asyncio.get_running_loop().create_task(self._read(view, sources, gid, sink))
            for gid in sources
        ]
        try:
            return dict(zip(sources, await asyncio.gather(*reading), strict=True))
        finally:
            await cancel_and_wait(*reading)

    async def _read(
        self, view: View, sources: dict[GroupId, SnapshotSource], gid: GroupId, sink: ChunkSink
    ) -> Contents:
        """Read one group. If its node fails, go on with another replica, from the beginning."""
        bad: list[Address] = []
        while True:
            source = sources[gid]
            try:
                contents = await self._stream(source, sink)
                self._progress(
                    f"group {gid}: {contents.rows} rows up to entry {source.opened.index}, from "
                    f"{source.opened.node}"
                )
                return contents
            except (RpcError, BackupDamaged) as error:
                bad.append(source.to)
                self._progress(f"group {gid}: {source.opened.node} failed: {error}")
                if self._whole:  # a later state may have the other half of a transaction
                    raise _TryAgain(
                        f"{source.opened.node} failed while its snapshot was being read"
                    ) from None
            seen = await self._observe(view)
            other = await self._open(view, seen, gid, len(bad), bad)
            sources[gid] = other
            self._check_settled(view, {gid: other})

    async def _stream(self, source: SnapshotSource, sink: ChunkSink) -> Contents:
        gid, opened = source.gid, source.opened
        reader = RowReader(gid, EntryId(Index(opened.index), Term(opened.term)))
        sink.begin(gid)
        number = 0
        while not reader.complete:
            chunk = await self._chunk(source, number)
            await self._rate.take(len(chunk))
            reader.add(chunk)
            sink.add(gid, chunk)
            self.bytes += len(chunk)
            number += 1
        sink.end(gid)
        return reader.contents

    async def _chunk(self, source: SnapshotSource, number: int) -> bytes:
        """Ask for a chunk, and once more if no answer comes: the node still has the last one."""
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
        await asyncio.gather(*closes, return_exceptions=True)  # what is not closed expires


def candidates(
    seen: Seen, gid: GroupId, uuid: bytes, turn: int
) -> list[tuple[str, tuple[str, ...]]]:
    """The nodes whose replica of a group may be read, the best first, each with the nodes of all
    voters.

    Followers come before the leader, which has enough to do. `turn` decides which of them is first,
    so that not all groups are read from one node.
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
