"""Checkers for the shard and client invariants, evaluated on the canonical state.

The *canonical* state of a group is the state of the first replica to apply each entry. Every other
replica must reach the same state (R6). Each command is therefore checked once, using the state
before and after it. A check is O(1), except that a shard is hashed in full when it is frozen or
installed.

- S1: At most one group serves a shard, even during a migration.
- S2: Ownership is sequential. An install follows the previous owner's freeze, and configuration
  numbers increase.
- S3: A shard's data at install equals its data at freeze.
- S4: The same holds for its sessions, and the session counter never decreases.
- S5: A group applies configurations one at a time, with no migration in progress.
- S6: Each configuration is identical in all groups.
- S7: A late or out-of-order migration step changes nothing.
- S8: A frozen shard is dropped only after a later owner has installed it.
- S9: A write takes effect only in the group that serves its shard at apply time.
- S10: A join or leave rebalances with the minimum number of moves.
- S11: A shard that stays with its group is served without interruption.
- S12: After convergence, a group holds nothing of a shard that it does not own.
- C2: Responses are consistent with the canonical order. A read returns a state that was current
  between its invocation and its response, and no older than any state that a client had observed
  before the invocation.
- C3: No write takes effect twice.
- C4: A write reported as failed never takes effect, and a successful one takes effect once.
- C5: A retried write returns its original result.
- C7: Every operation completes within its deadline plus an election timeout.
- C8: The final read of a key returns its last write.
- C10: A batch applies all of its writes in order, or none. Once a client observes one of them, all
  are visible.
- C11: A version of a key is never reused for a different value.
- C12: A conditional write succeeds at the expected version and fails at any other.
- X4: No read returns a state that was overwritten before the read started.

`transaction_checker.py` checks the other transaction invariants, and `index_checker.py` those of
indexes.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from hashlib import blake2b
from typing import Final, NamedTuple

from labrpc.sim.loop import true_clock
from raft.ports import Reader, Rows
from raft.types import GroupId, Index, Term
from shardctrler.types import ShardConfig, ShardId
from shardkv.common.routing import SlotRouting
from shardkv.common.types import LOCKED, NO_GENERATION, Answer, Code, Generation, KeyVersion
from shardkv.group.statemachine.phases import SERVING_PHASES, Phase
from shardkv.group.statemachine.rows import (
    CHANGES,
    DATA,
    RAISED,
    RECORDS,
    SESSIONS,
    ShardRecord,
    after_prefix,
    decode_record,
    decode_row,
    generation_prefix,
    record_shard,
    row_version,
)
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import decode
from shardkv.protocol.commands import (
    AbandonTransfer,
    Addition,
    AdvanceShardAge,
    Batch,
    BatchWrite,
    Chunk,
    Command,
    Commit,
    Configure,
    DeleteRange,
    Drop,
    ExpireKeys,
    Freeze,
    HintedWrite,
    IdempotencyKey,
    Install,
    MigrationStep,
    Mutation,
    Op,
    OpenSession,
    RaiseFeatureLevel,
    RecoverMigration,
    RestartTransfer,
    Transaction,
    WithShardTimes,
)
from shardkv.protocol.indexes import ENTRY, GUARD, INDEX_ROWS, REVERSE
from simulator.history import Kind, Operation
from simulator.index_checker import IndexChecker
from simulator.observer import Observer
from simulator.range_model import RangeModel
from simulator.recovered_groups import KeyTimeline, OracleState, RecoveryOracle, State, TrackedGroup
from simulator.rejection_checker import checking_rejections
from simulator.transaction_checker import TransactionChecker
from simulator.ttl_rows import versions_with_ttl
from simulator.wait_graph import WaitGraph

DAY_MS: Final = 24 * 3600 * 1000
"""The minimum time for which a shard retains an idempotency key."""
DEADLINE_TICK_SECONDS: Final = 0.1
DECODE_CACHE_SIZE: Final = 1024
_NOT_SERVED: Final = (Code.WRONG_GROUP, Code.NOT_READY)
_SESSION_ERRORS: Final = (
    Code.SEQUENCE_STALE, Code.SESSION_EXPIRED, Code.SEQUENCE_OVER_WINDOW, Code.SEQUENCE_REUSED,
    Code.KEY_LOCKED,
)  # fmt: skip
_FINAL: Final = (Code.OK, Code.VERSION_MISMATCH, Code.VALUE_TOO_LONG)
_BEFORE_THE_RECORD: Final = (Code.LOCK_CONFLICT, Code.IDEMPOTENCY_KEY_REUSED)
"""The rejections that a `Commit` may get although its idempotency key has a result."""
_DERIVED_ROWS: Final = (ENTRY, REVERSE)
"""The rows of indexes that are deleted with their record. The map does not have them."""


class _ShardHashes(NamedTuple):
    """The hashes of a shard's data and sessions at the time it was frozen."""

    gid: GroupId
    data: bytes
    sessions: bytes


