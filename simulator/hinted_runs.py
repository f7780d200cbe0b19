"""Simulated runs of hinted handoff (the fault `kept`).

The network is partitioned repeatedly, with clients on both sides. They write shared keys with
`consistency="one"` and with ordinary writes, delete and re-create them, and merge siblings. Each
client also has private keys that only it writes. Meanwhile:

- Nodes crash and restart, and responses are lost.
- In some runs, a request stalls during a partition and arrives after it, as with TCP.
- A leader is cut off right after it acknowledges a write, and the election stalls for seconds.
- In half of the runs, shards move between the groups.
- In some runs, sessions expire within seconds, and in some a node is lost permanently.

At the end, all faults are healed, the nodes deliver their hinted writes, and `hinted_checker.py`
accounts for every acknowledged put and delete.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.transport import Address
from shardkv.client.internals import internals_of
from shardkv.common.routing import SlotRouting
from shardkv.errors import InvalidArgument, OutcomeUnknown, ShardKVError
from shardkv.group.server.session_expiry import SESSION_IDLE_SECONDS
from shardkv.node.hinted_handoff.replicas import TRACK_SECONDS
from shardkv.node.hinted_handoff.rows import decode_hints
from shardkv.protocol.hinted_handoff import HintedOp, HintedStatus
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.convergence import answer_seconds, check_clean_shutdown
from simulator.hinted_checker import UNKNOWN_NODE, ClientWrite, HintedWriteChecker
from simulator.history import History, Kind
from simulator.knobs import Knobs, applied_knobs
from simulator.nemesis import Nemesis
from simulator.node import HINTS, SimNode
from simulator.observer import InvariantBroken, Observer
from simulator.operator import Operator
from simulator.outcome import Outcome, outcome_of

HINTED_HANDOFF: Final = "hinted-handoff"
"""The fault type that selects this kind of run."""
FAULTS: Final = (
    "loss", "delay", "duplication", "reordering", "isolate", "crash", "kill", "pause", "slow-disk",
    "transfer", "changes",
)  # fmt: skip
"""The fault types that may be injected in addition to the partitions."""
PREFIX: Final = "cart/"
KEYS: Final = 6
PRIVATE_KEYS: Final = 2
"""Keys per client that no other client writes."""
TIMEOUT_SECONDS: Final = 4.0
PAUSE_MAX: Final = 0.5
CHANGE_PAUSE_MAX: Final = 1.5
SHORT_IDLE_SECONDS: Final = 4.0
"""The session idle timeout in runs that test session expiry."""
DELIVERED_SECONDS: Final = 30.0
TRACKED_POLLS_MAX: Final = 40


@dataclass(frozen=True, slots=True, kw_only=True)
class HintedRunConfig:
    """Parameters of a hinted handoff run. Times are in virtual seconds."""

    seconds: float = 15.0
    clients: int = 6
    faults: tuple[str, ...] = FAULTS
    """The additional fault types. Only those in `FAULTS` are used."""


class HintedRun:
    """One hinted handoff run. Call `play` on a virtual loop."""

    def __init__(self, seed: int | str, config: HintedRunConfig, observer: Observer) -> None:
        self._config, self.observer = config, observer
        self._chance = RngStreams(seed)
        rng = self._rng = self._chance.rng("away")
        # Moves have a separate stream, so that a seed without them runs the same either way.
        streams = {"changes": self._chance.rng("moves")}
        self.faults = tuple(
            kind
            for kind in FAULTS
            if kind in config.faults and streams.get(kind, rng).random() < 0.5
        )
        self._sessions_expire = rng.random() < 0.4
        idle_seconds = SHORT_IDLE_SECONDS if self._sessions_expire else SESSION_IDLE_SECONDS
        self.knobs = Knobs(session_idle_seconds=idle_seconds)
        self._cluster = SimCluster(
            self._chance, nodes=rng.choice((3, 3, 5)), groups=2, nshards=6, observer=observer,
            keeps=(PREFIX,),
        )  # fmt: skip
        self.history = History()
        self._writes: list[ClientWrite] = []
        self._keys = [b"%s%d" % (PREFIX.encode(), number) for number in range(KEYS)]
        self._cluster.network.retransmits = rng.random() < 0.6
        self._committed = asyncio.Event()  # set when a group acknowledges a private key's write
        self._last_committed = self._keys[0]
        self._stopping = False
        self._written = 0

    async def play(self) -> Outcome:
        """Execute the run and return its outcome.

        Raises:
            InvariantBroken: An invariant was violated.
        """
        with applied_knobs(self.knobs), self._cluster.oracle.watching():
            return await self._play()

    async def _play(self) -> Outcome:
        cluster, chance, seconds = self._cluster, self._chance, self._config.seconds
        self.observer.trace(f"faults {' '.join(self.faults)} forgets={self._sessions_expire}")
        clerk, admin = await cluster.bootstrap()
        await self._wait_until_tracked()
        pairs = [cluster.client() for _ in range(self._config.clients)]
        longest = cluster.raft.election_seconds_max
        nemesis = Nemesis(
            cluster, list(self.faults), chance.rng("faults"), pause_max=4.0,
            election_seconds=longest, acknowledged=lambda: len(self._writes),
        )  # fmt: skip
        running = [self._run_client(number, clerk) for number, (clerk, _) in enumerate(pairs)]
        clients = asyncio.gather(*running)
        disturbances = [nemesis.inject(seconds), self._run_partitions(seconds)]
        if "changes" in self.faults:
            operator = Operator(cluster, admin, ["changes"], chance.rng("changes"))
            disturbances.append(operator.make_changes(seconds, CHANGE_PAUSE_MAX))
        await asyncio.gather(*disturbances)
        self._stopping = True
        gone = self._maybe_lose_node()
        await nemesis.heal(None if gone is None else {*cluster.nodes} - {str(gone.name)})
        cluster.network.heal()
        await clients
        rest_seconds = await self._wait_delivered(answer_seconds(longest) + DELIVERED_SECONDS)
        HintedWriteChecker(
            cluster.oracle.histories,
            self._sessions_expire,
            self._lost_hints(gone),
            self.observer.probe,
        ).check(self._writes)
        await self._check_siblings(clerk, answer_seconds(longest))
        configs = (await admin.newest()).config.number
        for each, controller in [*pairs, (clerk, admin)]:
            await each.close()
            await controller.close()
        outcome = outcome_of(
            cluster, self.history, (*self.faults, HINTED_HANDOFF), "custom",
            rest_seconds=rest_seconds, configs=configs, crashes=nemesis.crashes,
        )  # fmt: skip
        await check_clean_shutdown(cluster, longest)
        self.observer.finish()
        return outcome

    async def _wait_until_tracked(self) -> None:
        """Wait for `TrackKeys`. After an earlier delete, even a single writer may get a sibling."""
        cluster, prefixes = self._cluster, [PREFIX.encode()]
        for _ in range(TRACKED_POLLS_MAX):
            await asyncio.sleep(TRACK_SECONDS)
            machines = [machine for gid in cluster.gids for machine in cluster.machines(gid)]
            if not any([*machine.untracked_prefixes(prefixes)] for machine in machines):
                return
        raise InvariantBroken("W4", "the shards did not start to track the prefix")

    # Faults

    async def _run_partitions(self, seconds: float) -> None:
        """Repeatedly partition the nodes and clients into two sides."""
        loop, rng, cluster = asyncio.get_running_loop(), self._rng, self._cluster
        until = loop.time() + seconds
        while loop.time() < until:
            await asyncio.sleep(rng.uniform(0.3, 2.0))
            if rng.random() < 0.3:
                await self._stall_election()
                continue
            addresses = [*[node.address for node in cluster.nodes.values()]]
            rng.shuffle(addresses)
            at = rng.randint(1, len(addresses) - 1)
            sides: tuple[list[Address], list[Address]] = (addresses[:at], addresses[at:])
            for client in cluster.client_addresses:
                rng.choice(sides).append(client)
            self.observer.trace(f"partition {sides[0]} | {sides[1]}")
            cluster.network.partition(*sides)
            await asyncio.sleep(rng.choice((0.5, 3.0, 8.0)) * rng.uniform(0.5, 1.0))
            cluster.network.heal()

    async def _stall_election(self) -> None:
        """Disconnect a leader before its followers learn of a commit, and delay the election."""
        cluster = self._cluster
        self._committed.clear()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._committed.wait(), TIMEOUT_SECONDS)
        shard = SlotRouting(cluster.nshards)(self._last_committed)
        nodes = [node.address for node in cluster.nodes.values()]
        for gid in cluster.gids:
            leader = cluster.leader(gid)
            if leader is not None and any(each.serves(shard) for each in cluster.machines(gid)):
                cluster.network.isolate(leader.address, cluster.client_addresses)
        cluster.network.partition(*[[node] for node in nodes])
        self.observer.trace(f"election stalls after a write of {self._last_committed!r}")
        await asyncio.sleep(self._rng.uniform(2.0, 8.0))
        cluster.network.heal()

    def _maybe_lose_node(self) -> SimNode | None:
        """Sometimes crash a node permanently, and return it."""
        node = self._rng.choice([*self._cluster.nodes.values()])
        if self._rng.random() < 0.7:
            return None
        node.crash()
        return node

    def _lost_hints(self, gone: SimNode | None) -> dict[str, list[tuple[bytes, bytes | None]]]:
        """Return the keys and values of the hinted writes on the lost node's disk."""
        if gone is None:
            return {}
        rows = gone.drive.image().volumes.get(HINTS, {})
        held = {key[1:]: one for key, row in rows.items() if (one := decode_hints(row)) is not None}
        writes = [(key, hint.value) for key, one in held.items() for hint in (one.head, one.newest)]
        return {str(gone.name): writes}

    # Workload

    async def _run_client(self, number: int, clerk: AsyncStore) -> None:
        rng = self._chance.rng(f"client {number}")
        private = [b"%s%d/%d" % (PREFIX.encode(), number, at) for at in range(PRIVATE_KEYS)]
        while not self._stopping:
            key, what = rng.choice(self._keys), rng.random()
            if rng.random() < 0.35:
                key = rng.choice(private)
                await self._write(
                    number, clerk, key, self._next_value() if what < 0.7 else None, "one"
                )
            elif what < 0.5:
                await self._write(number, clerk, key, self._next_value(), "one")
            elif what < 0.65:
                await self._write(number, clerk, key, None, "one")
            elif what < 0.75:
                await self._write(number, clerk, key, self._next_value(), "all")
            elif what < 0.85:
                await self._write(number, clerk, key, None, "all")
            elif what < 0.9:
                await self._merge(number, clerk, key)
            else:
                await self._read(clerk, key)
            await asyncio.sleep(rng.uniform(0, PAUSE_MAX))

    def _next_value(self) -> bytes:
        self._written += 1
        return b"value %d" % self._written

    async def _write(
        self, client: int, clerk: AsyncStore, key: bytes, value: bytes | None, consistency: str
    ) -> None:
        loop = asyncio.get_running_loop()
        kind = Kind.DELETE if value is None else Kind.PUT
        operation = self.history.begin(client, kind, key, value, loop.time())
        write = ClientWrite(operation)
        self._writes.append(write)
        try:
            if consistency == "one":
                act = HintedOp.DELETE if value is None else HintedOp.PUT
                reply = await internals_of(clerk).hints.request(act, key, value, TIMEOUT_SECONDS)
                if reply is not None:
                    write.node, write.is_hinted = reply.node, reply.status is HintedStatus.HINTED
                    what = "write kept" if write.is_hinted else "write done by its group"
                    self.observer.probe(what)
                    if not write.is_hinted and key not in self._keys:
                        self._last_committed = key
                        self._committed.set()
            if not write.node:
                if value is None:
                    await clerk.delete(key, timeout=TIMEOUT_SECONDS)
                else:
                    await clerk.put(key, value, timeout=TIMEOUT_SECONDS)
        except OutcomeUnknown:
            write.node = UNKNOWN_NODE if consistency == "one" else ""
            return
        except InvalidArgument:
            raise
        except ShardKVError:
            operation.happened = False
        else:
            operation.happened = True
        operation.ended = loop.time()

    async def _merge(self, client: int, clerk: AsyncStore, key: bytes) -> None:
        """Merge a key with its siblings, as an application would."""
        loop, value = asyncio.get_running_loop(), self._next_value()
        try:
            row = await clerk.get_row(key, timeout=TIMEOUT_SECONDS)
            copies = await clerk.copies(key, timeout=TIMEOUT_SECONDS)
        except ShardKVError:
            return
        if not copies:
            return
        operation = self.history.begin(client, Kind.PUT, key, value, loop.time())
        self._writes.append(ClientWrite(operation))
        try:
            await clerk.merge(key, value, copies, if_version=row.version, timeout=TIMEOUT_SECONDS)
        except OutcomeUnknown:
            return
        except ShardKVError:
            operation.happened = False
        else:
            operation.happened = True
            self.observer.probe("copies merged")
        operation.ended = loop.time()

    async def _read(self, clerk: AsyncStore, key: bytes) -> None:
        try:
            await clerk.get_row(key, consistency="one", timeout=TIMEOUT_SECONDS)
        except ShardKVError:
            return

    # Checks

    async def _wait_delivered(self, seconds: float) -> float:
        """Wait until live nodes have delivered all hinted writes, and return the time taken.

        Raises:
            InvariantBroken: Delivery took longer than `seconds` (W5).
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        while True:
            pending = {
                node.name: about
                for node in self._cluster.nodes.values()
                if node.hint_queue is not None and (about := node.hint_queue.status()).keys
            }
            if not pending:
                return loop.time() - began
            if loop.time() > began + seconds:
                raise InvariantBroken(
                    "W5", f"nodes still hold hinted writes after {seconds:g} s: {pending}"
                )
            await asyncio.sleep(0.1)

    async def _check_siblings(self, clerk: AsyncStore, seconds: float) -> None:
        """Check that `copies` returns exactly the siblings that the groups store (W4)."""
        histories = self._cluster.oracle.histories
        for key in self._keys:
            found = {copy.key: copy.value for copy in await clerk.copies(key, timeout=seconds)}
            place = b"{%s}/copy/" % key
            there = {
                copy: states[-1].value
                for copy, states in histories.items()
                if copy.startswith(place) and states[-1].value is not None
            }
            if found != there:
                raise InvariantBroken(
                    "W4", f"listing the siblings of {key!r} returned {found}, expected {there}"
                )
