"""Simulated runs in which the whole cluster is rolled back to disk snapshots under its clients.

The snapshots are taken during a power failure. Some clients start afterward, so the snapshots lack
their sessions. The cluster is then rolled back, and more clients start, to which the shards assign
the same session numbers again. All clients send identical commands, additions of 1, which a shard
cannot tell apart by their content.

The checkers are rolled back with the disks, so all Raft and shard invariants apply before and after
the rollback. The run adds C13: every addition that starts after the rollback and succeeds is
applied exactly once, and every client can write again.
"""

import asyncio
from dataclasses import dataclass
from random import Random
from typing import Final

from labrpc.sim.chance import RngStreams
from shardctrler.client import ControllerClient
from shardkv.common.transactions import Add
from shardkv.errors import OutcomeUnknown, ShardKVError, Unavailable
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.convergence import check_clean_shutdown
from simulator.history import History
from simulator.nemesis import Nemesis
from simulator.observer import InvariantBroken, Observer
from simulator.outcome import Outcome, outcome_of

ROLLBACK: Final = "rollback"
"""The fault type that selects this kind of run."""
FAULTS: Final = ("loss", "delay", "duplication", "reordering", "crash", "kill", "slow-disk")
"""The fault types that may be injected in addition, after the rollback."""
KEYS: Final = (b"apples", b"pears", b"plums")
CLIENTS: Final = 2
"""The number of clients that start before the rollback, and of those that start after it."""
DOWN_SECONDS: Final = 5.0
"""How long the nodes stay down, so that none of their messages outlives the rollback."""
REST_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RollbackConfig:
    """Parameters of a rollback run."""

    seconds: float = 4.0
    """How long the clients run after the rollback, in virtual seconds."""
    faults: tuple[str, ...] = FAULTS
    """The additional fault types. Only those in `FAULTS` are used."""


class RollbackRun:
    """One run with a rollback."""

    def __init__(self, seed: int | str, config: RollbackConfig, observer: Observer) -> None:
        self.observer = observer
        self.history = History()
        self.faults = tuple(kind for kind in FAULTS if kind in config.faults)
        self._config = config
        self._chance = RngStreams(seed)
        self._rng = self._chance.rng("rollback")
        self._cluster = SimCluster(self._chance, nodes=3, groups=2, observer=observer)
        self._cluster.draws_first_seqs = True
        self._clients: list[tuple[AsyncStore, ControllerClient]] = []
        self._sums: dict[bytes, list[int]] = {key: [] for key in KEYS}
        """The results of the successful additions since the rollback."""
        self._unknown = 0
        """The number of calls since the rollback whose outcome is unknown."""

    async def play(self) -> Outcome:
        """Execute the run and return its outcome.

        Raises:
            InvariantBroken: An invariant was violated.
        """
        cluster = self._cluster
        self.observer.trace(f"faults {' '.join(self.faults)}")
        checker, admin = await cluster.bootstrap()
        await self._roll_back_under_clients()
        before = await self._read_counters(checker)

        self._start_clients()
        election_seconds = cluster.raft.election_seconds_max
        nemesis = Nemesis(
            cluster, list(self.faults), self._chance.rng("faults"), pause_max=1.5,
            election_seconds=election_seconds, acknowledged=lambda: 1,
        )  # fmt: skip
        until = asyncio.get_running_loop().time() + self._config.seconds
        adding = [
            asyncio.ensure_future(self._add_until(clerk, Random(self._rng.random()), until))
            for clerk, _ in self._clients
        ]
        await nemesis.inject(self._config.seconds)
        await nemesis.heal()
        await asyncio.gather(*adding)

        await self._check_clients_recover()
        self._check_counters(before, await self._read_counters(checker))
        for clerk, controller in (*self._clients, (checker, admin)):
            await clerk.close()
            await controller.close()
        outcome = outcome_of(
            cluster, self.history, (*self.faults, ROLLBACK), "custom",
            rest_seconds=0.0, configs=1, crashes=nemesis.crashes,
        )  # fmt: skip
        outcome.acknowledged = sum(map(len, self._sums.values()))
        outcome.unknown = self._unknown
        await check_clean_shutdown(cluster, election_seconds)
        self.observer.finish()
        return outcome

    async def _roll_back_under_clients(self) -> None:
        """Take snapshots, let new clients open sessions, and return to the snapshots."""
        await self._cut_power()
        roll_back = self._cluster.snapshot()
        await self._start_nodes()
        self._start_clients()
        for clerk, _ in self._clients:
            # A client with few commands has the same sequence numbers as a new one would have.
            for _ in range(self._rng.choice((1, 2, 100))):
                await _add(clerk, _draw_keys(self._rng), REST_SECONDS)
        await self._cut_power()
        roll_back()
        self.observer.probe("cluster rolled back")
        await self._start_nodes()

    async def _cut_power(self) -> None:
        for node in self._cluster.nodes.values():
            node.crash()
        await asyncio.sleep(DOWN_SECONDS)

    async def _start_nodes(self) -> None:
        for node in self._cluster.nodes.values():
            await node.start()

    def _start_clients(self) -> None:
        self._clients += [self._cluster.client() for _ in range(CLIENTS)]

    async def _add_until(self, clerk: AsyncStore, rng: Random, until: float) -> None:
        while asyncio.get_running_loop().time() < until:
            await asyncio.sleep(rng.uniform(0, 0.3))
            try:
                self._record(await _add(clerk, _draw_keys(rng), None))
            except OutcomeUnknown:
                self._unknown += 1
            except Unavailable:
                continue  # Nothing was applied.

    def _record(self, sums: dict[bytes, int]) -> None:
        for key, total in sums.items():
            self._sums[key].append(total)

    async def _check_clients_recover(self) -> None:
        """Check that every client can write to every key, now that the faults have ended."""
        await asyncio.sleep(DOWN_SECONDS)
        for clerk, _ in self._clients:
            for keys in (*[(key,) for key in KEYS], KEYS):
                try:
                    self._record(await _add(clerk, keys, REST_SECONDS))
                except ShardKVError as error:
                    raise InvariantBroken(
                        "C13", f"a client cannot write after the rollback: {error!r}"
                    ) from None

    async def _read_counters(self, clerk: AsyncStore) -> dict[bytes, int]:
        return {key: int(await clerk.get(key, timeout=REST_SECONDS) or 0) for key in KEYS}

    def _check_counters(self, before: dict[bytes, int], after: dict[bytes, int]) -> None:
        for key, sums in self._sums.items():
            added = after[key] - before[key]
            is_each_applied = len(set(sums)) == len(sums) <= added
            if not is_each_applied or added > len(sums) + self._unknown:
                raise InvariantBroken(
                    "C13",
                    f"{key!r} grew by {added} after the rollback, but the successful additions "
                    f"returned {sorted(sums)}, and {self._unknown} had an unknown outcome",
                )


def _draw_keys(rng: Random) -> tuple[bytes, ...]:
    """Return one key, or all of them, which requires two-phase commit."""
    return KEYS if rng.random() < 0.3 else (rng.choice(KEYS),)


async def _add(
    clerk: AsyncStore, keys: tuple[bytes, ...], timeout: float | None
) -> dict[bytes, int]:
    """Add 1 to each key atomically, and return the sums."""
    result = await clerk.txn([], [Add(key, 1) for key in keys], timeout=timeout)
    return {key: total or 0 for key, total in zip(keys, result.numbers, strict=True)}
