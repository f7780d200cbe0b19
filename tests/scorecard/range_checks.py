"""Scorecard rows for the rules of range checks (`statemachine/range_checks.py`).

The trials are runs of the range workload, so the rows show that a checker understands the rule.
"""

from collections.abc import Iterator
from functools import partial

import pytest

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, Trial, quietly
from tests.support.simulated_ranges import run_ranges

SEEDS = 80
CLIENT = "shardkv.client.txn.ranges"
MACHINE = "shardkv.group.statemachine."
TABLE = MACHINE + "transaction_table"


def load_without_range_locks(patch: pytest.MonkeyPatch) -> None:
    loaded = "self._part_slots.assign(part.id, slot)\n                self._lock(part"
    Edit(TABLE, loaded, loaded + "._replace(ranges=())")(patch)
    release = "self.range_locks.remove((id_, lo, hi))"
    Edit(TABLE, release, f"(id_, lo, hi) in self.range_locks and {release}")(patch)


_ROWS = (
    (
        "RC1", "a range is checked only in the shards in which it had keys",
        Edit(
            CLIENT, "for at, bitmap in bitmaps.items()]",
            "for at, bitmap in bitmaps.items() if at in seen or at == min(bitmaps)]",
        ),
    ),
    (
        "RC2", "a range check compares only the number of keys",
        Edit(MACHINE + "range_checks", " and digest == expected.digest", ""),
    ),
    (
        "RC3", "a range check ignores prepared writes",
        Edit(TABLE, "lo <= key < hi and id_ != own and is_covered(key)", "False"),
    ),
    (
        "RC4", "a checked range is not locked",
        Edit(
            MACHINE + "two_phase_commit",
            "tuple(checked_spans(command.checks)) if command.ticket else ()", "()",
        ),
    ),
    (
        "RC5", "a key expires in a locked range",
        Edit(
            MACHINE + "ttl_commands", "held.is_locked(rows, key)",
            "key in held.txns.write_locks",
        ),
    ),
    (
        "RC6", "a range delete passes a locked range",
        Edit(MACHINE + "range_delete", "txns.has_locks", "bool(txns._read_locks)"),
    ),
    (
        "RC7", "a range lock does not move with its shard",
        load_without_range_locks,
    ),
    (
        "RC8", "a listing below its limit is checked only up to its last key",
        Edit(CLIENT, "and len(rows) >= self._limit:", "and rows:"),
    ),
    (
        "RC9", "a transaction that only lists a range is not validated",
        Edit("shardkv.client.txn.read_write_set", "reads if self.ranges or ", "reads if "),
    ),
)  # fmt: skip


def trials() -> Iterator[Trial]:
    for seed in range(SEEDS):
        yield Trial(f"range workload, seed {seed}", partial(quietly, run_ranges, seed))


def rows() -> Iterator[Row]:
    for id_, what, edit in _ROWS:
        yield Row(id_, what, edit, ("X4", "X9", "X10"), trials)
