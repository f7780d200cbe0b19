"""Scorecard rows for sharding, sessions and shard migration in the pure state machines."""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any

import pytest

import shardctrler.rebalance
import shardkv.group.statemachine.ownership
from raft.disk.overlay import LazyOverlay
from raft.host.sessions import SessionTable, _Session
from shardctrler.machine import ControllerMachine
from shardkv.client.clerk import Clerk
from shardkv.client.engine.operation import Pending
from shardkv.errors import VersionMismatch
from shardkv.group.migration.peers import Peers
from shardkv.group.statemachine import chunks, execution, transitions
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import SESSIONS
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import Chunk, cursor_counter
from shardkv.protocol.migration import TakeoverReply
from shardkv.types import NO_TRANSFER, Answer, Append, Code, Put
from tests.scorecard.trials import Row, cluster, first_of, model, tests
from tests.shardkv.group.migration import test_migration_model as migration
from tests.support import migration_model

Patch = pytest.MonkeyPatch


def sessions_stay_behind(patch: Patch) -> None:
    pull = chunks.pull

    def broken(*args: Any) -> chunks.PullResult:
        pulled = pull(*args)
        if pulled.chunk is None:
            return pulled
        kept = tuple(row for row in pulled.chunk.rows if not row[0].startswith(SESSIONS))
        return pulled._replace(chunk=pulled.chunk._replace(rows=kept))

    patch.setattr(chunks, "pull", broken)


def _chunks(patch: Patch, changed: Callable[[Any, Any, Any], Any]) -> None:
    chunk = StoreMachine._stage_chunk

    def broken(self: StoreMachine, held: Any, command: Chunk, rows: Any) -> Answer:
        return chunk(self, held, changed(held, command, rows), rows)

    patch.setattr(StoreMachine, "_stage_chunk", broken)


def old_numbers(held: Any, command: Chunk, rows: Any) -> Chunk:
    return command._replace(number=max(command.number, held.record.number))


def any_copy_and_cursor(held: Any, command: Chunk, rows: Any) -> Chunk:
    record = held.record
    transfer_id = command.transfer_id if record.transfer_id == NO_TRANSFER else record.transfer_id
    return command._replace(transfer_id=transfer_id, cursor=record.cursor)


def repeated_overwrites(held: Any, command: Chunk, rows: Any) -> Chunk:
    record = held.record
    if record.phase is Phase.SERVING and record.taken_in == record.number == command.number:
        for key, row in command.rows:
            if row is not None:
                rows.put(held.prefix + key, row)
    return command


def copy_before_the_freeze(patch: Patch) -> None:
    """What changed in the end is not copied: the last change rows are left out."""
    pull = chunks.pull

    def broken(
        rows: Any, source: chunks.OutgoingShard, cursor: bytes, *args: Any
    ) -> chunks.PullResult:
        pulled = pull(rows, source, cursor, *args)
        if not source.frozen or pulled.chunk is None or cursor_counter(cursor) is None:
            return pulled
        return pulled._replace(chunk=pulled.chunk._replace(rows=()))

    patch.setattr(chunks, "pull", broken)


def _writes_pass_in(patch: Patch, *phases: Phase) -> None:
    mutate = StoreMachine._mutate

    def broken(self: StoreMachine, command: Any, rows: Any) -> Answer:
        held = self.shards[command.shard]
        serves, held.serves = held.serves, held.serves or held.record.phase in phases
        try:
            return mutate(self, command, rows)
        finally:
            held.serves = serves

    patch.setattr(StoreMachine, "_mutate", broken)


def drop_without_asking(patch: Patch) -> None:
    async def broken(self: Peers, gid: Any, shard: Any, number: int) -> TakeoverReply:
        return TakeoverReply(True, number)

    patch.setattr(Peers, "query_takeover", broken)


def skip_a_configuration(patch: Patch) -> None:
    configure = StoreMachine._configure

    def broken(self: StoreMachine, index: Any, command: Any, rows: Any) -> Answer:
        config = decode(command.config)
        held = self.config
        if held is not None and config.number > held.number + 1 and not self._migrating:
            self.config = replace(held, number=config.number - 1)
        answer = configure(self, index, command, rows)
        if answer.code is not Code.OK:
            self.config = held
        return answer

    decode = shardkv.group.statemachine.ownership.decode_config
    patch.setattr(StoreMachine, "_configure", broken)


