"""The node side of a replica comparison: hash the local state at a given log index.

All replicas must hash the same state. A committed index identifies one entry forever, and every
replica applies the log in order, so the state after a given entry is identical on all correct
replicas. States from different indexes cannot be compared, and with ongoing writes, replicas never
happen to rest at the same index. Each replica is therefore first told to wait, and the leader then
appends a *marker*, an entry without a command (`rsm.NO_COMMANDS`). Each replica pins a database
snapshot in the same step that applies the marker (`Replica.capture_after`), and reads it later,
unaffected by further writes.

An alternative would be to choose an index slightly ahead of the leader. However, an idle group
never reaches that index, and under load a slow RPC arrives too late. A marker is available
immediately and costs one small entry. It carries no ID, so if two comparisons of one group overlap,
a replica may pin its state at the other one's marker. The reply includes the index, and the caller
compares only equal indexes and otherwise retries (`comparison.py`).

Pinning a snapshot copies nothing, but the database must retain old rows until it has been read.
Reading proceeds in slices of about 2 ms, and keeps one row in memory. The pauses between them
enforce the requested rate and the node's budget for scans (`move_budget.py`). A node holds at most
`JOBS_MAX` snapshots, each only while the caller keeps polling its progress.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from random import Random
from typing import Final

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.disk.state_snapshots import Capture
from raft.errors import Overloaded, SnapshotRevoked
from raft.host.background import start_background_task
from raft.host.host import Host
from raft.host.replica import Replica
from raft.host.rsm import NO_COMMANDS
from raft.types import GroupId
from shardkv.cluster.verify.replica_eviction import can_still_commit
from shardkv.group.server.transfer_throttle import TransferThrottle
from shardkv.group.statemachine.digests import DirectoryMismatch, IndexMismatch, digests
from shardkv.protocol.admin import Empty, rpc_handler
from shardkv.protocol.verify import (
    CONDEMN,
    DIGEST,
    DONE,
    MARK,
    READING,
    WAITING,
    AppendMarker,
    DamagedIndex,
    DigestQuery,
    DiscardReplica,
    MarkerPosition,
    ShardDigest,
    VerifyProgress,
)

log = logging.getLogger("shardkv.verify_service")

JOBS_MAX: Final = 16
"""The maximum number of comparisons on a node, whether waiting, reading or finished."""
IDLE_SECONDS: Final = 30.0
"""How long a comparison is kept without being polled."""
DROP_SECONDS: Final = 10.0
"""How long a divergent replica stays stopped before its data is deleted.

