"""A watch on the running loop: it asks leaders for news, lists, reads, and hands on what changed.

What is due for a shard, and why nothing is missed, is in `watch_state.py`. Here it is done: a
question to each group that has shards of the watch, a list where the leader has forgotten them. A
watch retries transient errors indefinitely, and `leader_monitor.py` moves it off a hung leader. It
ends when it or its clerk is closed, or with a permanent error: the user lacks the permission, the
request is invalid, or another cluster has replaced this one.

What its program has not taken yet waits here, the newest state of each key alone. While that is
much, nothing more is asked. So a slow program costs no memory, here or on a server: it skips states
that nobody needs any more.
"""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import suppress
from functools import partial
from itertools import chain
from random import Random
from types import TracebackType
from typing import Any, Final, NamedTuple

from labrpc.errors import Refused, RpcError
from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.types import ShardId, View
from shardkv.access.rules import from_rpc_refusal
from shardkv.client.blocking import LoopCaller
from shardkv.client.change_feed import ChangeFeedPoller, FeedResponse
from shardkv.client.engine.arguments import invalid_timeout_error, key_of, octets, seconds_of
from shardkv.client.engine.group_calls import Network, Route
from shardkv.client.engine.leader_monitor import LeaderMoved
from shardkv.client.engine.redirects import RetryAction
from shardkv.client.listing import ListOptions, PageFetcher, _check_prefix, pinned_shard, visible
from shardkv.client.watch_state import Stage, WatchState
from shardkv.consistency import Consistency, reading
from shardkv.coordination import Change
from shardkv.errors import Closed, InvalidArgument, ShardKVError, Unavailable
from shardkv.limits import MIB
from shardkv.protocol.change_feed import (
    ChangeFeedReply,
    HistoryLost,
    NewsQuestion,
    Shards,
)
from shardkv.protocol.kv import BadFrame, Status
from shardkv.protocol.lists import Listed
from shardkv.routing import Routing, SlotRouting
from shardkv.types import Answer, Row, Version
from shardkv.util.backoff import Backoff

WAIT_SECONDS: Final = 15.0
"""How long a leader keeps a question when there is nothing to tell."""
CALL_SECONDS: Final = 2.0
"""What an answer may take besides."""
AGAIN_SECONDS: Final = 0.5
"""A leader that was elected just now has forgotten all watches: they list again within this time,
and not all at once."""
HELD_BYTES_MAX: Final = 4 * MIB
HELD_CHANGES_MAX: Final = 10_000
"""While its program has not taken so much, a watch asks for nothing more."""
READS_MAX: Final = 64
"""Values that one watch reads at a time."""
PAGE_SECONDS: Final = 10.0


class WatchTarget(NamedTuple):
    """What a watch follows: the keys that begin with `key`, or, if `whole`, that very key."""

    key: bytes
    whole: bool
    existing: bool


class WatchContext(NamedTuple):
    """How a watch asks: all of it is the clerk's."""

    network: Network
    read: Callable[[bytes], Awaitable[Row]]
    routing: Routing | None
    rng: Random


