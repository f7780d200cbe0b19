"""Ends keys whose time is over, and tells the time of each shard: for one group, on its leader.

How a key ends is in `statemachine/ttl.py`: by the log alone. Here is who says it, and when:

- While shards here have keys that end, a timer looks four times a second. Without such keys there
  is no timer, and an idle group costs what it did.
- The leader proposes an `Expire` for some of the shards in which something is due, of as many keys
  as can be looked at in some milliseconds. When it is applied the leader rests for as long as that
  kept it busy. So where a million keys end in one minute, puts have half of the processor's time,
  and wait for one such entry at most. Where a disk is slow the entries are few, and have more keys:
  who waits for the disk anyway waits little longer. Else keys might come faster than they end.
- *Grace.* Nothing is ended in the first seconds of a leadership, after a shard came in, or after a
  look that came late. Whoever lives, and could not be heard before, can renew in that time.
- A shard with keys that end hears the time once a minute at least, since that is what a group loses
  whose replicas all start anew.

An embedded store is one process, so nobody can be alive while it is closed. It needs no grace. Its
entries also have the wall clock; what passed on that while the store was closed is added when it is
opened. A wall clock that was set back adds nothing.

**The clocks by which keys end** (`ShardClocks`) never run early. Nodes' clocks need not agree. Each
shard has a clock of its own, in milliseconds, that lies in its rows. It may run late, but never
early, however often its leader changes, and wherever it moves:

1. *A node measures time with a steady clock* (`SteadyClock`): it adds what has passed since it
   looked last, but half a second at most. So a clock that jumps, or a process that was stopped for
   an hour, adds half a second.
2. *A replica sets its anchor* where it applies a command that says the time, takes the shard in, or
   loads its rows: the shard's time in the rows, and its own steady clock at that moment. It does so
   even if that sets its reading back.
3. *A leader may tell the time* once its first read barrier has passed: then it has applied all that
   the leaders before it have said. Its reading is the time at the anchor and what it has measured
   since. From then on its own commands do not set back what it reads: else each would cost the
   clock the time that it took to be applied.
4. *The leader says the time* with each command that gives a key a ttl or renews one, with each
   `Expire`, and now and then.

Why nothing ends early. A command that gives a key its ttl says the time. Each replica that applies
it anchors there, or at what was said later. Who ends the key is that same leader, whose clock ran
on, or a later one, which applied the command before it could tell the time. Its anchor is at most
the time said and what really passed since. So the whole ttl lies between the two, by a clock that
at most drifts. Each jump of a clock takes half a second off, and no more.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from raft.errors import NotLeader, RaftError
from raft.host.background import start_background_task
from raft.host.replica import Replica
from raft.types import Term
from shardctrler.types import ShardId
from shardkv.limits import EXPIRE_KEYS_MAX, PROLONG_KEYS_MAX
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import At, Command, Expire, Finish
from shardkv.protocol.kv import Proposal, TtlResult
from shardkv.protocol.ttl_codec import timed_shards
from shardkv.server.group_machine import GroupStateMachine
from shardkv.statemachine.store_machine import StoreMachine
from shardkv.statemachine.ttl import NEVER
from shardkv.types import Answer, Code

LOOK_SECONDS: Final = 0.25
"""How often the steady clock looks at its node's clock, while there are keys that end."""
STEP_SECONDS_MAX: Final = 0.5
"""It adds so much at a look, at most."""


class SteadyClock:
    """Measures what has passed, by a clock that may jump. One for each node.

    Args:
        now: The node's clock, in seconds.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._seen = now()
        self._measured = 0.0

    def read(self) -> float:
        """Seconds since it was made. To be asked every `LOOK_SECONDS`, or it runs late."""
        now = self._now()
        self._measured += min(max(now - self._seen, 0.0), STEP_SECONDS_MAX)
        self._seen = now
        return self._measured


class _Anchor(NamedTuple):
    time: int  # of the shard, in ms
    steady: float


class ShardClocks:
    """What one replica knows of the clocks of its group's shards."""

    def __init__(self, steady: SteadyClock) -> None:
        self._steady = steady
        self._anchors: dict[ShardId, _Anchor] = {}
        self._told: dict[ShardId, _Anchor] | None = None  # by which a leader tells the time

    def __bool__(self) -> bool:
        """Whether any shard has a clock."""
        return bool(self._anchors)

    @property
    def shards(self) -> Iterable[ShardId]:
        """Those that have a clock."""
        return self._anchors

    @property
    def can_advance_time(self) -> bool:
        """Whether this replica leads, and its first read barrier has passed."""
        return self._told is not None

    def said(self, times: Mapping[ShardId, int]) -> None:
        """Commands were applied that said the time of these shards."""
        steady = self._steady.read()
        for shard, time in times.items():
            self._anchors[shard] = _Anchor(time, steady)

    def came(self, times: Mapping[ShardId, int]) -> None:
        """These shards came in, or their rows were loaded."""
        self.said(times)
        if self._told is not None:
            self._told.update({shard: self._anchors[shard] for shard in times})

    def lead(self) -> None:
        """This replica leads, and its first read barrier has passed."""
        self._told = dict(self._anchors)

    def follow(self) -> None:
        """It leads no more."""
        self._told = None

    def read(self, shard: ShardId, time: int = 0) -> int | None:
        """What time it is in a shard, by this leader; None: it may not tell.

        Args:
            time: By the shard's rows; the clock begins there if nobody has said the time yet.
        """
        if self._told is None:
            return None
        steady = self._steady.read()
        anchor = self._told.get(shard)
        if anchor is None:
            anchor = self._told[shard] = _Anchor(time, steady)
        return anchor.time + int((steady - anchor.steady) * 1000)


