"""A node's part when replicas are compared: it hashes the state of its own at a place in the log.

Why all replicas hash the same state. An index names one entry for ever, and each replica applies
the log in order. So the state after a given entry is one, whoever holds it, if nothing went wrong;
to compare states of two moments would say nothing. Writes go on meanwhile, and no two replicas ever
rest at one index by chance. Therefore a replica is first told to wait, and then its leader puts a
*mark* into the log, an entry without a command (`rsm.NO_COMMANDS`). Each replica holds its
state in the very step that applied the mark (`Replica.capture_after`), and reads it out later, from
a snapshot of the database that nobody's writes change.

Another way would be to name an index a little ahead of the leader. But a quiet group never gets
there, and under load a slow call comes too late. A mark is there as soon as it is asked for, and
costs one small entry. It has no number of its own: where two comparisons of one group meet, a
replica may hold its state at the other one's mark. The answer says at which index it was, and
whoever compares looks only at equal ones, and asks again (`comparison.py`).

What it costs: to hold a state copies nothing, but the database must keep old rows until it is read.
Reading goes in slices of a millisecond, with pauses that keep to the rate that was asked for, and
keeps one row in memory. So a node holds `READINGS_MAX` states at most, each only as long as
somebody asks how far it is.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from random import Random
from typing import Final

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.errors import Overloaded
from raft.host.background import start_background_task
from raft.host.host import Host
from raft.host.replica import Replica
from raft.host.rsm import NO_COMMANDS
from raft.ports import Capture
from raft.types import GroupId
from shardkv.protocol.admin import rpc_handler
from shardkv.protocol.verify import (
    ASK,
    BEGIN,
    CONDEMN,
    DONE,
    MARK,
    READING,
    WAITING,
    Ask,
    Begin,
    Begun,
    Condemn,
    Condemned,
    Mark,
    Marked,
    ShardDigest,
    VerifyProgress,
)
from shardkv.verify.digests import Digest, digests
from shardkv.verify.replica_eviction import can_still_commit

log = logging.getLogger("shardkv.verify_service")

READINGS_MAX: Final = 16
"""How many states a node holds at a time, waits for and remembers the digests of."""
IDLE_SECONDS: Final = 30.0
"""A state that nobody has asked about for so long is let go."""
SLICE_PAUSE_SECONDS: Final = 0.004
"""The least pause between two slices: whatever is asked for, clients get most of the node."""
DROP_SECONDS: Final = 10.0
"""How long a condemned replica is silent before its data goes, if the others go on without it
(`replica_eviction.py`). If they do not, they are asked again after so long."""
DIFFERS: Final = "its state differs from that of the other replicas"
"""How the reason begins why a condemned replica stopped."""


class _DigestJob:
    """A replica's state that is waited for, read or known."""

    def __init__(self, replica: Replica, question: Begin) -> None:
        self.replica = replica
        self.wanted = frozenset(question.shards)
        self.rate = max(1, question.bytes_per_second)
        self.state = WAITING
        self.capture: Capture | None = None
        self.index = self.term = self.bytes_read = 0
        self.digests: dict[int, bytes] = {}
        self.task: asyncio.Task[None] | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.end_waiting = replica.capture_after(NO_COMMANDS, self._captured)

    def _captured(self, capture: Capture) -> None:
        self.capture, self.state = capture, READING
        self.index, self.term = capture.meta.last
        self.task = start_background_task(self._read(capture), "a replica's state was not hashed")

    async def _read(self, capture: Capture) -> None:
        try:
            with closing(digests(capture.reader, self.replica.gid, self.wanted)) as slices:
                for found in slices:
                    if isinstance(found, Digest):
                        self.digests[found.shard] = found.digest
                        continue
                    self.bytes_read += found
                    await asyncio.sleep(max(found / self.rate, SLICE_PAUSE_SECONDS))
            self.state = DONE
        finally:
            self.let_go()

    def let_go(self) -> None:
        """Keep no snapshot of the database."""
        if self.capture is not None:
            self.capture.close()
            self.capture = None

    def end(self) -> None:
        """Nobody wants to know any more."""
        self.end_waiting()
        if self.timer is not None:
            self.timer.cancel()
        if self.task is not None:
            self.task.cancel()  # it lets go of its state