class Feed:
    """What one watch does, until `aclose`. Its tasks know this object; a program has a `Watch`."""

    def __init__(
        self, means: WatchContext, questions: ChangeFeedPoller, wanted: WatchTarget
    ) -> None:
        self._means = means
        self._questions = questions
        self._wanted = wanted
        self._loop = asyncio.get_running_loop()
        self._following: WatchState | None = None  # None: it is not known how many shards there are
        self._route = Route(means.network, asks_leaders=True)
        self._backoffs: dict[GroupId, Backoff] = {}
        self._idle: dict[ShardId, None] = {}  # nothing is being done about these
        self._listing = False
        self._waits: dict[GroupId, tuple[asyncio.Task[None], Sequence[ShardId]]] = {}
        """Who waits for each group's news, and for which shards. It may be cancelled at any
        time, so nobody is here who has heard some and has not told it yet."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._look = asyncio.Event()
        self._begun = asyncio.Event()
        self._news = asyncio.Event()
        self._room = asyncio.Event()
        self._room.set()
        self._fresh: Sequence[Change] = ()
        """What the last answer told, all of it, if nothing else waits. Others may share it."""
        self._taken = 0  # so many of these the program has taken
        self._held: OrderedDict[bytes, Change] = OrderedDict()
        self._held_bytes = 0
        self.failure: ShardKVError | None = None
        self._closed = False
        self._start(self._run(), ())

    # For the program

    async def begin(self, seconds: float) -> None:
        """Return when every later change will be told.

        Raises:
            Unavailable: That is not so in time.
        """
        try:
            async with asyncio.timeout(seconds):
                await self._begun.wait()
        except TimeoutError:
            outage = self._means.network.outage()
            trouble = outage or self._route.trouble
            raise Unavailable(
                f"timed out starting the watch{trouble and f' ({trouble})'}"
            ) from None
        if self.failure is not None:
            raise self.failure
        if self._closed:
            raise Closed()

    async def wait(self, until_listed: bool) -> None:
        """Return when there are changes to take, or it has ended; raises why it failed.

        Args:
            until_listed: Return, too, when all keys that were there have been taken.
        """
        while not self.has_changes and not self._closed and not (until_listed and self._has_listed):
            if self.failure is not None:
                raise self.failure
            self._news.clear()
            await self._news.wait()

    @property
    def _has_listed(self) -> bool:
        return self._following is not None and self._following.has_listed

    def take(self, most: int) -> Sequence[Change]:
        """Changes that were not taken yet."""
        if self._taken < len(self._fresh):
            fresh = self._fresh[self._taken : self._taken + most]
            self._taken += len(fresh)
            return fresh
        taken: list[Change] = []
        while self._held and len(taken) < most:
            taken.append(self._take_held())
        return taken

    def take_one(self) -> Change | None:
        """The first change that was not taken yet."""
        at = self._taken
        if at < len(self._fresh):
            self._taken = at + 1
            return self._fresh[at]
        return self._take_held() if self._held else None

    def _take_held(self) -> Change:
        _, change = self._held.popitem(last=False)
        self._held_bytes -= _size(change)
        if not self._room.is_set() and self._has_room:
            self._room.set()
        return change

    def knows(self, key: bytes, version: Version) -> bool:
        """Whether that is the key's last state that was told or found: any other will be told."""
        is_going = self.failure is None and not self._closed
        following = self._following
        return is_going and following is not None and not following.is_change(key, version)

    @property
    def has_changes(self) -> bool:
        """Whether there are changes to take."""
        return self._taken < len(self._fresh) or bool(self._held)

    def stop(self) -> None:
        """Ask nothing more. Who waits for a change hears that there will be none."""
        self._closed = True
        self._fresh = ()
        self._held.clear()
        self._begun.set()
        self._news.set()
        for task in self._tasks:
            task.cancel()

    async def aclose(self) -> None:
        self.stop()
        await self.finished()

    async def finished(self) -> None:
        """Return when none of its tasks runs any more."""
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def fail(self, error: ShardKVError) -> None:
        """End it with an error for who waits."""
        if self.failure is None:
            self.failure = error
        self._begun.set()
        self._news.set()
        for task in self._tasks:
            task.cancel()

    @property
    def ended(self) -> bool:
        return self._closed

    # What is told

    def _tell_at_once(self, changes: Sequence[Change]) -> None:
        """Hand these to the program, as they are if it has taken all that was told before."""
        if self.has_changes:
            self._tell(changes)
        elif changes:
            self._fresh, self._taken = changes, 0
            self._news.set()

    def _tell(self, changes: Iterable[Change | None]) -> None:
        """Hand these to the program; None is no news."""
        held, size = self._held, self._held_bytes
        fresh, self._fresh = self._fresh[self._taken :], ()
        self._taken = 0
        for change in chain(fresh, changes):
            if change is None:
                continue
            key, value, _ = change
            before = held.get(key)
            size += len(key) + len(value or b"") - (0 if before is None else _size(before))
            held[key] = change  # in its old place: a key that always changes has its turn
        self._held_bytes = size
        if held:
            self._news.set()
        if not self._has_room:
            self._room.clear()

    @property
    def _has_room(self) -> bool:
        return len(self._held) < HELD_CHANGES_MAX and self._held_bytes < HELD_BYTES_MAX

    # What is due

    async def _run(self) -> None:
        """Begin what is due for each shard about which nothing is being done."""
        network, backoff = self._means.network, Backoff(self._means.rng)
        while True:
            view = await network.view(False, False)
            if view is None:
                await asyncio.sleep(backoff.next())
                continue
            backoff.reset()
            if self._following is None:
                self._following = self._follow(len(view.config.shards))
                self._idle = dict.fromkeys(self._following.shards)
            self._begin(view, self._following)
            await self._look.wait()
            self._look.clear()

    def _follow(self, nshards: int) -> WatchState:
        key, whole, existing = self._wanted
        routing = self._means.routing or SlotRouting(nshards)
        one = routing(key) if whole else pinned_shard(routing, key)
        shards = [ShardId(shard) for shard in range(nshards)] if one is None else [one]
        return WatchState(shards, routing, existing=existing)

    def _begin(self, view: View, following: WatchState) -> None:
        self._route.adopt(view)
        idle, self._idle = self._idle, {}
        lists: list[ShardId] = []
        asks: dict[tuple[GroupId, Stage], list[ShardId]] = {}
        for shard in idle:
            stage = following.stage(shard)
            if stage is Stage.LIST:
                lists.append(shard)
            else:
                gid = self._route.redirects.group(view.config, shard)
                asks.setdefault((gid, stage), []).append(shard)
        if lists and self._listing:
            self._idle = dict.fromkeys(lists)  # behind the list that is being made
        elif lists:
            self._listing = True
            self._start(self._list(lists), lists)
        for (gid, stage), shards in asks.items():
            if stage is Stage.FOLLOW and gid in self._waits:
                task, others = self._waits.pop(gid)
                if task in self._tasks:  # one question for all of the group's shards
                    del self._tasks[task]
                    task.cancel()
                    shards += others
            some = tuple(sorted(shards))
            task = self._start(self._ask(view, gid, some, stage), some)
            if stage is Stage.FOLLOW:
                self._waits[gid] = task, some

    def _start(
        self, work: Coroutine[Any, Any, None], shards: Sequence[ShardId]
    ) -> "asyncio.Task[None]":
        task = self._loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(partial(self._done, shards))
        return task

    def _done(self, shards: Sequence[ShardId], task: "asyncio.Task[None]") -> None:
        if task not in self._tasks:
            return  # another one took its place
        del self._tasks[task]
        if task.cancelled():
            return
        error = task.exception()
        if isinstance(error, ShardKVError):
            self.fail(error)
        elif error is not None:
            self.fail(Closed(f"the watch failed: {error!r}"))
            raise error  # a mistake of ours: let the loop's handler report it
        self._idle |= dict.fromkeys(shards)
        self._look.set()

    # Questions for news

    async def _ask(self, view: View, gid: GroupId, shards: Shards, stage: Stage) -> None:
        """Ask a group's leader about these shards, as long as the same is due for all of them."""
        following = self._following
        assert following is not None, "the watch state must be initialized"
        members = self._route.members(view, gid, shards)
        if not members:
            await self._pause(gid)
            await self._means.network.view(True, False)
            return
        while following.are_all(shards, stage):
            if stage is not Stage.LOST:  # its answer tells nothing, and the program may wait for it
                await self._room.wait()
            if stage is Stage.FOLLOW and not self._waits_alone(gid, shards):
                return
            heard = await self._question(view, gid, members, shards, stage)
            if heard is None:
                return
            reply = heard.reply
            if stage is Stage.FOLLOW:
                del self._waits[gid]  # what it has heard is told, whatever comes meanwhile
            turns = []
            for part in reply.parts:
                if isinstance(part.said, Answer):
                    turns += [self._route.elsewhere(view, gid, s, part.said) for s in part.shards]
                else:
                    following.heard(part, reply.applied, len(reply.rows))
                    if self._route.redirects:
                        for shard in part.shards:
                            self._route.redirects.answered(shard)
            if not self._begun.is_set() and following.has_begun:
                self._begun.set()
            await self._hear(following, heard)
            if RetryAction.REFRESH in turns:
                await self._means.network.view(True, False)
            elif RetryAction.PAUSE in turns:
                await self._pause(gid)
            if turns:
                return
            if any(isinstance(part.said, HistoryLost) for part in reply.parts):
                await asyncio.sleep(self._means.rng.uniform(0, AGAIN_SECONDS))

    def _takes(
        self, following: WatchState, gid: GroupId, to: Address, shards: Shards, heard: FeedResponse
    ) -> bool:
        """Take an answer about what these shards' watches follow, if it is no more than news."""
        place = heard.place
        if place is None or self._route.redirects or not self._begun.is_set() or not self._has_room:
            return False
        if not following.goes_on(shards, place, len(heard.changes)):
            return False
        self._route.led_by(gid, to)
        self._backoff(gid).reset()
        self._tell_at_once(following.learn_all(heard))
        return True

    def _waits_alone(self, gid: GroupId, shards: Shards) -> bool:
        """Whether this task is to wait for the group's news. Else another one does, which takes
        these shards over once this one has ended."""
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        known = self._waits.get(gid)
        if known is not None and known[0] is not task and known[0] in self._tasks:
            return False
        self._waits[gid] = task, shards
        return True

    async def _hear(self, following: WatchState, heard: FeedResponse) -> None:
        """Tell what is news; what came without its value is read first."""
        self._tell_at_once(following.learn_all(heard))
        if heard.unread:
            is_change = following.is_change
            await self._read(following, [key for key, v in heard.unread if is_change(key, v)])

    async def _read(self, following: WatchState, keys: Sequence[bytes]) -> None:
        for at in range(0, len(keys), READS_MAX):
            await self._room.wait()
            some = keys[at : at + READS_MAX]
            for key, row in zip(
                some, await asyncio.gather(*[self._row(key) for key in some]), strict=True
            ):
                following.read(key)
                self._tell([following.changed(Listed(key, row.version, row.value))])

    async def _row(self, key: bytes) -> Row:
        """A key as it is now, however long that takes."""
        backoff = Backoff(self._means.rng)
        while True:
            try:
                return await self._means.read(key)
            except ShardKVError as error:
                if not error.retriable:
                    raise
                self._route.trouble = str(error)
                await asyncio.sleep(backoff.next())

    async def _question(
        self, view: View, gid: GroupId, members: Sequence[Address], shards: Shards, stage: Stage
    ) -> FeedResponse | None:
        """One question to one member; None if it brought nothing, after a pause."""
        following = self._following
        assert following is not None, "the watch state must be initialized"
        to = self._route.member(gid, members)
        seconds = WAIT_SECONDS if stage is Stage.FOLLOW else 0.0
        key, whole, _ = self._wanted
        places = following.places(shards)
        question = NewsQuestion(gid, self._route.number, int(seconds * 1000), key, whole, places)
        timeout = seconds + CALL_SECONDS
        try:
            if stage is Stage.FOLLOW:
                take = partial(self._takes, following, gid, to, shards)
                heard = await self._questions.follow(to, question, timeout, take, members)
                if heard is None:
                    return None
            else:
                heard = await self._questions.ask(to, question, timeout, members)
            reply = heard.reply
            if reply.status is Status.ANSWERED and not _names(reply, shards):
                raise BadFrame("the response covers different shards than the request")
        except LeaderMoved as moved:
            self._route.trouble = f"{to}: {moved}"
            if moved.leader is not None:
                self._route.led_by(gid, moved.leader)
            if moved.leader not in members:
                await self._means.network.view(True, False)
            if moved.leader is None:
                await self._in_vain(view, gid, shards, to, members)
            return None
        except (RpcError, BadFrame) as error:
            if isinstance(error, Refused) and (denied := from_rpc_refusal(error)):
                raise denied from None
            if isinstance(error, Refused) and error.code == "INVALID_ARGUMENT":
                raise InvalidArgument(error.message) from None
            self._route.trouble = f"{to}: {error or 'request timed out'}"
            if isinstance(error, Refused) and error.code == "UNIMPLEMENTED":
                self._route.trouble = f"{to} runs a version that does not support watches"
            await self._in_vain(view, gid, shards, to, members)
            return None
        if reply.status is Status.ANSWERED:
            self._route.led_by(gid, to)
            self._backoff(gid).reset()
            self._route.trouble = ""
            if stage is Stage.LOST:  # A list and reads follow; they must not try the old leader.
                self._means.network.led_by(gid, to)
            return heard
        self._route.trouble = f"{to} is not the leader of group {gid}"
        leader = Address(reply.leader)
        if reply.status is Status.NOT_LEADER and leader in members and leader != to:
            self._route.led_by(gid, leader)
            await self._pause(gid)
            return None
        await self._in_vain(view, gid, shards, to, members)
        return None

    async def _in_vain(
        self, view: View, gid: GroupId, shards: Shards, to: Address, members: Sequence[Address]
    ) -> None:
        """This member could not answer. If none of them does, the shards may be with whom the group
        was to get them from."""
        if self._route.in_vain(gid, to, members):
            self._route.unheard(view, gid, shards)
            self._means.network.outage()
            await self._means.network.view(True, False)
        await self._pause(gid)

    def _backoff(self, gid: GroupId) -> Backoff:
        if gid not in self._backoffs:
            self._backoffs[gid] = Backoff(self._means.rng)
        return self._backoffs[gid]

    async def _pause(self, gid: GroupId) -> None:
        await asyncio.sleep(self._backoff(gid).next())

    # Lists

    async def _list(self, shards: Sequence[ShardId]) -> None:
        """List the keys of these shards, and tell what differs from what is known."""
        following = self._following
        assert following is not None, "the watch state must be initialized"
        told = following.tells(shards)
        following.begin_list(shards)
        try:
            async for rows in self._rows(shards, told):
                for row in rows:
                    following.listed(row)
                if told:
                    self._tell(map(following.changed, rows))
                    await self._room.wait()
        except ShardKVError as error:
            if not error.retriable:
                raise
            self._route.trouble = str(error)  # The whole list is retried after the pause.
            await asyncio.sleep(self._means.rng.uniform(0, AGAIN_SECONDS))
            return
        finally:
            self._listing = False
        gone, differ = following.end_list(shards)
        self._tell(gone)
        if following.has_begun:
            self._begun.set()
        await self._read(following, differ)
        self._news.set()  # whoever waits for the end of the list

    async def _rows(
        self, shards: Sequence[ShardId], values: bool
    ) -> AsyncIterator[Sequence[Listed]]:
        key, whole, _ = self._wanted
        if whole:
            row = await self._means.read(key)
            yield [Listed(key, row.version, row.value)] if row.version else []
            return
        how = reading(Consistency.LINEARIZABLE, None)
        pages = PageFetcher(self._means.network, ListOptions(key, values, how, None, PAGE_SECONDS))
        async for rows in visible(pages, shards, key):
            yield rows


