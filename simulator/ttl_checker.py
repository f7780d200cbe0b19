"""Keys that end by themselves, judged: K1, K2 and K3 by what groups log, K7 by what clients hear.

- K1  no key ends before its ttl has passed by the true clock, counted from when its leader proposed
      what set it; less the drift of clocks, and half a second for each jump.
- K2  with a stable leader what is due ends within 2 s, and within 8 s of an election.
- K3  a key has at most one place in the order of ends, and a life with it.
- K7  who lives and goes on asking keeps its leases.

The judge knows the bytes of rows, and nothing of how the product keeps them.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from random import Random
from typing import Any, Final, NamedTuple

from labrpc.sim.chance import Chance
from labrpc.sim.loop import true_clock
from raft.ports import Reader, Rows
from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.client.clerk import Clerk
from shardkv.errors import NotOneShard, OutcomeUnknown, Unavailable, VersionMismatch
from shardkv.protocol.commands import (
    KEEP_MS,
    At,
    Command,
    Commit,
    Expire,
    Finish,
    Prepare,
    Prolong,
    TransactionId,
)
from shardkv.server.key_expiry import STEP_SECONDS_MAX, KeyExpirer
from shardkv.statemachine.rows import end_of_copy, prefix_of
from shardkv.statemachine.shard import HeldShard
from shardkv.types import DONE, LOCKED, Answer, Code, Put, Version
from simulator.cluster import SimCluster, SimNode
from simulator.observer import InvariantBroken, Observer
from simulator.store_invariants import WatchedMachine
from simulator.transaction_map import versions_of
from simulator.ttl_rows import version_in, versions_with_ttl

DRIFT: Final = 0.1
"""Clocks of a run are off by so much at most."""
ROUNDED: Final = 0.002
TIMEOUT_SECONDS: Final = 3.0
HERE: Final = b"here"
TO_STAY: Final = b"to stay"
"""What the values of keys begin with that end, and of those that do not."""
LOOK_SECONDS: Final = 1.0
LOST_SECONDS: Final = 80.0
"""A minute that all clocks may have lost, the grace of an election, and some time to end all."""
Watch = Callable[[float, object], AbstractContextManager[None]]


class ExpectedTtl(NamedTuple):
    """What must be true of a key at one version."""

    begun: float  # by the true clock: when its leader proposed what gave it the ttl last
    ttl: float


class TtlChecker:
    """Watches the groups of one cluster.

    Attributes:
        late: How long after its time each key ended, in seconds.
    """

    def __init__(self, observer: Observer) -> None:
        self.observer = observer
        self.late: list[float] = []
        self.jumps: list[float] = []
        self._now = true_clock()
        self._said: dict[At, float] = {}
        self._asked: dict[tuple[GroupId, ShardId, int], float] = {}
        self._judged: dict[GroupId, tuple[Index, int]] = {}
        self._truths: dict[tuple[ShardId, bytes, int], ExpectedTtl] = {}
        self._parts: dict[tuple[ShardId, TransactionId], tuple[At, list[tuple[bytes, int, int]]]]
        self._parts = {}  # what parts of transactions will write: key, version and ttl

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Note when leaders propose: what follows may take long to be applied."""
        timed, expire = KeyExpirer.timed, KeyExpirer._expire

        def noted(keeper: KeyExpirer, proposal: Any) -> Command:
            said = timed(keeper, proposal)
            if isinstance(said, At):
                self._said.setdefault(said, self._now())
            return said

        async def noted_too(keeper: KeyExpirer, shards: Any, most: int) -> bool:
            for shard in shards:
                at = (keeper._machine.gid, shard, keeper._over(shard))
                self._asked.setdefault(at, self._now())
            return await expire(keeper, shards, most)

        KeyExpirer.timed, KeyExpirer._expire = noted, noted_too  # type: ignore[assignment,method-assign]
        try:
            yield
        finally:
            KeyExpirer.timed, KeyExpirer._expire = timed, expire  # type: ignore[method-assign]

    def jumped(self) -> None:
        """The clock of some node has jumped."""
        self.jumps.append(self._now())

    # What a group's log says, once

    def is_first(self, gid: GroupId, place: tuple[Index, int]) -> bool:
        """Whether no replica has applied this command before."""
        if place <= self._judged.get(gid, (Index(0), 0)):
            return False
        self._judged[gid] = place
        return True

    def lives(self, shard: ShardId, key: bytes, version: int, ttl_ms: int | None, at: At) -> None:
        """The key was written at this version, or renewed (None: with the ttl that it has)."""
        known = self._truths.get((shard, key, version))
        if ttl_ms is None and known is None:
            self.observer.broke("K1", f"{key!r} was renewed, but had no TTL at version {version}")
            return
        ttl = known.ttl if ttl_ms is None and known is not None else (ttl_ms or 0) / 1000
        begun = self._said.get(at, 0.0)
        if known is not None:
            begun = max(begun, known.begun)
        self._truths[shard, key, version] = ExpectedTtl(begun, ttl)

    def keeps(self, shard: ShardId, key: bytes, old: int, version: int) -> None:
        """The key was written, and ends when it would have."""
        if (shard, key, old) in self._truths:
            self._truths[shard, key, version] = self._truths[shard, key, old]

    def prepared(
        self, shard: ShardId, id_: TransactionId, at: At, lives: list[tuple[bytes, int, int]]
    ) -> None:
        """A part will write keys with a ttl: each with its version and its ttl in milliseconds."""
        self._parts[shard, id_] = at, lives

    def finished(self, shard: ShardId, id_: TransactionId, now: At | None, *, done: bool) -> None:
        """Its ttls begin now, or began with the `Prepare` where the group's level is below 4."""
        at, lives = self._parts.pop((shard, id_), (None, []))
        at = now or at
        for key, version, ttl in lives if done else ():
            assert at is not None
            self.lives(shard, key, version, ttl, at)

    def stays(self, shard: ShardId, key: bytes, version: int) -> None:
        """The key has no ttl any more."""
        self._truths.pop((shard, key, version), None)

    def knows(self, shard: ShardId, key: bytes, version: int) -> bool:
        """Whether the key has a ttl at this version."""
        return (shard, key, version) in self._truths

    def ended(self, gid: GroupId, command: Expire, key: bytes, version: int) -> None:
        truth = self._truths.pop((command.shard, key, version), None)
        if truth is None:
            self.observer.broke("K1", f"{key!r} expired at version {version}, which has no TTL")
            return
        now = self._asked.get((gid, command.shard, command.time), self._now())
        lived = now - truth.begun
        jumps = sum(truth.begun <= jump <= now for jump in self.jumps)
        if lived < truth.ttl * (1 - DRIFT) - jumps * STEP_SECONDS_MAX - ROUNDED:
            self.observer.broke(
                "K1", f"{key!r} expired after {lived:.3f} s, but had a TTL of {truth.ttl:g} s"
            )
        self.late.append(lived - truth.ttl)
        self.observer.probe("key ended")

    # The rows

    def look(self, rows: Reader, shard: ShardId, prefix: bytes) -> None:
        """K3, of one copy."""
        places, lives = [], []
        for key, _ in rows.range(prefix, end_of_copy(prefix)):
            kind, rest = key[len(prefix) : len(prefix) + 1], key[len(prefix) + 1 :]
            if kind == b"x":
                places.append(rest[8:])
            elif kind == b"l":
                lives.append(rest)
        if sorted(places) != sorted(lives):
            self.observer.broke(
                "K3",
                f"shard {shard}: the expiry index has {places}, but the TTL records are {lives}",
            )

    def overdue(self, seconds: float) -> list[bytes]:
        """Keys that should have ended so long ago, and whose row was not written since."""
        now = self._now()
        return [
            key for (_, key, _), truth in self._truths.items()
            if truth.begun + truth.ttl * (1 + DRIFT) + seconds < now
        ]  # fmt: skip


