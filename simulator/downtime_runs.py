"""Simulated runs in which the whole cluster stops and comes back, under an outside observer.

The cluster is restarted, paused, left without a quorum, rolled back to disk snapshots or restored
from a backup, in any order. One node's wall clock may be wrong by any amount, and it is another
node's from one outage to the next. The observer has only a client and the true time, and it is
never rolled back. It checks:

- C14: Every version and fencing token is above all that it has seen for that key or lock.
- K1: No key is missing before its deadline.
- K7: A lease survives every outage that loses no writes.
- K8: No key is visible more than `LAG_SECONDS` after its deadline.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from labrpc.sim.chance import RngStreams
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv.errors import VersionMismatch
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster, SimNode
from simulator.convergence import check_clean_shutdown
from simulator.history import History
from simulator.memory_backups import MemorySink
from simulator.observer import InvariantBroken, Observer
from simulator.outcome import Outcome, outcome_of
from simulator.restores import restore_cut, take_backup

DOWNTIME: Final = "downtime"
"""The fault type that selects this kind of run."""
OUTAGES: Final = ("restart", "pause", "no-quorum", "rollback", "restore")
OUTAGE_COUNT: Final = 4
OUTAGE_SECONDS: Final = (8.0, 30.0)
CLOCK_ERRORS: Final = (0.0, 20.0, -20.0, 86_400.0, -86_400.0, 1e9, -1e9)
TTLS: Final = (3.0, 6.0, 25.0, 3600.0)
LAG_SECONDS: Final = 2.0
TIMEOUT_SECONDS: Final = 60.0
KEYS: Final = (b"apples", b"pears", b"plums")
LEASED_KEY: Final = b"member"


class Deadline(NamedTuple):
    """The true times between which a key's TTL ends."""

    earliest: float
    latest: float