class StoreInvariants:
    """The oracle that checks all groups of a store.

    Args:
        nshards: The number of shards in the cluster.
        observer: Receives events and violations.
        term_of: Returns the term of a group's committed entry.
        grace: How long after its deadline an operation may complete, in seconds.
    """

    def __init__(
        self,
        nshards: int,
        observer: Observer,
        term_of: Callable[[GroupId, Index], Term],
        *,
        grace: float = 1.0,
    ) -> None:
        self.handoffs = 0
        # (key, value written) -> index of the resulting state
        self.effects: dict[tuple[bytes, bytes], int] = {}
        self.observer = observer
        self.values_are_unique = False
        """Whether each value is written to a key only once, and so identifies its write.

        If False, C3 is checked only through sessions, and responses to clients are not checked.
        """
        self.on_step: Callable[[str, GroupId], None] = _ignore_step
        self._term_of = term_of
        self._grace = grace + DEADLINE_TICK_SECONDS
        self.waits = WaitGraph(observer)
        self._groups: dict[GroupId, TrackedGroup] = {}
        self._serving: list[GroupId | None] = [None] * nshards
        self._owners: list[list[tuple[int, GroupId]]] = [[] for _ in range(nshards)]
        self._pending_owners: dict[tuple[GroupId, ShardId], int] = {}
        """The configuration under which a group took over a shard that it does not serve yet."""
        self._last_frozen: dict[ShardId, _ShardHashes] = {}  # as of the last freeze
        # by shard, configuration and transfer ID
        self._frozen: dict[tuple[ShardId, int, int], _ShardHashes] = {}
        self._counters = [0] * nshards
        self._configs: dict[int, ShardConfig] = {}
        self._answers: dict[tuple[int, int, int], tuple[Answer, GroupId, Term, Index]] = {}
        self._by_token: dict[tuple[int, IdempotencyKey], tuple[Answer, GroupId, Index]] = {}
        # the shard's age when each key was recorded, in ms
        self._token_ages: dict[tuple[int, IdempotencyKey], int] = {}
        self._ages: Counter[int] = Counter()
        self._keys: dict[bytes, KeyTimeline] = {}
        self._failed_writes: dict[tuple[bytes, bytes], None] = {}
        self._now = true_clock()
        recalled = OracleState(
            observer=observer, now=self._now, groups=self._groups, serving=self._serving,
            answers=self._answers, by_token=self._by_token, keys=self._keys, effects=self.effects,
        )  # fmt: skip
        routing = SlotRouting(nshards)
        self.recovery = RecoveryOracle(recalled, routing)
        self.ranges = RangeModel(self._keys, self.state_of, routing)
        self.transactions = TransactionChecker(observer, self, self._now, self.ranges)
        self.indexes = IndexChecker(
            observer, self.ranges.indexes, self._keys, self.state_of, routing, nshards
        )
        self._is_lossless = True

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Also check the groups' responses to clients and to each other, for one run."""
        with self.waits.watching(), checking_rejections(self.observer):
            yield

    @property
    def applied(self) -> dict[GroupId, Index]:
        return {gid: Index(group.at[0]) for gid, group in self._groups.items()}

    def states(self, key: bytes) -> Sequence[State]:
        """Return a key's states in canonical order. The first is the initial absent state."""
        return self._timeline(key).states

    @property
    def histories(self) -> dict[bytes, Sequence[State]]:
        """The states of every key that was ever written or read."""
        return {key: known.states for key, known in self._keys.items()}

    def _timeline(self, key: bytes) -> KeyTimeline:
        found = self._keys.get(key)
        if found is None:
            found = self._keys[key] = KeyTimeline()
        return found

    def count_unserved(self) -> int:
        """Return the number of shards that no group currently serves."""
        return self._serving.count(None)

    # Restore from a backup

    def inherit(self, old: "StoreInvariants", cut: Mapping[GroupId, Index]) -> None:
        """Take over the history that a cluster restored from a backup of `old` must respect.

        It must not reuse any version (C11) or session number (S4) of the old cluster, and it must
        deduplicate the idempotency keys that are in the backup (C3, C5).

        Args:
            cut: The last entry of each group in the backup. Any other group had left before.
        """
        self._counters = list(old._counters)
        self._ages = old._ages.copy()
        for key, timeline in old._keys.items():
            self._timeline(key).versions.update(timeline.versions)
        for name, (answer, gid, index) in old._by_token.items():
            if index <= cut.get(gid, index):
                self._by_token[name] = (answer, gid, index)
                self._token_ages[name] = old._token_ages[name]

    def on_restored(self, gid: GroupId, index: Index, config: ShardConfig, rows: Reader) -> None:
        """Start checking a group that is restored with `rows`, its state as of entry `index`."""
        self._groups[gid] = TrackedGroup(number=config.number)
        self._configs[config.number] = config
        self.waits.update(gid, config.number, ())
        for record_key, raw in rows.range(*RECORDS):
            shard, record = record_shard(record_key), decode_record(record_key, raw)
            if record.phase is not Phase.SERVING:
                continue
            self._serving[shard] = gid
            self._owners[shard].append((record.taken_in, gid))
            base = generation_prefix(shard, record.generation) + DATA
            for row_key, row in rows.range(base, after_prefix(base)):
                self._add_state(gid, index, row_key[len(base) :], _decode_state(row_key, row), None)

    # Applied commands

    def apply(
        self,
        machine: "WatchedMachine",
        index: Index,
        at: int,
        command: bytes | Command,
        rows: Rows,
        execute: Callable[[], Answer],
    ) -> Answer:
        """Apply and check the command at position `at` of the entry at `index`."""
        group = self._groups.get(machine.gid)
        if group is None:
            group = self._groups[machine.gid] = TrackedGroup()
        if (index, at) <= group.at:
            answer = execute()
            if answer != group.answers[index, at]:
                self.observer.fail(
                    "R6",
                    f"group {machine.gid}: entry {index}/{at} returned {answer} on this "
                    f"replica but {group.answers[index, at]} on another",
                )
            return answer
        decoded = machine._decode(command) if isinstance(command, bytes) else command
        if isinstance(decoded, WithShardTimes):
            decoded = machine._decode(decoded.command)
        if self.indexes.is_active:
            self.indexes.before_command(machine.data_prefixes(decoded), rows)
        answer = self._apply_first(machine, group, (index, at), decoded, rows, execute)
        self._is_lossless &= machine.is_named
        if self.indexes.is_active:
            self.indexes.check_written(_written_keys(decoded), machine.level)
            bases = machine.data_prefixes(decoded)
            self.indexes.after_command(bases, rows, is_lossless=self._is_lossless)
        return answer

    def _apply_first(
        self,
        machine: "WatchedMachine",
        group: TrackedGroup,
        place: tuple[Index, int],
        decoded: Command,
        rows: Rows,
        execute: Callable[[], Answer],
    ) -> Answer:
        """Apply and check a command that no other replica has applied."""
        index, at = place
        hinted = decoded if isinstance(decoded, HintedWrite) else None
        if isinstance(decoded, HintedWrite):
            decoded = Mutation(decoded.op, *decoded[:5], decoded.value or b"")
        if isinstance(decoded, (Mutation, Batch)):
            record = machine.record(decoded.shard)
            written = machine.row_keys(decoded.shard, _writes(decoded))
            before = [rows.get(key) for key in written]
            answer = execute()
            after = [rows.get(key) for key in written]
            group.at = (index, at)
            group.answers[index, at] = answer
            if hinted and isinstance(decoded, Mutation) and answer.code is Code.VERSION_MISMATCH:
                # A hinted write's condition is more than a version, so W3 checks it, not C12.
                decoded = decoded._replace(if_version=KeyVersion(-1))
            self._check_write(machine, index, decoded, record, answer, written, before, after)
            if type(decoded) is Batch:
                self.waits.update(machine.gid, machine.config_number, machine.migrating)
            return answer
        if isinstance(decoded, Transaction):
            return self._apply_transaction(machine, group, (index, at), decoded, rows, execute)
        return self._apply_step(machine, group, (index, at), decoded, rows, execute)

    def _apply_transaction(
        self,
        machine: "WatchedMachine",
        group: TrackedGroup,
        place: tuple[Index, int],
        command: Transaction,
        rows: Rows,
        execute: Callable[[], Answer],
    ) -> Answer:
        """Apply a transaction command and pass it to `transaction_checker.py`."""
        row_keys = {
            key: generation_prefix(shard, machine.record(shard).generation) + DATA + key
            for shard, keys in self.transactions.keys(command).items()
            for key in keys
        }
        before = {
            key: _decode_state(row_key, rows.get(row_key)) for key, row_key in row_keys.items()
        }
        answer = execute()
        after = {
            key: _decode_state(row_key, rows.get(row_key)) for key, row_key in row_keys.items()
        }
        group.at = place
        group.answers[place] = answer
        self.transactions.check_applied(machine.gid, place[0], command, answer, before, after)
        return answer

    # The interface for the transaction checker; see `transaction_checker.CanonicalState`

    def state_of(self, key: bytes) -> tuple[bytes | None, int]:
        known = self._timeline(key).states[-1]
        return known.value, known.version

    def serves(self, gid: GroupId, shard: ShardId) -> bool:
        return self._serving[shard] == gid

    def first_answer(self, request: tuple[int, int, int]) -> Answer | None:
        known = self._answers.get(request)
        return None if known is None else known[0]

    def record_answer(
        self, request: tuple[int, int, int], answer: Answer, gid: GroupId, index: Index
    ) -> None:
        self._answers[request] = (answer, gid, self._term_of(gid, index), index)

    def record_writes(
        self,
        gid: GroupId,
        index: Index,
        made: Sequence[tuple[BatchWrite | Addition, tuple[bytes | None, int]]],
    ) -> None:
        """Record a transaction's writes as one atomic batch (C10)."""
        led = []
        for write, (value, version) in made:
            # The result of an addition does not identify a write, since the same sum can recur.
            is_named = isinstance(write, BatchWrite) and write.op is not Op.DELETE
            named = write.value if is_named and isinstance(write, BatchWrite) else None
            led.append((write.key, self._add_state(gid, index, write.key, (value, version), named)))
        for key, at in led:
            self._keys[key].batched[at] = tuple(led)

    def _apply_step(
        self,
        machine: "WatchedMachine",
        group: TrackedGroup,
        place: tuple[Index, int],
        decoded: Command,
        rows: Rows,
        execute: Callable[[], Answer],
    ) -> Answer:
        """Apply and check a command that is not a client write."""
        index, _ = place
        if isinstance(decoded, DeleteRange):
            return self._apply_delete_range(machine, group, place, decoded, rows, execute)
        if isinstance(decoded, ExpireKeys):
            return self._apply_expire(machine, group, place, decoded, rows, execute)
        whole = isinstance(
            decoded, WithShardTimes | Configure | AbandonTransfer | RaiseFeatureLevel
        )
        shards = machine.status.records if whole else ()
        record = (
            None
            if isinstance(decoded, WithShardTimes | Configure | AbandonTransfer | RaiseFeatureLevel)
            else machine.record(decoded.shard)
        )
        busy = bool(machine.migrating) if isinstance(decoded, Configure) else False
        before, was_named = machine.config_number, machine.is_named
        answer = execute()
        if isinstance(decoded, Freeze | Install | RecoverMigration):
            # The checker reads more than the state machine did. If a record is unreadable, the node
            # crashes here, and the next replica to apply the entry becomes the canonical one.
            self._hash_shard(machine, decoded.shard, rows)
        group.at = place
        group.answers[place] = answer
        if machine.config_number > before:
            self.transactions.on_configure(machine.gid)
        # it has left, and rejects requests for the shards it still holds
        if was_named and not machine.is_named:
            for number in range(machine.nshards):
                self._stop_serving(machine.gid, ShardId(number))
        if isinstance(decoded, Configure):
            self._check_configure(machine, index, before, busy, shards, answer, rows)
            if machine.is_named and not was_named:
                self._resume_recovered_group(machine, rows)
        elif isinstance(decoded, AbandonTransfer):
            self._on_peer_abandoned(machine, shards, rows)
        elif isinstance(decoded, AdvanceShardAge):
            age = self._ages[decoded.shard] = self._ages[decoded.shard] + decoded.ms
            for name, given in list(self._token_ages.items()):
                if name[0] == decoded.shard and age - given >= DAY_MS:
                    self._by_token.pop(name, None)  # the shard may have expired the record
                    del self._token_ages[name]
        elif isinstance(decoded, OpenSession):
            self._check_open_session(machine, decoded, answer)
        elif isinstance(
            decoded, Chunk | Install | Freeze | RestartTransfer | RecoverMigration | Drop
        ):
            assert record is not None
            self._check_step(machine, decoded, record, answer, rows)
        if not isinstance(decoded, OpenSession | Chunk):
            self.waits.update(machine.gid, machine.config_number, machine.migrating)
        return answer

    def _apply_delete_range(
        self,
        machine: "WatchedMachine",
        group: TrackedGroup,
        place: tuple[Index, int],
        command: DeleteRange,
        rows: Rows,
        execute: Callable[[], Answer],
    ) -> Answer:
        """Apply one step of a range delete, check it, and record each removed key as a delete."""
        gid, index = machine.gid, place[0]
        base = generation_prefix(command.shard, machine.record(command.shard).generation) + DATA
        stored = rows.range(base, after_prefix(base))
        before = [key for key, _ in stored if not key.startswith(_DERIVED_ROWS, len(base))]
        answer = execute()
        group.at = place
        group.answers[place] = answer
        gone = [key[len(base) :] for key in before if rows.get(key) is None]
        what = f"group {gid}: {command} at index {index}"
        if not self.serves(gid, command.shard):
            if gone and machine.is_named:
                self.observer.fail("S9", f"{what} deleted keys of a shard that it does not serve")
            if machine.is_named or self._serving[command.shard] is not None:
                return answer
        request = (command.shard, command.session, command.seq)
        first = self.first_answer(request)
        if first is not None:
            if gone:
                self.observer.fail("C3", f"{what} took effect again")
            if not (answer == first or answer.code in _SESSION_ERRORS):
                self.observer.fail("C5", f"{what} returned {answer}, but originally {first}")
            return answer
        if len(gone) != (answer.details[0] if answer.code is Code.OK else 0):
            self.observer.fail("C4", f"{what} returned {answer}, but deleted {len(gone)} keys")
        if answer.code is Code.OK:
            self.record_answer(request, answer, gid, index)
        for key in gone:
            self.transactions.map.check_unlocked(key, what)
            self.record_writes(gid, index, [(BatchWrite(Op.DELETE, key), (None, 0))])
        return answer

    def _apply_expire(
        self,
        machine: "WatchedMachine",
        group: TrackedGroup,
        place: tuple[Index, int],
        command: ExpireKeys,
        rows: Rows,
        execute: Callable[[], Answer],
    ) -> Answer:
        """Apply an `ExpireKeys` command and record each expired key as a delete.

        `ttl_checker.py` checks that the keys were due.
        """
        prefix = generation_prefix(command.shard, machine.record(command.shard).generation)
        before = versions_with_ttl(rows, prefix)
        answer = execute()
        group.at = place
        group.answers[place] = answer
        for key, version in before.items():
            row_key = prefix + DATA + key
            if version and rows.get(row_key) is None:
                ended = BatchWrite(Op.DELETE, key)
                self.transactions.map.check_unlocked(key, f"group {machine.gid}: {command}")
                self._record_write(machine.gid, place[0], ended, row_key, None)
        return answer

    def _check_configure(
        self,
        machine: "WatchedMachine",
        index: Index,
        before: int,
        busy: bool,
        records: tuple[ShardRecord, ...],
        answer: Answer,
        rows: Reader,
    ) -> None:
        gid = machine.gid
        if machine.config_number == before:
            if machine.status.records != records:
                self.observer.fail(
                    "S7",
                    f"group {gid}: a configuration that was not adopted (result {answer} at "
                    f"index {index}) changed shard records",
                )
            return
        config = machine.config
        assert config is not None
        if not (machine.config_number == before + 1 and not busy):
            self.observer.fail(
                "S5",
                f"group {gid} went from configuration {before} to {machine.config_number}; "
                f"migrations in progress: {busy}",
            )
        known = self._configs.setdefault(config.number, config)
        if known != config:
            self.observer.fail(
                "S6", f"configuration {config.number} differs between groups: {known} and {config}"
            )
        if known is config:
            self._check_new_config(config)
        if self._groups[gid].number + 3 <= max(self._configs):
            self.observer.probe("three configurations behind")
        self._groups[gid].number = config.number
        for (by, shard), taken in list(self._pending_owners.items()):
            if by == gid and machine.record(shard).taken_in != taken:
                del self._pending_owners[gid, shard]  # the shard moved on before it was ever served
            elif by == gid and machine.serves(shard):
                self._take_over(machine, shard, taken, rows)
        for number, record in enumerate(records):
            shard = ShardId(number)
            after = machine.record(shard)
            if after.phase is record.phase:
                continue
            if record.phase is Phase.SERVING and config.shards[shard] == gid:
                self.observer.fail(
                    "S11",
                    f"group {gid}: shard {shard} did not change owner but is "
                    f"{after.phase.name} under configuration {config}",
                )
            if (config.shards[shard] == gid) != (after.phase in (Phase.SERVING, Phase.ARRIVING)):
                self.observer.fail(
                    "S2",
                    f"group {gid}: shard {shard} is {after.phase.name}, which contradicts "
                    f"configuration {config}",
                )
            if after.phase is Phase.MOVING:
                self.observer.trace(f"g{gid} moves shard={shard} config={machine.config_number}")
                self.on_step("moves", gid)
            elif record.phase is Phase.SERVING:
                self._on_freeze(machine, shard, rows)
            if after.phase is Phase.SERVING:
                self._take_over(machine, shard, config.number, rows)
            elif after.phase is Phase.LEAVING:
                self._check_outgoing(machine, shard, record.phase, rows)

    def _resume_recovered_group(self, machine: "WatchedMachine", rows: Reader) -> None:
        """Mark a recovered group's shards as served, once a configuration includes its new UUID.

        No later owner may have any of these shards. Their data must be what the survivor had or
        what other groups have transferred since.
        """
        for number, record in enumerate(machine.status.records):
            if record.phase in SERVING_PHASES:
                self._take_over(machine, ShardId(number), record.taken_in, rows)

    def _on_peer_abandoned(
        self, machine: "WatchedMachine", records: tuple[ShardRecord, ...], rows: Reader
    ) -> None:
        """Handle migrations that end because the peer group was abandoned."""
        for number, record in enumerate(records):
            shard, after = ShardId(number), machine.record(ShardId(number))
            if record.phase in SERVING_PHASES and after.phase not in SERVING_PHASES:
                self._stop_serving(machine.gid, shard)
            if after.phase is Phase.PARKED and record.phase is not Phase.PARKED:
                # Its counters are raised above any value that the lost group may have issued.
                self._last_frozen[shard] = self._hash_shard(machine, shard, rows)
            elif after.phase in SERVING_PHASES and record.phase not in SERVING_PHASES:
                self._take_over(machine, shard, after.number, rows)

    def _check_new_config(self, config: ShardConfig) -> None:
        before = self._configs.get(config.number - 1)
        self.observer.trace(f"config {config.number} shards={list(config.shards)}")
        if before is None:
            return
        moves = {
            (one, other)
            for one, other in zip(before.shards, config.shards, strict=True)
            if one != other and one and other
        }
        if any((other, one) in moves for one, other in moves):
            self.observer.probe("mutual moves")
        if sorted(before.groups) != sorted(config.groups):
            self._check_balance(before, config)

    def _check_balance(self, before: ShardConfig, config: ShardConfig) -> None:
        """Check that a join, leave or abandonment rebalances with the fewest moves (S10).

        A shard of an abandoned group is attributed to the group that still holds it, if any.
        """
        loads = {gid: config.shards.count(gid) for gid in sorted(config.groups)}
        if not loads:
            return
        counts = [before.shards.count(gid) for gid in before.groups]
        is_join = config.groups.keys() > before.groups.keys()
        moves = zip(before.shards, config.shards, strict=True)
        targets = {new for old, new in moves if old != new}
        if (
            is_join
            and counts
            and max(counts) - min(counts) > 1
            and targets.isdisjoint(before.groups)
        ):
            return  # Shards were placed deliberately, so the join left the other groups alone.
        if max(loads.values()) - min(loads.values()) > 1:
            self.observer.fail(
                "S10", f"configuration {config.number} is unbalanced; shards per group: {loads}"
            )
        stood = [
            holder if owner in config.abandoned else owner
            for owner, holder in zip(before.shards, config.previous, strict=True)
        ]
        base, more = divmod(len(config.shards), len(loads))
        kept = sorted((stood.count(gid) for gid in loads), reverse=True)
        fewest = len(config.shards) - sum(
            min(count, base + (at < more)) for at, count in enumerate(kept)
        )
        moved = sum(a != b for a, b in zip(stood, config.shards, strict=True))
        if moved > fewest:
            self.observer.fail(
                "S10",
                f"configuration {config.number} moves {moved} shards, but {fewest} would be enough",
            )

    def _hash_shard(self, machine: "WatchedMachine", shard: ShardId, rows: Reader) -> _ShardHashes:
        prefix = generation_prefix(shard, machine.record(shard).generation)
        hashes = {True: blake2b(digest_size=8), False: blake2b(digest_size=8)}
        for key, row in rows.range(prefix, prefix + b"\xff"):
            kind = key[len(prefix) : len(prefix) + 1]
            if kind == RAISED:  # A shard inherits this from the group that installs it.
                continue
            hash_ = hashes[kind == SESSIONS]
            hash_.update(len(key).to_bytes(4, "big") + key[len(prefix) :])
            hash_.update(len(row).to_bytes(4, "big") + row)
        return _ShardHashes(machine.gid, hashes[False].digest(), hashes[True].digest())

    def _on_freeze(self, machine: "WatchedMachine", shard: ShardId, rows: Reader) -> None:
        self.observer.trace(f"g{machine.gid} freezes shard={shard} config={machine.config_number}")
        self.on_step("freezes", machine.gid)
        self._stop_serving(machine.gid, shard)
        self._last_frozen[shard] = self._hash_shard(machine, shard, rows)

    def _check_outgoing(
        self, machine: "WatchedMachine", shard: ShardId, was: Phase, rows: Reader
    ) -> None:
        frozen = self._hash_shard(machine, shard, rows)
        if machine.is_named:  # otherwise the transfer must be renewed first
            self._frozen[shard, machine.config_number, machine.record(shard).transfer_id] = frozen
        if frozen != self._last_frozen[shard]:
            self.observer.fail(
                "S3", f"group {machine.gid}: shard {shard} changed while it was {was.name}"
            )

    def _stop_serving(self, gid: GroupId, shard: ShardId) -> None:
        """Mark a shard as not served by the group.

        A recovered group is not recorded as its server until a configuration includes its new UUID.
        """
        if self._serving[shard] == gid:
            self._serving[shard] = None

    def _take_over(
        self, machine: "WatchedMachine", shard: ShardId, number: int, rows: Reader
    ) -> None:
        """Record that the group takes over the shard.

        A recovered group starts serving it only once a configuration includes its new UUID.
        """
        gid, taken = machine.gid, self._owners[shard]
        if not machine.serves(shard):
            if not taken or number > taken[-1][0]:  # otherwise a later owner already has it
                taken.append((number, gid))
            if machine.is_named:  # its epoch starts with a future configuration
                self._pending_owners[gid, shard] = number
            return
        self._pending_owners.pop((gid, shard), None)
        owner = self._serving[shard]
        if owner is not None:
            self.observer.fail("S1", f"groups {owner} and {gid} both serve shard {shard}")
        self.recovery.check_takeover(machine, machine.entry, shard, rows)
        if taken and taken[-1] == (number, gid):  # the group was recovered and resumes serving
            self._serving[shard] = gid
            return
        if not (not taken or number > taken[-1][0]):
            self.observer.fail(
                "S2",
                f"group {gid} took over shard {shard} under configuration {number}, after the "
                f"owners {taken[-3:]}",
            )
        self.observer.trace(f"g{gid} serves shard={shard} config={number}")
        if len(taken) > 1 and taken[-2][1] == gid != taken[-1][1]:
            self.observer.probe("shard moved A to B to A")
        taken.append((number, gid))
        self._serving[shard] = gid
        self.handoffs += 1

    def _check_step(
        self,
        machine: "WatchedMachine",
        step: MigrationStep,
        before: ShardRecord,
        answer: Answer,
        rows: Reader,
    ) -> None:
        gid, shard = machine.gid, step.shard
        after = machine.record(shard)
        if after == before:
            if isinstance(step, Chunk | Install | Drop):
                self.observer.probe(f"{type(step).__name__.lower()} repeated or late")
            return
        if not (answer.code is Code.OK and step.number == before.number == after.number):
            self.observer.fail(
                "S7",
                f"group {gid}: {type(step).__name__} for configuration {step.number} returned "
                f"{answer} but changed {before} to {after}",
            )
        if isinstance(step, Install):
            self.on_step("installs", gid)
            frozen = self._frozen.get((shard, step.number, step.transfer_id))
            if not (frozen is not None and frozen.gid == before.peer):
                self.observer.fail(
                    "S2",
                    f"group {gid} installed shard {shard} for configuration {step.number} "
                    f"without a matching freeze; found {frozen}",
                )
            here = self._hash_shard(machine, shard, rows)
            if frozen is not None:
                text = (
                    f"shard {shard}, configuration {step.number}: group {frozen.gid} froze "
                    "different"
                )
                if here.data != frozen.data:
                    self.observer.fail("S3", f"{text} data than group {gid} installed")
                if here.sessions != frozen.sessions:
                    self.observer.fail("S4", f"{text} sessions than group {gid} installed")
            self._take_over(machine, shard, step.number, rows)
            if step.end:
                self.observer.probe("shard moved while written")
        elif isinstance(step, Chunk):
            self.on_step("stages", gid)
            if after.generation != before.generation:
                self.observer.probe("staged copy begun again")
        elif isinstance(step, Freeze):
            self._on_freeze(machine, shard, rows)
            self._check_outgoing(machine, shard, before.phase, rows)
        elif isinstance(step, RecoverMigration):
            self.observer.probe("hand-over of a recovered group begun anew")
            if not step.arriving:
                self._stop_serving(gid, shard)
                frozen = self._hash_shard(machine, shard, rows)
                self._frozen[shard, step.number, after.transfer_id] = frozen
        elif isinstance(step, RestartTransfer):
            self.on_step("restarts", gid)
            self.observer.trace(f"g{gid} restarts shard={shard} copy={after.transfer_id}")
            self.observer.probe("copy restarted")
        else:
            self.on_step("drops", gid)
            taken = self._owners[shard]
            if not (bool(taken) and taken[-1][0] >= step.number):
                self.observer.fail(
                    "S8",
                    f"group {gid} dropped shard {shard} for configuration {step.number} before "
                    f"a later owner installed it; owners: {taken}",
                )

    def _check_open_session(
        self, machine: "WatchedMachine", opening: OpenSession, answer: Answer
    ) -> None:
        if answer.code is Code.OK and machine.is_named:
            counter = self._counters[opening.shard]
            if not (answer.details[0] > counter):
                self.observer.fail(
                    "S4",
                    f"group {machine.gid}: session {answer.details[0]} of shard {opening.shard} "
                    f"was opened after session {counter}",
                )
            self._counters[opening.shard] = answer.details[0]

    def _check_write(
        self,
        machine: "WatchedMachine",
        index: Index,
        write: Mutation | Batch,
        record: ShardRecord,
        answer: Answer,
        keys: Sequence[bytes],
        before: Sequence[bytes | None],
        after: Sequence[bytes | None],
    ) -> None:
        """Check a client write, given the records at `keys` (one per write) before and after it."""
        gid = machine.gid
        changed = before != after
        if not machine.is_named and record.phase in SERVING_PHASES:
            # The survivor's log contains writes that the old quorum accepted. If another group now
            # serves the shard, no client will see their effects here.
            if self._serving[write.shard] is not None:
                return
        elif record.phase not in SERVING_PHASES or self._serving[write.shard] != gid:
            if not (answer.code in _NOT_SERVED and not changed):
                self.observer.fail(
                    "S9",
                    f"group {gid}: {write} returned {answer} at index {index}, while shard "
                    f"{write.shard} is {record.phase.name} in that group",
                )
            self.observer.probe("op refused at apply")
            return
        if answer.code in _NOT_SERVED:
            self.observer.fail(
                "S11",
                f"group {gid}: {write} returned {answer} at index {index}, but the group "
                "serves its shard",
            )
        request = (write.shard, write.session, write.seq)
        first = self._answers.get(request)
        if first is not None:
            if changed:
                self.observer.fail("C3", f"group {gid}: {write} took effect again at index {index}")
            if not (answer == first[0] or answer.code in _SESSION_ERRORS):
                self.observer.fail(
                    "C5",
                    f"group {gid}: {write} returned {answer} at index {index}, but originally "
                    f"returned {first[0]}",
                )
            self._probe_duplicate(machine, index, answer, first)
            if isinstance(write, Batch):
                self.observer.probe("batch repeated")
            return
        if _is_final(answer):
            self._answers[request] = (answer, gid, self._term_of(gid, index), index)
        locks = self.transactions.map
        if answer == LOCKED:
            self.observer.probe("write that met a lock")
            if locks.find_conflict((), (), _writes(write), None) is None:
                self.observer.fail(
                    "X4",
                    f"group {gid}: {write} hit a lock conflict, but none of its keys is locked",
                )
        if changed and (holder := locks.find_conflict((), (), _writes(write), None)) is not None:
            self.observer.fail(
                "X4", f"group {gid}: {write} at index {index} modified a key locked by {holder}"
            )
        if answer.code is Code.VALUE_TOO_LONG:
            batch = isinstance(write, Batch)
            self.observer.probe(f"{'batch' if batch else 'append'} refused at the value limit")
        if self.is_idempotent_retry(gid, index, write, answer, changed=changed):
            return
        if _is_final(answer):
            self._check_conditions(gid, index, write, answer, keys, before)
        if isinstance(write, Batch) and _is_final(answer):
            self._check_batch(gid, index, write, answer, keys, before, after)
        elif changed and answer.code is not Code.OK:
            self.observer.fail(
                "C4", f"group {gid}: {write} failed with {answer} but modified the key"
            )
        if changed and record.phase is Phase.MOVING:
            self.observer.probe("shard written while it moved")
        if answer.code is Code.OK and changed:
            made = [
                (one.key, self._record_write(gid, index, one, key, row))
                for one, key, row in zip(_writes(write), keys, after, strict=True)
            ]
            if isinstance(write, Batch):
                for each, at in made:
                    self._keys[each].batched[at] = tuple(made)

    def is_idempotent_retry(
        self,
        gid: GroupId,
        index: Index,
        write: Mutation | Batch | Commit,
        answer: Answer,
        *,
        changed: bool,
    ) -> bool:
        """Return whether a write's idempotency key was already used, and if so check C3 and C5."""
        if write.idempotency_key is None:
            return False
        name = (write.shard, write.idempotency_key)
        known = self._by_token.get(name)
        if isinstance(write, Commit) and write.ticket:
            if known is not None and known[0].needs_unique_check:
                known = None  # This command can verify the values.
            result = _request_result(write, answer)
            if result is None and (known is None or answer.code in _BEFORE_THE_RECORD):
                return False
            answer = result or answer
        elif not _is_final(answer):
            return False
        if known is None:
            self._by_token[name] = (answer, gid, index)
            self._token_ages[name] = self._ages[write.shard]
            return False
        kind = "batch" if isinstance(write, Batch) else "write"
        self.observer.probe(f"named {kind} answered from the table")
        if changed:
            self.observer.fail("C3", f"group {gid}: {write} took effect again at index {index}")
        if answer != known[0]:
            self.observer.fail(
                "C5",
                f"group {gid}: {write} returned {answer} at index {index}, but originally "
                f"returned {known[0]}",
            )
        return True

    def _check_conditions(
        self,
        gid: GroupId,
        index: Index,
        write: Mutation | Batch,
        answer: Answer,
        keys: Sequence[bytes],
        before: Sequence[bytes | None],
    ) -> None:
        """Check the version conditions of a write or batch on its first application (C12)."""
        writes, done = _writes(write), answer.code is Code.OK
        rows = zip(keys, before, strict=True)
        stood = {key: 0 if row is None else row_version(key, row) for key, row in rows}
        last = len(writes) - 1 if done else answer.details[-1] if isinstance(write, Batch) else 0
        for at in range(last + 1):
            key, named = keys[at], writes[at].if_version
            version = stood.pop(key, None)
            if version is None:
                continue  # the rejected batch wrote this key earlier, so its version is unspecified
            met = named in (None, version)
            refused = at == last and answer.code is Code.VERSION_MISMATCH
            if met == refused or (refused and answer.details[0] != version):
                self.observer.fail(
                    "C12",
                    f"group {gid}: {write} returned {answer} at index {index}, but {key!r} had "
                    f"version {version}",
                )
            if done:
                stood[key] = answer.details[at]

    def _check_batch(
        self,
        gid: GroupId,
        index: Index,
        batch: Batch,
        answer: Answer,
        keys: Sequence[bytes],
        before: Sequence[bytes | None],
        after: Sequence[bytes | None],
    ) -> None:
        """Check the atomicity of a batch on its first application (C10)."""
        rows = zip(keys, before, strict=True)
        stood = {key: None if row is None else decode_row(key, row) for key, row in rows}
        values = {key: None if row is None else row.value for key, row in stood.items()}
        versions = {key: 0 if row is None else int(row.version) for key, row in stood.items()}
        if answer.code is Code.OK:
            for at, (one, key) in enumerate(zip(batch.writes, keys, strict=True)):
                old = values[key] or b""
                values[key] = None if one.op is Op.DELETE else one.value
                if one.op is Op.APPEND:
                    values[key] = old + one.value
                versions[key] = answer.details[at]
            self.observer.probe("batch done")
        else:
            self.observer.probe("batch refused")
            if answer.details[-1] > 0:
                self.observer.probe("batch refused in the middle")
        for key, row in zip(keys, after, strict=True):
            found = (None, 0) if row is None else tuple(decode_row(key, row))
            if found != (values[key], versions[key]):
                self.observer.fail(
                    "C10",
                    f"group {gid}: {batch} returned {answer} at index {index} and left {found} "
                    f"at {key!r}, expected {(values[key], versions[key])}",
                )

    def _probe_duplicate(
        self,
        machine: "WatchedMachine",
        index: Index,
        answer: Answer,
        first: tuple[Answer, GroupId, Term, Index],
    ) -> None:
        if answer != first[0]:
            return
        gid = machine.gid
        self.observer.probe("duplicate answered from the table")
        if gid != first[1]:
            self.observer.probe("duplicate answered after migration")
        elif self._term_of(gid, index) != first[2]:
            self.observer.probe("duplicate answered after leader change")
        if gid == first[1] and first[3] < machine.first_applied:
            self.observer.probe("duplicate answered after a restart or snapshot")

    def _record_write(
        self,
        gid: GroupId,
        index: Index,
        write: Mutation | BatchWrite,
        key: bytes,
        row: bytes | None,
    ) -> int:
        """Record an applied write that produced `row`, and return the index of the new state."""
        state = _decode_state(key, row)
        written = None if write.op is Op.DELETE else write.value
        return self._add_state(gid, index, write.key, state, written)

    def _add_state(
        self,
        gid: GroupId,
        index: Index,
        key: bytes,
        to: tuple[bytes | None, int],
        written: bytes | None,
    ) -> int:
        """Record that a write moved a key to state `to`, and return that state's index.

        `written` is the value that identifies the write, or None if there is none. A batch adds
        only one state per key.
        """
        states = self._timeline(key).states
        state = State(*to, self._now())
        if states[-1] != state:  # otherwise an earlier write of the batch already added it
            states.append(state)
            self._keys[key].origins.append((gid, index))
            self._check_version(gid, index, key, state)
            self.indexes.on_state(key)
        at = len(states) - 1
        if written is None or not self.values_are_unique or key.startswith(INDEX_ROWS):
            return at
        named = (key, written)
        known = self.effects.setdefault(named, at)
        if known != at:
            self.observer.fail(
                "C3",
                f"group {gid}: {written!r} was written to {key!r} twice, the second time at "
                f"index {index}",
            )
        if named in self._failed_writes and not self.recovery.is_survivor_entry(gid, index):
            self.observer.fail(
                "C4",
                f"group {gid}: the write of {written!r} to {key!r} was reported as failed but "
                f"took effect at index {index}",
            )
        return at

    def _check_version(self, gid: GroupId, index: Index, key: bytes, state: State) -> None:
        """Check that a version is not reused for a different value (C11).

        Uncommitted entries in a survivor's log are exempt, because they are assigned versions as if
        they had been committed.
        """
        if not state.version or self.recovery.is_survivor_entry(gid, index):
            return
        value = self._keys[key].versions.setdefault(state.version, state.value)
        if value != state.value:
            self.observer.fail(
                "C11",
                f"group {gid}: version {state.version} of {key!r} was {value!r:.80} but is "
                f"{state.value!r:.80} at index {index}",
            )

    # Responses to clients

    def on_invoke(self, operation: Operation) -> int:
        """Register the start of an operation, and return the value to pass to `ended`."""
        return self._timeline(operation.key).observed

    @contextmanager
    def check_deadline(self, deadline: float, label: object) -> Iterator[None]:
        """Report C7 if the block overruns its deadline, which catches operations that hang."""
        loop = asyncio.get_running_loop()
        late = loop.call_at(deadline + self._grace, self._fail_overdue, deadline, label)
        try:
            yield
        finally:
            late.cancel()

    def _fail_overdue(self, deadline: float, label: object) -> None:
        now = self._now()
        self.observer.fail(
            "C7", f"still pending at {now:.3f}, past its deadline of {deadline:.3f}: {label}"
        )

    def on_complete(self, operation: Operation, floor: int, deadline: float) -> None:
        """Check an operation that has completed, failed or timed out."""
        now = self._now()
        self.observer.trace(f"op {operation}")
        if not (now <= deadline + self._grace):
            self.observer.fail(
                "C7", f"completed at {now:.3f}, past its deadline of {deadline:.3f}: {operation}"
            )
        key = self._keys[operation.key]
        if (
            operation.began <= key.rollback[0]
        ):  # the state observed before it started may have been lost
            floor = min(floor, key.rollback[1])
            if self.recovery.is_lost(operation):
                return
        if operation.kind is Kind.GET:
            if operation.happened:
                self._mark_observed(key, self._check_read(operation, key, floor))
        elif operation.value is not None:
            named = (operation.key, operation.value)
            at = self.effects.get(named, 0)
            if operation.happened:
                if not (at > 0 and key.states[at].since >= operation.began):
                    self.observer.fail(
                        "C4", f"the write was acknowledged but did not take effect: {operation}"
                    )
                if not operation.batch and operation.version != key.states[at].version:
                    self.observer.fail(
                        "C12",
                        "the write returned the wrong version, expected "
                        f"{key.states[at].version}: {operation}",
                    )
                self._mark_observed(key, at)
            elif operation.happened is False:
                if at != 0:
                    self.observer.fail(
                        "C4", f"the write was reported as failed but took effect: {operation}"
                    )
                self._failed_writes[named] = None

    def _mark_observed(self, key: KeyTimeline, at: int) -> None:
        """Record that a client observed state `at` of a key, which later reads must reflect.

        The same applies to all other writes of the batches that led to that state (C10).
        """
        newest, key.observed = key.observed, max(key.observed, at)
        for floor in range(newest + 1, at + 1):
            for other, its in key.batched.get(floor, ()):
                self._mark_observed(self._keys[other], its)

    def _check_read(self, read: Operation, key: KeyTimeline, floor: int) -> int:
        for at in range(len(key.states) - 1, floor - 1, -1):
            state = key.states[at]
            if (state.value, state.version) == (read.value, read.version):
                if at + 1 < len(key.states) and key.states[at + 1].since < read.began:
                    self.observer.fail(
                        "X4",
                        f"the value was overwritten at {key.states[at + 1].since:.6f}, before "
                        f"the read started: {read}",
                    )
                return at
        self.observer.fail(
            "C2",
            "the read returned a stale or unknown value; clients had already observed "
            f"{key.states[floor].value!r:.80} v{key.states[floor].version}: {read}",
        )
        return 0

    # Final checks

    def count_unknown_outcomes(self, operations: Iterable[Operation]) -> None:
        """Count how many writes with an unknown outcome did and did not take effect."""
        for one in operations:
            if one.happened is None and one.value is not None and one.kind is not Kind.GET:
                did = (one.key, one.value) in self.effects
                self.observer.probe(f"unknown outcome that {'took effect' if did else 'did not'}")

    def last_value(self, key: bytes) -> bytes | None:
        """Return a key's value after its last canonical write."""
        return self._keys[key].states[-1].value

    def check_final_reads(self, read: Operation) -> None:
        """Check that a final read returns the last write, despite any crashes since (C8)."""
        last = self._keys[read.key].states[-1]
        if (read.value, read.version) != (last.value, last.version):
            self.observer.fail(
                "C8",
                f"the last write left v{last.version} {last.value!r:.80}, but the final read "
                f"was {read}",
            )

    def check_at_rest(self, machine: StoreMachine, rows: Reader, config: ShardConfig) -> None:
        """Check that a replica has no leftovers of other shards or old transfers (S12)."""
        change = next(iter(rows.range(*CHANGES)), None)
        if change is not None and not machine.migrating:
            self.observer.fail(
                "S12",
                f"group {machine.gid} still has change record {change!r:.80} after convergence",
            )
        for number, record in enumerate(machine.status.records):
            owns = config.shards[number] == machine.gid
            if not (
                (record.phase is Phase.SERVING) == owns
                and (record.phase in (Phase.SERVING, Phase.ABSENT) or not config.groups)
            ):
                self.observer.fail(
                    "S12",
                    f"group {machine.gid}: shard {number} is {record.phase.name} after convergence",
                )
            if not owns and record.phase is Phase.ABSENT:
                left = next(
                    iter(
                        rows.range(
                            generation_prefix(ShardId(number), _FIRST), _shard_end_key(number)
                        )
                    ),
                    None,
                )
                if left is not None:
                    self.observer.fail(
                        "S12",
                        f"group {machine.gid} still has {left!r:.80} of shard {number} after "
                        "convergence",
                    )


