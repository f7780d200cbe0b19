"""Single-group transactions: atomic checks and writes across the shards of one group.

Such a transaction is a single command in the group's log, so nothing can run between its checks and
its writes. It has the following properties:

1. *It is atomic.* All checks in all shards are evaluated first. Each shard's writes then run on a
   private overlay. After the last write has succeeded, the overlays are applied to the disk batch
   of the log entry. A rejection discards them and restores the in-memory highest versions of
   *every* shard involved. Otherwise, this replica would issue different versions than one that has
   restarted.
2. *Every shard must be served here when the entry is applied.* If one is not, the result is
   `SHARD_NOT_LOCAL` and nothing changes, not even the session. The same command can still be
   applied once the shards are in one group again. An outgoing shard therefore takes part in a
   transaction either before its freeze or not at all.
3. *It stays atomic during shard migration.* Each applied row gets a change row in the change log of
   its own shard. A transfer in progress may contain only part of the transaction. However, the
   destination does not serve a shard until it has everything that the shard contained at the
   freeze, and after the freeze, property 2 rejects the transaction.
4. *It is applied at most once* (C3, C5). The client's session in the *home shard* deduplicates it
   by sequence number. The result is stored there, like that of a batch (`batches.py`), and migrates
   with that shard. The group that owns the home shard returns it to a retry, wherever the other
   shards are by then.
5. *Every replica supports it.* A group accepts the command only once its feature level has
   reached the command's format.
"""

from collections.abc import Sequence
from typing import Final, cast

from raft.disk.overlay import Overlay
from raft.ports import Reader, Rows
from shardkv.common.limits import INTEGER_MAX
from shardkv.common.types import ABSENT, Answer, Code
from shardkv.group.statemachine import execution
from shardkv.group.statemachine.ownership import OwnedShards
from shardkv.group.statemachine.range_checks import RangeChecker
from shardkv.group.statemachine.rows import (
    decode_row,
    encode_row,
    row_version,
)
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.ttl import is_claim
from shardkv.protocol.commands import (
    KEEP_TTL_MS,
    NO_STAMP,
    Addition,
    BatchWrite,
    CheckKind,
    Commit,
    Op,
    Participant,
    RangeState,
    Removal,
)
from shardkv.protocol.integers import parse_integer

_VERSION: Final = CheckKind.VERSION  # looking up an enum member takes 60 ns
_OK: Final = Code.OK
_PUT: Final = Op.PUT
_APPEND: Final = Op.APPEND
type Blind = tuple[BatchWrite, ...]
"""Writes for which `are_blind` is true."""


def transact(
    machine: OwnedShards,
    parts: tuple[Participant, ...],
    rows: Rows,
    verified: tuple[bytes, ...] = (),
) -> Answer:
    """Evaluate all checks and apply all writes, or reject permanently without side effects."""
    if (rejection := failed_check(machine, parts, rows)) is not None:
        return rejection
    details: list[int] = []
    if _needs_no_overlay(machine, parts, verified):
        for shard, _, writes in parts:
            if writes:
                held = machine.shards[shard]
                tracked = machine.track_changes(held, rows)
                details += _write_all(machine, held, cast(Blind, writes), tracked)
        return Answer(_OK, tuple(details))
    parts = tuple([part for part in parts if part.writes])
    if len(parts) == 1 and len(parts[0].writes) == 1:
        held, write = machine.shards[parts[0].shard], parts[0].writes[0]
        if held.changes is None:
            return _write_alone(machine, held, write, machine.track_changes(held, rows), verified)
    shards = [machine.shards[part.shard] for part in parts]
    highest = [(held.highest, held.highest_deleted) for held in shards]
    overlays = [Overlay(rows) for _ in parts]
    at = 0
    for held, part, overlay in zip(shards, parts, overlays, strict=True):
        for write in part.writes:
            code, new = _write_with_ttl(machine, held, write, overlay, verified)
            if code is not _OK:
                for changed, (issued, deleted) in zip(shards, highest, strict=True):
                    changed.highest, changed.highest_deleted = issued, deleted
                return Answer(code, (*new, at))
            details += new
            at += 1
    for held, overlay in zip(shards, overlays, strict=True):
        execution.apply_buffered_writes(overlay, machine.track_changes(held, rows))
    return Answer(Code.OK, tuple(details))


def _write_alone(
    machine: OwnedShards,
    held: HeldShard,
    write: BatchWrite | Addition,
    rows: Rows,
    verified: tuple[bytes, ...],
) -> Answer:
    """Execute a transaction's only write. A rejected write changes nothing that needs undoing."""
    answer = _write_with_ttl(machine, held, write, rows, verified)
    return answer if answer.code is _OK else Answer(answer.code, (*answer.details, 0))


def _write_with_ttl(
    machine: OwnedShards,
    held: HeldShard,
    write: BatchWrite | Addition,
    rows: Rows,
    verified: tuple[bytes, ...],
) -> Answer:
    ttls, ttl = held.ttls, write.ttl_ms
    before = ttls.key_version(rows, write.key) if ttl == KEEP_TTL_MS and ttls.has_clock else 0
    answer = try_write(machine, held, write, rows, verified)
    if answer.code is _OK:
        if ttl:
            is_lease = is_claim(write.key, machine.level)
            ttls.set_ttl(rows, write.key, answer.details[0], ttl, is_lease=is_lease)
        elif before:
            ttls.keep_ttl(rows, write.key, before, answer.details[0])
    return answer


