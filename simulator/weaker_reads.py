"""Workload and checkers for follower reads, stale reads, read sessions and listings.

- R14: When a read barrier resolves on any replica, leader or not, that replica has applied
  everything that any replica had applied when the barrier was requested. `watch_barrier` checks
  every barrier of a run.
- C1, C2: Spread reads (follower reads) are linearizable, and are recorded in the history like any
  other read.
- C6: A *stale* read never returns a state that was overwritten more than `max_age` before the read
  started. A *session* reads its own writes and its reads are monotonic per key, even if its token
  moves to another clerk or the shard migrates.
- C9: A *listing* is sorted, has no duplicates, includes every key that existed throughout it, and
  returns only values that were current at some point during it.
- C10: A read of both keys of a pair at one instant returns values from the same batch.

The states are those of `StoreInvariants`. A state starts when the first replica applies its write.
The write is committed by then, so any later request to the leader gets a read index that covers it.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

from labrpc.sim.loop import true_clock
from raft.errors import NotLeader
from raft.host.replica import Replica
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.internals import internals_of
from shardkv.common.routing import SlotRouting
from shardkv.common.types import Row
from shardkv.errors import OutcomeUnknown, TooStale, Unavailable
from shardkv.protocol.lists import ListEntry
from shardkv.store.async_store import AsyncStore
from simulator.checkers import RaftInvariants
from simulator.history import History, Kind
from simulator.recovered_groups import State
from simulator.store_invariants import StoreInvariants
from simulator.workload import Workload, WorkloadConfig

MAX_AGES: Final = (0.0, 0.4, 1.5, 5.0)
"""The `max_age` values of stale reads, in seconds."""
UNBOUNDED_SECONDS: Final = 86_400.0
"""The `max_age` of session reads, so large that only the session constrains them."""
PREFIXES: Final = (b"", b"list ", b"register ", b"{pair ")
KINDS: Final = {"spread": 4, "stale": 4, "session": 6, "list": 1}
"""The relative frequency of each operation."""
DEADLINE_SECONDS: Final = 60.0
"""The deadline for any operation, including a listing whose pages are each slow."""


def watch_barrier(
    watcher: RaftInvariants, node: str, replica: Replica, future: "asyncio.Future[None]"
) -> None:
    """Check R14 for a barrier that was just requested, if and when it resolves."""
    core = replica.core
    known, applied, led = watcher.max_applied, replica.applied, replica.is_leader
    # A new leader may hold entries from earlier terms without knowing that they are committed.
    early = led and core.log.term(core.commit) != core.term

    def check(barrier: "asyncio.Future[None]") -> None:
        probe = watcher.observer.probe
        if barrier.cancelled() or barrier.exception() is not None:
            if led and not barrier.cancelled() and isinstance(barrier.exception(), NotLeader):
                probe("read failed by a step-down")
            return
        if early:
            probe("read waited for the term's first commit")
        if replica.applied > applied and applied < known:
            probe("read waited for apply")
        if replica.applied < known:
            watcher.observer.fail(
                "R14",
                f"group {watcher.gid}: {node} served a read at index {replica.applied}, but "
                f"index {known} had been applied when the read was requested",
            )
        if not replica.is_leader:
            probe("read confirmed on a follower")

    future.add_done_callback(check)


@dataclass(slots=True)
class _SessionState:
    """A session, and the oldest state of each key that it may still read."""

    session: ReadSession
    states: dict[bytes, int] = field(default_factory=dict)


class WeakerReads(Workload):
    """Additional clients that use the same keys and history as a `Workload`.

    Args:
        first_client: The number of the first of these clients in the history.
    """

    def __init__(
        self,
        clerks: list[AsyncStore],
        rng: Random,
        config: WorkloadConfig,
        history: History,
        oracle: StoreInvariants,
        *,
        first_client: int,
    ) -> None:
        super().__init__(clerks, rng, config, history, oracle, first_client=first_client)
        self._oracle = oracle
        self._observer = oracle.observer
        self._now = true_clock()

    async def _run_client(self, client: int) -> None:
        rng = self._rngs[client]
        seen = _SessionState(self._clerks[client].session())
        number = 0
        while not self._stopping:
            kind = rng.choices(list(KINDS), list(KINDS.values()))[0]
            number += 1
            with self._oracle.check_deadline(self._now() + DEADLINE_SECONDS, f"a {kind} read"):
                match kind:
                    case "spread":
                        key = rng.choice(self.keys)
                        read = await self.execute(client, Kind.GET, key, None, consistency="spread")
                        if read.happened:
                            self._observer.probe("spread read")
                    case "stale":
                        await self._stale_read(client, rng.choice(self.keys), rng.choice(MAX_AGES))
                    case "session":
                        if rng.random() < 0.2:  # resume the session on another clerk
                            clerk = self._clerks[(client + number) % len(self._clerks)]
                            seen.session = clerk.session(str(seen.session))
                        await self._session_operation(client, seen, number, rng)
                    case "list":
                        await self._check_listing(client, rng)
            await asyncio.sleep(rng.uniform(0, self._config.pause_max))

    # Stale reads

    async def _stale_read(self, client: int, key: bytes, bound: float) -> None:
        began = self._now()
        try:
            row = await self._clerks[client].get_row(
                key, consistency="stale", max_age=bound, timeout=self._config.timeout
            )
        except TooStale:
            self._observer.probe("stale read refused")
            return
        except Unavailable:
            return
        states = self._oracle.states(key)
        at = _newest_match(states, row)
        text = f"a read of {key!r} at {began:.6f} returned {row.value!r:.60} v{row.version}"
        if at is None:
            self._observer.fail("C6", f"the key never had this value: {text}")
        elif at + 1 < len(states) and states[at + 1].since <= began - bound:
            self._observer.fail(
                "C6",
                f"the value was overwritten at {states[at + 1].since:.6f} and max_age is "
                f"{bound:g} s: {text}",
            )
        elif at + 1 < len(states) and states[at + 1].since < began:
            self._observer.probe("stale read that showed an old state")
        self._observer.probe("stale read")

    # Sessions

    async def _session_operation(
        self, client: int, seen: _SessionState, number: int, rng: Random
    ) -> None:
        if rng.random() < self._config.writes:
            await self._session_write(client, seen, rng.choice(self.single_keys), number)
        else:
            await self._session_read(client, seen, rng.choice(self.keys))

    async def _session_write(
        self, client: int, seen: _SessionState, key: bytes, number: int
    ) -> None:
        kind = Kind.APPEND if key in self.lists else Kind.PUT
        value = b"%d.%d" % (self.first_client + client, number)
        value += b" " if kind is Kind.APPEND else b""
        write = await self.execute(client, kind, key, value, session=seen.session)
        if write.happened:
            seen.states[key] = self._oracle.effects[key, value]

    def _epoch(self, seen: _SessionState, key: bytes) -> int:
        """Return the epoch in which the session last saw the key's shard, or 0 if it never did."""
        config = internals_of(self._clerks[0]).config
        if config is None:
            return 0
        return seen.session.position(SlotRouting(len(config.shards))(key)).epoch

    async def _session_read(self, client: int, seen: _SessionState, key: bytes) -> None:
        before = self._epoch(seen, key)
        try:
            row = await self._clerks[client].get_row(
                key,
                consistency="stale",
                max_age=UNBOUNDED_SECONDS,
                session=seen.session,
                timeout=self._config.timeout,
            )
        except TooStale, Unavailable:
            return
        states, floor = self._oracle.states(key), seen.states.get(key, 0)
        at = _oldest_match(states, row, floor)
        if at is None:
            self._observer.fail(
                "C6",
                f"a read of {key!r} returned {row.value!r:.60} v{row.version} in a session "
                f"that had already seen state {floor}: {states[floor].value!r:.60} "
                f"v{states[floor].version}",
            )
            return
        seen.states[key] = at
        self._observer.probe("session read")
        if 0 < before < self._epoch(seen, key):
            self._observer.probe("session read after a move")
        if at + 1 < len(states):
            self._observer.probe("session read that showed an old state")

    # Listings

    async def _check_listing(self, client: int, rng: Random) -> None:
        prefix = rng.choice(PREFIXES)
        consistency = rng.choice(("linearizable", "spread"))
        keys = [key for key in self.keys if key.startswith(prefix)]
        standing = {key: len(self._oracle.states(key)) - 1 for key in keys}
        rows: list[ListEntry] = []
        found = self._clerks[client].list(
            prefix, values=True, consistency=consistency, timeout=self._config.timeout
        )
        try:
            async for row in found:
                rows.append(row)
                if rng.random() < 0.1:
                    await asyncio.sleep(rng.uniform(0, self._config.pause_max))
        except Unavailable, OutcomeUnknown:
            return
        self._observer.probe("list")
        listed = [row.key for row in rows]
        if listed != sorted(set(listed)):
            self._observer.fail(
                "C9", f"a listing of {prefix!r} is unsorted or has duplicates: {listed}"
            )
        for row in rows:
            states = self._oracle.states(row.key)[standing.get(row.key, 0) :]
            if _newest_match(states, Row(row.value, row.version)) is None:
                self._observer.fail(
                    "C9", f"a listing returned a value that was never current during it: {row}"
                )
        self._check_pairs(rows, prefix, consistency)
        for key in _missing(keys, listed):
            if all(state.value is not None for state in self._oracle.states(key)[standing[key] :]):
                self._observer.fail(
                    "C9", f"{key!r} existed throughout a listing but is missing from it"
                )

    def _check_pairs(self, rows: Sequence[ListEntry], prefix: bytes, consistency: str) -> None:
        """Check that a listing has equal values, or none, for both keys of a pair (C10).

        The keys of a same-shard pair are adjacent, so they come from one page, which is read at one
        instant. The exception is a page that ends before a lock on some later key. The next one
        starts after its last row, which may be the log between two absent keys.
        """
        shown = {row.key: row.value for row in rows}
        for pair in self.pairs:
            left, right, log = pair
            may_be_split = not prefix and left not in shown and log in shown
            if may_be_split or not (pair.is_same_shard and left.startswith(prefix)):
                continue
            if shown.get(left) != shown.get(right):
                self._observer.fail(
                    "C10",
                    f"a {consistency} listing returned half of a batch: {left!r} is "
                    f"{shown.get(left)!r}, {right!r} is {shown.get(right)!r}",
                )
            elif left in shown:
                self._observer.probe("list that showed a whole batch")


def _missing(keys: Sequence[bytes], without: Sequence[bytes]) -> list[bytes]:
    """Return the keys that are not in `without`, in order."""
    known = dict.fromkeys(without)
    return [key for key in keys if key not in known]


def _newest_match(states: Sequence[State], row: Row) -> int | None:
    """Return the index of the newest state that equals `row`."""
    for at in range(len(states) - 1, -1, -1):
        if (states[at].value, states[at].version) == row:
            return at
    return None


def _oldest_match(states: Sequence[State], row: Row, floor: int) -> int | None:
    """Return the index of the oldest state at or after `floor` that equals `row`."""
    for at in range(floor, len(states)):
        if (states[at].value, states[at].version) == row:
            return at
    return None