_FIRST: Final = NO_GENERATION


def _shard_end_key(shard: int) -> bytes:
    return generation_prefix(ShardId(shard), Generation(2**64 - 1)) + b"\xff"


def _ignore_step(step: str, gid: GroupId) -> None:
    """Ignore a migration step. This is the default `on_step`."""


class WatchedMachine(StoreMachine):
    """A state machine that passes every command to the oracle."""

    watcher: StoreInvariants
    first_applied: Index = Index(0)
    """The first entry applied since the state was loaded from disk or from a snapshot."""
    _entry: Index = Index(0)
    _at = 0
    _decode = staticmethod(lru_cache(maxsize=DECODE_CACHE_SIZE)(decode))

    def apply(self, index: Index, command: bytes | Command, rows: Rows) -> Answer:
        self.first_applied = self.first_applied or index
        self._at = self._at + 1 if index == self._entry else 0
        self._entry = index
        execute = super().apply
        return self.watcher.apply(
            self, index, self._at, command, rows, lambda: execute(index, command, rows)
        )

    def reload(self, rows: Reader) -> None:
        self._entry = self.first_applied = Index(0)
        super().reload(rows)

    @property
    def entry(self) -> Index:
        """The index of the entry being applied."""
        return self._entry

    @property
    def has_garbage(self) -> bool:
        return bool(self._garbage_cursors)

    def data_prefixes(self, command: Command) -> dict[int, bytes]:
        """Return the prefix of the data rows of each served shard that a command names."""
        if isinstance(command, WithShardTimes | Configure | AbandonTransfer | RaiseFeatureLevel):
            return {}
        parts = command.parts if isinstance(command, Commit) else ()
        return {
            shard: generation_prefix(shard, self.record(shard).generation) + DATA
            for shard in (command.shard, *[part.shard for part in parts])
            if shard < self.nshards and self.serves(shard)
        }

    def row_keys(
        self, shard: ShardId, writes: Sequence[Mutation | BatchWrite]
    ) -> tuple[bytes, ...]:
        """Return the storage key of each write to a shard."""
        prefix = generation_prefix(shard, self.record(shard).generation) + DATA
        return tuple([prefix + write.key for write in writes])