def transact_idempotent(
    machine: OwnedShards, home: HeldShard, command: Commit, rows: Rows
) -> Answer:
    assert command.idempotency_key is not None and len(command.parts) == 1, (
        "guaranteed by the codec"
    )
    return execution.run_idempotent(
        machine,
        home,
        command.idempotency_key,
        command.content_digest,
        machine.track_changes(home, rows),
        lambda: transact(machine, command.parts, rows),
    )


def _needs_no_overlay(
    machine: OwnedShards, parts: tuple[Participant, ...], verified: tuple[bytes, ...]
) -> bool:
    """Return whether no write can fail and no shard is being transferred.

    During a transfer, the overlay ensures that each row is tracked once per transaction,
    however often the transaction writes it.
    """
    for shard, _, writes in parts:
        held = machine.shards[shard]
        if writes and (held.changes is not None or not cannot_fail(held, writes, verified)):
            return False
    return True


def cannot_fail(
    held: HeldShard, writes: Sequence[BatchWrite | Addition], verified: tuple[bytes, ...]
) -> bool:
    """Return whether all writes are blind, and no index can reject them."""
    indexes = held.indexes
    return are_blind(writes) and not (
        indexes.prefixes and indexes.may_reject(cast(Blind, writes), verified)
    )


def are_blind(writes: Sequence[BatchWrite | Addition]) -> bool:
    """Return whether all writes are unconditional puts or deletes that keep no TTL."""
    for write in writes:
        if isinstance(write, Addition) or write.op is _APPEND:
            return False
        if write.if_version is not None or write.ttl_ms == KEEP_TTL_MS:
            return False
    return True


def _write_all(machine: OwnedShards, held: HeldShard, writes: Blind, rows: Rows) -> list[int]:
    """Execute blind writes in order, like `_write_with_ttl`. Return the details of the results."""
    base, issued = held.data_prefix, held.highest
    details: list[int] = []
    for write in writes:
        op, key, value, _, ttl = write
        if op is _PUT:
            version = held.highest = held.highest + 1
            details.append(version)
            rows.put(base + key, encode_row(version, value))
            if ttl:
                held.ttls.set_ttl(rows, key, version, ttl, is_lease=is_claim(key, machine.level))
        else:
            removed = execution.remove(held, key, rows)
            details += removed if type(write) is Removal else (0,)
    if held.highest != issued:
        held.store_versions(rows)
    return details


def try_write(
    machine: OwnedShards,
    held: HeldShard,
    write: BatchWrite | Addition,
    overlay: Rows,
    verified: tuple[bytes, ...],
) -> Answer:
    if isinstance(write, Addition):
        return _add(machine, held, write, overlay)
    if type(write) is Removal:
        return Answer(_OK, execution.remove(held, write.key, overlay))
    return execution.write(machine, held, *write[:4], overlay, NO_STAMP, verified)


def _add(machine: OwnedShards, held: HeldShard, addition: Addition, rows: Rows) -> Answer:
    """Add to an integer value.

    The result's details are the new version, the absolute value of the sum, and 1 if the sum is
    negative (otherwise 0).
    """
    key, number, if_version, _ = addition
    row_key = held.data_prefix + key
    data = rows.get(row_key)
    value, version = ABSENT if data is None else decode_row(row_key, data)
    if if_version is not None and if_version != version:
        return Answer(Code.VERSION_MISMATCH, (version,))
    found = parse_integer(value)
    if found is None or abs(found + number) > INTEGER_MAX:
        return Answer(Code.NOT_A_NUMBER)
    total = found + number
    code, versions = execution.write(machine, held, _PUT, key, b"%d" % total, version, rows)
    return Answer(code, (*versions, abs(total), int(total < 0)))


def failed_check(machine: OwnedShards, parts: Sequence[Participant], rows: Rows) -> Answer | None:
    """Return the rejection for the first check that fails, or None if all hold.

    A check's position counts the checks of all earlier parts.
    """
    at = 0
    ranges: RangeChecker | None = None
    for shard, checks, _ in parts:
        for kind, key, operand in checks:
            if isinstance(operand, RangeState):
                ranges = ranges or RangeChecker(machine, rows, parts)
                if (code := ranges.check(key, operand)) is not _OK:
                    return Answer(code, (at, 0) if code is Code.CHECK_FAILED else ())
            else:
                row_key = machine.shards[shard].data_prefix + key
                if (version := _failing_version(rows, row_key, kind, operand)) is not None:
                    return Answer(Code.CHECK_FAILED, (at, version))
            at += 1
    return None


def _failing_version(
    rows: Reader, row_key: bytes, kind: CheckKind, operand: int | bytes | None
) -> int | None:
    """Return the key's version if a check of it fails, and None if it holds."""
    data = rows.get(row_key)
    if kind is _VERSION:  # the most common check
        version = 0 if data is None else row_version(row_key, data)
        return None if version == operand or (operand is None and version) else version
    value, version = ABSENT if data is None else decode_row(row_key, data)
    if kind is CheckKind.VALUE:
        return None if value == operand else version
    number = parse_integer(value)
    assert isinstance(operand, int), "guaranteed by the codec"
    return None if number is not None and number >= operand else version
