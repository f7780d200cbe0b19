"""The source's side of a copy that is under way: who may freeze the shard, and when writers wait.

The destination asks for the freeze when it has come to the change rows. The source's leader grants
it when less than `FREEZE_BYTES` are left, so that what happens while nobody serves takes a fixed
time, however large the shard is. Where the rest does not shrink it slows the shard's writers: each
has to pay for the bytes it writes, at a rate that halves, and waits at the door for it, never in
the state machine. After `ROUNDS_IN_VAIN_MAX` rounds that did not help it freezes what is there, so
that the copy ends (L4).

All of this is memory of one leader. A new one begins anew: that costs rounds, and nothing else.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable

from raft.errors import RaftError
from raft.host.replica import Replica
from raft.host.rsm import ReplicatedStateMachine
from raft.ports import SizeEstimator
from shardctrler.types import ShardId
from shardkv.limits import (
    CHANGE_ROWS_MAX,
    CHUNK_BYTES_MAX,
    FREEZE_BYTES,
    HOLD_SECONDS,
    ROUNDS_IN_VAIN_MAX,
    ROUNDS_UNTIL_SLOWER,
    SLOWED_BYTES_PER_SECOND,
    WRITE_OVERHEAD_BYTES,
)
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Freeze, counter_at
from shardkv.protocol.migration import PullReply, PullRequest
from shardkv.server.config_feed import ConfigFeed
from shardkv.statemachine.phases import Phase
from shardkv.statemachine.store_machine import StoreMachine
from shardkv.types import Answer, Code, CopyId

log = logging.getLogger("shardkv.giving")


class TransferProgress:
    """How one copy gets on.

    It does while at most half as many change rows are written as are copied meanwhile: then what is
    left, however much that is, takes at most twice as long as if nobody wrote. Every other round
    was in vain. So a large shard takes many rounds and no harm, and still the copy ends (L4): the
    rounds that get on are bounded by the change rows, the others by `ROUNDS_IN_VAIN_MAX` for each
    time that what is left has halved: some rounds of a large copy are slow on any disk.

    `level` counts how often the writers were slowed down: each time to half of what they had.
    """

    def __init__(self) -> None:
        self.level = 0
        self._last: tuple[int, int] | None = None
        self._in_vain = 0  # in a row
        self._in_vain_ever = 0  # since what is left had halved
        self._least = 0  # that was left then
        self._paid_until = 0.0  # loop seconds

    def round(self, counter: int, total: int) -> None:
        """The destination comes for the change row at `counter`, and there are `total`."""
        last, self._last = self._last, (counter, total)
        left = total - counter
        if last is None or 2 * left <= self._least:
            self._least, self._in_vain_ever = left, 0
        if last is None or 2 * (total - last[1]) <= counter - last[0] > 0:
            self._in_vain = 0
            return
        self._in_vain += 1
        self._in_vain_ever += 1
        if self._in_vain >= ROUNDS_UNTIL_SLOWER:
            self._in_vain = 0
            self.level += 1

    @property
    def is_vain(self) -> bool:
        """Nothing helps: freeze what there is."""
        return self._in_vain_ever >= ROUNDS_IN_VAIN_MAX

    def pay(self, size: int, restarts: int, now: float) -> float:
        """How long a write of `size` bytes has to wait, at most `HOLD_SECONDS`."""
        level = self.level + restarts
        if not level:
            return 0.0
        rate = SLOWED_BYTES_PER_SECOND / 2 ** (level - 1)
        self._paid_until = max(self._paid_until, now) + size / rate
        return min(self._paid_until - now, HOLD_SECONDS)


class TransferSource:
    """Gives out the shards that leave one group, from this replica.

    Args:
        feed: Tells of new configurations, and where the group's members are.
        due: Called when there is something to do for who leads: a shard was frozen, or has too many
            change rows.
    """

    def __init__(
        self,
        replica: Replica,
        rsm: ReplicatedStateMachine,
        machine: StoreMachine,
        feed: ConfigFeed,
        due: Callable[[], None],
    ) -> None:
        self.slowed = 0
        """Frames of clients that had to wait because a copy did not get on."""
        self._replica = replica
        self.rsm = rsm
        self.machine = machine
        self._feed = feed
        self._due = due
        self._paces: dict[tuple[ShardId, CopyId], TransferProgress] = {}
        self._loop = asyncio.get_running_loop()

    async def pull(self, request: PullRequest) -> PullReply:
        """The next chunk of a copy, from applied state; or why there is none yet."""
        machine = self.machine
        if request.shard >= machine.nshards:
            return PullReply(code=Code.BAD_COMMAND)
        if request.number > machine.number:
            self._feed.look()  # this group has to give the shard away first
        if request.freeze and self.rsm.leads:
            await self._freeze(request)
        if self.rsm.stopped_because is not None:
            # Perhaps in the middle of the entry that froze the shard: then it counts as frozen
            # here, and rows that belong to it were never stored.
            return PullReply(code=Code.BAD_COMMAND)
        rows = self._replica.store.reader
        pulled = machine.pull(rows, request)
        if machine.changes(request.shard) > CHANGE_ROWS_MAX:
            self._due()
        member = self._replica.leader
        leader = "" if member is None else self._feed.address(machine.gid, member.node)
        if isinstance(pulled, Answer):
            return PullReply(code=pulled.code, leader=leader)
        chunk, end, left = pulled
        size = rows.size(*machine.extent(request.shard)) if isinstance(rows, SizeEstimator) else 0
        return PullReply(chunk, end=end, changes_left=left, shard_bytes=size, leader=leader)

    async def _freeze(self, request: PullRequest) -> None:
        """Freeze the shard if little is left of its copy, or if nothing else helps."""
        machine, shard, copy_id = self.machine, request.shard, request.copy_id
        record = machine.record(shard)
        counter = counter_at(request.cursor)
        wanted = (Phase.MOVING, request.number, copy_id)
        if counter is None or (record.phase, record.number, record.copy_id) != wanted:
            return
        pace = self._pace(shard, copy_id)
        pace.round(counter, machine.changes(shard))
        # Where the rest does not shrink below the bound, one that fits in one chunk will do: the
        # freeze then takes one call and one commit all the same, and waiting only slows writers.
        enough = CHUNK_BYTES_MAX if pace.level else FREEZE_BYTES
        # To know its size is to read it. It is read again for the answer: it may change until then.
        asked = request._replace(bytes_max=enough)
        left = machine.changes_left(self._replica.store.reader, asked)
        if isinstance(left, Answer) or (left and not pace.is_vain):
            return
        try:
            await self.rsm.submit(encode(Freeze(shard, request.number, copy_id)))
        except RaftError as error:  # whoever leads is asked again
            log.debug("group %d: failed to freeze shard %d: %s", machine.gid, shard, error)
        self._due()

    def _pace(self, shard: ShardId, copy_id: CopyId) -> TransferProgress:
        pace = self._paces.get((shard, copy_id))
        if pace is None:
            for other in [key for key in self._paces if key[0] == shard]:
                del self._paces[other]
            pace = self._paces[shard, copy_id] = TransferProgress()
        return pace

    async def slow_down(self, writes: Iterable[tuple[ShardId, int]]) -> None:
        """Hold back writes to shards whose copies do not get on; the argument is `delay`'s."""
        delay = self.delay(writes)
        if delay:
            self.slowed += 1
            await asyncio.sleep(delay)

    def delay(self, writes: Iterable[tuple[ShardId, int]]) -> float:
        """How long writes have to wait because their shards' copies do not get on, in seconds.

        Args:
            writes: Of each one the shard, and its bytes.
        """
        longest, now = 0.0, self._loop.time()
        for shard, size in writes:
            record = self.machine.record(shard)
            if record.phase is Phase.MOVING:
                pace = self._pace(shard, record.copy_id)
                cost = size + WRITE_OVERHEAD_BYTES
                longest = max(longest, pace.pay(cost, record.restarts, now))
        return longest