def _names(reply: ChangeFeedReply, shards: Sequence[ShardId]) -> bool:
    """Whether the answer says something of each of these shards, and of no other."""
    if len(reply.parts) == 1:
        return len(reply.parts[0].shards) == len(shards)
    named = [shard for part in reply.parts for shard in part.shards]
    return sorted(named) == sorted(shards)


def _size(change: Change) -> int:
    return len(change.key) + len(change.value or b"")


def split_changes(changes: Sequence[Change], bytes_max: int) -> Iterator[Sequence[Change]]:
    """The same changes in parts of at most `bytes_max`; a longer one is a part of its own."""
    begin = size = 0
    for at, change in enumerate(changes):
        size += _size(change)
        if size > bytes_max and at > begin:
            yield changes[begin:at]
            begin, size = at, _size(change)
    yield changes[begin:]


class Watch:
    """Changes of keys, newest states, without a gap: `async for change in kv.watch("config/")`.

    `watch = await kv.watch("config/")` returns when it has begun: every later change will be told.
    It ends with `async with`, with `aclose`, and when nobody refers to it any more.
    """

    def __init__(self, begin: Callable[[], Feed], seconds: float) -> None:
        self._begin = begin
        self._seconds = seconds
        self._loop = asyncio.get_running_loop()
        self._feed: Feed | None = None
        self._ended = False

    def __await__(self) -> Generator[Any, Any, "Watch"]:
        return self._begun().__await__()

    async def _begun(self) -> "Watch":
        if self._feed is None and not self._ended:
            feed = self._feed = self._begin()
            try:
                await feed.begin(self._seconds)
            except BaseException:
                self._feed = None  # the next call begins anew
                feed.stop()
                raise
        return self

    def __aiter__(self) -> "Watch":
        return self

    async def __anext__(self) -> Change:
        if self._feed is None:
            await self._begun()
        feed = self._feed
        if feed is None:
            raise StopAsyncIteration
        while (change := feed.take_one()) is None:
            if feed.ended:
                raise StopAsyncIteration
            await feed.wait(until_listed=False)
        return change

    async def next(self, timeout: float | None = None) -> Change | None:
        """The next change; None if there is none within `timeout` seconds. 0: do not wait. Nothing
        is lost by that: the next call has what comes later.

        Raises:
            Closed: The watch has ended.
            What `watch` raises, if it had not begun.
        """
        seconds = None if timeout is None else seconds_of(timeout)
        await self._begun()
        feed = self._feed
        if feed is None or feed.ended:
            raise Closed()
        try:
            async with asyncio.timeout(seconds):
                while (change := feed.take_one()) is None:
                    await feed.wait(until_listed=False)
                    if feed.ended:
                        raise Closed()
        except TimeoutError:
            return None
        return change

    def ready(self, most: int) -> Sequence[Change]:
        """Changes that need not be waited for."""
        return () if self._feed is None else self._feed.take(most)

    def knows(self, key: bytes, version: Version) -> bool:
        """See `Feed.knows`."""
        return self._feed is not None and self._feed.knows(key, version)

    @property
    def failure(self) -> ShardKVError | None:
        """Why it ended, if not by being closed."""
        return None if self._feed is None else self._feed.failure

    async def some(self, most: int, *, until_listed: bool = False) -> Sequence[Change]:
        """The next changes, at least one; none after `aclose`.

        Args:
            until_listed: None, too, when all keys that were there have been told.
        """
        await self._begun()
        feed = self._feed
        if feed is None:
            return ()
        await feed.wait(until_listed)
        return feed.take(most)

    async def __aenter__(self) -> "Watch":
        return await self._begun()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """End it. To call it again does nothing."""
        self._ended = True
        if self._feed is not None:
            await self._feed.aclose()

    def __del__(self) -> None:
        if self._feed is not None and not self._ended:
            with contextlib.suppress(RuntimeError):  # the loop is closed: nothing runs there
                self._loop.call_soon_threadsafe(self._feed.stop)


