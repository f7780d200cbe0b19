"""The commands that advance a shard's clock, expire keys and renew TTLs.

`ttl.py` defines the rows and explains why every key expires, but never early. Three
commands drive expiry: `WithShardTimes` wraps a command that sets or renews TTLs and carries the
current time, `ExpireKeys` deletes the keys that are due, and `RenewTtls` renews or changes TTLs.

The clock of a shard that is not served here is never updated, because it migrates with the other
rows and must not change after the freeze (S4). A `WithShardTimes` that is applied after the freeze
therefore leaves the clock alone, and the wrapped command is rejected by its own ownership check.
"""

from collections.abc import Callable

from raft.ports import Reader, Rows
from shardkv.common.types import LOCKED, Answer, Code
from shardkv.errors import InvalidArgument
from shardkv.group.statemachine import execution
from shardkv.group.statemachine.old_rules import LEASE_LEVEL, TTL_AT_FINISH_LEVEL, level_needed
from shardkv.group.statemachine.ownership import OwnedShards
from shardkv.group.statemachine.rows import (
    row_version,
)
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.ttl import TtlEntry
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.commands import (
    Command,
    Commit,
    ExpireKeys,
    Finish,
    Prepare,
    RenewTtls,
    WithShardTimes,
)

type TimedCommand = Commit | Prepare | RenewTtls | Finish
"""The commands that `WithShardTimes` may wrap."""


def apply_times(
    machine: OwnedShards, at: WithShardTimes, rows: Rows, decode: Callable[[bytes], Command]
) -> TimedCommand | Answer:
    """Set the shard clocks to the times that the leader put into a `WithShardTimes` command.

    Args:
        decode: The decoder for the wrapped command.

    Returns:
        The wrapped command, which the caller must still apply, or a rejection.
    """
    try:
        command = decode(at.command)
    except InvalidArgument:
        return Answer(Code.BAD_COMMAND)
    if not isinstance(command, (Commit, Prepare, RenewTtls, Finish)):
        return Answer(Code.BAD_COMMAND)
    needed = TTL_AT_FINISH_LEVEL if isinstance(command, Finish) else 0
    if machine.level < NEWEST_FORMAT and machine.level < max(needed, level_needed(command)):
        return Answer(Code.FEATURE_LEVEL_TOO_LOW, (machine.level,))
    for shard, time in at.times:
        if shard < machine.nshards and (held := machine.shards[shard]).serves:
            _advance_clock(machine, held, time, at.wall, machine.track_changes(held, rows))
    return command


def _advance_clock(
    machine: OwnedShards, held: HeldShard, time: int, wall: int, rows: Rows, downtime: int = 0
) -> None:
    held.ttls.advance_clock(rows, time, wall, downtime)
    machine.clocks_set[held.id] = None


def expire(machine: OwnedShards, held: HeldShard, command: ExpireKeys, rows: Rows) -> Answer:
    """Delete expired keys. The result's only detail is the number of keys deleted."""
    _advance_clock(machine, held, command.time, command.wall, rows, command.downtime)

    def delete(key: bytes, version: int) -> None:
        execution.delete(held, key, version, rows)

    def must_wait(key: bytes, entry: TtlEntry) -> bool:
        return (command.spares_leases and entry.is_lease) or held.is_locked(rows, key)

    expired = held.ttls.expire(rows, command.limit, command.keys, must_wait, delete)
    return Answer(Code.OK, (expired,))


def renew_ttls(machine: OwnedShards, held: HeldShard, command: RenewTtls, rows: Rows) -> Answer:
    """Renew or change TTLs.

    The result's details are the positions of the keys that are absent or were overwritten.
    """
    ttls = held.ttls
    if not command.ttls:
        is_lease = machine.level >= LEASE_LEVEL
        renewed = [
            ttls.renew(rows, key, version, is_lease=is_lease) for key, version in command.keys
        ]
        if _has_pending_write(held, command, rows):
            return LOCKED  # the other keys were renewed anyway
        return Answer(Code.OK, tuple([at for at, done in enumerate(renewed) if not done]))
    digest = command.digest
    if (earlier := execution.earlier_result(machine, held, command, digest, rows)) is not None:
        return earlier
    if _has_pending_write(held, command, rows):
        return LOCKED
    missing = []
    for at, ((key, version), ttl) in enumerate(zip(command.keys, command.ttls, strict=True)):
        if ttl is None:
            done = ttls.renew(rows, key, version)
        else:
            done = ttls.change_ttl(rows, key, version, ttl)
        if not done:
            missing.append(at)
    answer = Answer(Code.OK, tuple(missing))
    execution.record_result(held, command, digest, answer, rows)
    return answer


def _has_pending_write(held: HeldShard, command: RenewTtls, rows: Reader) -> bool:
    """Return whether a prepared write may be about to give a key the requested version.

    That is so if the key is write-locked and is absent or has a different version. The client
    may already have been told that the transaction committed, and with which version.
    """
    written = held.txns.write_locks
    for key, version in command.keys if written else ():
        if key in written:
            row_key = held.data_prefix + key
            row = rows.get(row_key)
            if row is None or version not in (0, row_version(row_key, row)):
                return True
    return False
