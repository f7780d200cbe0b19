"""Expiry of idle sessions and of idempotency records older than 24 hours.

The leader finds them and proposes their deletion, so that every replica deletes the same ones. A
leader may not last for a whole timeout, so it also records elapsed time in the log. It records the
age of each shard about once a minute. It records which sessions are idle, and since when
(`idle_notes.py`), after 1, 2, 4, 8, ... minutes of leadership. Whenever it fails, its successor
therefore inherits at least half of the observed idle time, and a stable leader writes almost
nothing.

Clients do not close their sessions, because one that is dropped or killed could not. Instead, a
shard with more than `SESSIONS_KEPT` sessions expires the least recently used ones as fast as new
ones are opened, so any number of short-lived clients can follow each other.

**Invariant: a retried request is never applied twice, however early its session expires.** A
session's number is never assigned again, so the retry is rejected (`raft/host/sessions.py`). Its
client resends it in a new session only if every earlier attempt was answered, and otherwise raises
`OutcomeUnknown`. The idle timeouts only make that error rare.
"""

import asyncio
import logging
from collections.abc import Sequence
from itertools import islice
from math import ceil
from typing import Final

from raft.errors import RaftError
from shardctrler.types import ShardId
from shardkv.common.limits import EXPIRE_SESSIONS_MAX, SESSIONS_MAX
from shardkv.common.types import SessionId
from shardkv.group.server.group import GroupServer
from shardkv.group.server.leader_task import LeaderTask
from shardkv.group.statemachine import idle_notes
from shardkv.group.statemachine.idempotency import AGE_STEP_SECONDS
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    AGE_STEP_MS_MAX,
    IDLE_NOTE_FORMAT,
    AdvanceShardAge,
    Command,
    ExpireSessions,
    NoteIdleSessions,
)

log = logging.getLogger("shardkv.sessions")

SURVEY_SECONDS: Final = 60.0
"""Interval between a leader's scans for idle sessions."""
SCAN_SESSIONS_MAX: Final = 256
"""Sessions scanned per event loop iteration, which takes 1 to 2 ms."""
NOTES_PER_SCAN_MAX: Final = 4096
"""Maximum number of sessions whose idle times are recorded at a time."""
SESSION_IDLE_SECONDS: Final = 1800.0
"""Idle time after which a session expires. A write still pending in it has an unknown outcome."""
SESSIONS_KEPT: Final = SESSIONS_MAX * 3 // 4
"""This many of a shard's most recently used sessions always get the whole idle timeout."""
SURPLUS_IDLE_SECONDS: Final = 5.0
"""The idle timeout of the others. It lets a client retry a write whose response was lost."""
GROWTH_CHECK_SECONDS: Final = 1.0
GROWTH_SESSIONS: Final = SESSIONS_MAX // 8
"""A shard is scanned early if it has gained this many sessions, or has space for fewer."""

type SessionPosition = tuple[int, int]
"""A session ID and the last sequence number that the session used."""
type _IdleSince = dict[tuple[ShardId, int], tuple[int, float]]
"""Each session's last sequence number, and the loop time since which it has been unchanged."""


class SessionExpiry:
    """Expires a group's sessions and idempotency records while this replica is the leader."""

    def __init__(self, server: GroupServer) -> None:
        self._server = server
        self._leader_state: LeaderExpiryState | None = None
        self._task = LeaderTask(server.rsm, self._run, "failed to expire idle sessions")

    async def close(self) -> None:
        """Stop the expiry task. The replica may keep running."""
        await self._task.close()

    async def _run(self) -> None:
        state = self._leader_state = LeaderExpiryState(self._server)
        checks = ceil(SURVEY_SECONDS / GROWTH_CHECK_SECONDS)
        while True:
            await state.scan()
            for _ in range(checks):
                applied = self._server.replica.applied
                await asyncio.sleep(SURVEY_SECONDS / checks)
                if self._server.replica.applied > applied:  # Waiting clients retry through the log.
                    await state.scan_growing_shards()

    # For embedded stores, whose process may run for only a second

    async def expire_all(self) -> None:
        """Expire all sessions. This is safe only while no client exists that could retry."""
        await LeaderExpiryState(self._server).expire_all()

    async def record_ages(self) -> None:
        """Record the age of the shards before the store is closed, unless its disk has failed."""
        if self._leader_state is not None and self._server.rsm.stop_reason is None:
            await self._leader_state.record_ages()