def an_order_of_its_own(patch: Patch) -> None:
    """What iterating a set comes to: another order on every replica."""
    chance = Random(1)

    def unsorted(items: Any) -> list[Any]:
        found = list(items)
        return chance.sample(found, len(found))

    patch.setattr(shardctrler.rebalance, "sorted", unsorted, raising=False)


def hold_requests(patch: Patch) -> None:
    pull = StoreMachine.pull

    def broken(self: StoreMachine, *args: Any, **limits: Any) -> Any:
        busy = any(record.phase is Phase.ARRIVING for _, record in self.migrating)
        return Answer(Code.TRANSFER_MISMATCH) if busy else pull(self, *args, **limits)

    patch.setattr(StoreMachine, "pull", broken)


def change_rows_for_ever(patch: Patch) -> None:
    """No bound, so a copy of a shard that is written fast never begins again, nor ends."""
    patch.setattr(migration_model, "CHANGES_MAX", 10**9)
    patch.setattr(transitions, "freeze", lambda record, step: transitions.TRANSFER_MISMATCH)


def staging_kept_by_a_restart(patch: Patch) -> None:
    migration.a_restart_into_the_same_generation(patch)


def a_source_that_serves_what_is_frozen(patch: Patch) -> None:
    migration.writes_after_the_freeze(patch)


def a_new_number_for_a_repetition(patch: Patch) -> None:
    wire = Pending.to_wire

    def broken(pending: Pending) -> object:
        session = pending.session
        if pending.send_count > 1 and session is not None:
            pending.seq = session.allocate_seq(session.last_used) or pending.seq
        return wire(pending)

    patch.setattr(Pending, "to_wire", broken)


def ignore_what_is_expected(patch: Patch) -> None:
    decide = ControllerMachine._apply_change
    patch.setattr(
        ControllerMachine,
        "_apply_change",
        lambda s, r, rows: decide(s, r._replace(expect=None), rows),
    )


def versions_by(patch: Patch, figure: Callable[[StoreMachine], int]) -> None:
    write = execution.write

    def broken(
        self: StoreMachine, held: Any, op: Any, key: bytes, value: bytes, *rest: Any
    ) -> Answer:
        return write(self, held, op, key, value and value + b"%d" % figure(self), *rest)

    patch.setattr(execution, "write", broken)


def ticking() -> Callable[[StoreMachine], int]:
    """A clock: no two looks at it are alike."""
    looks = iter(range(10**9))
    return lambda machine: next(looks)


def the_floor_falls(patch: Patch) -> None:
    raise_floor = _Session.raise_floor

    def broken(self: Any, floor: int) -> None:
        raise_floor(self, floor)
        self.floor = floor

    patch.setattr(_Session, "raise_floor", broken)


def forget_refusals(patch: Patch) -> None:
    record = SessionTable.record

    def broken(self: SessionTable, rows: Any, s: int, q: int, f: int, d: Any, a: Any) -> None:
        if a.code is Code.OK:
            record(self, rows, s, q, f, d, a)

    patch.setattr(SessionTable, "record", broken)


def read_below_the_entry(patch: Patch) -> None:
    patch.setattr(LazyOverlay, "get", lambda self, key: self._base.get(key))


def versions_begin_again(patch: Patch) -> None:
    write = execution.write

    def broken(self: StoreMachine, held: Any, *rest: Any) -> Answer:
        held.highest_deleted = 0
        return write(self, held, *rest)

    patch.setattr(execution, "write", broken)


def batches_write_by_write(patch: Patch) -> None:
    """The clerk sends each operation of a batch alone: every one of them is right by itself."""

    async def broken(self: Clerk, operations: Any, **how: Any) -> list[Any]:
        done: list[Any] = []
        for at, one in enumerate(operations):
            try:
                done.append(await _alone(self, one, how["timeout"]))
            except VersionMismatch as error:
                error.operation = at
                raise
        return done

    patch.setattr(Clerk, "batch", broken)


async def _alone(clerk: Clerk, operation: Any, timeout: float) -> Any:
    match operation:
        case Put(key, value, if_version):
            return await clerk.put(key, value, if_version=if_version, timeout=timeout)
        case Append(key, value):
            return await clerk.append(key, value, timeout=timeout)
        case _:
            await clerk.delete(operation.key, timeout=timeout)
            return 0


ONCE = ("C1", "C3", "C5")
COPY = ("S3", "S4")