If the others cannot commit without it (`replica_eviction.py`), the check repeats at this interval.
"""
DIVERGED_REASON: Final = "its state differs from that of the other replicas"
"""The prefix of the stop reason of a divergent replica."""


class _DigestJob:
    """One comparison on one replica: waiting for the marker, reading, or finished."""

    def __init__(
        self,
        replica: Replica,
        request: DigestQuery,
        throttle: TransferThrottle,
        rebuild_directory: Callable[[GroupId], None],
    ) -> None:
        self._rebuild_directory = rebuild_directory
        self.has_damaged_directory = False
        self.replica = replica
        self.throttle = throttle
        self.wanted = frozenset(request.shards)
        self.rate = max(1, request.bytes_per_second)
        self.state = WAITING
        self.failure = ""  # why the snapshot could not be read to its end
        self.capture: Capture | None = None
        self.index = self.term = self.bytes_read = 0
        self.digests: dict[int, bytes] = {}
        self.damaged: dict[bytes, DamagedIndex] = {}  # by `Index.head`
        self.task: asyncio.Task[None] | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.cancel_capture = replica.capture_after(NO_COMMANDS, self._on_captured)

    def _on_captured(self, capture: Capture) -> None:
        self.capture, self.state = capture, READING
        self.index, self.term = capture.meta.last
        self.task = start_background_task(self._read(capture), "a replica's state was not hashed")

    async def _read(self, capture: Capture) -> None:
        clock = self.throttle.clock
        try:
            started = clock()
            slices = digests(capture.reader, self.replica.gid, self.wanted, checks_indexes=True)
            with closing(slices):
                for found in slices:
                    if isinstance(found, ShardDigest):
                        self.digests[found.shard] = found.digest
                        continue
                    if isinstance(found, IndexMismatch):
                        self._add_mismatch(found)
                        continue
                    if isinstance(found, DirectoryMismatch):
                        self._repair_directory()
                        continue
                    self.bytes_read += found
                    await self.throttle.pause_scan(clock() - started)
                    # This yields to the event loop even if no time is left to wait.
                    await asyncio.sleep(started + found / self.rate - clock())
                    started = clock()
            self.state = DONE
        except SnapshotRevoked as error:
            self.failure = str(error)
        finally:
            self.release_snapshot()

    def _add_mismatch(self, mismatch: IndexMismatch) -> None:
        shard, index = mismatch
        earlier = self.damaged[index.head].shards if index.head in self.damaged else ()
        self.damaged[index.head] = DamagedIndex(
            index.prefix, index.fields, int(index.is_unique), (*earlier, shard), index.folded
        )

    def _repair_directory(self) -> None:
        log.error("group %d: the key directory is damaged; rebuilding it", self.replica.gid)
        self.has_damaged_directory = True
        self._rebuild_directory(self.replica.gid)

    def release_snapshot(self) -> None:
        """Release the database snapshot."""
        if self.capture is not None:
            self.capture.close()
            self.capture = None

    def cancel(self) -> None:
        """Cancel the job."""
        self.cancel_capture()
        if self.timer is not None:
            self.timer.cancel()
        if self.task is not None:
            self.task.cancel()  # The task releases its snapshot.


class VerifyService:
    """The handler of a node's `verify.*` RPCs.

    Args:
        retire: Stops the local replica of a group and durably deletes it.
        rebuild_directory: Makes the local replica of a group build its key directory again.
        rng: The source of tickets, which are random so that they do not repeat after a restart.
    """

    def __init__(
        self,
        host: Host,
        throttle: TransferThrottle,
        retire: Callable[[GroupId], Awaitable[None]],
        rebuild_directory: Callable[[GroupId], None],
        rng: Random,
    ) -> None:
        self._host = host
        self._throttle = throttle
        self._retire = retire
        self._rebuild_directory = rebuild_directory
        self._rng = rng
        self._jobs: dict[int, _DigestJob] = {}
        self._dropping: dict[GroupId, asyncio.Task[None]] = {}
        self._transport: Transport | None = None

    def serve(self, transport: Transport) -> None:
        """Register the RPC handlers, and use the transport to query other nodes."""
        self._transport = transport
        transport.serve(DIGEST, rpc_handler(DigestQuery, self.digest))
        transport.serve(MARK, rpc_handler(AppendMarker, self.mark))
        transport.serve(CONDEMN, rpc_handler(DiscardReplica, self.condemn))

    async def close(self) -> None:
        """Cancel all jobs and release their snapshots."""
        tasks = [job.task for job in self._jobs.values() if job.task is not None]
        for ticket in list(self._jobs):
            self._remove_job(ticket)
        for dropping in self._dropping.values():
            dropping.cancel()
        await asyncio.gather(*tasks, *self._dropping.values(), return_exceptions=True)

    async def digest(self, request: DigestQuery) -> VerifyProgress:
        """Return the progress of a comparison, first starting one if the request has no ticket."""
        ticket = request.ticket or self._begin(request)
        job = self._get_job(ticket)
        if job.failure:
            raise Refused("ABORTED", job.failure)
        if job.state == WAITING:
            _check_running(job.replica)
        if job.timer is not None:
            job.timer.cancel()
        job.timer = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._remove_job, ticket)
        shards = tuple(ShardDigest(*one) for one in sorted(job.digests.items()))
        findings = shards, tuple(job.damaged.values()), ticket, int(job.has_damaged_directory)
        return VerifyProgress(job.state, job.index, job.term, job.bytes_read, *findings)

    def _begin(self, request: DigestQuery) -> int:
        """Start a job that waits for the group's next marker, and return its ticket."""
        replica = self._replica(request.gid, request.uuid)
        if len(self._jobs) >= JOBS_MAX:
            raise Refused(
                "RESOURCE_EXHAUSTED",
                f"this node has reached its limit of {JOBS_MAX} concurrent comparisons",
            )
        ticket = self._rng.getrandbits(62) + 1
        self._jobs[ticket] = _DigestJob(replica, request, self._throttle, self._rebuild_directory)
        return ticket

    async def mark(self, request: AppendMarker) -> MarkerPosition:
        """Append a marker to the log of a group that this node leads."""
        replica = self._replica(request.gid, request.uuid)
        try:
            entry_id = replica.propose(NO_COMMANDS)
        except Overloaded as error:
            raise Refused("RESOURCE_EXHAUSTED", str(error)) from None
        if entry_id is None:
            raise Refused("ABORTED", "this node is not the group's leader; retry")
        return MarkerPosition(entry_id.index, entry_id.term)

    async def condemn(self, request: DiscardReplica) -> Empty:
        """Stop a divergent replica, so that it cannot lead, serve reads or send snapshots.

        The node trusts the caller that the other replicas agree, but checks against its own digest
        that this replica differs. A request meant for another replica or an earlier state therefore
        has no effect.
        """
        job = self._get_job(request.ticket)
        if job.state != DONE or job.digests.get(request.shard, b"") == request.digest:
            raise Refused(
                "FAILED_PRECONDITION", "this replica is not known to differ from the others"
            )
        replica = job.replica
        gid = replica.gid
        what = "the whole state" if gid == 0 else f"shard {request.shard}"
        others = ", ".join(request.others)
        reason = f"{DIVERGED_REASON}: {others} agree on {what} at entry {job.index}"
        if replica.stop_reason is None:
            log.error("group %d: stopping replica %d: %s", gid, replica.id, reason)
            replica.stop(reason)
        if gid not in self._dropping:
            addresses = dict(zip(request.others, request.addresses, strict=False))
            work = start_background_task(
                self._drop(replica, addresses), "a diverged replica was not deleted"
            )
            self._dropping[gid] = work
            work.add_done_callback(lambda _: self._dropping.pop(gid, None))
        return Empty()

    async def _drop(self, replica: Replica, addresses: Mapping[str, str]) -> None:
        """Delete the data of a permanently stopped replica once the group can commit without it.

        The group treats it as a voter that lost its disk, and self-healing replaces it.

        Args:
            addresses: The client address of each other member, by node name.
        """
        assert self._transport is not None, "serve() must be called first"
        gid, uuid = replica.gid, replica.record.uuid
        while self._host.replicas.get(gid) is replica:
            await asyncio.sleep(DROP_SECONDS)
            if not await can_still_commit(self._transport, addresses, gid, uuid):
                log.info(
                    "group %d: keeping the data of replica %d until the other voters can "
                    "commit without it",
                    gid,
                    replica.id,
                )
            elif self._host.replicas.get(gid) is replica:
                log.warning(
                    "group %d: deleting the data of diverged replica %d; it will be rebuilt "
                    "from the other replicas", gid, replica.id,
                )  # fmt: skip
                await self._retire(gid)

    def _replica(self, gid: int, uuid: bytes) -> Replica:
        replica = self._host.replicas.get(GroupId(gid))
        if replica is None or replica.record.uuid != uuid:
            raise Refused("NOT_FOUND", f"this node has no replica of group {gid} with that UUID")
        _check_running(replica)
        return replica

    def _get_job(self, ticket: int) -> _DigestJob:
        job = self._jobs.get(ticket)
        if job is None:
            raise Refused("NOT_FOUND", "unknown comparison: it expired, or the node restarted")
        return job

    def _remove_job(self, ticket: int) -> None:
        job = self._jobs.pop(ticket, None)
        if job is not None:
            job.cancel()


def _check_running(replica: Replica) -> None:
    if replica.stop_reason is not None:
        raise Refused("FAILED_PRECONDITION", f"the replica has stopped: {replica.stop_reason}")