class LeaderExpiryState:
    """What one leader has observed about the sessions and shard ages since its first scan."""

    def __init__(self, server: GroupServer) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._scans = 0
        self._idle_since: _IdleSince = {}
        self._counts: dict[ShardId, int] = {}  # the sessions that each shard's last scan has left
        self._scanned_at = 0.0  # start time of the last scan
        self._age_recorded_at: dict[ShardId, float] = {}
        """The loop time up to which each shard's age is recorded, if it has records or notes."""
        self._noted: dict[ShardId, set[int]] = {}  # the sessions with a note at the last scan

    async def scan(self) -> None:
        """Expire idle sessions, and advance shard ages so that idempotency records expire."""
        before = self._idle_since
        self._idle_since = {}
        self._scanned_at = self._loop.time()
        commands: list[Command] = []
        for number in range(self._server.machine.nshards):
            shard = ShardId(number)
            commands += self._scan_shard(shard, await self._sessions_of(shard), before)
            await asyncio.sleep(0)
        await self._propose(commands)
        if self._scans and not self._scans & (self._scans - 1) and self._server.has_disk_space():
            await self._write_notes()
        self._scans += 1

    async def scan_growing_shards(self) -> None:
        """Expire the sessions of the shards that could be full before the next `scan`."""
        machine, commands = self._server.machine, []
        for shard, count in [*self._counts.items()]:
            held = machine.shards[shard]
            limit = min(count + GROWTH_SESSIONS, SESSIONS_MAX - GROWTH_SESSIONS)
            if held.serves and held.sessions.count(self._server.replica.store.reader) >= limit:
                used = await self._sessions_of(shard)
                commands += self._scan_shard(shard, used, self._idle_since)
        if commands:
            await self._propose(commands)

    def _scan_shard(
        self, shard: ShardId, used: Sequence[SessionPosition], before: _IdleSince
    ) -> list[Command]:
        """Return the expiry commands that are due for one shard."""
        machine = self._server.machine
        rows = self._server.replica.store.reader
        stats, now = machine.idempotency_stats(rows, shard), self._loop.time()
        self._counts[shard] = 0
        if stats is None:  # another group serves it
            self._age_recorded_at.pop(shard, None)
            return []
        notes = idle_notes.idle_since(machine.shards[shard], used, rows) if used else {}
        self._noted[shard] = set(notes)
        for session, last in used:
            if session in notes and (shard, session) not in before:  # An earlier leader saw it.
                before[shard, session] = (last, now - max(stats.age - notes[session], 0) / 1000)
        idle = idle_sessions(shard, used, now, before, self._idle_since)
        self._counts[shard] = len(used) - len(idle)
        commands = _expire_commands(shard, idle)
        if not stats.records and not notes:  # nothing in this shard depends on its age
            self._age_recorded_at.pop(shard, None)
            return commands
        elapsed = now - self._age_recorded_at.setdefault(shard, now)
        if elapsed >= AGE_STEP_SECONDS or (
            stats.records and machine.has_expired_records(rows, shard, stats.age)
        ):
            # Count each interval at most once, even if the proposal is lost.
            self._age_recorded_at[shard] = now
            commands.append(AdvanceShardAge(shard, _elapsed_ms(elapsed)))
        return commands

    async def expire_all(self) -> None:
        """Expire all sessions."""
        commands: list[Command] = []
        for number in range(self._server.machine.nshards):
            shard = ShardId(number)
            known = [(SessionId(session), last) for session, last in await self._sessions_of(shard)]
            commands += _expire_commands(shard, known)
        await self._propose(commands)

    async def record_ages(self) -> None:
        """Record the age of each shard that has idempotency records."""
        rows = self._server.replica.store.reader
        now = self._loop.time()
        commands = []
        for number in range(self._server.machine.nshards):
            shard = ShardId(number)
            stats = self._server.machine.idempotency_stats(rows, shard)
            if stats is not None and stats.records:
                started = self._age_recorded_at.get(shard, self._scanned_at)
                commands.append(AdvanceShardAge(shard, _elapsed_ms(now - started)))
                self._age_recorded_at[shard] = now
        await self._propose(commands)

    async def _write_notes(self) -> None:
        """Note the sessions that have been idle since the previous scan, longest idle first."""
        machine, rows = self._server.machine, self._server.replica.store.reader
        if machine.level < IDLE_NOTE_FORMAT:
            return
        cutoff = self._scanned_at - SESSION_IDLE_SECONDS
        unnoted = [
            (since, shard, SessionId(session), last)
            for (shard, session), (last, since) in self._idle_since.items()
            if cutoff < since < self._scanned_at and session not in self._noted[shard]
        ]
        by_shard: dict[ShardId, list[tuple[float, SessionId, int]]] = {}
        for since, shard, session, last in sorted(unnoted)[:NOTES_PER_SCAN_MAX]:
            by_shard.setdefault(shard, []).append((since, session, last))
        commands: list[Command] = []
        for shard, sessions in by_shard.items():
            if (stats := machine.idempotency_stats(rows, shard)) is None:
                continue
            recorded_at = self._age_recorded_at.setdefault(shard, self._loop.time())
            notes = [
                (session, last, stats.age + int((since - recorded_at) * 1000))
                for since, session, last in sessions
            ]
            commands += [NoteIdleSessions(shard, piece) for piece in _pieces(notes)]
        await self._propose(commands)

    async def _propose(self, commands: Sequence[Command]) -> None:
        outcomes = await self._server.rsm.submit_frame([encode(each) for each in commands])
        for outcome in outcomes:
            if isinstance(outcome, RaftError):  # the next scan retries
                log.debug("group %d: session expiry postponed: %s", self._server.gid, outcome)
                break

    async def _sessions_of(self, shard: ShardId) -> list[SessionPosition]:
        """Return a shard's sessions with their last sequence numbers, yielding between batches."""
        used: list[SessionPosition] = []
        while True:
            rows = self._server.replica.store.reader
            after = used[-1][0] if used else 0
            found = self._server.machine.scan_sessions(rows, shard, after, len(used))
            page = list(islice(found, SCAN_SESSIONS_MAX))
            used += page
            if len(page) < SCAN_SESSIONS_MAX:
                return used
            await asyncio.sleep(0)