class DowntimeRun:
    """One run with a sequence of outages.

    Args:
        outages: The kinds from which each outage is drawn.
    """

    def __init__(
        self, seed: int | str, observer: Observer, outages: tuple[str, ...] = OUTAGES
    ) -> None:
        self.observer = observer
        self.history = History()
        self.faults = outages
        self._chance = RngStreams(seed)
        self._rng = self._chance.rng("downtime")
        self._now = asyncio.get_running_loop().time
        self._cluster = self._new_cluster()
        self._deadlines: dict[bytes, Deadline] = {}
        self._highest: dict[bytes, int] = {}
        self._acknowledged = 0

    def _new_cluster(self) -> SimCluster:
        chance = RngStreams(str(self._rng.random()))
        cluster = SimCluster(chance, nodes=3, groups=2, nshards=4, observer=self.observer)
        cluster.draws_first_seqs = True
        return cluster

    async def play(self) -> Outcome:
        """Execute the run and return its outcome.

        Raises:
            InvariantBroken: An invariant was violated.
        """
        for client in await self._cluster.bootstrap():
            await client.close()
        outages = {
            "restart": lambda: self._keep_lease_through(self._restart),
            "pause": lambda: self._keep_lease_through(self._pause),
            "no-quorum": lambda: self._keep_lease_through(self._lose_quorum),
            "rollback": self._roll_back,
            "restore": self._restore,
        }
        for kind in self._rng.choices(self.faults, k=OUTAGE_COUNT):
            self._make_one_clock_wrong()
            await self._write_codes()
            self.observer.trace(f"outage: {kind}")
            await outages[kind]()
            await self._check_codes()
            await self._check_versions()
        outcome = outcome_of(
            self._cluster, self.history, (*self.faults, DOWNTIME), "custom",
            rest_seconds=0.0, configs=1, crashes=0,
        )  # fmt: skip
        outcome.acknowledged = self._acknowledged
        await check_clean_shutdown(self._cluster, self._cluster.raft.election_seconds_max)
        self.observer.finish()
        return outcome

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[tuple[AsyncStore, ControllerClient]]:
        clerk, controller = self._cluster.client()
        try:
            yield clerk, controller
        finally:
            await clerk.close()
            await controller.close()

    # Outages

    def _make_one_clock_wrong(self) -> None:
        wrong, error = self._rng.choice(list(self._cluster.nodes)), self._rng.choice(CLOCK_ERRORS)
        self.observer.trace(f"{wrong}: the wall clock is off by {error:+.0f} s")
        for name, node in self._cluster.nodes.items():
            node.wall_error = error if name == wrong else 0.0

    async def _stay_down(self) -> None:
        await asyncio.sleep(self._rng.uniform(*OUTAGE_SECONDS))

    async def _restart(self, meanwhile: Callable[[], object] = bool, spared: int = 0) -> None:
        nodes: list[SimNode] = self._rng.sample(list(self._cluster.nodes.values()), 3 - spared)
        for node in nodes:
            node.crash()
        await self._stay_down()
        meanwhile()
        for node in nodes:
            await node.start()

    async def _lose_quorum(self) -> None:
        await self._restart(spared=1)

    async def _pause(self) -> None:
        for node in self._cluster.nodes.values():
            node.pause()
        await self._stay_down()
        for node in self._cluster.nodes.values():
            node.resume()

    async def _roll_back(self) -> None:
        snapshots: list[Callable[[], None]] = []
        await self._restart(lambda: snapshots.append(self._cluster.snapshot()))
        await self._check_versions()
        await self._restart(snapshots.pop())

    async def _restore(self) -> None:
        """Restore one backup twice. The second restore knows nothing of the first."""
        old, sink = self._cluster, MemorySink()
        cut = await take_backup(old, sink)
        for _ in range(2):
            await self._check_versions()
            for node in self._cluster.nodes.values():
                node.kill()
            await self._stay_down()
            self._cluster = self._new_cluster()
            self._make_one_clock_wrong()
            await restore_cut(old, self._cluster, cut, sink.chunks)

    async def _keep_lease_through(self, outage: Callable[[], Awaitable[None]]) -> None:
        async with self._connected() as (clerk, _), clerk.lease(ttl=5) as lease:
            version = await lease.put(LEASED_KEY, b"", timeout=TIMEOUT_SECONDS)
            await outage()
            await self._check_codes()
            await asyncio.sleep(2 * LAG_SECONDS)
            if (await clerk.get_row(LEASED_KEY, timeout=TIMEOUT_SECONDS)).version != version:
                raise InvariantBroken("K7", "a lease that is still renewed has expired")

    # The observer

    async def _write_codes(self) -> None:
        """Write keys with a TTL. Then start to move a shard, which the outage may interrupt."""
        async with self._connected() as (clerk, controller):
            for ttl in TTLS:
                key, started = b"code/%d" % len(self._deadlines), self._now()
                await clerk.put(key, b"493817", ttl=ttl, timeout=TIMEOUT_SECONDS)
                self._deadlines[key] = Deadline(started + ttl, self._now() + ttl)
            if self._rng.random() < 0.5:
                shard, gid = ShardId(self._rng.randrange(4)), self._rng.choice(self._cluster.gids)
                await controller.move(shard, gid, timeout=TIMEOUT_SECONDS)
                await asyncio.sleep(self._rng.uniform(0, 0.1))

    async def _check_codes(self) -> None:
        """Look for every key in several ways at once, as soon as the cluster responds."""
        async with self._connected() as (clerk, _):

            async def get(key: bytes, consistency: str) -> None:
                started = self._now()
                value = await clerk.get(key, consistency=consistency, timeout=TIMEOUT_SECONDS)
                self._check_code(key, value is not None, started)

            async def delete_if_absent(key: bytes) -> None:
                started = self._now()
                try:
                    await clerk.delete(key, if_version=0, timeout=TIMEOUT_SECONDS)
                except VersionMismatch:
                    self._check_code(key, True, started)
                else:
                    self._check_code(key, False, started)

            async def list_all() -> None:
                started = self._now()
                listed = [row.key async for row in clerk.list(b"code/", timeout=TIMEOUT_SECONDS)]
                for key in self._deadlines:
                    self._check_code(key, key in listed, started)

            await asyncio.gather(
                list_all(),
                *[get(key, "linearizable") for key in self._deadlines],
                *[get(key, "spread") for key in self._deadlines],
                *[delete_if_absent(key) for key in self._deadlines],
            )

    def _check_code(self, key: bytes, is_visible: bool, started: float) -> None:
        earliest, latest = self._deadlines[key]
        if is_visible and started > latest + LAG_SECONDS:
            raise InvariantBroken("K8", f"{key!r} is visible {started - latest:.1f} s too late")
        if not is_visible and self._now() < earliest:
            raise InvariantBroken("K1", f"{key!r} is gone {earliest - self._now():.1f} s too early")

    async def _check_versions(self) -> None:
        async with self._connected() as (clerk, _):
            for key in KEYS:
                current = (await clerk.get_row(key, timeout=TIMEOUT_SECONDS)).version
                for condition in (current, None):
                    value = b"%d" % self._acknowledged
                    written = clerk.put(key, value, if_version=condition, timeout=TIMEOUT_SECONDS)
                    self._check_version(key, await written)
            async with clerk.lock("printer") as held:
                self._check_version(b"printer", held.token)

    def _check_version(self, name: bytes, version: int) -> None:
        if version <= (highest := self._highest.get(name, 0)):
            raise InvariantBroken("C14", f"{name!r} got version {version} after {highest}")
        self._highest[name] = version
        self._acknowledged += 1
