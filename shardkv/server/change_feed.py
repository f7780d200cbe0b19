"""The change feed: how a group's leader delivers change events to watches.

The leader tracks *which* keys changed most recently and at which log index, up to 10,000 keys or
2 MiB (`RecentChanges`). Nothing is logged or written to disk, and no state is kept per watcher.
Tracking starts with the first request and stops a minute after the last one, so an unwatched group
pays only one flag check per applied batch.

**No change is missed.** Let the request's position be (epoch, i).

- `RecentChanges` holds the last change of every key that was modified after index `since`. Evicting
  a key advances `since` to that key's index. If `since <= i`, it therefore holds every change after
  i.
- Changes are recorded after a batch is applied, under the index of the batch's last entry. That
  index may be higher than that of the entry that made the change, but never lower. A key may thus
  be reported twice, but is never skipped.
- Within one epoch, a shard has a single log (`protocol/causal_tokens.py`). A different epoch means
  that the shard was in another group in the meantime, or that acknowledged writes were lost. The
  response is then `HistoryLost`.
- A leader that steps down discards everything, because a snapshot may deliver changes without their
  entries before it leads again.

**Responses never go back in time.** A response shows the state applied here up to `applied`, and
the next request starts from that index. A client that has seen later state in the meantime, for
example after a listing or a truncated response, sends `wait_ms` 0. The leader then waits for a read
barrier first, as it also does if the position is beyond its applied index. No barrier is needed
otherwise: every response is a committed state at or after the position, and a partitioned leader
steps down, which ends all pending requests.

**Identical requests share one response.** A waiting request is answered with a state after its
position and every change up to that state. That response is correct for any watch at the same
position, however late its request arrived. Watches of the same keys soon converge on the same
position, because they receive the same responses. Byte-identical requests are therefore decoded
once, wait once and get the same response.

Rows are read as stored, ignoring transaction locks. A prepared write becomes a change event when it
is applied.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import chain
from typing import Final, NamedTuple

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.errors import RaftError
from raft.ports import Rows
from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.limits import KIB, MIB
from shardkv.protocol.change_feed import (
    CHANGE_FEED,
    KEYS_MAX,
    ROWS,
    CaughtUp,
    ChangeFeedReply,
    ChangeFeedRequest,
    HistoryLost,
    ShardChanges,
    Shards,
    WatchPosition,
    decode_feed_request,
    encode_feed_reply,
)
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.kv import BadFrame, Status
from shardkv.protocol.lists import Listed
from shardkv.server.group import GroupServer
from shardkv.server.service import INVALID, StoreService
from shardkv.statemachine.phases import Phase
from shardkv.statemachine.rows import COPIES, DATA, DATA_KEY_BYTES, copy_of, decode_row
from shardkv.types import Answer, Version
from shardkv.util.singleflight import SingleFlight

KEYS_BYTES_MAX: Final = 2 * MIB
KEY_OVERHEAD_BYTES: Final = 150
"""Memory used by one tracked key, in addition to the key itself."""
VALUES_BYTES_MAX: Final = 1 * MIB
"""Limit on the values in one response. With the keys and one maximal value, it fits in a body."""
SHARED_BYTES_MAX: Final = 64 * KIB
"""Maximum size of a response that is cached for identical requests until the next batch."""
ANSWERS_MAX: Final = 4_096
"""Maximum number of cached responses. An idle group has no next batch to clear the cache."""
IDLE_FEED_SECONDS: Final = 60.0
BARRIER_SECONDS: Final = 1.5
QUESTIONS_MAX: Final = 4_096
"""Maximum number of pending requests per node."""
KNOWN_BYTES_MAX: Final = 1 * KIB
"""Maximum size of a request whose decoded form is cached."""

Changed = tuple[ShardId, bytes]
"""A changed key with its shard."""


class RecentChanges:
    """A bounded record of the most recently changed keys and the log index of each change.

    Args:
        since: The index after which every change will be recorded.
    """

    def __init__(
        self, since: Index, *, keys_max: int = KEYS_MAX, bytes_max: int = KEYS_BYTES_MAX
    ) -> None:
        self.since = since
        self._keys_max = keys_max
        self._bytes_left = bytes_max
        self._last: OrderedDict[Changed, Index] = OrderedDict()  # oldest change first

    def note(self, index: Index, changed: Iterable[Changed]) -> None:
        """Record that these keys changed at or shortly before `index`."""
        last = self._last
        for each in changed:
            if each in last:
                last.move_to_end(each)
            else:
                self._bytes_left -= len(each[1]) + KEY_OVERHEAD_BYTES
            last[each] = index
        while len(last) > self._keys_max or self._bytes_left < 0:
            (_, key), self.since = last.popitem(last=False)
            self._bytes_left += len(key) + KEY_OVERHEAD_BYTES

    def behind(self, index: Index) -> Iterator[tuple[Changed, Index]]:
        """Yield the changes after `index`, newest first. They are complete if `since <= index`."""
        for each in reversed(self._last):
            at = self._last[each]
            if at <= index:
                return
            yield each, at


class _Waiter:
    """A request that is waiting for a change."""

    __slots__ = ("future", "key", "shards", "whole")

    def __init__(
        self, future: "asyncio.Future[None]", key: bytes, whole: bool, shards: Iterable[ShardId]
    ) -> None:
        self.future = future
        self.key = key
        self.whole = whole
        self.shards = frozenset(shards)

    def wake(self) -> None:
        if not self.future.done():
            self.future.set_result(None)


class _WaiterIndex:
    """Waiting requests, indexed by key or prefix.

    Finding the waiters for a changed key takes one lookup per distinct prefix length instead of one
    comparison per waiter.
    """

    def __init__(self) -> None:
        self._whole: dict[bytes, dict[_Waiter, None]] = {}
        self._prefixes: dict[int, dict[bytes, dict[_Waiter, None]]] = {}

    def __bool__(self) -> bool:
        return bool(self._whole or self._prefixes)

    def add(self, waiter: _Waiter) -> None:
        here = self._whole if waiter.whole else self._prefixes.setdefault(len(waiter.key), {})
        here.setdefault(waiter.key, {})[waiter] = None

    def remove(self, waiter: _Waiter) -> None:
        length = len(waiter.key)
        here = self._whole if waiter.whole else self._prefixes[length]
        del here[waiter.key][waiter]
        if not here[waiter.key]:
            del here[waiter.key]
        if not waiter.whole and not here:
            del self._prefixes[length]

    def wake(self, changed: Iterable[Changed]) -> None:
        for shard, key in changed:
            for waiter in self._whole.get(key, ()):
                waiter.wake()
            for length, here in self._prefixes.items():
                for waiter in here.get(key[:length], ()):
                    if shard in waiter.shards:
                        waiter.wake()

    def wake_all(self) -> None:
        for here in (self._whole, *self._prefixes.values()):
            for waiters in here.values():
                for waiter in waiters:
                    waiter.wake()


class _OwnershipStamp(NamedTuple):
    """A value that changes whenever a shard arrives or leaves."""

    number: int
    moving: tuple[tuple[ShardId, Phase], ...]


class ChangeFeed:
    """The change feed of one group, which this replica serves while it is the leader."""

    def __init__(self, server: GroupServer) -> None:
        self.server = server
        self._loop = asyncio.get_running_loop()
        self._memory: RecentChanges | None = None
        self._waiting = _WaiterIndex()
        self._ownership = _OwnershipStamp(0, ())
        self._requested_at = 0.0  # loop time of the last request
        self._expirations = 0  # number of calls to `expire_requests`
        self._answers: dict[tuple[bytes, bool, tuple[WatchPosition, ...]], bytes] = {}
        """Responses computed since the last batch, shared by identical requests. An empty value
        means that there are no changes yet.
        """
        self._by_epoch: dict[Shards, Sequence[tuple[Shards, int | Answer]]] = {}
        server.rsm.listen(self._check_leadership)

    # Hooks for applying the log

    def noted(self, rows: Rows, index: Index) -> None:
        """Record the rows written by an applied batch that ends at `index`.

        The rows are stored before any waiter that this wakes can read them.
        """
        assert self._memory is not None, "the callback is registered only while changes are tracked"
        if not self._waiting and self._loop.time() - self._requested_at > IDLE_FEED_SECONDS:
            self.end()
            return
        self._answers.clear()
        changed = list(self._changed(rows))
        self._memory.note(index, changed)
        self._waiting.wake(changed)
        ownership = self._stand()
        if ownership != self._ownership:
            self._ownership = ownership
            self._by_epoch.clear()
            self._waiting.wake_all()  # some watches may need a redirect

    def _changed(self, rows: Rows) -> Iterator[Changed]:
        """Yield the client keys among the written rows.

        Rows of an incoming shard are skipped, because its watchers list it again after the
        migration.
        """
        machine = self.server.machine
        shards: dict[bytes, ShardId | None] = {}
        for key, _ in rows.writes():
            prefix = key[:DATA_KEY_BYTES]
            if prefix not in shards:
                shards[prefix] = None
                if COPIES[0] <= prefix < COPIES[1] and prefix.endswith(DATA):
                    shard, generation = copy_of(prefix)
                    record = machine.record(shard)
                    if record.generation == generation and record.phase is not Phase.ARRIVING:
                        shards[prefix] = shard
            found = shards[prefix]
            if found is not None and not key.startswith(HIDDEN, DATA_KEY_BYTES):
                yield found, key[DATA_KEY_BYTES:]

    def _stand(self) -> _OwnershipStamp:
        machine = self.server.machine
        if not machine.unsettled_count:
            return _OwnershipStamp(machine.number, ())
        moving = [(shard, record.phase) for shard, record in machine.unsettled]
        return _OwnershipStamp(machine.number, tuple(moving))

    def end(self) -> None:
        """Stop tracking and wake all waiters, because leadership was lost or no watch remains."""
        self._memory = self.server.rsm.noted = None
        self._answers.clear()
        self._by_epoch.clear()
        self._waiting.wake_all()

    def expire_requests(self) -> None:
        """Complete every waiting request as if it had timed out."""
        self._expirations += 1
        self._waiting.wake_all()

    def _check_leadership(self) -> None:
        if self._memory is not None and not self.server.rsm.leads:
            self.end()

    # Requests

    async def answer(self, question: ChangeFeedRequest) -> bytes:
        """Wait for changes after the request's positions, and return the encoded response."""
        server = self.server
        server.look_for(question.config_number)
        until, expirations = self._loop.time() + question.wait_ms / 1000, self._expirations
        applied = server.replica.applied
        marks = [place.mark for place in question.places if place.mark is not None]
        if not question.wait_ms or any(mark.index > applied for mark in marks):
            try:
                async with asyncio.timeout(BARRIER_SECONDS):
                    await server.rsm.read()
            except (RaftError, TimeoutError):
                return self._elsewhere()
        request_key = question.prefix, question.whole, question.places
        while server.rsm.leads:
            if expirations != self._expirations:
                until = self._loop.time()
            known = self._answers.get(request_key)
            if known:
                return known
            if known is not None and self._loop.time() < until:
                await self._wait_for_changes(question, until)
                continue
            if len(self._answers) >= ANSWERS_MAX:
                self._answers.clear()  # waiting requests recompute their entries
            reply = self._look(question)
            if reply.rows or not all(isinstance(part.said, CaughtUp) for part in reply.parts):
                body = encode_feed_reply(reply)
                if len(body) <= SHARED_BYTES_MAX:
                    self._answers[request_key] = body
                return body
            if len(marks) < len(question.places) or self._loop.time() >= until:
                return encode_feed_reply(reply)
            self._answers[request_key] = b""
            await self._wait_for_changes(question, until)
        return self._elsewhere()

    def _elsewhere(self) -> bytes:
        """Return the response of a replica that is not the leader."""
        leader = self.server.leader()
        address = "" if leader is None else leader.address
        return encode_feed_reply(
            ChangeFeedReply(Status.NOT_LEADER, self.server.machine.number, address)
        )

    async def change_of(self, key: bytes, until: float) -> None:
        """Wait until the key or its shard's owner may have changed, or until time `until`."""
        self._remember()
        await self._wait(_Waiter(self._loop.create_future(), key, True, ()), until)

    async def _wait_for_changes(self, question: ChangeFeedRequest, until: float) -> None:
        """Wait until the request may have changes to report, or until the deadline `until`."""
        shards = chain.from_iterable(place.shards for place in question.places)
        future = self._loop.create_future()
        await self._wait(_Waiter(future, question.prefix, question.whole, shards), until)

    async def _wait(self, waiter: _Waiter, until: float) -> None:
        self._waiting.add(waiter)
        timer = self._loop.call_at(until, waiter.wake)
        try:
            await waiter.future
        finally:
            timer.cancel()
            self._waiting.remove(waiter)

    def _remember(self) -> RecentChanges:
        """Return the recent changes, and start tracking them if necessary."""
        self._requested_at = self._loop.time()
        if self._memory is None:
            self._memory = RecentChanges(self.server.replica.applied)
            self._ownership = self._stand()
            self.server.rsm.noted = self.noted
        return self._memory

    def _look(self, question: ChangeFeedRequest) -> ChangeFeedReply:
        """Build the response from the current state, without yielding to the event loop."""
        machine, memory = self.server.machine, self._remember()
        parts: list[ShardChanges] = []
        begins: dict[ShardId, Index] = {}
        for shards, mark in question.places:
            for some, epoch in self._epochs(shards):
                if isinstance(epoch, Answer):
                    parts.append(ShardChanges(some, epoch))
                elif mark is not None and (mark.epoch != epoch or mark.index < memory.since):
                    parts.append(ShardChanges(some, HistoryLost()))
                else:
                    parts.append(ShardChanges(some, CaughtUp(epoch)))
                    if mark is not None:
                        begins |= dict.fromkeys(some, Index(mark.index))
        applied, rows = self._rows(memory, question, begins)
        leader = self.server.leader()
        address = "" if leader is None else leader.address
        number = machine.number
        return ChangeFeedReply(Status.ANSWERED, number, address, applied, tuple(parts), rows)

    def _epochs(self, shards: Shards) -> Sequence[tuple[Shards, int | Answer]]:
        """Group shards by epoch, or by rejection if they are not served here.

        The result is cached until a shard arrives or leaves (`_ownership`).
        """
        known = self._by_epoch.get(shards)
        if known is not None:
            return known
        machine = self.server.machine
        if shards[-1] >= machine.nshards:
            raise BadFrame(
                f"shard out of range: this cluster has shards 0 to {machine.nshards - 1}"
            )
        by_epoch: dict[int | Answer, list[ShardId]] = {}
        for shard in shards:
            refusal = machine.refusal(shard)
            said = machine.epoch(shard) if refusal is None else machine.pointing(refusal, shard)
            by_epoch.setdefault(said, []).append(shard)
        found = [(tuple(some), said) for said, some in by_epoch.items()]
        self._by_epoch[shards] = found
        return found

    def _rows(
        self, memory: RecentChanges, question: ChangeFeedRequest, begins: dict[ShardId, Index]
    ) -> tuple[Index, tuple[Listed, ...]]:
        """Return the last index that the response covers, and its rows, oldest change first."""
        applied = self.server.replica.applied
        if not begins:
            return applied, ()
        key, whole = question.prefix, question.whole
        found = [
            (each, at)
            for each, at in memory.behind(min(begins.values()))
            if (each[1] == key if whole else each[1].startswith(key))
            and at > begins.get(each[0], at)
        ]
        found.reverse()
        if len(found) > ROWS and found[ROWS - 1][1] < found[-1][1]:
            applied = found[ROWS - 1][1]
            found = [(each, at) for each, at in found if at <= applied]
        return applied, tuple(self._as_now([each for each, _ in found]))

    def _as_now(self, keys: Sequence[Changed]) -> Iterator[Listed]:
        reader, room = self.server.replica.store.reader, VALUES_BYTES_MAX
        for shard, key in keys:
            row_key = self.server.machine.extent(shard)[0] + DATA + key
            data = reader.get(row_key)
            if data is None:
                yield Listed(key, Version(0))
                continue
            value, version = decode_row(row_key, data)
            assert value is not None, "a stored row always has a value"
            fits = len(value) <= room
            # Once a value is omitted, omit all later ones too, to preserve the order.
            room = room - len(value) if fits else -1
            yield Listed(key, version, value if fits else None)


