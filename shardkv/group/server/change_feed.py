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
- A request that has waited continues from the index through which none of its keys changed
  (`change_waiters.py`). An idle watch therefore keeps its history, however many keys are written.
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
from typing import Final, NamedTuple

from labrpc.admission.time_slice import Shed
from labrpc.calls import CALLER
from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.errors import RaftError
from raft.ports import Rows
from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.common.limits import KIB, MIB
from shardkv.common.types import Answer, KeyVersion
from shardkv.group.server.change_waiters import ChangeWaiters, Wakeup
from shardkv.group.server.group import GroupServer
from shardkv.group.server.service import INVALID_ARGUMENT, StoreService
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import (
    DATA,
    DATA_KEY_BYTES,
    GENERATIONS,
    decode_row,
    parse_prefix,
)
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.change_feed import (
    CHANGE_FEED,
    KEYS_MAX,
    REPLY_ROWS_MAX,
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
from shardkv.protocol.lists import ListEntry
from shardkv.util.singleflight import SingleFlight

KEYS_BYTES_MAX: Final = 2 * MIB
KEY_OVERHEAD_BYTES: Final = 150
"""Memory used by one tracked key, in addition to the key itself."""
VALUES_BYTES_MAX: Final = 1 * MIB
"""Limit on the values in one response. With the keys and one maximal value, it fits in a body."""
CACHED_REPLY_BYTES_MAX: Final = 64 * KIB
"""Maximum size of a response that is cached for identical requests until the next batch."""
CACHED_REPLIES_MAX: Final = 4_096
"""Maximum number of cached responses. An idle group has no next batch to clear the cache."""
IDLE_FEED_SECONDS: Final = 60.0
IDLE_POLL_MS_MIN: Final = 10_000
TICK_SECONDS: Final = 0.2
"""Such long polls end at a multiple of this, so that they share their reads and writes."""
BARRIER_SECONDS: Final = 1.5
PENDING_REQUESTS_MAX: Final = 32_768
"""Maximum number of pending requests per node. They do not count as a port's in-flight calls."""
CACHED_REQUEST_BYTES_MAX: Final = 1 * KIB
"""Maximum size of a request whose decoded form is cached."""
_BUSY: Final = encode_feed_reply(ChangeFeedReply(Status.BUSY))

ChangedKey = tuple[ShardId, bytes]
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
        self._last: OrderedDict[ChangedKey, Index] = OrderedDict()  # oldest change first

    def record(self, index: Index, changed: Iterable[ChangedKey]) -> None:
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

    def changes_after(self, index: Index) -> Iterator[tuple[ChangedKey, Index]]:
        """Yield the changes after `index`, newest first. They are complete if `since <= index`."""
        for each in reversed(self._last):
            at = self._last[each]
            if at <= index:
                return
            yield each, at


class _OwnershipStamp(NamedTuple):
    """A value that changes whenever a shard arrives or leaves."""

    number: int
    migrating: tuple[tuple[ShardId, Phase], ...]


class ChangeFeed:
    """The change feed of one group, which this replica serves while it is the leader."""

    def __init__(self, server: GroupServer) -> None:
        self.server = server
        self._loop = asyncio.get_running_loop()
        self._recent: RecentChanges | None = None
        self._waiters = ChangeWaiters()
        self._ownership = _OwnershipStamp(0, ())
        self._requested_at = 0.0  # loop time of the last request
        self._expirations = 0  # number of calls to `expire_requests`
        self._replies: dict[tuple[bytes, bool, tuple[WatchPosition, ...]], bytes] = {}
        """Responses computed since the last batch, shared by identical requests. An empty value
        means that there are no changes yet.
        """
        self._by_epoch: dict[Shards, Sequence[tuple[Shards, int | Answer]]] = {}
        server.rsm.listen(self._check_leadership)

    # Hooks for applying the log

    def on_applied(self, rows: Rows, index: Index) -> None:
        """Record the rows written by an applied batch that ends at `index`.

        The rows are stored before any waiter that this wakes can read them.
        """
        assert self._recent is not None, "the callback is registered only while changes are tracked"
        if not self._waiters and self._loop.time() - self._requested_at > IDLE_FEED_SECONDS:
            self.stop_tracking()
            return
        self._replies.clear()
        changed = list(self._changed_keys(rows))
        self._recent.record(index, changed)
        self._waiters.wake([key for _, key in changed], index)
        ownership = self._ownership_stamp()
        if ownership != self._ownership:
            self._ownership = ownership
            self._by_epoch.clear()
            self._waiters.wake_all()  # some watches may need a redirect

    def _changed_keys(self, rows: Rows) -> Iterator[ChangedKey]:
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
                if GENERATIONS[0] <= prefix < GENERATIONS[1] and prefix.endswith(DATA):
                    shard, generation = parse_prefix(prefix)
                    record = machine.record(shard)
                    if record.generation == generation and record.phase is not Phase.ARRIVING:
                        shards[prefix] = shard
            found = shards[prefix]
            if found is not None and not key.startswith(HIDDEN, DATA_KEY_BYTES):
                yield found, key[DATA_KEY_BYTES:]

    def _ownership_stamp(self) -> _OwnershipStamp:
        machine = self.server.machine
        if not machine.migrating_count:
            return _OwnershipStamp(machine.config_number, ())
        moving = [(shard, record.phase) for shard, record in machine.migrating]
        return _OwnershipStamp(machine.config_number, tuple(moving))

    def stop_tracking(self) -> None:
        """Stop tracking and wake all waiters, because leadership was lost or no watch remains."""
        self._recent = self.server.rsm.on_applied = None
        self._replies.clear()
        self._by_epoch.clear()
        self._waiters.wake_all()

    def expire_requests(self) -> None:
        """Complete every waiting request as if it had timed out."""
        self._expirations += 1
        self._waiters.wake_all()

    def _check_leadership(self) -> None:
        if self._recent is not None and not self.server.rsm.is_leader:
            self.stop_tracking()

    # Requests

    async def poll(self, request: ChangeFeedRequest) -> bytes:
        """Wait for changes after the request's positions, and return the encoded response."""
        server = self.server
        server.refresh_config(request.config_number)
        deadline = self._loop.time() + request.wait_ms / 1000
        if request.wait_ms >= IDLE_POLL_MS_MIN:
            deadline -= deadline % TICK_SECONDS
        expirations = self._expirations
        applied = server.replica.applied
        known = [position.seen for position in request.positions if position.seen is not None]
        if not request.wait_ms or any(seen.index > applied for seen in known):
            try:
                async with asyncio.timeout(BARRIER_SECONDS):
                    await server.rsm.read()
            except RaftError, TimeoutError:
                return self._not_leader_reply()
        while True:
            step = partial(self._respond_or_wait, request, deadline, expirations)
            try:
                outcome = await server.reading.run(step, CALLER.get())
            except Shed:
                return _BUSY
            if isinstance(outcome, bytes):
                return outcome
            request = _advanced(request, await outcome)

    def _respond_or_wait(
        self, request: ChangeFeedRequest, deadline: float, expirations: int
    ) -> "bytes | Wakeup":
        """Return the encoded response, or start to wait if there is nothing to report yet."""
        if not self.server.rsm.is_leader:
            return self._not_leader_reply()
        request_key = request.prefix, request.is_exact, request.positions
        cached = self._replies.get(request_key)
        if cached:
            return cached
        may_wait = self._loop.time() < deadline and expirations == self._expirations
        if cached is None or not may_wait:
            if len(self._replies) >= CACHED_REPLIES_MAX:
                self._replies.clear()  # waiting requests recompute their entries
            reply = self._build_reply(request)
            if reply.rows or not all(isinstance(part.result, CaughtUp) for part in reply.parts):
                body = encode_feed_reply(reply)
                if len(body) <= CACHED_REPLY_BYTES_MAX:
                    self._replies[request_key] = body
                return body
            if not may_wait or any(position.seen is None for position in request.positions):
                return encode_feed_reply(reply)
            self._replies[request_key] = b""
        return self._waiters.add(request.prefix, request.is_exact, deadline)

    def _not_leader_reply(self) -> bytes:
        """Return the response of a replica that is not the leader."""
        leader = self.server.leader()
        address = "" if leader is None else leader.address
        return encode_feed_reply(
            ChangeFeedReply(Status.NOT_LEADER, self.server.machine.config_number, address)
        )

    def wait_for_key(self, key: bytes, deadline: float) -> Wakeup:
        """Wait until the key or its shard's owner may have changed, or until time `deadline`."""
        self._ensure_tracking()
        return self._waiters.add(key, True, deadline)

    def _ensure_tracking(self) -> RecentChanges:
        """Return the recent changes, and start tracking them if necessary."""
        self._requested_at = self._loop.time()
        if self._recent is None:
            self._recent = RecentChanges(self.server.replica.applied)
            self._waiters.index = self.server.replica.applied
            self._ownership = self._ownership_stamp()
            self.server.rsm.on_applied = self.on_applied
        return self._recent

    def _build_reply(self, request: ChangeFeedRequest) -> ChangeFeedReply:
        """Build the response from the current state, without yielding to the event loop."""
        machine, recent = self.server.machine, self._ensure_tracking()
        parts: list[ShardChanges] = []
        starts: dict[ShardId, Index] = {}
        for shards, seen in request.positions:
            for subset, epoch in self._group_by_epoch(shards):
                if isinstance(epoch, Answer):
                    parts.append(ShardChanges(subset, epoch))
                elif seen is not None and (seen.epoch != epoch or seen.index < recent.since):
                    parts.append(ShardChanges(subset, HistoryLost()))
                else:
                    parts.append(ShardChanges(subset, CaughtUp(epoch)))
                    if seen is not None:
                        starts |= dict.fromkeys(subset, Index(seen.index))
        applied, rows = self._changed_rows(recent, request, starts)
        leader = self.server.leader()
        address = "" if leader is None else leader.address
        number = machine.config_number
        return ChangeFeedReply(Status.ANSWERED, number, address, applied, tuple(parts), rows)

    def _group_by_epoch(self, shards: Shards) -> Sequence[tuple[Shards, int | Answer]]:
        """Group shards by epoch, or by rejection if they are not served here.

        The result is cached until a shard arrives or leaves (`_ownership`).
        """
        cached = self._by_epoch.get(shards)
        if cached is not None:
            return cached
        machine = self.server.machine
        if shards[-1] >= machine.nshards:
            raise BadFrame(
                f"shard out of range: this cluster has shards 0 to {machine.nshards - 1}"
            )
        by_epoch: dict[int | Answer, list[ShardId]] = {}
        for shard in shards:
            state = machine.refusal_for(shard) or machine.epoch(shard)
            by_epoch.setdefault(state, []).append(shard)
        found = [(tuple(subset), state) for state, subset in by_epoch.items()]
        self._by_epoch[shards] = found
        return found

    def _changed_rows(
        self, recent: RecentChanges, request: ChangeFeedRequest, starts: dict[ShardId, Index]
    ) -> tuple[Index, tuple[ListEntry, ...]]:
        """Return the last index that the response covers, and its rows, oldest change first."""
        applied = self.server.replica.applied
        if not starts:
            return applied, ()
        key, is_exact = request.prefix, request.is_exact
        found = [
            (each, at)
            for each, at in recent.changes_after(min(starts.values()))
            if (each[1] == key if is_exact else each[1].startswith(key))
            and at > starts.get(each[0], at)
        ]
        found.reverse()
        if len(found) > REPLY_ROWS_MAX and found[REPLY_ROWS_MAX - 1][1] < found[-1][1]:
            applied = found[REPLY_ROWS_MAX - 1][1]
            found = [(each, at) for each, at in found if at <= applied]
        return applied, tuple(self._read_current_rows([each for each, _ in found]))

    def _read_current_rows(self, keys: Sequence[ChangedKey]) -> Iterator[ListEntry]:
        reader = self.server.replica.store.reader
        bytes_left = VALUES_BYTES_MAX
        for shard, key in keys:
            row_key = self.server.machine.row_range(shard)[0] + DATA + key
            data = reader.get(row_key)
            if data is None:
                yield ListEntry(key, KeyVersion(0))
                continue
            value, version = decode_row(row_key, data)
            assert value is not None, "a stored row always has a value"
            fits = len(value) <= bytes_left
            # Once a value is omitted, omit all later ones too, to preserve the order.
            bytes_left = bytes_left - len(value) if fits else -1
            yield ListEntry(key, version, value if fits else None)


def _advanced(request: ChangeFeedRequest, index: Index) -> ChangeFeedRequest:
    """Return the request with its positions moved up to `index`."""
    positions = [
        WatchPosition(shards, seen and ShardPosition(seen.epoch, max(seen.index, index)))
        for shards, seen in request.positions
    ]
    return request._replace(positions=tuple(positions))


_decode_cached = lru_cache(maxsize=64)(decode_feed_request)


class ChangeFeedService:
    """Routes each change feed request to the local replica of its group."""

    def __init__(self, transport: Transport, service: StoreService) -> None:
        self.pending = 0
        """The number of pending requests."""
        self._service = service
        self._feeds: dict[GroupId, ChangeFeed] = {}
        self._polls: SingleFlight[bytes, bytes] = SingleFlight()
        self._closed = False
        transport.serve(CHANGE_FEED, self.poll)

    async def poll(self, body: bytes) -> bytes:
        """Handle a watch's long poll."""
        try:
            is_small = len(body) <= CACHED_REQUEST_BYTES_MAX
            request = _decode_cached(body) if is_small else decode_feed_request(body)
            if not self.has_capacity:
                return _BUSY
            self.pending += 1
            try:
                if request.wait_ms:
                    return await self._polls.call(body, partial(self._poll_group, request))
                return await self._poll_group(request)
            finally:
                self.pending -= 1
        except BadFrame as error:
            raise Refused(INVALID_ARGUMENT, str(error)) from None

    async def _poll_group(self, request: ChangeFeedRequest) -> bytes:
        feed = self.feed_for(request.gid)
        if feed is None:
            return encode_feed_reply(ChangeFeedReply(Status.NO_SUCH_GROUP))
        return await feed.poll(request)

    @property
    def has_capacity(self) -> bool:
        """Whether the node can accept another pending request."""
        return self.pending < PENDING_REQUESTS_MAX

    def feed_for(self, gid: GroupId) -> ChangeFeed | None:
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
            feed.stop_tracking()