def _expire_commands(shard: ShardId, idle: Sequence[tuple[SessionId, int]]) -> list[Command]:
    return [ExpireSessions(shard, piece) for piece in _pieces(idle)]


def _pieces[T](sessions: Sequence[T]) -> list[tuple[T, ...]]:
    """Split a list of sessions into pieces that fit into one command."""
    starts = range(0, len(sessions), EXPIRE_SESSIONS_MAX)
    return [tuple(sessions[at : at + EXPIRE_SESSIONS_MAX]) for at in starts]


def _elapsed_ms(seconds: float) -> int:
    return min(int(seconds * 1000), AGE_STEP_MS_MAX)


def idle_sessions(
    shard: ShardId,
    used: Sequence[SessionPosition],
    now: float,
    before: _IdleSince,
    seen: _IdleSince,
) -> list[tuple[SessionId, int]]:
    """Return the sessions that reached the idle timeout, and record all positions in `seen`."""
    by_age = []
    for session, last in used:
        last_before, since = before.get((shard, session), (-1, now))
        since = since if last == last_before else now
        seen[shard, session] = (last, since)
        by_age.append((since, SessionId(session), last))
    surplus = len(used) - SESSIONS_KEPT
    return [
        (session, last)
        for rank, (since, session, last) in enumerate(sorted(by_age))
        if now - since >= (SURPLUS_IDLE_SECONDS if rank < surplus else SESSION_IDLE_SECONDS)
    ]