_known = lru_cache(maxsize=64)(decode_feed_request)


class ChangeFeedService:
    """Routes each change feed request to the local replica of its group."""

    def __init__(self, transport: Transport, service: StoreService) -> None:
        self.questions = 0
        """The number of pending requests."""
        self._service = service
        self._feeds: dict[GroupId, ChangeFeed] = {}
        self._waiting: SingleFlight[bytes, bytes] = SingleFlight()
        self._closed = False
        transport.serve(CHANGE_FEED, self.poll)

    async def poll(self, body: bytes) -> bytes:
        """Handle a watch's long poll."""
        try:
            question = _known(body) if len(body) <= KNOWN_BYTES_MAX else decode_feed_request(body)
            if not self.has_room:
                return encode_feed_reply(ChangeFeedReply(Status.BUSY))
            self.questions += 1
            try:
                if question.wait_ms:
                    return await self._waiting.call(body, partial(self._answer, question))
                return await self._answer(question)
            finally:
                self.questions -= 1
        except BadFrame as error:
            raise Refused(INVALID, str(error)) from None

    async def _answer(self, question: ChangeFeedRequest) -> bytes:
        feed = self.of(question.gid)
        if feed is None:
            return encode_feed_reply(ChangeFeedReply(Status.NO_SUCH_GROUP))
        return await feed.answer(question)

    @property
    def has_room(self) -> bool:
        """Whether the node can accept another pending request."""
        return self.questions < QUESTIONS_MAX

    def of(self, gid: GroupId) -> ChangeFeed | None:
        """Return the change feed of a group, or None if this node has no replica of it."""
        server = self._service.groups.get(gid)
        if server is None or self._closed:
            return None
        feed = self._feeds.get(gid)
        if feed is None or feed.server is not server:  # the replica was re-created
            feed = self._feeds[gid] = ChangeFeed(server)
        return feed

    def expire_requests(self) -> None:
        """Complete every waiting request, so that it is authorized against the new user table."""
        for feed in self._feeds.values():
            feed.expire_requests()

    def close(self) -> None:
        """Complete every waiting request, so that its client can switch to another node."""
        self._closed = True
        for feed in self._feeds.values():
            feed.end()
