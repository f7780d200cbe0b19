"""The leader of a group tells watches what changed: its memory of changes, and who waits for them.

The leader remembers *which* keys changed last, and with which entry: 10,000 of them, or 2 MiB.
Nothing is logged, nothing is written to disk, nothing is kept for a watcher. The memory begins with
the first question and ends a minute after the last one. So a group that nobody watches pays one
look at a flag for each batch that it applies.

**Why an answer lacks nothing.** Let the place be (epoch, i).

- The memory has the last change of every key that an entry behind `since` changed, or it has let
  one go, and then `since` is that one's entry. So if `since <= i` it has all that changed behind i.
- It is filled after a batch is applied, with the index of the batch's last entry. That may be more
  than the entry that made the change, never less: a key may be told once more, and none is missed.
- Under one epoch a shard has one log (`protocol/causal_tokens.py`). If the epoch is another one the
  shard was elsewhere meanwhile, or acknowledged writes were lost: FORGOTTEN.
- A leader that steps down forgets everything: before it leads again a snapshot may bring it changes
  without their entries.

**Why no answer goes back.** What it shows is applied here up to `applied`, and the next question is
behind that. Whoever has seen something later meanwhile asks with `wait_ms` 0: after a list, say, or
an answer so full that it ended early. Then the leader first waits for a read barrier, as it does if
the place lies beyond what is applied here. Otherwise none is needed: an answer is a true state
behind the place, and a leader that was cut off steps down, which ends all questions.

**Why one answer does for many.** A question that waits is answered by a state behind its place, and
with all that changed up to there. That is right for whoever stands at this place, however late it
asked. Watches of the same keys soon stand at the same place, since they hear the same answers. So
of questions that are alike, byte by byte, one is read and waits, and all get what it is answered.

Rows are read as they are stored, past the locks of transactions: what these change is news when it
is written.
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
    HistoryLost,
    NewsQuestion,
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
"""What remembering a key takes besides the key."""
VALUES_BYTES_MAX: Final = 1 * MIB
"""Of one answer. With the keys, and the largest value, it is no larger than a body may be."""
SHARED_BYTES_MAX: Final = 64 * KIB
"""Of an answer that is kept for whoever else asks the same before the next batch."""
ANSWERS_MAX: Final = 4_096
"""What is known of so many questions at most: a group at rest has no next batch."""
UNASKED_SECONDS: Final = 60.0
BARRIER_SECONDS: Final = 1.5
QUESTIONS_MAX: Final = 4_096
"""Open questions of one node."""
KNOWN_BYTES_MAX: Final = 1 * KIB
"""A question that is no longer is read once for all that come with the same bytes."""

Changed = tuple[ShardId, bytes]
"""A key, and its shard."""


class RecentChanges:
    """Which keys changed last, and with which entry (pure).

    Args:
        since: Everything that changes behind this entry will be noted.
    """

    def __init__(
        self, since: Index, *, keys_max: int = KEYS_MAX, bytes_max: int = KEYS_BYTES_MAX
    ) -> None:
        self.since = since
        self._keys_max = keys_max
        self._bytes_left = bytes_max
        self._last: OrderedDict[Changed, Index] = OrderedDict()  # the oldest change first

    def note(self, index: Index, changed: Iterable[Changed]) -> None:
        """These keys changed with the entry at `index`, or not long before it."""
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
        """What changed behind an entry, the newest first; all of it if `since <= index`."""
        for each in reversed(self._last):
            at = self._last[each]
            if at <= index:
                return
            yield each, at


class _Waiter:
    """A question that waits for a change."""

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
    """Who waits, found by the keys that change: one look-up for each length of their prefixes, and
    not one comparison for each of them."""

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
    """What tells that a shard came or left."""

    number: int
    moving: tuple[tuple[ShardId, Phase], ...]


class ChangeFeed:
    """What one group's replica tells watches while it leads."""

    def __init__(self, server: GroupServer) -> None:
        self.server = server
        self._loop = asyncio.get_running_loop()
        self._memory: RecentChanges | None = None
        self._waiting = _WaiterIndex()
        self._stands = _OwnershipStamp(0, ())
        self._asked = 0.0  # when, by the loop's clock
        self._hurries = 0  # how often all who waited were to be answered
        self._answers: dict[tuple[bytes, bool, tuple[WatchPosition, ...]], bytes] = {}
        """What was answered since the last batch: all who ask the same share it. Empty: there is
        nothing to tell yet."""
        self._by_epoch: dict[Shards, Sequence[tuple[Shards, int | Answer]]] = {}
        server.rsm.listen(self._check_leadership)

    # While the group's log is applied

    def noted(self, rows: Rows, index: Index) -> None:
        """A batch that ends with the entry at `index` was applied, and wrote these rows. They are
        stored before anybody whom this wakes looks at them."""
        assert self._memory is not None, "the callback is registered only while changes are tracked"
        if not self._waiting and self._loop.time() - self._asked > UNASKED_SECONDS:
            self.end()
            return
        self._answers.clear()
        changed = list(self._changed(rows))
        self._memory.note(index, changed)
        self._waiting.wake(changed)
        stands = self._stand()
        if stands != self._stands:
            self._stands = stands
            self._by_epoch.clear()
            self._waiting.wake_all()  # some may have to ask elsewhere

    def _changed(self, rows: Rows) -> Iterator[Changed]:
        """The clients' keys among rows that were written, but for those of a copy that comes in:
        who follows its shard lists it when it is there."""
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
        """Forget everything, and answer everybody: this replica leads no more, or nobody asks."""
        self._memory = self.server.rsm.noted = None
        self._answers.clear()
        self._by_epoch.clear()
        self._waiting.wake_all()

    def hurry(self) -> None:
        """Answer every watch that waits, as if its time were over."""
        self._hurries += 1
        self._waiting.wake_all()

    def _check_leadership(self) -> None:
        if self._memory is not None and not self.server.rsm.leads:
            self.end()

    # Questions

    async def answer(self, question: NewsQuestion) -> bytes:
        """What changed behind the question's places, encoded; waits until something has."""
        server = self.server
        server.look_for(question.config_number)
        until, hurries = self._loop.time() + question.wait_ms / 1000, self._hurries
        applied = server.replica.applied
        marks = [place.mark for place in question.places if place.mark is not None]
        if not question.wait_ms or any(mark.index > applied for mark in marks):
            try:
                async with asyncio.timeout(BARRIER_SECONDS):
                    await server.rsm.read()
            except (RaftError, TimeoutError):
                return self._elsewhere()
        asked = question.prefix, question.whole, question.places
        while server.rsm.leads:
            if hurries != self._hurries:
                until = self._loop.time()
            known = self._answers.get(asked)
            if known:
                return known
            if known is not None and self._loop.time() < until:
                await self._wait_for_changes(question, until)
                continue
            if len(self._answers) >= ANSWERS_MAX:
                self._answers.clear()  # who waits looks again
            reply = self._look(question)
            if reply.rows or not all(isinstance(part.said, CaughtUp) for part in reply.parts):
                body = encode_feed_reply(reply)
                if len(body) <= SHARED_BYTES_MAX:
                    self._answers[asked] = body
                return body
            if len(marks) < len(question.places) or self._loop.time() >= until:
                return encode_feed_reply(reply)
            self._answers[asked] = b""
            await self._wait_for_changes(question, until)
        return self._elsewhere()

    def _elsewhere(self) -> bytes:
        """This replica does not lead."""
        leader = self.server.leader()
        address = "" if leader is None else leader.address
        return encode_feed_reply(
            ChangeFeedReply(Status.NOT_LEADER, self.server.machine.number, address)
        )

    async def change_of(self, key: bytes, until: float) -> None:
        """Return when a key may have changed, or who serves it, and at `until` at the latest."""
        self._remember()
        await self._wait(_Waiter(self._loop.create_future(), key, True, ()), until)

    async def _wait_for_changes(self, question: NewsQuestion, until: float) -> None:
        """Return when there may be an answer, and at `until` at the latest."""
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
        """The memory, which begins now if there is none."""
        self._asked = self._loop.time()
        if self._memory is None:
            self._memory = RecentChanges(self.server.replica.applied)
            self._stands = self._stand()
            self.server.rsm.noted = self.noted
        return self._memory

    def _look(self, question: NewsQuestion) -> ChangeFeedReply:
        """The answer as of now, in one step of the loop."""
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
        """These shards by their epochs, or by why this group says nothing of them. That changes
        only when one comes or leaves (`_stands`), so it is looked up once until then."""
        known = self._by_epoch.get(shards)
        if known is not None:
            return known
        machine = self.server.machine
        if shards[-1] >= machine.nshards:
            raise BadFrame(
                f"shard out of range: this cluster has shards 0 to {machine.nshards - 1}"
            )
        alike: dict[int | Answer, list[ShardId]] = {}
        for shard in shards:
            refusal = machine.refusal(shard)
            said = machine.epoch(shard) if refusal is None else machine.pointing(refusal, shard)
            alike.setdefault(said, []).append(shard)
        found = [(tuple(some), said) for said, some in alike.items()]
        self._by_epoch[shards] = found
        return found

    def _rows(
        self, memory: RecentChanges, question: NewsQuestion, begins: dict[ShardId, Index]
    ) -> tuple[Index, tuple[Listed, ...]]:
        """Up to where the answer goes, and its rows, the oldest change first."""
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
            room = room - len(value) if fits else -1  # none overtakes one that has to be read
            yield Listed(key, version, value if fits else None)