class Watches:
    """The watches of one clerk.

    Args:
        means: How they ask.
        seconds: How long one may take to begin if its caller names no time.
        questions: Makes a connection of their own for questions that wait, at the first watch: one
            has room for so many calls. None: they share the clerk's.
    """

    def __init__(
        self, means: WatchContext, seconds: float, questions: Callable[[], Transport] | None
    ) -> None:
        self._own = None if questions is None else questions()
        self._means = means
        self._questions = ChangeFeedPoller(self._own or means.network.transport)
        self._seconds = seconds
        self._feeds: dict[Feed, None] = {}
        self._closed = False

    def watch(self, prefix: object, key: object, existing: bool, timeout: object) -> Watch:
        """See `Clerk.watch`."""
        if key is not None and prefix != b"" and prefix != "":
            raise InvalidArgument("pass either prefix or key, not both")
        whole = key is not None
        wanted = WatchTarget(
            key_of(key) if whole else octets(prefix, "prefix"), whole, bool(existing)
        )
        _check_prefix(wanted.key)
        seconds = self._seconds if timeout is None else seconds_of(timeout)
        if not seconds > 0:
            raise invalid_timeout_error(seconds)
        return Watch(partial(self._begin, wanted), seconds)

    def _begin(self, wanted: WatchTarget) -> Feed:
        if self._closed:
            raise Closed()
        for feed in [feed for feed in self._feeds if feed.ended]:
            del self._feeds[feed]
        feed = Feed(self._means, self._questions, wanted)
        self._feeds[feed] = None
        return feed

    async def close(self) -> None:
        """End all watches: whoever waits for a change hears that there will be none."""
        self._closed = True
        for feed in self._feeds:
            feed.stop()
        await asyncio.gather(*[feed.finished() for feed in self._feeds])
        await self._questions.close()
        if self._own is not None:
            await self._own.close()