def _is_final(answer: Answer) -> bool:
    """Return whether a session records this result of a write."""
    return answer.code in _FINAL or answer.needs_unique_check


def _request_result(command: Commit, answer: Answer) -> Answer | None:
    """Return what the plain command would return in place of a `Commit` of format 9.

    Return None if the result is not about the request's own writes.
    """
    own = [write for write in command.parts[0].writes if not write.key.startswith(GUARD)]
    if answer.code is Code.OK:
        return Answer(Code.OK, answer.details[: len(own)])
    if answer.code not in _FINAL or answer.details[-1] >= len(own):
        return None
    has_position = command.is_batch or own[0].ttl_ms is not None
    return answer if has_position else Answer(answer.code, answer.details[:-1])


def _decode_state(row_key: bytes, row: bytes | None) -> tuple[bytes | None, int]:
    """Return a key's value and version, or (None, 0) if the key is absent."""
    if row is None:
        return None, 0
    value, version = decode_row(row_key, row)
    return value, int(version)


def _written_keys(command: Command) -> list[bytes]:
    """Return the keys that a command writes itself, rather than through a prepared participant."""
    if isinstance(command, Commit):
        return [write.key for part in command.parts for write in part.writes]
    if isinstance(command, Batch):
        return [write.key for write in command.writes]
    return [command.key] if isinstance(command, Mutation | HintedWrite) else []


def _writes(command: Mutation | Batch) -> Sequence[Mutation | BatchWrite]:
    return command.writes if isinstance(command, Batch) else (command,)
