"""Checker and workload for keys with a TTL.

K1, K2 and K3 are checked from the groups' logs, and K7 from what clients observe.

- K1: No key expires before its TTL has elapsed in true time, measured from when the leader proposed
  the command that set it. Clock drift and 0.5 s per clock jump are allowed for.
- K2: Under a stable leader, a key expires within 2 s of its expiry time, or within 8 s of an
  election.
- K3: A key has at most one entry in the expiry index, and a matching TTL record.
- K7: A live client that keeps renewing retains its leases.

The checker knows the storage format of these records, but none of the code that maintains them.
"""

import asyncio
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from random import Random
from typing import Any, Final, NamedTuple

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import true_clock
from raft.ports import Reader, Rows
from raft.types import GroupId, Index
from shardctrler.types import ShardId
from shardkv.client.internals import internals_of
from shardkv.common.types import DONE, LOCKED, Answer, Code, KeyVersion, Put
from shardkv.errors import (
    InvalidArgument,
    NotOneShard,
    OutcomeUnknown,
    Unavailable,
    VersionMismatch,
)
from shardkv.group.server.key_expiry import KeyExpirer
from shardkv.group.server.shard_clocks import STEP_SECONDS_MAX
from shardkv.group.statemachine.old_rules import SAFE_APPEND_LEVEL
from shardkv.group.statemachine.rows import end_of_rows, generation_prefix
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import ShardCommand
from shardkv.protocol.commands import (
    KEEP_TTL_MS,
    Batch,
    Command,
    Commit,
    ExpireKeys,
    Finish,
    Mutation,
    Op,
    Prepare,
    RenewTtls,
    TransactionId,
    WithShardTimes,
)
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster, SimNode
from simulator.observer import InvariantBroken, Observer
from simulator.store_invariants import WatchedMachine
from simulator.transaction_map import versions_of
from simulator.ttl_rows import version_in, versions_with_ttl

DRIFT: Final = 0.1
"""The maximum clock drift in a run, as a fraction."""
ROUNDING_SECONDS: Final = 0.002
TIMEOUT_SECONDS: Final = 3.0
WITH_TTL: Final = b"here"
WITHOUT_TTL: Final = b"to stay"
"""`WITH_TTL` and `WITHOUT_TTL` are the value prefixes of keys with and without a TTL."""
POLL_SECONDS: Final = 1.0
SLACK_SECONDS: Final = 80.0
"""Slack for a minute of lost clock time, the election grace period and expiry itself."""
DeadlineCheck = Callable[[float, object], AbstractContextManager[None]]


class ExpectedTtl(NamedTuple):
    """The expected TTL of one version of a key."""

    begun: float  # true time at which the leader proposed the command that last set the TTL
    ttl: float