CHANGES_AT_ONCE: Final = 256
"""How many changes are fetched each time that the loop's thread is asked."""


class _Batch(NamedTuple):
    number: int
    changes: Iterator[Change]


class Changes(Iterator[Change]):
    """Changes of keys, newest states, without a gap: `for change in kv.watch("config/"): ...`.

    It ends with `with`, with `close`, and when nobody refers to it any more. If the wait for the
    next change is broken off, as by Ctrl-C, no change is lost: the next call has it.

    Args:
        watch: It has begun.
    """

    def __init__(self, ask: LoopCaller, watch: Watch) -> None:
        self._ask = ask
        self._watch = watch
        self._batch = _Batch(0, iter(()))
        self._fetched: tuple[int, Sequence[Change]] = (0, ())  # the loop's thread alone has it

    def __next__(self) -> Change:
        """The next change, as soon as there is one. The loop ends when this is closed, or the store
        is, be it by another thread."""
        try:
            change = self.next()
        except Closed as error:
            if self._watch.failure is not None or type(error) is not Closed:
                raise  # it failed, or this process is a fork
            raise StopIteration from None
        assert change is not None, "a wait without a timeout always returns a change"
        return change

    def next(self, timeout: float | None = None) -> Change | None:
        """The next change; None if there is none within `timeout` seconds. 0: do not wait. Nothing
        is lost by that: the next call has what comes later.

        Raises:
            Closed: The watch has ended, or the store was closed.
        """
        while True:
            for change in self._batch.changes:
                return change
            number, changes = self._ask(self._fetch, self._batch.number, timeout)
            if not changes:
                return None
            self._batch = _Batch(number, iter(changes))

    async def _fetch(self, after: int, timeout: float | None) -> tuple[int, Sequence[Change]]:
        """The batch behind number `after`: again, if its caller was interrupted and has not got it.
        Nothing is awaited between taking it and keeping it. Without changes: the time is over."""
        if self._fetched[0] == after:
            first = await self._watch.next(timeout)
            if first is None:
                return after, ()
            self._fetched = after + 1, (first, *self._watch.ready(CHANGES_AT_ONCE - 1))
        return self._fetched

    def close(self) -> None:
        """End it. To call it again does nothing."""
        with suppress(Closed):  # the store has ended it
            self._ask(self._watch.aclose)

    def __enter__(self) -> "Changes":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()
