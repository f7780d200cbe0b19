"""Several rows as they are at one instant, in the cheapest way that will do.

**One group has all the keys**: a leader reads all of a frame at once, after one barrier. So nothing
has to be locked or logged.

**Several groups have them**, or their values do not fit into one reply: they are read, and then one
transaction checks that all of them are still so.

**They change all the time**, so that this is never true: they are locked first, for a few
milliseconds (`LockedSnapshot`, which is pure). Every shard but the home prepares a part that only
checks whether its keys are there, whatever their values are. While it holds them nobody can change
them, and everybody can read them. Then all rows are read, and the `Commit` checks the few of the
home by their versions. So at that instant all is as it was read.

If a key of the home is written faster than it can be read and checked, that check is never true.
Then another transaction holds the home's keys still meanwhile (`HomeShardLock`). Another shard is
its home, which is never asked to commit it. The snapshot does not rely on it: should somebody
settle it early, a check is false, and the snapshot begins anew.

No other coordinator waits while it holds locks: these do, for shards whose keys others are about to
write. Nobody waits for them in turn. Whoever meets one of their locks with a lock in hand lets go
of everything; and their own locks do not exclude each other.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from labrpc.errors import RpcError
from labrpc.transport import Address
from shardctrler.types import NO_GROUP, ShardId
from shardkv.client.engine.group_calls import Network
from shardkv.client.engine.operations import LOCKED_SECONDS_MAX, LOCKED_SECONDS_MIN, Operations
from shardkv.client.txn.coordinator import (
    FINISH_SECONDS,
    PREPARE_SECONDS,
    AllocatedId,
    Await,
    Coordinator,
    FinishAll,
    Pause,
    PrepareAll,
    Release,
    RunInBackground,
    Step,
)
from shardkv.client.txn.optimistic import RetryPolicy
from shardkv.client.txn.transaction import ShardPart, Tally, split_by_shard
from shardkv.errors import CheckFailed, InvalidArgument, OutcomeUnknown, SessionError, ShardKVError
from shardkv.file_errors import IsAFile
from shardkv.limits import SNAPSHOT_BYTES_MAX
from shardkv.protocol.commands import Check, CheckKind, Part, TransactionId
from shardkv.protocol.files import is_head
from shardkv.protocol.kv import (
    KV,
    BadFrame,
    FailureReason,
    Get,
    Status,
    decode_reply,
    encode_frame,
)
from shardkv.routing import Routing
from shardkv.transactions import Done, Version
from shardkv.types import LOCKED, Answer, Code, Row

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk
    from shardkv.client.txn.transactions import Transactions

CALL_SECONDS: Final = 1.0


READS_AT_ONCE: Final = 32
LOST_MAX: Final = 2
"""After so many snapshots in vain, since rows had changed, the next one locks them first."""
_IN_VAIN: Final = (CheckFailed, OutcomeUnknown, SessionError)
"""A snapshot writes nothing: whether its checks were made matters to nobody."""


async def snapshot(
    clerk: "Clerk",
    operations: Operations,
    transactions: "Transactions",
    keys: Sequence[bytes],
    timeout: float | None,
) -> Sequence[Row]:
    """See `Clerk.snapshot`. The first three are one clerk, and two of its engines."""
    trials, lost = clerk.trials(timeout), 0
    network, routing = operations.network, await operations.routing(trials.left)
    loop = asyncio.get_running_loop()
    while True:
        together = await read_together(network, routing, keys, loop.time() + trials.left)
        if isinstance(together, list):
            _expect_no_file(keys, together)
            return together
        rows = await _read_all(clerk, keys, trials)
        if len(keys) == 1:
            return rows
        with suppress(*_IN_VAIN):
            if together is IncompleteReason.APART and lost >= LOST_MAX:
                read = partial(_read_all, clerk, keys, trials)
                return await transactions.snapshot(keys, rows, read, loop.time() + trials.left)
            if together is IncompleteReason.APART:
                lost += 1
                checks = [Version(key, row.version) for key, row in zip(keys, rows, strict=True)]
                await clerk.txn(checks, timeout=trials.left)
                return rows
        await asyncio.sleep(trials.pause())


async def _read_all(clerk: "Clerk", keys: Sequence[bytes], trials: RetryPolicy) -> list[Row]:
    """Some at a time, so that no more is held in memory than a snapshot may have."""
    found: list[Row] = []
    for at in range(0, len(keys), READS_AT_ONCE):
        some = keys[at : at + READS_AT_ONCE]
        found += await asyncio.gather(*[clerk.get_row(key, timeout=trials.left) for key in some])
        size = sum(len(row.value or b"") for row in found)
        if size > SNAPSHOT_BYTES_MAX:
            raise InvalidArgument(
                f"the values of a snapshot must total at most {SNAPSHOT_BYTES_MAX} bytes"
            )
    return found


def _expect_no_file(keys: Sequence[bytes], rows: Sequence[Row]) -> None:
    """Raises IsAFile."""
    for key, row in zip(keys, rows, strict=True):
        if is_head(row.value):
            raise IsAFile(key)


class IncompleteReason(Enum):
    """Why one frame has not brought all rows."""

    APART = auto()  # and will not: several groups have them, or they are too long together
    LATER = auto()  # the group did not answer so


async def read_together(
    network: Network, routing: Routing, keys: Sequence[bytes], until: float
) -> list[Row] | IncompleteReason:
    """The rows of these keys, all of one instant.

    Args:
        until: In loop seconds.
    """
    loop = asyncio.get_running_loop()
    view = await network.view(False, False)
    if view is None:
        return IncompleteReason.LATER
    (gid, *others) = {view.config.owner(routing(key)): None for key in keys}
    if others:
        return IncompleteReason.APART
    members = network.members(view, gid) if gid != NO_GROUP else ()
    to = network.leader(gid) or (members[0] if members else None)
    if to is None:
        return IncompleteReason.LATER
    frame = encode_frame(gid, view.config.number, [Get(key) for key in keys])
    pause = LOCKED_SECONDS_MIN
    while loop.time() < until:
        try:
            left = until - loop.time()
            body = await network.transport.call(to, KV, frame, timeout=min(CALL_SECONDS, left))
            reply = decode_reply(body)
        except (RpcError, BadFrame):
            return IncompleteReason.LATER
        if reply.status is Status.NOT_LEADER and reply.leader is not None and reply.leader.address:
            if reply.leader.address == to:
                return IncompleteReason.LATER
            to = Address(reply.leader.address)
            continue
        rows = [result for result in reply.results if isinstance(result, Row)]
        if len(rows) == len(keys):
            return rows
        if FailureReason.REPLY_FULL in reply.results:
            return IncompleteReason.APART
        if LOCKED not in reply.results:
            return IncompleteReason.LATER
        await asyncio.sleep(pause)  # and then all of them again: they must be of one instant
        pause = min(2 * pause, LOCKED_SECONDS_MAX)
    return IncompleteReason.LATER


TURNS: Final = 40
"""How often a shard is asked that others were about to write to. They are done in milliseconds."""
TURN_SECONDS: Final = 0.004
STILL_SECONDS: Final = 1.0
"""How long the home's keys are held at a time. After two seconds their leader would ask."""