class TimedMachine(WatchedMachine):
    """A group's machine whose keys that end are judged."""

    judge: TtlChecker
    _heard: At | None = None
    _first = False

    def apply(self, index: Index, command: bytes | Command, rows: Rows) -> Answer:
        place = (index, self._at + 1 if index == self._entry else 0)
        self._first, self._heard = self.judge.is_first(self.gid, place), None
        return super().apply(index, command, rows)

    def _hear(self, at: At, rows: Rows) -> Any:
        self._heard = at
        return super()._hear(at, rows)

    def _commit(self, home: HeldShard, command: Commit, rows: Rows) -> Answer:
        writes = [
            (self._shards[part.shard], write)
            for part in command.parts
            for write in part.writes
            if write.ttl_ms is not None
        ]
        before = [rows.get(held.prefix + b"l" + write.key) for held, write in writes]
        versions = [_version(rows, held, write.key) for held, write in writes]
        answer = super()._commit(home, command, rows)
        if self._first and self._heard is not None and answer.code is Code.OK:
            for (held, write), life, old in zip(writes, before, versions, strict=True):
                if rows.get(held.prefix + b"l" + write.key) != life:  # else it was repeated
                    version = _version(rows, held, write.key)
                    if write.ttl_ms == KEEP_MS:
                        self.judge.keeps(held.id, write.key, old, version)
                    else:
                        self.judge.lives(held.id, write.key, version, write.ttl_ms, self._heard)
        return answer

    def _prepare(self, held: HeldShard, command: Prepare, rows: Rows) -> Answer:
        parts = held.unfinished.parts
        is_new = command.id not in parts
        answer = super()._prepare(held, command, rows)
        if self._first and self._heard is not None and is_new and command.id in parts:
            versions = dict(versions_of(command.writes, answer.facts))
            lives = [(one.key, versions[one.key], one.ttl_ms) for one in command.writes]
            timed = [(key, version, ttl) for key, version, ttl in lives if ttl]
            self.judge.prepared(held.id, command.id, self._heard, timed)
        return answer

    def _finish(self, held: HeldShard, command: Finish, rows: Rows) -> Answer:
        answer = super()._finish(held, command, rows)
        if self._first and answer == DONE:
            self.judge.finished(held.id, command.id, self._heard, done=command.done)
        return answer

    def _prolong(self, held: HeldShard, command: Prolong, rows: Rows) -> Answer:
        lives = [held.prefix + b"l" + key for key, _ in command.keys]
        before = [rows.get(row_key) for row_key in lives]
        answer = super()._prolong(held, command, rows)
        if self._first and (answer.code is Code.OK or answer == LOCKED):
            assert self._heard is not None, "a renewal must carry a timestamp"
            ttls = command.ttls or (None,) * len(command.keys)
            for at, ((key, named), ttl) in enumerate(zip(command.keys, ttls, strict=True)):
                version = named or _version(rows, held, key)
                if answer.code is Code.OK and at in answer.facts:
                    continue
                if not command.ttls and answer.code is Code.OK:
                    self._check_renewal(held, key, version, rows)
                if (command.ttls or answer == LOCKED) and rows.get(lives[at]) == before[at]:
                    continue  # it has a number, and was repeated; or it is locked
                if ttl == 0:
                    self.judge.stays(held.id, key, version)
                elif ttl is not None or self.judge.knows(held.id, key, version):
                    self.judge.lives(held.id, key, version, ttl, self._heard)
        return answer

    def _check_renewal(self, held: HeldShard, key: bytes, named: int, rows: Reader) -> None:
        found = _version(rows, held, key)
        if found != named:
            text = f"{key!r} was reported as renewed at version {named}, but has version {found}"
            self.judge.observer.broke("K1", text)

    def _expire(self, held: HeldShard, command: Expire, rows: Rows) -> Answer:
        before = versions_with_ttl(rows, held.prefix)
        answer = super()._expire(held, command, rows)
        if self._first:
            for key, version in before.items():
                if version and not _version(rows, held, key):
                    self.judge.ended(self.gid, command, key, version)
            self.judge.look(rows, held.id, held.prefix)
        return answer