class TtlChecker:
    """Checker for key expiry in all groups of one cluster.

    Attributes:
        late: How late each key expired, in seconds.
    """

    def __init__(self, observer: Observer) -> None:
        self.observer = observer
        self.late: list[float] = []
        self.jumps: list[float] = []
        self._now = true_clock()
        self._proposed_at: dict[WithShardTimes, float] = {}
        self._expire_proposed_at: dict[tuple[GroupId, ShardId, int], float] = {}
        self._last_checked: dict[GroupId, tuple[Index, int]] = {}
        self._expected: dict[tuple[ShardId, bytes, int], ExpectedTtl] = {}
        self._parts: dict[
            tuple[ShardId, TransactionId], tuple[WithShardTimes, list[tuple[bytes, int, int]]]
        ]
        self._parts = {}  # the pending writes of prepared transactions: key, version and TTL

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record when leaders propose commands, which may be applied much later."""
        timed, expire = KeyExpirer.add_timestamps, KeyExpirer._propose_expire

        def record_timed(expirer: KeyExpirer, proposal: Any) -> Command:
            command = timed(expirer, proposal)
            if isinstance(command, WithShardTimes):
                self._proposed_at.setdefault(command, self._now())
            return command

        async def record_expire(expirer: KeyExpirer, shards: Any, limit: int) -> bool:
            for shard in shards:
                at = (expirer._machine.gid, shard, expirer._cutoff(shard))
                self._expire_proposed_at.setdefault(at, self._now())
            return await expire(expirer, shards, limit)

        KeyExpirer.add_timestamps, KeyExpirer._propose_expire = record_timed, record_expire  # type: ignore[assignment,method-assign]
        try:
            yield
        finally:
            KeyExpirer.add_timestamps, KeyExpirer._propose_expire = timed, expire  # type: ignore[method-assign]

    def on_clock_jump(self) -> None:
        """Record that a node's clock has jumped."""
        self.jumps.append(self._now())

    # Commands in a group's log, each checked once

    def is_first(self, gid: GroupId, place: tuple[Index, int]) -> bool:
        """Return whether this is the first time that any replica applies this command."""
        if place <= self._last_checked.get(gid, (Index(0), 0)):
            return False
        self._last_checked[gid] = place
        return True

    def set_ttl(
        self, shard: ShardId, key: bytes, version: int, ttl_ms: int | None, at: WithShardTimes
    ) -> None:
        """Record that a key was written or renewed with a TTL. None keeps its current TTL."""
        known = self._expected.get((shard, key, version))
        if ttl_ms is None and known is None:
            self.observer.fail("K1", f"{key!r} was renewed, but had no TTL at version {version}")
            return
        ttl = known.ttl if ttl_ms is None and known is not None else (ttl_ms or 0) / 1000
        begun = self._proposed_at.get(at, 0.0)
        if known is not None:
            begun = max(begun, known.begun)
        self._expected[shard, key, version] = ExpectedTtl(begun, ttl)

    def keep_ttl(self, shard: ShardId, key: bytes, old: int, version: int) -> None:
        """Record that a key was overwritten but keeps its expiry time."""
        if (shard, key, old) in self._expected:
            self._expected[shard, key, version] = self._expected[shard, key, old]

    def on_prepare(
        self,
        shard: ShardId,
        id_: TransactionId,
        at: WithShardTimes,
        lives: list[tuple[bytes, int, int]],
    ) -> None:
        """Record a prepared transaction's writes with a TTL, as (key, version, TTL in ms)."""
        self._parts.setdefault((shard, id_), (at, []))[1].extend(lives)

    def on_finish(
        self,
        shard: ShardId,
        id_: TransactionId,
        now: WithShardTimes | None,
        pending: Container[bytes],
        *,
        done: bool,
    ) -> None:
        """Start a finished transaction's TTLs now, or at its `Prepare` below feature level 4.

        Args:
            pending: The keys that may belong to a piece that is still prepared.
        """
        at, lives = self._parts.pop((shard, id_), (None, []))
        if at is not None and (later := [life for life in lives if life[0] in pending]):
            self._parts[shard, id_] = at, later
            lives = [life for life in lives if life[0] not in pending]
        at = now or at
        for key, version, ttl in lives if done else ():
            assert at is not None
            self.set_ttl(shard, key, version, ttl, at)

    def clear_ttl(self, shard: ShardId, key: bytes, version: int) -> None:
        """Record that a key's TTL was removed."""
        self._expected.pop((shard, key, version), None)

    def has_ttl(self, shard: ShardId, key: bytes, version: int) -> bool:
        """Return whether this version of the key has a TTL."""
        return (shard, key, version) in self._expected

    def check_expiry(self, gid: GroupId, command: ExpireKeys, key: bytes, version: int) -> None:
        expected = self._expected.pop((command.shard, key, version), None)
        if expected is None:
            self.observer.fail("K1", f"{key!r} expired at version {version}, which has no TTL")
            return
        now = self._expire_proposed_at.get((gid, command.shard, command.time), self._now())
        lived = now - expected.begun
        jumps = sum(expected.begun <= jump <= now for jump in self.jumps)
        if lived < expected.ttl * (1 - DRIFT) - jumps * STEP_SECONDS_MAX - ROUNDING_SECONDS:
            self.observer.fail(
                "K1", f"{key!r} expired after {lived:.3f} s, but had a TTL of {expected.ttl:g} s"
            )
        self.late.append(lived - expected.ttl)
        self.observer.probe("key ended")

    # Stored records

    def check_index(self, rows: Reader, shard: ShardId, prefix: bytes) -> None:
        """Check that one shard generation's expiry index matches its TTL records (K3)."""
        places, lives = [], []
        for key, _ in rows.range(prefix, end_of_rows(prefix)):
            kind, rest = key[len(prefix) : len(prefix) + 1], key[len(prefix) + 1 :]
            if kind == b"x":
                places.append(rest[8:])
            elif kind == b"l":
                lives.append(rest)
        if sorted(places) != sorted(lives):
            self.observer.fail(
                "K3",
                f"shard {shard}: the expiry index has {places}, but the TTL records are {lives}",
            )

    def overdue_keys(self, seconds: float) -> list[bytes]:
        """Return the keys that were due more than `seconds` ago and have not been written since."""
        now = self._now()
        return [
            key for (_, key, _), expected in self._expected.items()
            if expected.begun + expected.ttl * (1 + DRIFT) + seconds < now
        ]  # fmt: skip