def rows() -> list[Row]:
    case = ("test",)
    return [
        Row("F01", "sessions do not migrate with their shard", sessions_stay_behind, COPY, model()),
        Row("F03", "a chunk from an older configuration is accepted",
            lambda p: _chunks(p, old_numbers), (*COPY, "S7", "L4", "test"),
            first_of(model(20), tests(
                "tests/shardkv/group/statemachine/test_shard_moves.py::"
                "test_late_steps_do_not_affect_a_shard_that_moved_back"))),
        Row("F04", "a duplicate chunk overwrites data", lambda p: _chunks(p, repeated_overwrites),
            (*ONCE, "S7", "S3", "R6"), model()),
        Row("F05", "the freeze is not persisted", migration.a_freeze_in_memory,
            ("S1", "S3", "R13"), model()),
        Row("F06", "the last rows are transferred before the freeze", copy_before_the_freeze,
            (*COPY, "C1"), model()),
        Row("F08", "a shard is served before it is installed",
            lambda p: _writes_pass_in(p, Phase.ARRIVING), ("S1", "S9"), model()),
        Row("F09", "shard ownership is not checked on apply",
            lambda p: _writes_pass_in(p, Phase.LEAVING, Phase.PARKED), ("S9",), model()),
        Row("F10", "a shard is deleted before its new owner has it",
            drop_without_asking, ("S8",), cluster("changes", "loss")),
        Row("F13", "a group skips from configuration n to n + 2",
            skip_a_configuration, ("S5", "S2"), model()),
        Row("F18", "shard placement depends on set iteration order", an_order_of_its_own, case,
            tests("tests/shardctrler/test_rebalance.py::"
                  "test_the_order_of_the_groups_changes_nothing")),
        Row("F21", "a group serves no pulls until its own pulls finish",
            hold_requests, ("L4", "L12"), model(200)),
        Row("F27", "a retry gets a new sequence number",
            a_new_number_for_a_repetition, ("C3", "C4"), cluster("loss", "crash", "clients")),
        Row("G07", "apply uses a process-specific hash",
            lambda p: versions_by(p, id), ("R6", *COPY, "C1"), model()),
        Row("G08", "apply reads a clock", lambda p: versions_by(p, ticking()),
            ("R6", *COPY, "C1"), model()),
        Row("H01", "a delete during a migration gets no change row",
            migration.no_change_row_for_a_delete, (*COPY, "C1"), model()),
        Row("H01b", "a session update gets no change row", migration.no_change_row_for_a_session,
            (*COPY, "C1"), model()),
        Row("H01c", "only the first change of a row gets a change row",
            migration.noted_once_for_ever, (*COPY, "C1"), model()),
        Row("H02b", "a chunk is accepted for any transfer",
            migration.a_chunk_of_any_copy, (*COPY, "L4"), model()),
        Row("H13", "a transfer's end is reported before the freeze",
            migration.an_install_before_the_freeze, ("S1", *COPY), model()),
        Row("H14", "an install does not check the transfer's end cursor",
            migration.an_install_at_any_cursor, COPY, model()),
        Row("H15", "a restarted transfer keeps the previously staged rows",
            staging_kept_by_a_restart, (*COPY, "S12", "silent"), model()),
        Row("H16", "a frozen shard is served", a_source_that_serves_what_is_frozen, ("S9", "S1"),
            model()),
        Row("H17", "change rows are unbounded and never force a freeze", change_rows_for_ever,
            ("L4",), model()),
        Row("H02", "a chunk is accepted for any transfer and cursor",
            lambda p: _chunks(p, any_copy_and_cursor), (*COPY, "L4"), model()),
        Row("H03", "a shard generation is reused",
            lambda p: p.setattr(transitions, "Generation", lambda index: 1),
            ("S3", "S4", "S8", "S12", "R13", "silent"), model()),
        Row("H06", "a session's floor can decrease", the_floor_falls, (*ONCE, "silent"), model()),
        Row("H06b", "a rejection is not recorded in the session", forget_refusals, ONCE, model()),
        Row("H07", "a command does not see earlier writes in its entry", read_below_the_entry,
            (*ONCE, *COPY, "silent"), model()),
        Row("H08", "versions restart after a delete", versions_begin_again, ONCE, model()),
        Row("K09", "a rejected batch keeps its earlier writes", migration_model.half_a_batch,
            ("C10",), cluster("loss", "changes")),
        Row("K10", "a batch is sent as individual writes",
            batches_write_by_write, ("C10", "C2", "C4"), cluster("loss", "changes")),
        Row("K11", "the recorded results of batches do not migrate",
            migration.no_change_row_for_the_versions_of_batches, (*COPY, "silent"), model()),
    ]  # fmt: skip
