"""Single-group transactions: atomic checks and writes across the shards of one group.

Such a transaction is a single command in the group's log, so nothing can run between its checks and
its writes. It has the following properties:

1. *It is atomic.* All checks in all shards are evaluated first. Each shard's writes then run on a
   private overlay. After the last write has succeeded, the overlays are applied to the disk batch
   of the log entry. A rejection discards them and restores the in-memory highest versions of
   *every* shard involved. Otherwise, this replica would issue different versions than one that has
   restarted.
2. *Every shard must be served here when the entry is applied.* If one is not, the result is
   `ELSEWHERE` and nothing changes, not even the session. The same command can still be applied once
   the shards are in one group again. An outgoing shard therefore takes part in a transaction either
   before its freeze or not at all.
3. *It stays atomic during shard migration.* Each applied row gets a change row in the change log of
   its own shard. A transfer in progress may contain only part of the transaction. However, the
   destination does not serve a shard until it has everything that the shard contained at the
   freeze, and after the freeze, property 2 rejects the transaction.
4. *It is applied at most once* (C3, C5). The client's session in the *home shard* deduplicates it
   by sequence number. The result is stored there, like that of a batch (`batches.py`), and migrates
   with that shard. The group that owns the home shard returns it to a retry, wherever the other
   shards are by then.
5. *Every replica supports it.* A group accepts the command only at feature level 2 or above
   (`ownership.py`).

A transaction leaves only rows that every version can read, so its shards may migrate to a group
that does not support transactions yet. A retry waits until that group does.
"""

from collections.abc import Sequence
from re import compile as pattern
from typing import Final

from raft.ports import Reader
from shardkv.limits import INTEGER_MAX
from shardkv.protocol.commands import Check, CheckKind
from shardkv.statemachine.rows import decode_row, row_version
from shardkv.types import ABSENT

_VERSION: Final = CheckKind.VERSION  # looking up an enum member takes 60 ns
_NUMBER: Final = pattern(rb"-?[0-9]{1,19}")


def parse_integer(value: bytes | None) -> int | None:
    """Parse a value as a decimal integer with an optional minus sign.

    Return 0 for an absent value, and None if the value is not such an integer or exceeds 63 bits.
    """
    if value is None:
        return 0
    if _NUMBER.fullmatch(value) is None:
        return None
    number = int(value)
    return number if -INTEGER_MAX <= number <= INTEGER_MAX else None


def first_failed_check(
    rows: Reader, data_prefix: bytes, checks: Sequence[Check]
) -> tuple[int, int] | None:
    """Return the zero-based position of the first failed check and its key's version, or None."""
    for at, (kind, key, operand) in enumerate(checks):
        row_key = data_prefix + key
        data = rows.get(row_key)
        if kind is _VERSION:  # the most common check
            version = 0 if data is None else row_version(row_key, data)
            if version != operand and (operand is not None or not version):
                return at, version
            continue
        value, version = ABSENT if data is None else decode_row(row_key, data)
        match kind:
            case CheckKind.VALUE:
                is_true = value == operand
            case CheckKind.AT_LEAST:
                number = parse_integer(value)
                assert isinstance(operand, int), "guaranteed by the codec"
                is_true = number is not None and number >= operand
        if not is_true:
            return at, version
    return None