class TtlMachine(WatchedMachine):
    """A state machine that also reports TTL changes to a `TtlChecker`."""

    checker: TtlChecker
    _timestamp: WithShardTimes | None = None
    _first = False

    def apply(self, index: Index, command: bytes | Command, rows: Rows) -> Answer:
        place = (index, self._at + 1 if index == self._entry else 0)
        self._first, self._timestamp = self.checker.is_first(self.gid, place), None
        appended: dict[tuple[ShardId, bytes], int] = {}
        with suppress(InvalidArgument):  # the machine rejects such a command
            decoded = self._decode(command) if isinstance(command, bytes) else command
            self._timestamp = decoded if isinstance(decoded, WithShardTimes) else None
            if self._first and self.level >= SAFE_APPEND_LEVEL:
                appended = self._only_appended(decoded, rows)
        answer = super().apply(index, command, rows)
        for (shard, key), old in appended.items():
            self.checker.keep_ttl(shard, key, old, _version(rows, self.shards[shard], key))
        return answer

    def _only_appended(self, command: Command, rows: Rows) -> dict[tuple[ShardId, bytes], int]:
        """Return the versions of the keys to which a plain command does nothing but append."""
        if not isinstance(command, Mutation | Batch) or command.shard >= self.nshards:
            return {}
        writes = command.writes if isinstance(command, Batch) else (command,)
        replaced = [write.key for write in writes if write.op is not Op.APPEND]
        held = self.shards[command.shard]
        return {
            (held.id, write.key): _version(rows, held, write.key)
            for write in writes
            if held.ttls.has_clock and write.key not in replaced
        }

    def _apply_to_shard(self, held: HeldShard, command: ShardCommand, rows: Rows) -> Answer:
        match command:
            case Commit():
                return self._commit(held, command, rows)
            case Prepare():
                return self._prepare(held, command, rows)
            case Finish():
                return self._finish(held, command, rows)
            case RenewTtls():
                return self._renew_ttls(held, command, rows)
            case ExpireKeys():
                return self._expire(held, command, rows)
            case _:
                return super()._apply_to_shard(held, command, rows)

    def _commit(self, home: HeldShard, command: Commit, rows: Rows) -> Answer:
        writes = [
            (self.shards[part.shard], write)
            for part in command.parts
            for write in part.writes
            if write.ttl_ms is not None
        ]
        before = [rows.get(held.prefix + b"l" + write.key) for held, write in writes]
        versions = [_version(rows, held, write.key) for held, write in writes]
        answer = super()._apply_to_shard(home, command, rows)
        if self._first and answer.code is Code.OK:
            for (held, write), life, old in zip(writes, before, versions, strict=True):
                if rows.get(held.prefix + b"l" + write.key) != life:  # otherwise it was a duplicate
                    version = _version(rows, held, write.key)
                    if write.ttl_ms == KEEP_TTL_MS:
                        self.checker.keep_ttl(held.id, write.key, old, version)
                    elif self._timestamp is not None:
                        self.checker.set_ttl(
                            held.id, write.key, version, write.ttl_ms, self._timestamp
                        )
        return answer

    def _prepare(self, held: HeldShard, command: Prepare, rows: Rows) -> Answer:
        made = self.parts_prepared
        answer = super()._apply_to_shard(held, command, rows)
        if self._first and self._timestamp is not None and self.parts_prepared > made:
            versions = dict(versions_of(command.writes, answer.details))
            lives = [(one.key, versions[one.key], one.ttl_ms) for one in command.writes]
            timed = [(key, version, ttl) for key, version, ttl in lives if ttl]
            self.checker.on_prepare(held.id, command.id, self._timestamp, timed)
        return answer

    def _finish(self, held: HeldShard, command: Finish, rows: Rows) -> Answer:
        answer = super()._apply_to_shard(held, command, rows)
        if self._first and answer in (DONE, LOCKED):
            pending = held.txns.write_locks if answer == LOCKED else ()
            self.checker.on_finish(
                held.id, command.id, self._timestamp, pending, done=command.committed
            )
        return answer

    def _renew_ttls(self, held: HeldShard, command: RenewTtls, rows: Rows) -> Answer:
        lives = [held.prefix + b"l" + key for key, _ in command.keys]
        before = [rows.get(row_key) for row_key in lives]
        answer = super()._apply_to_shard(held, command, rows)
        if self._first and (answer.code is Code.OK or answer == LOCKED):
            assert self._timestamp is not None, "a renewal must carry a timestamp"
            ttls = command.ttls or (None,) * len(command.keys)
            for at, ((key, named), ttl) in enumerate(zip(command.keys, ttls, strict=True)):
                version = named or _version(rows, held, key)
                if answer.code is Code.OK and at in answer.details:
                    continue
                if not command.ttls and answer.code is Code.OK:
                    self._check_renewal(held, key, version, rows)
                if (command.ttls or answer == LOCKED) and rows.get(lives[at]) == before[at]:
                    continue  # it was a deduplicated retry, or the key is locked
                if ttl == 0:
                    self.checker.clear_ttl(held.id, key, version)
                elif ttl is not None or self.checker.has_ttl(held.id, key, version):
                    self.checker.set_ttl(held.id, key, version, ttl, self._timestamp)
        return answer

    def _check_renewal(self, held: HeldShard, key: bytes, named: int, rows: Reader) -> None:
        found = _version(rows, held, key)
        if found != named:
            text = f"{key!r} was reported as renewed at version {named}, but has version {found}"
            self.checker.observer.fail("K1", text)

    def _expire(self, held: HeldShard, command: ExpireKeys, rows: Rows) -> Answer:
        before = versions_with_ttl(rows, held.prefix)
        answer = super()._apply_to_shard(held, command, rows)
        if self._first:
            for key, version in before.items():
                if version and not _version(rows, held, key):
                    self.checker.check_expiry(self.gid, command, key, version)
            self.checker.check_index(rows, held.id, held.prefix)
        return answer