Read = Callable[[], Awaitable[Sequence[Row]]]


class _WaitingCoordinator(Coordinator):
    """Locks keys that are merely checked, and waits for whoever is about to write them."""

    def __init__(self, shares: Sequence[ShardPart], **more: Any) -> None:
        super().__init__(shares, (), **more)
        self._alone = True

    @property
    def wanted(self) -> tuple[bytes, ...]:
        return ()  # it waits for others anyway, and for so many keys it would wait long

    def _prepare(
        self, number: AllocatedId, away: Sequence[ShardPart], tally: Tally
    ) -> "Generator[Step, Any, tuple[bool, ShardKVError | None]]":
        left = list(away)
        for turn in range(TURNS):
            seconds = min(PREPARE_SECONDS, self._left)
            replies = yield PrepareAll(number, tuple([share.part for share in left]), seconds)
            taken = [
                share
                for share, reply in zip(left, replies, strict=True)
                if isinstance(reply, Answer) and reply.code is Code.TAKEN
            ]
            others = [
                (share, reply)
                for share, reply in zip(left, replies, strict=True)
                if share not in taken
            ]
            is_ready, error = self._check_prepared(
                [share for share, _ in others], [reply for _, reply in others], tally
            )
            if not is_ready or not taken:
                return is_ready, error
            left = taken
            if self._left <= 0:
                break
            yield Pause(self._rng.uniform(0, TURN_SECONDS * min(turn + 1, 4)))
        return False, self._refused(left, Answer(Code.TAKEN))


