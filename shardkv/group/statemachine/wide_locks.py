"""Wide range checks, each of which covers several shards of one group, and their locks.

A check for every shard would need a `Prepare` and a `Finish` for every shard too. One *carrier*
shard therefore takes the check for all shards of its group, and its prepared part locks the range
in all of them.

**Invariant: from its `Prepare` until its transaction is decided, a wide check's range is locked in
every shard that it covers, wherever that shard is served.** It rests on these rules:

- **V1.** A command with a wide check is rejected unless the group serves all covered shards and is
  transferring none of them. Its client then checks each shard separately.
- **V2.** Only the carrier's row stores the locks. Those in the other shards are derived from it,
  also after a restart.
- **V3.** A shard starts to move only when the group applies a configuration. Before that, the group
  *narrows* every wide part into one part for each covered shard, which can move with it. The
  configuration does not wait instead, because the outcome may depend on it after a lost group.
- **V4.** The `Finish` of a wide part says so. Otherwise, its client also finishes the other covered
  shards. Their new parts write nothing, so a leader may safely resolve them if the client is gone.
"""

from collections.abc import Sequence
from typing import Final

from raft.ports import Reader, Rows
from shardkv.common.types import Answer, Code
from shardkv.group.statemachine.phases import SERVING_PHASES
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.transaction_table import PreparedPart
from shardkv.protocol.commands import Check, TransactionId
from shardkv.protocol.range_checks import checked_spans
from shardkv.protocol.wide_checks import shards_in, wide_shards

RELEASED: Final = Answer(Code.OK, (1,))
"""The result of the `Finish` of a wide part (V4)."""


def check_local(shards: Sequence[HeldShard], checks: Sequence[Check]) -> Answer | None:
    """Return the rejection for a wide check with a shard that is elsewhere or leaving (V1)."""
    count = len(shards)
    for shard in shards_in(wide_shards(checks)):
        if shard >= count or not (held := shards[shard]).serves or held.changes is not None:
            return Answer(Code.SHARD_NOT_LOCAL, (shard,))
    return None


def meets_write_lock(
    shards: Sequence[HeldShard], checks: Sequence[Check], own: TransactionId | None
) -> bool:
    """Return whether another transaction will write in the range of a wide check (R3)."""
    tables = [shards[shard].txns for shard in shards_in(wide_shards(checks))]
    return any(
        txns.has_write_lock_in(checked_spans(checks), own) for txns in tables if txns.write_locks
    )


def _others(shards: Sequence[HeldShard], carrier: HeldShard, part: PreparedPart) -> list[HeldShard]:
    return [shards[shard] for shard in shards_in(part.shards) if shard != carrier.id]


def lock(shards: Sequence[HeldShard], carrier: HeldShard, part: PreparedPart) -> None:
    """Lock the ranges of a wide part in the other shards that it covers (V2)."""
    locks = [(part.id, lo, hi) for lo, hi in part.ranges]
    for held in _others(shards, carrier, part):
        held.txns.range_locks += locks
        held.update_fast_paths()


def unlock(shards: Sequence[HeldShard], carrier: HeldShard, part: PreparedPart) -> None:
    """Undo `lock`."""
    for held in _others(shards, carrier, part):
        for lo, hi in part.ranges:
            held.txns.range_locks.remove((part.id, lo, hi))
        held.update_fast_paths()


def wide_parts(shards: Sequence[HeldShard], rows: Reader) -> list[tuple[HeldShard, PreparedPart]]:
    """Return each wide part with its carrier."""
    served = [held for held in shards if held.record.phase in SERVING_PHASES]
    return [(held, part) for held in served for part in held.txns.stored_parts(rows) if part.shards]


def narrow_all(shards: Sequence[HeldShard], rows: Rows) -> None:
    """Give each shard its own part for the ranges that are locked in it (V3).

    No shard is migrating at this point, so the writes need no change rows.
    """
    found = wide_parts(shards, rows)
    for carrier, part in found:
        unlock(shards, carrier, part)
    for carrier, part in found:
        for held in (carrier, *_others(shards, carrier, part)):
            own = held.txns.pop_part(rows, part.id) or PreparedPart(
                part.id, part.home_floor, (), ()
            )
            ranges = tuple(dict.fromkeys((*own.ranges, *part.ranges)))
            held.txns.add_part(rows, own._replace(ranges=ranges, shards=b""))
            held.lock_entries(rows)
            held.update_fast_paths()