def _version(rows: Reader, held: HeldShard, key: bytes) -> int:
    return version_in(rows.get(held.data_prefix + key))


class TtlCluster(SimCluster):
    """A cluster in which key expiry is checked."""

    def __init__(self, chance: RngStreams, **more: Any) -> None:
        super().__init__(chance, **more)
        self.checker = TtlChecker(self.observer)
        for node in self.nodes.values():
            node.on_jump = self.checker.on_clock_jump

    async def add_node(self) -> SimNode:
        node = await super().add_node()
        node.on_jump = self.checker.on_clock_jump
        return node

    def new_machine(self, gid: GroupId, nshards: int) -> WatchedMachine:
        machine = TtlMachine(gid, nshards)
        machine.watcher, machine.checker = self.oracle, self.checker
        return machine

    def check_indexes(self) -> None:
        """Check K3 on every replica."""
        for gid in self.gids:
            for server in self.servers(gid):
                for shard in range(self.nshards):
                    if server.machine.serves(ShardId(shard)):
                        record = server.machine.record(ShardId(shard))
                        prefix = generation_prefix(ShardId(shard), record.generation)
                        self.checker.check_index(
                            server.replica.store.reader, ShardId(shard), prefix
                        )


class TtlWorkload:
    """Clients that write keys with a TTL, and renew, overwrite and delete them.

    Every written value is unique.

    Args:
        in_time: Checks that an operation completes by a deadline, plus an election timeout.
    """

    TTLS: Final = (1.0, 2.5, 6.0, 20.0)

    def __init__(
        self,
        clerks: Sequence[AsyncStore],
        rng: Random,
        keys: int = 30,
        *,
        ttls: Sequence[float] = TTLS,
        in_time: DeadlineCheck = lambda deadline, asked: nullcontext(),
    ) -> None:
        self._clerks = clerks
        self._rngs = [Random(f"{rng.random()}/{client}") for client in range(len(clerks))]
        self._keys = [b"guest %d" % number for number in range(keys)]
        self._ttls, self._check_deadline = ttls, in_time
        self._stopping = False
        self.done = self._written = 0
        self._seen: dict[bytes, KeyVersion] = {}

    def stop(self) -> None:
        self._stopping = True

    async def run(self) -> None:
        await asyncio.gather(*[self._run_client(client) for client in range(len(self._clerks))])

    async def _run_client(self, client: int) -> None:
        rng, clerk = self._rngs[client], self._clerks[client]
        while not self._stopping:
            key, what = rng.choice(self._keys), rng.random()
            deadline = asyncio.get_running_loop().time() + 2 * TIMEOUT_SECONDS
            try:
                with self._check_deadline(deadline, f"{what:.2f} of {key!r}"):
                    await self._run_operation(clerk, key, what, rng)
            except NotOneShard, OutcomeUnknown, Unavailable, VersionMismatch:
                continue
            self.done += 1
            await asyncio.sleep(rng.uniform(0, 0.2))

    def _next_value(self, kind: bytes) -> bytes:
        self._written += 1
        return b"%s %d" % (kind, self._written)

    async def _run_operation(self, clerk: AsyncStore, key: bytes, what: float, rng: Random) -> None:
        seconds = TIMEOUT_SECONDS
        if what < 0.15:
            others = [one for one in rng.sample(self._keys, 2) if one != key]
            writes = [
                Put(one, self._next_value(WITH_TTL), ttl=rng.choice(self._ttls))
                for one in (key, *others)
            ]
            await clerk.txn([], writes, timeout=seconds)
        elif what < 0.5:
            value, ttl = self._next_value(WITH_TTL), rng.choice(self._ttls)
            await clerk.put(
                key, value, ttl=ttl, if_version=0 if rng.random() < 0.4 else None, timeout=seconds
            )
        elif what < 0.7:
            row = await clerk.get_row(key, timeout=seconds)
            if (row.value or b"").startswith(WITH_TTL):
                seen = self._seen.setdefault(key, row.version)  # sometimes a stale version
                await internals_of(clerk).renew_ttls({key: seen}, timeout=seconds)
                if rng.random() < 0.7:
                    self._seen.pop(key, None)
        elif what < 0.75:
            await clerk.put(key, self._next_value(WITHOUT_TTL), timeout=seconds)
        elif what < 0.8:
            await clerk.expire(key, rng.choice(self._ttls), timeout=seconds)
        elif what < 0.87:
            await clerk.delete(key, timeout=seconds)
        elif what < 0.9:
            await clerk.delete_prefix(key, timeout=seconds)
        else:
            left = await clerk.remaining(key, timeout=seconds)
            assert left is None or 0 <= left <= max(self._ttls)

    async def wait_for_expiry(self, timeout: float) -> None:
        """Wait until all keys with a TTL have expired. Call this after all writes have stopped.

        Raises:
            InvariantBroken: A key did not expire in time (K2).
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + max(self._ttls) * (1 + DRIFT) + SLACK_SECONDS
        while True:
            rows = self._clerks[0].list(b"guest ", values=True, timeout=timeout)
            left = [row async for row in rows if not (row.value or b"").startswith(WITHOUT_TTL)]
            if not left:
                return
            if loop.time() > until:
                raise InvariantBroken("K2", f"{left} never expired")
            await asyncio.sleep(POLL_SECONDS)


class ScenarioTtlWorkload:
    """The TTL workload of an ordinary run. Its TTLs are short, to keep the final wait short."""

    def __init__(self, cluster: TtlCluster, chance: RngStreams) -> None:
        self._cluster = cluster
        self._pairs = [cluster.client() for _ in range(2)]
        self._workload = TtlWorkload(
            [clerk for clerk, _ in self._pairs], chance.rng("guests"), 12,
            ttls=(1.0, 2.5, 6.0), in_time=cluster.oracle.check_deadline,
        )  # fmt: skip

    async def run(self) -> None:
        await self._workload.run()

    def stop(self) -> None:
        self._workload.stop()

    async def finish(self, timeout: float) -> None:
        """Wait until all keys with a TTL have expired, or raise `InvariantBroken` (K2)."""
        await self._workload.wait_for_expiry(timeout)
        self._cluster.check_indexes()
        for clerk, controller in self._pairs:
            await clerk.close()
            await controller.close()