class LockedSnapshot(_WaitingCoordinator):
    """Args:
    keys: Each once.
    seen: Their rows, as they were read last: whether they are there.
    read: Reads them all, in this order.
    more: What `Coordinator` takes besides.
    """

    def __init__(
        self, keys: Sequence[bytes], seen: Sequence[Row], read: Read, routing: Routing, **more: Any
    ) -> None:
        there = [
            Check(CheckKind.VERSION, key, None if row.version else 0)
            for key, row in zip(keys, seen, strict=True)
        ]
        super().__init__(split_by_shard(there, (), routing), **more)
        self._keys = keys
        self._read = read
        self.rows: Sequence[Row] = ()
        """What was read last."""

    def still(
        self, nshards: int, meanwhile: Callable[[], Awaitable[object]], **more: Any
    ) -> "HomeShardLock":
        """What keeps the keys of its home as they are while it is tried again."""
        home = self._shares[0]
        other = self._shares[1].part.shard if len(self._shares) > 1 else None
        if other is None:
            other = ShardId((home.part.shard + 1) % nshards)
        return HomeShardLock(home, other, meanwhile, **more)

    def _look(
        self, here: Sequence[ShardPart]
    ) -> "Generator[Step, Any, Sequence[ShardPart] | ShardKVError]":
        rows = yield Await(self._read)
        if isinstance(rows, ShardKVError):
            return rows
        self.rows = rows
        known: Mapping[bytes, Row] = dict(zip(self._keys, rows, strict=True))
        return [
            share._replace(
                part=share.part._replace(
                    checks=tuple(
                        [
                            Check(CheckKind.VERSION, check.key, known[check.key].version)
                            for check in share.part.checks
                        ]
                    )
                )
            )
            for share in here
        ]


class HomeShardLock(_WaitingCoordinator):
    """Locks some keys of one shard while something is done, and then lets go of them.

    Args:
        home: What to hold.
        other: The shard that would decide; it is asked for a number alone.
        meanwhile: What is done.
        more: What `Coordinator` takes besides.
    """

    def __init__(
        self,
        home: ShardPart,
        other: ShardId,
        meanwhile: Callable[[], Awaitable[object]],
        **more: Any,
    ) -> None:
        super().__init__((ShardPart(Part(other, (), ()), (), ()), home), **more)
        self._meanwhile = meanwhile

    def _decide(
        self,
        number: AllocatedId,
        here: Sequence[ShardPart],
        away: Sequence[ShardPart],
        tally: Tally,
    ) -> "Generator[Step, Any, Done | ShardKVError | None]":
        outcome = yield Await(self._meanwhile)
        yield Release(number)  # W1: no `Commit` was sent under it, and none will be
        yield RunInBackground(_let_go(number.id, home=away[0].part.shard))
        return self._refused(away, outcome) if isinstance(outcome, ShardKVError) else tally.done


def _let_go(held: TransactionId, home: ShardId) -> "Generator[Step, Any, None]":
    yield FinishAll(held, (home,), False, FINISH_SECONDS)