class VerifyService:
    """Serves the `verify.*` calls of one node.

    Args:
        retire: Stops a group's replica here and deletes it, durably.
        rng: Draws tickets, so that none of an earlier process comes again.
    """

    def __init__(
        self, host: Host, retire: Callable[[GroupId], Awaitable[None]], rng: Random
    ) -> None:
        self._host = host
        self._retire = retire
        self._rng = rng
        self._readings: dict[int, _DigestJob] = {}
        self._dropping: dict[GroupId, asyncio.Task[None]] = {}
        self._transport: Transport | None = None

    def serve(self, transport: Transport) -> None:
        """Answer on a transport, and ask others by it."""
        self._transport = transport
        transport.serve(BEGIN, rpc_handler(Begin, self.begin))
        transport.serve(MARK, rpc_handler(Mark, self.mark))
        transport.serve(ASK, rpc_handler(Ask, self.ask))
        transport.serve(CONDEMN, rpc_handler(Condemn, self.condemn))

    async def close(self) -> None:
        """Let every state go."""
        tasks = [reading.task for reading in self._readings.values() if reading.task is not None]
        for ticket in list(self._readings):
            self._let_go(ticket)
        for dropping in self._dropping.values():
            dropping.cancel()
        await asyncio.gather(*tasks, *self._dropping.values(), return_exceptions=True)

    async def begin(self, question: Begin) -> Begun:
        """Wait for the next mark of a group here."""
        replica = self._replica(question.gid, question.uuid)
        if len(self._readings) >= READINGS_MAX:
            raise Refused(
                "RESOURCE_EXHAUSTED",
                f"this node has reached its limit of {READINGS_MAX} concurrent comparisons",
            )
        ticket = self._rng.getrandbits(62)
        self._readings[ticket] = _DigestJob(replica, question)
        self._remember(ticket)
        return Begun(ticket, replica.id)

    async def mark(self, question: Mark) -> Marked:
        """Put a mark into a group that is led here."""
        replica = self._replica(question.gid, question.uuid)
        try:
            placed = replica.propose(NO_COMMANDS)
        except Overloaded as error:
            raise Refused("RESOURCE_EXHAUSTED", str(error)) from None
        if placed is None:
            raise Refused("ABORTED", "this node is not the group's leader; retry")
        return Marked(placed.index, placed.term)

    async def ask(self, question: Ask) -> VerifyProgress:
        """How far a comparison is."""
        reading = self._reading(question.ticket)
        if reading.replica.stopped_because is not None and reading.state == WAITING:
            raise Refused(
                "FAILED_PRECONDITION", f"the replica has stopped: {reading.replica.stopped_because}"
            )
        self._remember(question.ticket)
        done = reading.state == DONE
        return VerifyProgress(
            reading.state,
            reading.index,
            reading.term,
            reading.bytes_read,
            tuple(ShardDigest(*one) for one in sorted(reading.digests.items())) if done else (),
        )

    async def condemn(self, question: Condemn) -> Condemned:
        """Stop a replica whose state is wrong: it must not lead, answer reads or fill others.

        That the others agree is the caller's word. That this one differs is checked here, by what
        it has hashed itself; so a call that was meant for another, or for an earlier state, does
        nothing.
        """
        reading = self._reading(question.ticket)
        if reading.state != DONE or reading.digests.get(question.shard, b"") == question.digest:
            raise Refused(
                "FAILED_PRECONDITION", "this replica is not known to differ from the others"
            )
        replica = reading.replica
        gid = replica.gid
        what = "the whole state" if gid == 0 else f"shard {question.shard}"
        reason = f"{DIFFERS}: {', '.join(question.others)} agree on {what} at entry {reading.index}"
        if replica.stopped_because is None:
            log.error("group %d: stopping replica %d: %s", gid, replica.id, reason)
            replica.stop(reason)
        if gid not in self._dropping:
            places = dict(zip(question.others, question.places, strict=False))
            work = start_background_task(
                self._drop(replica, places), "a diverged replica was not deleted"
            )
            self._dropping[gid] = work
            work.add_done_callback(lambda _: self._dropping.pop(gid, None))
        return Condemned()

    async def _drop(self, replica: Replica, places: Mapping[str, str]) -> None:
        """Delete the data of a replica that has stopped for good. To its group it is as a voter
        whose disk was lost, and healing puts a new one in its place.

        Args:
            places: Where the others of the group take clients' calls, by node.
        """
        assert self._transport is not None, "serve() must be called first"
        gid, uuid = replica.gid, replica.record.uuid
        while self._host.replicas.get(gid) is replica:
            await asyncio.sleep(DROP_SECONDS)
            if not await can_still_commit(self._transport, places, gid, uuid):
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
        _check_runs(replica)
        return replica

    def _reading(self, ticket: int) -> _DigestJob:
        reading = self._readings.get(ticket)
        if reading is None:
            raise Refused("NOT_FOUND", "unknown comparison: it expired, or the node restarted")
        return reading

    def _remember(self, ticket: int) -> None:
        """For `IDLE_SECONDS` from now on."""
        reading = self._readings[ticket]
        if reading.timer is not None:
            reading.timer.cancel()
        loop = asyncio.get_running_loop()
        reading.timer = loop.call_later(IDLE_SECONDS, self._let_go, ticket)

    def _let_go(self, ticket: int) -> None:
        reading = self._readings.pop(ticket, None)
        if reading is not None:
            reading.end()


def _check_runs(replica: Replica) -> None:
    if replica.stopped_because is not None:
        raise Refused("FAILED_PRECONDITION", f"the replica has stopped: {replica.stopped_because}")
