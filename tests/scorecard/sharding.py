"""Scorecard rows for sharding, sessions and shard migration in the pure state machines."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

import shardkv.group.statemachine.ownership
from raft.disk.overlay import LazyOverlay
from raft.host.sessions import SessionTable, _Session
from shardctrler.machine import ControllerMachine
from shardkv.client.engine.operation import Pending
from shardkv.common.types import NO_TRANSFER, Answer, Append, Code, Put
from shardkv.errors import VersionMismatch
from shardkv.group.migration.peers import Peers
from shardkv.group.statemachine import chunks, execution, transitions
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import SESSIONS
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import Chunk, cursor_counter
from shardkv.protocol.migration import TakeoverReply
from shardkv.store.async_store import AsyncStore
from tests.scorecard.trials import Row, cluster, model
from tests.shardkv.group.migration import test_migration_model as migration
from tests.support import migration_model

Patch = pytest.MonkeyPatch


def omit_sessions(patch: Patch) -> None:
    pull = chunks.pull

    def broken(*args: Any) -> chunks.PullResult:
        pulled = pull(*args)
        if pulled.chunk is None:
            return pulled
        kept = tuple(row for row in pulled.chunk.rows if not row[0].startswith(SESSIONS))
        return pulled._replace(chunk=pulled.chunk._replace(rows=kept))

    patch.setattr(chunks, "pull", broken)


def _rewrite_chunks(patch: Patch, rewrite: Callable[[Any, Any, Any], Any]) -> None:
    migrate = StoreMachine._migrate

    def broken(self: StoreMachine, held: Any, step: Any, rows: Any) -> Answer:
        rewritten = rewrite(held, step, rows) if isinstance(step, Chunk) else step
        return migrate(self, held, rewritten, rows)

    patch.setattr(StoreMachine, "_migrate", broken)


def accept_any_transfer_and_cursor(held: Any, command: Chunk, rows: Any) -> Chunk:
    record = held.record
    transfer_id = command.transfer_id if record.transfer_id == NO_TRANSFER else record.transfer_id
    return command._replace(transfer_id=transfer_id, cursor=record.cursor)


def duplicate_overwrites(held: Any, command: Chunk, rows: Any) -> Chunk:
    record = held.record
    if record.phase is Phase.SERVING and record.taken_in == record.number == command.number:
        for key, row in command.rows:
            if row is not None:
                rows.put(held.prefix + key, row)
    return command


def omit_final_changes(patch: Patch) -> None:
    """The transfer omits the last change rows, so the final writes before the freeze are lost."""
    pull = chunks.pull

    def broken(
        rows: Any, source: chunks.OutgoingShard, cursor: bytes, *args: Any
    ) -> chunks.PullResult:
        pulled = pull(rows, source, cursor, *args)
        if not source.frozen or pulled.chunk is None or cursor_counter(cursor) is None:
            return pulled
        return pulled._replace(chunk=pulled.chunk._replace(rows=()))

    patch.setattr(chunks, "pull", broken)


def _accept_writes_in(patch: Patch, *phases: Phase) -> None:
    mutate = StoreMachine._mutate

    def broken(self: StoreMachine, command: Any, rows: Any) -> Answer:
        held = self.shards[command.shard]
        serves, held.serves = held.serves, held.serves or held.record.phase in phases
        try:
            return mutate(self, command, rows)
        finally:
            held.serves = serves

    patch.setattr(StoreMachine, "_mutate", broken)


def drop_before_takeover(patch: Patch) -> None:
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


def reject_pulls_while_pulling(patch: Patch) -> None:
    pull = StoreMachine.pull

    def broken(self: StoreMachine, *args: Any, **limits: Any) -> Any:
        busy = any(record.phase is Phase.ARRIVING for _, record in self.migrating)
        return Answer(Code.TRANSFER_MISMATCH) if busy else pull(self, *args, **limits)

    patch.setattr(StoreMachine, "pull", broken)


def unbounded_change_rows(patch: Patch) -> None:
    """Without a limit, the transfer of a shard under heavy writes neither restarts nor finishes."""
    patch.setattr(migration_model, "CHANGES_MAX", 10**9)
    patch.setattr(transitions, "freeze", lambda record, step: transitions.TRANSFER_MISMATCH)


def restart_keeps_staged_rows(patch: Patch) -> None:
    migration.a_restart_into_the_same_generation(patch)


def serve_frozen_shard(patch: Patch) -> None:
    migration.writes_after_the_freeze(patch)


def retry_with_new_seq(patch: Patch) -> None:
    wire = Pending.to_wire

    def broken(pending: Pending) -> object:
        session = pending.session
        if pending.send_count > 1 and session is not None:
            pending.seq = session.allocate_seq(session.last_used) or pending.seq
        return wire(pending)

    patch.setattr(Pending, "to_wire", broken)


def ignore_expected_config(patch: Patch) -> None:
    apply_change = ControllerMachine._apply_change
    patch.setattr(
        ControllerMachine,
        "_apply_change",
        lambda s, r, rows: apply_change(s, r._replace(expect=None), rows),
    )


def append_to_values(patch: Patch, suffix: Callable[[StoreMachine], int]) -> None:
    write = execution.write

    def broken(
        self: StoreMachine, held: Any, op: Any, key: bytes, value: bytes, *rest: Any
    ) -> Answer:
        return write(self, held, op, key, value and value + b"%d" % suffix(self), *rest)

    patch.setattr(execution, "write", broken)


def fake_clock() -> Callable[[StoreMachine], int]:
    """Return a clock that gives a different value on every read."""
    readings = iter(range(10**9))
    return lambda machine: next(readings)


def floor_can_decrease(patch: Patch) -> None:
    raise_floor = _Session.raise_floor

    def broken(self: Any, floor: int) -> None:
        raise_floor(self, floor)
        self.floor = floor

    patch.setattr(_Session, "raise_floor", broken)


def forget_rejections(patch: Patch) -> None:
    record = SessionTable.record

    def broken(self: SessionTable, rows: Any, s: int, q: int, f: int, d: Any, a: Any) -> None:
        if a.code is Code.OK:
            record(self, rows, s, q, f, d, a)

    patch.setattr(SessionTable, "record", broken)


def reads_bypass_overlay(patch: Patch) -> None:
    patch.setattr(LazyOverlay, "get", lambda self, key: self._base.get(key))


def reuse_deleted_versions(patch: Patch) -> None:
    write = execution.write

    def broken(self: StoreMachine, held: Any, *rest: Any) -> Answer:
        held.highest_deleted = 0
        return write(self, held, *rest)

    patch.setattr(execution, "write", broken)


def split_batches(patch: Patch) -> None:
    """The clerk sends each operation of a batch separately. Each is correct in isolation."""

    async def broken(self: AsyncStore, operations: Any, **options: Any) -> list[Any]:
        results: list[Any] = []
        for index, operation in enumerate(operations):
            try:
                results.append(await _send_single(self, operation, options["timeout"]))
            except VersionMismatch as error:
                error.operation = index
                raise
        return results

    patch.setattr(AsyncStore, "batch", broken)


async def _send_single(clerk: AsyncStore, operation: Any, timeout: float) -> Any:
    match operation:
        case Put(key, value, if_version):
            return await clerk.put(key, value, if_version=if_version, timeout=timeout)
        case Append(key, value):
            return await clerk.append(key, value, timeout=timeout)
        case _:
            await clerk.delete(operation.key, timeout=timeout)
            return 0


EXACTLY_ONCE = ("C1", "C3", "C5")
TRANSFER = ("S3", "S4")


def rows() -> list[Row]:
    return [
        Row("F01", "sessions do not migrate with their shard", omit_sessions, TRANSFER, model()),
        Row("F04", "a duplicate chunk overwrites data",
            lambda p: _rewrite_chunks(p, duplicate_overwrites),
            (*EXACTLY_ONCE, "S7", "S3", "R6"), model()),
        Row("F05", "the freeze is not persisted", migration.a_freeze_in_memory,
            ("S1", "S3", "R13"), model()),
        Row("F06", "the last rows are transferred before the freeze", omit_final_changes,
            (*TRANSFER, "C1"), model()),
        Row("F08", "a shard is served before it is installed",
            lambda p: _accept_writes_in(p, Phase.ARRIVING), ("S1", "S9"), model()),
        Row("F09", "shard ownership is not checked on apply",
            lambda p: _accept_writes_in(p, Phase.LEAVING, Phase.PARKED), ("S9",), model()),
        Row("F10", "a shard is deleted before its new owner has it",
            drop_before_takeover, ("S8",), cluster("changes", "loss")),
        Row("F13", "a group skips from configuration n to n + 2",
            skip_a_configuration, ("S5", "S2"), model()),
        Row("F21", "a group serves no pulls until its own pulls finish",
            reject_pulls_while_pulling, ("L4", "L12"), model(200)),
        Row("F27", "a retry gets a new sequence number",
            retry_with_new_seq, ("C3", "C4"), cluster("loss", "crash", "clients")),
        Row("G07", "apply uses a process-specific hash",
            lambda p: append_to_values(p, id), ("R6", *TRANSFER, "C1"), model()),
        Row("G08", "apply reads a clock", lambda p: append_to_values(p, fake_clock()),
            ("R6", *TRANSFER, "C1"), model()),
        Row("H01", "a delete during a migration gets no change row",
            migration.no_change_row_for_a_delete, (*TRANSFER, "C1"), model()),
        Row("H01b", "a session update gets no change row", migration.no_change_row_for_a_session,
            (*TRANSFER, "C1"), model()),
        Row("H01c", "only the first change of a row gets a change row",
            migration.noted_once_for_ever, (*TRANSFER, "C1"), model()),
        Row("H02b", "a chunk is accepted for any transfer",
            migration.a_chunk_of_any_copy, (*TRANSFER, "L4"), model()),
        Row("H13", "a transfer's end is reported before the freeze",
            migration.an_install_before_the_freeze, ("S1", *TRANSFER), model()),
        Row("H14", "an install does not check the transfer's end cursor",
            migration.an_install_at_any_cursor, TRANSFER, model()),
        Row("H15", "a restarted transfer keeps the previously staged rows",
            restart_keeps_staged_rows, (*TRANSFER, "S12", "silent"), model()),
        Row("H16", "a frozen shard is served", serve_frozen_shard, ("S9", "S1"),
            model()),
        Row("H17", "change rows are unbounded and never force a freeze", unbounded_change_rows,
            ("L4",), model()),
        Row("H02", "a chunk is accepted for any transfer and cursor",
            lambda p: _rewrite_chunks(p, accept_any_transfer_and_cursor), (*TRANSFER, "L4"),
            model()),
        Row("H03", "a shard generation is reused",
            lambda p: p.setattr(transitions, "Generation", lambda index: 1),
            ("S3", "S4", "S8", "S12", "R13", "silent"), model()),
        Row("H06", "a session's floor can decrease", floor_can_decrease, (*EXACTLY_ONCE, "silent"),
            model()),
        Row("H06b", "a rejection is not recorded in the session", forget_rejections, EXACTLY_ONCE,
            model()),
        Row("H07", "a command does not see earlier writes in its entry", reads_bypass_overlay,
            (*EXACTLY_ONCE, *TRANSFER, "silent"), model()),
        Row("H08", "versions restart after a delete", reuse_deleted_versions, EXACTLY_ONCE,
            model()),
        Row("K09", "a rejected batch keeps its earlier writes", migration_model.half_a_batch,
            ("C10",), cluster("loss", "changes")),
        Row("K10", "a batch is sent as individual writes",
            split_batches, ("C10", "C2", "C4"), cluster("loss", "changes")),
        Row("K11", "the recorded results of batches do not migrate",
            migration.no_change_row_for_the_versions_of_batches, (*TRANSFER, "silent"), model()),
    ]  # fmt: skip
