"""Transactions: checks and writes in several shards of one group, all of them done or none (pure).

A transaction is one command of the group's log, so nothing comes between its checks and its writes.
What must hold, and why it does:

1. *All or nothing.* All checks are looked at first, in all shards. Then each shard's writes are
   done on rows that nobody else sees. They are handed on when the last one is done, into the disk
   batch of their entry. A refusal drops them, and puts back the highest versions in memory of
   *every* shard: or this replica would give other versions than one that starts anew.
2. *Every shard is served here, at this entry.* If one is not, nothing is touched, not even the
   session: `ELSEWHERE`. The same command is still fresh, and may be done once the shards are
   together again. So a shard that leaves takes part in a transaction before its freeze, or not.
3. *Also while a shard moves.* Each row that is handed on has its change row in the log of its own
   shard's copy. A copy under way may hold one shard's half. But no copy is served before it holds
   all that its shard had at the freeze; and after a freeze rule 2 refuses the transaction.
4. *Once* (C3, C5). The client's session in the *home* knows it by its number. The answer lies
   there, as a batch's does (`batches.py`), and moves with that shard. Whoever owns the home answers
   a repetition from it, whatever became of the other shards.
5. *Only where all know it.* A group takes the command from level 2 on (`ownership.py`).

What a transaction leaves are rows that every version can read: so shards may move to groups that
know no transactions yet. There a repetition waits.
"""

from collections.abc import Sequence
from re import compile as pattern
from typing import Final

from raft.ports import Reader
from shardkv.limits import INTEGER_MAX
from shardkv.protocol.commands import Check, CheckKind
from shardkv.statemachine.rows import decode_row, row_version
from shardkv.types import ABSENT

_VERSION: Final = CheckKind.VERSION  # to look it up in the enum takes 60 ns
_NUMBER: Final = pattern(rb"-?[0-9]{1,19}")


def number_in(value: bytes | None) -> int | None:
    """The whole number that a value is, as decimal digits with or without a minus; 0 where there is
    no value, and None where the value is anything else, or beyond 63 bits."""
    if value is None:
        return 0
    if _NUMBER.fullmatch(value) is None:
        return None
    number = int(value)
    return number if -INTEGER_MAX <= number <= INTEGER_MAX else None


def first_failed_check(
    rows: Reader, data_prefix: bytes, checks: Sequence[Check]
) -> tuple[int, int] | None:
    """The first check of a shard that is not true, by its place from 0, and its key's version."""
    for at, (kind, key, operand) in enumerate(checks):
        row_key = data_prefix + key
        data = rows.get(row_key)
        if kind is _VERSION:  # as most ask
            version = 0 if data is None else row_version(row_key, data)
            if version != operand and (operand is not None or not version):
                return at, version
            continue
        value, version = ABSENT if data is None else decode_row(row_key, data)
        match kind:
            case CheckKind.VALUE:
                is_true = value == operand
            case CheckKind.AT_LEAST:
                number = number_in(value)
                assert isinstance(operand, int), "guaranteed by the codec"
                is_true = number is not None and number >= operand
        if not is_true:
            return at, version
    return None
