"""Key expiry on the leader: proposing the deletion of expired keys, and counting downtime.

Keys expire only through the log, as described in `statemachine/ttl.py`. This module decides when
the leader proposes those commands, by the clocks of `shard_clocks.py`.

- While any local shard has a clock, a timer checks for due keys four times per second. A group that
  has never used TTLs has no timer and no added idle cost.
- The leader proposes `ExpireKeys` for some of the shards with due keys, sized to take a few
  milliseconds to apply. Unless no client has sent the group anything meanwhile, it then sleeps for
  as long as applying took. If a million keys expire within a minute, other writes still get half
  of the CPU time and wait for at most one such entry. With a slow disk, the leader uses fewer and
  larger entries. That adds little to a latency dominated by the disk, and prevents keys from being
  created faster than they expire.
- *Grace period.* No lease expires in the first seconds after an election, after a shard arrives, or
  after the timer fired late. A live client that could not reach the leader can renew its keys
  during that time. Below feature level 9, leases are not marked, so this holds for every key. An
  embedded store needs no grace period, because no network separates it from its clients.
- The time of a shard with TTLs is recorded at least once a minute, and just before the shard is
  frozen for a migration. Leases lose the unrecorded time if all replicas of the group restart.

**Downtime.** Each recorded time is paired with the wall clock. A new leader, or one whose timer
fired late, asks what time it is now (`wall_clocks.py`), and adds to each shard's clock whatever it
has missed. It serves no request, and confirms no follower's read, until it has deleted the keys
that are due by then. So no key is visible after its deadline because the store was stopped, paused,
copied or restored. The recorded wall clock is an upper bound and the current one a lower bound, so
the time that is added has really passed.

Leases do not count that downtime (`statemachine/ttl.py`). The exception is an embedded store that
was closed, since no holder can have stayed alive. A shared embedded store works the same way, so a
lease that runs out while its node restarts is lost.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import ceil
from typing import Final, NamedTuple

from raft.errors import NotLeader, RaftError
from raft.host.background import start_background_task, wait_shielded
from raft.host.replica import Replica
from raft.ports import Reader
from raft.types import Term
from shardctrler.types import ShardId
from shardkv.common.limits import EXPIRE_KEYS_MAX, RENEW_KEYS_MAX
from shardkv.common.types import Answer, Code
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.range_fairness import RangeFairness
from shardkv.group.server.shard_clocks import STEP_SECONDS_MAX, ShardClocks, SteadyClock
from shardkv.group.server.wall_clocks import Bounds, WallClocks
from shardkv.group.statemachine.epochs import CLOCK_MICROSECONDS_MIN
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.group.statemachine.ttl import NEVER, TtlEntry
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    DOWNTIME_FORMAT,
    Command,
    ExpireKeys,
    Finish,
    WithShardTimes,
    keys_to_expire_first,
    shards_needing_clock,
)
from shardkv.protocol.kv import Proposal, TtlResult, TtlRow

TICK_SECONDS: Final = 0.25
"""Interval at which the steady clock is read while any shard has a clock."""
DEFERRED_SECONDS: Final = 0.05
"""The pause after a range has held back the expiry of a key."""
type DueKeys = Mapping[ShardId, Sequence[bytes]]
_new: Final = tuple.__new__  # twice as fast as a NamedTuple's constructor
log = logging.getLogger("shardkv.keeper")

GRACE_SECONDS: Final = 5.0
RECORD_TIME_SECONDS: Final = 60.0
LATE_SECONDS: Final = TICK_SECONDS + STEP_SECONDS_MAX
"""A longer time between two ticks means that the process was paused, or that its clock was set."""
OUTAGE_MS_MIN: Final = 3_000
"""A shorter gap in a shard's time is an election or a migration, which does not stop the group."""
ENTRY_SHARDS_MAX: Final = 8
"""Maximum shards per expiry entry. Using several keeps one backlog from delaying the others."""
SHARD_KEYS_MIN: Final = 32
"""Minimum number of keys per shard in an expiry entry.

A smaller entry covers fewer shards, because each shard costs a range scan however few keys are due.
"""
APPLY_TARGET_SECONDS: Final = 0.01
"""Target time for applying one expiry entry, during which other writes wait.

If an entry takes longer, because the machine is slow or busy, the next has half as many keys.
"""
APPLY_TARGET_SHARE: Final = 0.25
"""The target is raised to this fraction of an entry's total latency if that is higher."""
APPLY_TARGET_SECONDS_MAX: Final = 0.05
KEYS_MIN: Final = 64
KEYS_MAX: Final = 2_048