log = logging.getLogger("shardkv.keeper")

GRACE_SECONDS: Final = 5.0
SAY_SECONDS: Final = 60.0
BIRTH_LOOK_SECONDS: Final = 0.005
SHARDS_AT_ONCE: Final = 8
"""In which keys are ended by one entry: one shard's keys do not wait for another's million."""
SHARD_KEYS_MIN: Final = 32
"""Of so many keys an entry looks at in each shard, or it is of fewer shards: each costs a range of
rows to look at, whatever is due there."""
BUSY_SECONDS: Final = 0.01
"""How long an entry that ends keys may keep the leader busy: puts wait for that. Where it takes
longer the next one has half as many keys: the machine is slow, or others use it."""
BUSY_SHARE: Final = 0.25
"""Of the time that an entry takes in all, it may be so much where that is more."""
BUSY_SECONDS_MAX: Final = 0.05
KEYS_MIN: Final = 64
KEYS_MAX: Final = 2_048


class TtlElapsed(NamedTuple):
    """Of a key's life, in milliseconds of its shard's clock."""

    ttl: int
    ms: int
    """What has passed since it began."""


class KeyExpirer:
    """Of one replica.

    Args:
        now: The node's clock in seconds, which may jump; None: the loop's.
        wall: The wall clock in milliseconds, for an embedded store; None: a node of a cluster.
    """

    def __init__(
        self,
        replica: Replica,
        rsm: GroupStateMachine,
        machine: StoreMachine,
        now: Callable[[], float] | None = None,
        wall: Callable[[], int] | None = None,
    ) -> None:
        self._replica = replica
        self._rsm = rsm
        self._machine = machine
        self._loop = asyncio.get_running_loop()
        self._now = now = now or self._loop.time
        self._wall = wall
        self._steady = SteadyClock(now)
        self._clocks = ShardClocks(self._steady)
        self._term = Term(0)  # in which this replica may tell the time
        # Until when nothing ends, by the steady clock: in any shard, and in those that came in.
        self._calm = 0.0
        self._calm_in: dict[ShardId, float] = {}
        self._said = 0.0  # when all shards heard the time last
        self._looked = now()
        self._timer: asyncio.TimerHandle | None = None
        self._work: asyncio.Task[None] | None = None
        self._beginning: asyncio.Task[None] | None = None
        self._keys = KEYS_MIN  # to look at in the next entry
        self.heard()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for task in (self._work, self._beginning):
            if task is not None:
                task.cancel()

    # What the log says

    def heard(self) -> None:
        """Something was applied, or loaded, that says the time of shards."""
        machine = self._machine
        came, machine.came = machine.came, {}
        said, machine.said = machine.said, {}
        if came:
            self._clocks.came(self._times(came))
            if self._wall is None:
                until = self._steady.read() + GRACE_SECONDS
                self._calm_in.update(dict.fromkeys(came, until))
        if said:
            self._clocks.said(self._times(said))
        if self._clocks and self._timer is None:
            self._looked = self._now()
            self._timer = self._loop.call_later(LOOK_SECONDS, self._look)

    def _times(self, shards: Iterable[ShardId]) -> Mapping[ShardId, int]:
        """What time it is in the shards by their rows; in an embedded store also what has passed
        since that was said: while it was closed, above all."""
        times = {}
        for shard in shards:
            lives = self._machine.lifetimes(shard)
            if lives is not None and lives.is_timed:
                passed = self._wall() - lives.wall if self._wall is not None and lives.wall else 0
                times[shard] = lives.time + max(passed - 1, 0)  # both are rounded
        return times

    # Who may tell the time

    @property
    def _can_advance_time(self) -> bool:
        return (
            self._clocks.can_advance_time
            and self._rsm.leads
            and self._term == self._replica.core.term
        )

    async def ready(self) -> None:
        """Return once this replica may tell the time.

        Raises:
            RaftError: it does not lead, or cannot know it.
        """
        while not self._can_advance_time:
            if not self._rsm.leads:
                raise NotLeader(self._replica.leader)
            if self._beginning is None or self._beginning.done():
                self._beginning = start_background_task(
                    self._begin(),
                    "failed to start the shard clocks, so TTLs can neither be set nor expire",
                )
            await asyncio.shield(self._beginning)
            if not self._can_advance_time:
                raise NotLeader(self._replica.leader)

    async def _begin(self) -> None:
        """Begin to tell the time: behind a read barrier of this very term, or not at all."""
        self._clocks.follow()
        term = self._replica.core.term
        try:
            await self._rsm.read()
        except RaftError as error:
            log.debug("group %d: cannot start the shard clocks yet: %s", self._machine.gid, error)
            return
        if self._rsm.leads and self._replica.core.term == term:
            if self._clocks:  # else nobody has anything to renew
                self._give_grace()
            self._clocks.lead()
            self._term = term

    def _give_grace(self) -> None:
        if self._wall is None:
            self._calm = self._steady.read() + GRACE_SECONDS

    def _is_calm(self, shard: ShardId) -> bool:
        """Whether keys of the shard may end: there was time to renew them."""
        now = self._steady.read()
        if now < self._calm:
            return False
        until = self._calm_in.get(shard)
        if until is None:
            return True
        if now < until:
            return False
        del self._calm_in[shard]
        return True

    def time(self, shard: ShardId) -> int:
        """What time it is in a shard. Only after `ready`, in the same turn of the loop."""
        lives = self._machine.lifetimes(shard)
        time = self._clocks.read(shard, 0 if lives is None else lives.time)
        assert time is not None, "only a ready leader can read a shard clock"
        return time

    def _over(self, shard: ShardId) -> int:
        """What is due by this time is over. A millisecond less than `time`: both that and the time
        that a ttl began are rounded down, and no key may end the part of one too early."""
        return max(self.time(shard) - 1, 0)

    def timed(self, proposal: Proposal) -> Command:
        """A command as it is logged: with the time, if it gives keys a ttl. As `time`."""
        command = proposal.command
        if isinstance(command, Finish):
            shards = [command.shard] if self._machine.starts_ttls(command) else []
        else:
            shards = [each for each in timed_shards(command) if each < self._machine.nshards]
        if not shards:
            return command
        times = tuple([(shard, self.time(shard)) for shard in shards])
        return At(times, self._wall_ms(), proposal.data)

    # Who asks how long a key lives

    async def end_if_due(self, keys: Sequence[tuple[ShardId, bytes]]) -> None:
        """End those of these keys whose time is over: whoever asks for a key's life shall not see
        it past its end. The log decides all the same, so everybody sees the same."""
        due: dict[ShardId, list[bytes]] = {}
        if not self._can_advance_time:
            return
        for shard, key in keys:
            found = self._machine.row_with_ttl(self._replica.store.reader, shard, key)
            life = None if isinstance(found, Answer) else found[1]
            if life is not None and life.due <= self._over(shard) and self._is_calm(shard):
                due.setdefault(shard, []).append(key)
        while due and self._can_advance_time:
            await self._expire({shard: keys[:PROLONG_KEYS_MAX] for shard, keys in due.items()}, 0)
            due = {shard: rest for shard, keys in due.items() if (rest := keys[PROLONG_KEYS_MAX:])}

    def left(self, shard: ShardId, key: bytes) -> TtlResult | Answer:
        """How long a key still lives, by what is applied here; or why this group cannot say."""
        found = self._machine.row_with_ttl(self._replica.store.reader, shard, key)
        if isinstance(found, Answer):
            return found
        row, life = found
        lives = self._machine.lifetimes(shard)
        assert lives is not None, "the shard is served here"
        any_ends = lives.first != NEVER
        if life is None:
            return TtlResult(row.version, None, any_ends)
        now = self._over(shard) if self._can_advance_time else lives.time
        return TtlResult(row.version, min(max(life.due - now, 0), life.ttl), any_ends)

    def passed(self, shard: ShardId, key: bytes) -> TtlElapsed | None:
        """How much of its life a key has behind it, by what is applied here; None: it stays, is
        absent, or is not served here. So whoever leads next goes on where this leader was."""
        found = self._machine.row_with_ttl(self._replica.store.reader, shard, key)
        life = None if isinstance(found, Answer) else found[1]
        if life is None:
            return None
        left = self.left(shard, key)
        assert isinstance(left, TtlResult) and left.left_ms is not None, (
            "the TTL entry was just found"
        )
        return TtlElapsed(life.ttl, life.ttl - left.left_ms)

    def _wall_ms(self) -> int:
        return 0 if self._wall is None else max(self._wall(), 0)

    # What is due

    def _look(self) -> None:
        self._timer = None
        if not self._clocks or self._rsm.stopped_because is not None:
            return
        self._timer = self._loop.call_later(LOOK_SECONDS, self._look)
        steady, now = self._steady.read(), self._now()
        if not 0 <= now - self._looked <= LOOK_SECONDS + STEP_SECONDS_MAX:
            self._give_grace()
        self._looked = now
        if not self._rsm.leads:
            return
        if not self._can_advance_time:
            if self._beginning is None or self._beginning.done():
                self._beginning = start_background_task(
                    self._begin(),
                    "failed to start the shard clocks, so TTLs can neither be set nor expire",
                )
        elif self._work is None or self._work.done():
            if self._due():
                self._work = start_background_task(self._end_due(), "failed to delete expired keys")
            elif steady - self._said >= SAY_SECONDS:
                self._said = steady
                self._work = start_background_task(
                    self.say(), "failed to record the shard clocks in the log"
                )

    def _due(self) -> list[ShardId]:
        """Shards in which a key has to be looked at, those first that wait longest."""
        waiting = []
        for shard in self._clocks.shards:
            lives = self._machine.lifetimes(shard)
            if lives is not None and lives.first != NEVER:
                late = self._over(shard) - lives.first
                if late >= 0 and self._is_calm(shard):
                    waiting.append((-late, shard))
        return [shard for _, shard in sorted(waiting)[:SHARDS_AT_ONCE]]

    async def _end_due(self) -> None:
        while self._can_advance_time and (shards := self._due()[: self._keys // SHARD_KEYS_MIN]):
            begun, asked = self._rsm.ending_seconds, self._loop.time()
            self._rsm.times_ends = True
            try:
                done = await self._expire(
                    dict.fromkeys(shards, ()), max(self._keys // len(shards), 1)
                )
            finally:
                self._rsm.times_ends = False
            if not done:
                return  # at the next look
            took = self._rsm.ending_seconds - begun
            share = (self._loop.time() - asked) * BUSY_SHARE
            may_take = min(max(share, BUSY_SECONDS), BUSY_SECONDS_MAX)
            if took > may_take:
                self._keys = max(self._keys // 2, KEYS_MIN)
            elif took < may_take / 2:
                self._keys = min(self._keys * 2, KEYS_MAX)
            await asyncio.sleep(took)

    async def say(self) -> None:
        """Say the time of all shards that have keys which end."""
        shards = [
            shard
            for shard in self._clocks.shards
            if (lives := self._machine.lifetimes(shard)) is not None and lives.first != NEVER
        ]
        if shards and self._can_advance_time:
            await self._expire(dict.fromkeys(shards, ()), 0)

    async def end_all(self, seconds: float) -> None:
        """End what is due, for so long at most: an embedded store does before it is open."""
        begun = self._loop.time()
        while not self._can_advance_time and self._loop.time() - begun < seconds:
            try:
                await self.ready()
            except RaftError:  # it is about to lead: there is nobody else
                await asyncio.sleep(BIRTH_LOOK_SECONDS)
        while (
            self._can_advance_time
            and self._loop.time() - begun < seconds
            and (shards := self._due())
        ):
            most = max(EXPIRE_KEYS_MAX // len(shards), 1)
            if not await self._expire(dict.fromkeys(shards, ()), most):
                return

    async def _expire(self, shards: Mapping[ShardId, Sequence[bytes]], most: int) -> bool:
        wall = self._wall_ms()
        commands = [
            Expire(shard, self._over(shard), wall, min(most - at, EXPIRE_KEYS_MAX), tuple(keys))
            for shard, keys in shards.items()
            for at in range(0, max(most, 1), EXPIRE_KEYS_MAX)
        ]
        outcomes = await self._rsm.submit_frame([encode(each) for each in commands], commands)
        done = True
        for outcome in outcomes:
            if not isinstance(outcome, Answer) or outcome.code is not Code.OK:
                log.debug("group %d: key expiry postponed: %s", self._machine.gid, outcome)
                done = False
        return done