def _version(rows: Reader, held: HeldShard, key: bytes) -> int:
    return version_in(rows.get(held.data_prefix + key))


class TimedCluster(SimCluster):
    """A cluster whose keys that end are judged."""

    def __init__(self, chance: Chance, **more: Any) -> None:
        super().__init__(chance, **more)
        self.judge = TtlChecker(self.observer)
        for node in self.nodes.values():
            node.on_jump = self.judge.jumped

    async def add_node(self) -> SimNode:
        node = await super().add_node()
        node.on_jump = self.judge.jumped
        return node

    def new_machine(self, gid: GroupId, nshards: int) -> WatchedMachine:
        machine = TimedMachine(gid, nshards)
        machine.watcher, machine.judge = self.oracle, self.judge
        return machine

    def look(self) -> None:
        """K3, on every replica."""
        for gid in self.gids:
            for server in self.servers(gid):
                for shard in range(self.nshards):
                    if server.machine.serves(ShardId(shard)):
                        record = server.machine.record(ShardId(shard))
                        prefix = prefix_of(ShardId(shard), record.generation)
                        self.judge.look(server.replica.store.reader, ShardId(shard), prefix)


class TtlWorkload:
    """Clients that write keys with a ttl, renew some, write over some, and delete some. No value is
    written twice.

    Args:
        in_time: Watches that an operation ends by a time, give or take an election.
    """

    TTLS: Final = (1.0, 2.5, 6.0, 20.0)

    def __init__(
        self,
        clerks: Sequence[Clerk],
        rng: Random,
        keys: int = 30,
        *,
        ttls: Sequence[float] = TTLS,
        in_time: Watch = lambda deadline, asked: nullcontext(),
    ) -> None:
        self._clerks = clerks
        self._rngs = [Random(f"{rng.random()}/{client}") for client in range(len(clerks))]
        self._keys = [b"guest %d" % number for number in range(keys)]
        self._ttls, self._in_time = ttls, in_time
        self._stopping = False
        self.done = self._written = 0
        self._seen: dict[bytes, Version] = {}

    def stop(self) -> None:
        self._stopping = True

    async def run(self) -> None:
        await asyncio.gather(*[self._client(client) for client in range(len(self._clerks))])

    async def _client(self, client: int) -> None:
        rng, clerk = self._rngs[client], self._clerks[client]
        while not self._stopping:
            key, what = rng.choice(self._keys), rng.random()
            deadline = asyncio.get_running_loop().time() + 2 * TIMEOUT_SECONDS
            try:
                with self._in_time(deadline, f"{what:.2f} of {key!r}"):
                    await self._act(clerk, key, what, rng)
            except (NotOneShard, OutcomeUnknown, Unavailable, VersionMismatch):
                continue
            self.done += 1
            await asyncio.sleep(rng.uniform(0, 0.2))

    def _value(self, kind: bytes) -> bytes:
        self._written += 1
        return b"%s %d" % (kind, self._written)

    async def _act(self, clerk: Clerk, key: bytes, what: float, rng: Random) -> None:
        seconds = TIMEOUT_SECONDS
        if what < 0.15:
            others = [one for one in rng.sample(self._keys, 2) if one != key]
            writes = [
                Put(one, self._value(HERE), ttl=rng.choice(self._ttls)) for one in (key, *others)
            ]
            await clerk.txn([], writes, timeout=seconds)
        elif what < 0.5:
            value, ttl = self._value(HERE), rng.choice(self._ttls)
            await clerk.put(
                key, value, ttl=ttl, if_version=0 if rng.random() < 0.4 else None, timeout=seconds
            )
        elif what < 0.7:
            row = await clerk.get_row(key, timeout=seconds)
            if (row.value or b"").startswith(HERE):
                seen = self._seen.setdefault(key, row.version)  # now and then an old one
                await clerk.prolong({key: seen}, timeout=seconds)
                if rng.random() < 0.7:
                    self._seen.pop(key, None)
        elif what < 0.75:
            await clerk.put(key, self._value(TO_STAY), timeout=seconds)
        elif what < 0.8:
            await clerk.expire(key, rng.choice(self._ttls), timeout=seconds)
        elif what < 0.9:
            await clerk.delete(key, timeout=seconds)
        else:
            left = await clerk.remaining(key, timeout=seconds)
            assert left is None or 0 <= left <= max(self._ttls)

    async def leave(self, timeout: float) -> None:
        """Wait until all that was to end has ended, when nobody writes any more.

        Raises:
            InvariantBroken: K2.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + max(self._ttls) * (1 + DRIFT) + LOST_SECONDS
        while True:
            rows = self._clerks[0].list(b"guest ", values=True, timeout=timeout)
            left = [row async for row in rows if not (row.value or b"").startswith(TO_STAY)]
            if not left:
                return
            if loop.time() > until:
                raise InvariantBroken("K2", f"{left} never expired")
            await asyncio.sleep(LOOK_SECONDS)


class ScenarioTtlWorkload:
    """Guests of an ordinary run. Their keys end soon, so that little has to be waited for."""

    def __init__(self, cluster: TimedCluster, chance: Chance) -> None:
        self._cluster = cluster
        self._pairs = [cluster.client() for _ in range(2)]
        self._guests = TtlWorkload(
            [clerk for clerk, _ in self._pairs], chance.rng("guests"), 12,
            ttls=(1.0, 2.5, 6.0), in_time=cluster.oracle.in_time,
        )  # fmt: skip

    async def run(self) -> None:
        await self._guests.run()

    def stop(self) -> None:
        self._guests.stop()

    async def end(self, timeout: float) -> None:
        """Wait until all of their keys have ended. Raises InvariantBroken: K2."""
        await self._guests.leave(timeout)
        self._cluster.look()
        for clerk, controller in self._pairs:
            await clerk.close()
            await controller.close()