class TtlElapsed(NamedTuple):
    """A key's TTL and its elapsed part, in milliseconds of the shard's clock."""

    ttl: int
    ms: int
    """The time since the TTL started."""


class KeyExpirer:
    """Maintains the shard clocks of one replica, and expires keys while it is the leader.

    Args:
        now: Returns the node's clock in seconds, which may jump. Defaults to the event loop's
            clock.
        wall_clocks: Tells the time of day. If None, downtime is not counted.
    """

    def __init__(
        self,
        replica: Replica,
        rsm: GroupStateMachine,
        machine: StoreMachine,
        fairness: RangeFairness,
        now: Callable[[], float] | None = None,
        wall_clocks: WallClocks | None = None,
    ) -> None:
        self._fairness = fairness
        self._replica = replica
        self._rsm = rsm
        self._machine = machine
        self._loop = asyncio.get_running_loop()
        now = now or self._loop.time
        self._wall_clocks = wall_clocks
        self._wall = now if wall_clocks is None else wall_clocks.wall
        self._wall_offsets: Bounds | None = None  # the agreed time, relative to this node's clock
        self._is_embedded = wall_clocks is not None and wall_clocks.is_embedded
        self._is_opening = self._is_embedded
        self._steady = SteadyClock(now)
        self._clocks = ShardClocks(self._steady)
        self._started_in = Term(0), 0  # the term and level in which the clocks may be read
        self._has_missed_time = False
        # When the grace period ends on the steady clock: for all shards, and for each new arrival.
        self._grace_until = 0.0
        self._shard_grace_until: dict[ShardId, float] = {}
        self._recorded_at = 0.0  # when the time of all shards was last recorded
        self._ticked_at = self._wall()
        self._timer: asyncio.TimerHandle | None = None
        self._expiry_task: asyncio.Task[None] | None = None
        self._start_task: asyncio.Task[None] | None = None
        self.has_clients = False
        """Whether a client's frame has arrived since the last pause between expiry entries."""
        self._batch_keys = KEYS_MIN  # number of keys for the next expiry entry
        self.update_anchors()
        if wall_clocks is not None:
            replica.holds_follower_reads = self._holds_follower_reads

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for task in (self._expiry_task, self._start_task):
            if task is not None:
                task.cancel()

    # Times recorded in the log

    def update_anchors(self) -> None:
        """Update the anchors after shard times were applied or loaded."""
        machine = self._machine
        loaded, machine.clocks_loaded = machine.clocks_loaded, {}
        recorded, machine.clocks_set = machine.clocks_set, {}
        if loaded:
            self._clocks.anchor_loaded(self._stored_times(loaded))
            if not self._is_embedded:
                until = self._steady.read() + GRACE_SECONDS
                self._shard_grace_until.update(dict.fromkeys(loaded, until))
            if self._clocks.can_advance_time and self._has_outage(loaded, self._wall_offsets):
                self._has_missed_time = True
        if recorded:
            self._clocks.anchor_recorded(self._stored_times(recorded))
        if self._clocks and self._timer is None:
            self._check_ticks()
            self._timer = self._loop.call_later(TICK_SECONDS, self._tick)

    def _stored_times(self, shards: Iterable[ShardId]) -> Mapping[ShardId, int]:
        tables = {shard: self._machine.ttl_table(shard) for shard in shards}
        return {shard: ttls.time for shard, ttls in tables.items() if ttls and ttls.has_clock}

    # Reading the clocks as the leader

    @property
    def _can_advance_time(self) -> bool:
        return (
            self._clocks.can_advance_time
            and self._rsm.is_leader
            and self._started_in == (self._replica.core.term, self._machine.level)
        )

    @property
    def _is_on_time(self) -> bool:
        """Whether the process has run without a pause since the clocks were last started."""
        return not self._has_missed_time and 0 <= self._wall() - self._ticked_at <= LATE_SECONDS

    @property
    def _is_ready(self) -> bool:
        return self._can_advance_time and self._is_on_time

    def is_behind(self) -> bool:
        """Return whether this leader may have keys that expired during downtime. Thread-safe."""
        if self._timer is None or self._wall_clocks is None:
            return False
        return self._rsm.is_leader and not self._is_ready

    def _holds_follower_reads(self) -> bool:
        replica = self._replica
        is_new = replica.is_leader and replica.store.applied.term != replica.core.term
        return is_new or self.is_behind()  # A new leader may not know of its TTLs yet.

    async def wait_ready(self) -> None:
        """Wait until this replica may read the shard clocks, and has counted all downtime.

        Raises:
            RaftError: This replica is not the leader, or cannot confirm that it is.
        """
        # The second start begins after this call, so it counts every earlier pause.
        for _ in range(2):
            if self._is_ready:
                return
            if not self._rsm.is_leader:
                raise NotLeader(self._replica.leader)
            await wait_shielded(self._ensure_start_task())
            if not self._can_advance_time:
                raise NotLeader(self._replica.leader)

    def _ensure_start_task(self) -> "asyncio.Task[None]":
        if self._start_task is None or self._start_task.done():
            self._start_task = start_background_task(
                self._start_clocks(),
                "failed to start the shard clocks, so TTLs can neither be set nor expire",
            )
        return self._start_task

    async def _start_clocks(self) -> None:
        """Count the downtime, and enable clock readings if the term has not changed meanwhile."""
        self._clocks.become_follower()
        self._started_in = Term(0), 0
        term = self._replica.core.term
        try:
            await self._rsm.read()
        except RaftError as error:
            log.debug("group %d: cannot start the shard clocks yet: %s", self._machine.gid, error)
            return
        level = self._machine.level
        self._clocks.become_leader()
        seems_late = self._has_outage(self._clocks.shards, Bounds(0.0, 0.0))
        self._wall_offsets = await self._ask_wall_clocks(is_patient=seems_late)
        if not self._rsm.is_leader or self._replica.core.term != term:
            return
        self._ticked_at, self._has_missed_time = self._wall(), False
        if level >= DOWNTIME_FORMAT:
            if not await self._expire_overdue():
                return
            self._is_opening = False
        has_grace = self._clocks and (level < DOWNTIME_FORMAT or not self._is_embedded)
        self._grace_until = self._steady.read() + (GRACE_SECONDS if has_grace else 0)
        self._started_in = term, level

    async def _ask_wall_clocks(self, *, is_patient: bool = False) -> Bounds | None:
        """Return how far the agreed time is ahead of this node's wall clock, if that is known."""
        if self._wall_clocks is None or self._machine.level < DOWNTIME_FORMAT:
            return None
        agreed = await self._wall_clocks.ask(is_patient=is_patient)
        if agreed is None or agreed.latest * 1e6 < CLOCK_MICROSECONDS_MIN:
            return None
        return agreed.shifted(-self._wall())

    def _missed_ms(self, shard: ShardId, offsets: Bounds | None) -> int:
        """Return by how much a shard's clock is behind a wall clock with these offsets."""
        ttls = self._machine.ttl_table(shard)
        if ttls is None or ttls.next_check == NEVER or not ttls.wall or offsets is None:
            return 0
        elapsed = int((self._wall() + offsets.earliest) * 1000) - ttls.wall
        return max(ttls.time + elapsed - self.time(shard) - 1, 0)  # 1 ms is for rounding.

    def _has_outage(self, shards: Iterable[ShardId], offsets: Bounds | None) -> bool:
        return any(self._missed_ms(shard, offsets) >= OUTAGE_MS_MIN for shard in shards)

    async def _expire_overdue(self) -> bool:
        """Add the downtime to the clocks and delete the keys that are due. Return whether done.

        Without an outage, this stops after one entry, because a backlog must not stop the group.
        """
        commands, is_outage = [], self._is_opening
        for shard in self._clocks.shards:
            if (ttls := self._machine.ttl_table(shard)) is None or ttls.next_check == NEVER:
                continue
            self._clocks.advance(shard, missed := self._missed_ms(shard, self._wall_offsets))
            time, wall = self._cutoff(shard), self._wall_ms()
            downtime = 0 if self._is_opening else ttls.downtime + missed
            if missed or ttls.next_check <= time or (wall and not ttls.wall):
                commands.append(
                    ExpireKeys(shard, time, wall, 0, (), downtime, not self._is_embedded)
                )
            is_outage |= time - max(ttls.time, ttls.next_check) >= OUTAGE_MS_MIN
        while commands:
            limit = min(max(KEYS_MAX // len(commands), 1), EXPIRE_KEYS_MAX)
            if not await self._submit([command._replace(limit=limit) for command in commands]):
                return False
            commands = [command for command in commands if is_outage and self._has_due(command)]
        return True

    def _has_due(self, command: ExpireKeys) -> bool:
        ttls = self._machine.ttl_table(command.shard)
        return ttls is not None and ttls.next_check <= command.time

    def _may_expire_keys(self, shard: ShardId) -> bool:
        return self._machine.level >= DOWNTIME_FORMAT or self._is_grace_over(shard)

    def _is_grace_over(self, shard: ShardId) -> bool:
        """Return whether the shard's grace period is over, so that its leases may expire."""
        now = self._steady.read()
        if now < self._grace_until:
            return False
        until = self._shard_grace_until.get(shard)
        if until is None:
            return True
        if now < until:
            return False
        del self._shard_grace_until[shard]
        return True

    def time(self, shard: ShardId) -> int:
        """Return a shard's time. Call it right after `wait_ready`, with no await in between."""
        ttls = self._machine.ttl_table(shard)
        time = self._clocks.read(shard, 0 if ttls is None else ttls.time)
        assert time is not None, "only a ready leader can read a shard clock"
        return time

    def _cutoff(self, shard: ShardId) -> int:
        """Return the latest deadline that has certainly passed, which is `time` minus 1 ms.

        Both the current time and the start of a TTL are rounded down, and a key must not expire
        even a fraction of a millisecond early.
        """
        return max(self.time(shard) - 1, 0)

    def add_timestamps(self, proposal: Proposal) -> Command:
        """Wrap a command in `WithShardTimes` if it sets a TTL. Requires `wait_ready`."""
        command = proposal.command
        if isinstance(command, Finish):
            shards = [command.shard] if self._machine.starts_ttls(command) else []
        else:
            nshards = self._machine.nshards
            shards = [shard for shard in shards_needing_clock(command) if shard < nshards]
        if not shards:
            return command
        times = tuple([(shard, self.time(shard)) for shard in shards])
        return WithShardTimes(times, self._wall_ms(), proposal.data)

    # TTL queries

    def may_be_due(self, proposals: Sequence[Proposal]) -> list[tuple[ShardId, bytes]]:
        """Return the keys that may have to expire before these commands are applied.

        Otherwise, a write that keeps a TTL would disappear together with the value that it should
        replace, and a removal would report a key whose TTL has elapsed.
        """
        if not self._clocks:
            return []
        keys = [key for proposal in proposals for key in keys_to_expire_first(proposal.command)]
        return [(shard, key) for shard, key in keys if self._may_have_due_keys(shard)]

    def _may_have_due_keys(self, shard: ShardId) -> bool:
        ttls = self._machine.ttl_table(shard)
        if ttls is None or ttls.next_check == NEVER:
            return False
        return not self._can_advance_time or ttls.next_check <= self._cutoff(shard)

    async def expire_if_due(self, keys: Sequence[tuple[ShardId, bytes]]) -> None:
        """Expire the given keys if they are due, so that a TTL query never sees an overdue key.

        The deletion still goes through the log, so all clients observe the same state.
        """
        due: dict[ShardId, list[bytes]] = {}
        if not self._is_ready:
            return
        for shard, key in keys:
            found = self._machine.row_with_ttl(self._replica.store.reader, shard, key)
            entry = None if isinstance(found, Answer) else found[1]
            is_due = entry is not None and entry.due <= self._cutoff(shard)
            if is_due and self._may_expire_keys(shard):
                due.setdefault(shard, []).append(key)
        while due and self._is_ready:
            batch = {shard: keys[:RENEW_KEYS_MAX] for shard, keys in due.items()}
            await self._propose_expire(batch, 0)
            due = {shard: rest for shard, keys in due.items() if (rest := keys[RENEW_KEYS_MAX:])}

    def remaining_ttl(self, shard: ShardId, key: bytes) -> TtlResult | Answer:
        """Return a key's remaining TTL from the applied state, or a rejection."""
        row = self.row_with_ttl(self._replica.store.reader, shard, key)
        if isinstance(row, Answer):
            return row
        has_ttls = self._machine.shards[shard].ttls.next_check != NEVER
        return TtlResult(row.version, row.left_ms, has_ttls)

    def row_with_ttl(self, rows: Reader, shard: ShardId, key: bytes) -> TtlRow | Answer:
        """Like `remaining_ttl`, but also return the key's value."""
        ttls = self._machine.ttl_table(shard)
        # Every TTL entry has an index row, and `next_check` is never later than the earliest one.
        if ttls is not None and ttls.next_check == NEVER:
            plain = self._machine.get(rows, shard, key)
            return plain if isinstance(plain, Answer) else _new(TtlRow, (*plain, None))
        found = self._machine.row_with_ttl(rows, shard, key)
        if isinstance(found, Answer):
            return found
        row, entry = found
        left_ms = None if entry is None else self._remaining_ms(shard, entry)
        return _new(TtlRow, (*row, left_ms))

    def _remaining_ms(self, shard: ShardId, entry: TtlEntry) -> int:
        """Return the remaining TTL. It is 0 for every key that `expire_if_due` would expire."""
        ttls = self._machine.ttl_table(shard)
        assert ttls is not None, "the shard is served here"
        now = self._cutoff(shard) if self._can_advance_time else ttls.time
        return min(max(entry.due - now, 0), entry.ttl)

    def elapsed_ttl(self, shard: ShardId, key: bytes) -> TtlElapsed | None:
        """Return how much of a key's TTL has elapsed, according to the applied state.

        The value is based on the shard's clock, so a new leader continues from it. Return None if
        the key has no TTL, is absent or is not served here.
        """
        found = self._machine.row_with_ttl(self._replica.store.reader, shard, key)
        entry = None if isinstance(found, Answer) else found[1]
        if entry is None:
            return None
        return TtlElapsed(entry.ttl, entry.ttl - self._remaining_ms(shard, entry))

    def _wall_ms(self) -> int:
        """Return an upper bound on the agreed time in milliseconds, or 0 if it is not known."""
        offsets = self._wall_offsets
        if offsets is None or not self._is_on_time:
            return 0
        return ceil((self._wall() + offsets.latest) * 1000)

    # Background expiry

    def _tick(self) -> None:
        self._timer = None
        if not self._clocks or self._rsm.stop_reason is not None:
            return
        self._timer = self._loop.call_later(TICK_SECONDS, self._tick)
        steady = self._steady.read()
        self._check_ticks()
        if not self._rsm.is_leader:
            return
        if not self._is_ready:
            self._ensure_start_task()
        elif self._expiry_task is None or self._expiry_task.done():
            if self._due_shards():
                self._expiry_task = start_background_task(
                    self._expire_due(), "failed to delete expired keys"
                )
            elif steady - self._recorded_at >= RECORD_TIME_SECONDS:
                self._recorded_at = steady
                self._expiry_task = start_background_task(
                    self._compare_and_record_time(), "failed to record the shard clocks in the log"
                )

    def _check_ticks(self) -> None:
        self._has_missed_time = not self._is_on_time
        self._ticked_at = self._wall()

    async def _compare_and_record_time(self) -> None:
        """Compare the wall clocks again, because they drift apart, and record the time."""
        self._wall_offsets = await self._ask_wall_clocks() or self._wall_offsets
        await self.record_time()

    def _due_shards(self) -> list[ShardId]:
        """Return the shards that have keys to check, most overdue first."""
        overdue = []
        for shard in self._clocks.shards:
            ttls = self._machine.ttl_table(shard)
            if ttls is not None and ttls.next_check != NEVER:
                overdue_ms = self._cutoff(shard) - ttls.next_check
                if overdue_ms >= 0 and self._may_expire_keys(shard):
                    overdue.append((-overdue_ms, shard))
        return [shard for _, shard in sorted(overdue)[:ENTRY_SHARDS_MAX]]

    async def _expire_due(self) -> None:
        while self._is_ready and (
            shards := self._due_shards()[: self._batch_keys // SHARD_KEYS_MIN]
        ):
            limit = max(self._batch_keys // len(shards), 1)
            if deferred := self._deferred_shards(shards, min(limit, EXPIRE_KEYS_MAX)):
                await self._expire_around(deferred, limit)
                continue
            spent_before, started = self._rsm.expiry_seconds, self._loop.time()
            self._rsm.measures_expiry = True
            try:
                done = await self._propose_expire(dict.fromkeys(shards, ()), limit)
            finally:
                self._rsm.measures_expiry = False
            if not done:
                return  # retry at the next timer tick
            took = self._rsm.expiry_seconds - spent_before
            share = (self._loop.time() - started) * APPLY_TARGET_SHARE
            target = min(max(share, APPLY_TARGET_SECONDS), APPLY_TARGET_SECONDS_MAX)
            if took > target:
                self._batch_keys = max(self._batch_keys // 2, KEYS_MIN)
            elif took < target / 2:
                self._batch_keys = min(self._batch_keys * 2, KEYS_MAX)
            pause, self.has_clients = took if self.has_clients else 0, False
            await asyncio.sleep(pause)

    def _deferred_shards(self, shards: Sequence[ShardId], limit: int) -> DueKeys:
        """Return the shards in which a range holds back due keys, each with its other due keys.

        Expiry takes its turn like any other write (`reservations.py`).
        """
        deferred: dict[ShardId, Sequence[bytes]] = {}
        for shard in filter(self._fairness.may_defer_expiry, shards):
            ttls = self._machine.ttl_table(shard)
            assert ttls is not None, "a shard with due keys is served here"
            due = ttls.due_keys(self._replica.store.reader, self._cutoff(shard), limit)
            if (free := self._fairness.admit_expiry(shard, due)) is not None:
                deferred[shard] = free[:RENEW_KEYS_MAX]
        return deferred

    async def _expire_around(self, deferred: DueKeys, limit: int) -> None:
        """Expire the keys that no range holds back, in all shards, and pause."""
        others = [shard for shard in self._due_shards() if shard not in deferred]
        deferred = {**deferred, **self._deferred_shards(others, min(limit, EXPIRE_KEYS_MAX))}
        if unhindered := [shard for shard in others if shard not in deferred]:
            await self._propose_expire(dict.fromkeys(unhindered, ()), limit)
        named = {shard: keys for shard, keys in deferred.items() if keys}
        if named and self._is_ready:
            await self._propose_expire(named, 0)
        await asyncio.sleep(DEFERRED_SECONDS)

    async def record_time(self, only: ShardId | None = None) -> None:
        """Record the current time of every shard that has keys with a TTL, or only of one."""
        shards = [
            shard
            for shard in (self._clocks.shards if only is None else (only,))
            if (ttls := self._machine.ttl_table(shard)) is not None and ttls.next_check != NEVER
        ]
        if shards and self._is_ready:
            await self._propose_expire(dict.fromkeys(shards, ()), 0)

    async def _propose_expire(self, shards: Mapping[ShardId, Sequence[bytes]], limit: int) -> bool:
        wall, marks_leases = self._wall_ms(), self._machine.level >= DOWNTIME_FORMAT
        commands = [
            ExpireKeys(
                shard,
                self._cutoff(shard),
                wall,
                min(limit - at, EXPIRE_KEYS_MAX),
                tuple(keys),
                spares_leases=marks_leases and not self._is_grace_over(shard),
            )
            for shard, keys in shards.items()
            for at in range(0, max(limit, 1), EXPIRE_KEYS_MAX)
        ]
        return await self._submit(commands)

    async def _submit(self, commands: Sequence[ExpireKeys]) -> bool:
        outcomes = await self._rsm.submit_frame([encode(each) for each in commands], commands)
        done = True
        for outcome in outcomes:
            if not isinstance(outcome, Answer) or outcome.code is not Code.OK:
                log.debug("group %d: key expiry postponed: %s", self._machine.gid, outcome)
                done = False
        return done