_known = lru_cache(maxsize=64)(decode_feed_request)


class ChangeFeedService:
    """Hands each question for news to the replica of the group that it names."""

    def __init__(self, transport: Transport, service: StoreService) -> None:
        self.questions = 0
        """Those that are open."""
        self._service = service
        self._news: dict[GroupId, ChangeFeed] = {}
        self._waiting: SingleFlight[bytes, bytes] = SingleFlight()
        self._closed = False
        transport.serve(CHANGE_FEED, self.poll)

    async def poll(self, body: bytes) -> bytes:
        """Answer a watch."""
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

    async def _answer(self, question: NewsQuestion) -> bytes:
        news = self.of(question.gid)
        if news is None:
            return encode_feed_reply(ChangeFeedReply(Status.NO_SUCH_GROUP))
        return await news.answer(question)

    @property
    def has_room(self) -> bool:
        """Whether one more question may wait."""
        return self.questions < QUESTIONS_MAX

    def of(self, gid: GroupId) -> ChangeFeed | None:
        """What this node's replica of a group tells; None: it has none."""
        server = self._service.groups.get(gid)
        if server is None or self._closed:
            return None
        news = self._news.get(gid)
        if news is None or news.server is not server:  # the replica began anew
            news = self._news[gid] = ChangeFeed(server)
        return news

    def hurry(self) -> None:
        """The users have changed: answer every watch that waits, since answers are judged anew."""
        for news in self._news.values():
            news.hurry()

    def close(self) -> None:
        """Answer everybody who waits, that they may ask elsewhere."""
        self._closed = True
        for news in self._news.values():
            news.end()
