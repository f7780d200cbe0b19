"""Scorecard rows for the rules of range checks (`statemachine/range_checks.py`).

Most trials are runs of the range workload, so those rows show that a checker understands the rule.
"""

from collections.abc import Iterator
from functools import partial

import pytest

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, Trial, _quietly, tests
from tests.support.simulated_ranges import run_ranges

SEEDS = 80
CLIENT, FUNCTION = "shardkv.client.txn.ranges", "shardkv.client.txn.optimistic"
MACHINE = "shardkv.group.statemachine."
TABLE = MACHINE + "transaction_table"
RANGES = "tests/shardkv/client/txn/test_ranges.py::test_"
WIDE = "tests/shardkv/group/statemachine/test_wide_checks.py::test_"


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

_TESTED = (
    (
        "RC10", "two listings that disagree share the check of the first",
        RANGES + "a_write_between_two_reads_is_noticed_even_if_it_is_undone[all-all]",
        Edit(CLIENT, " or self._between(*overlap) != other._between(*overlap)", ""),
    ),
    (
        "RC11", "every shard is checked with the bounds of the first one's ranges",
        RANGES + "each_tagged_range_is_checked_with_its_own_bounds[one group]",
        Edit(MACHINE + "range_checks", "if checks is not last:", "if not last:"),
    ),
    (
        "RC12", "a listed key that looks internal is not checked",
        "tests/shardkv/test_internal_keys.py::test_"
        "a_range_check_fails_if_a_key_that_looks_internal_has_changed",
        Edit(CLIENT, "return checks + single", "return checks"),
    ),
    (
        "RC13", "a wide part locks only its own shard after a restart",
        WIDE + "a_wide_part_locks_its_range_in_every_shard_until_it_is_finished[True]",
        Edit(MACHINE + "ownership", "wide_locks.lock(self.shards, carrier, part)", "pass"),
    ),
    (
        "RC14", "a shard leaves without the lock of a wide part",
        WIDE + "a_configuration_gives_each_shard_a_part_that_moves_with_it[False]",
        Edit(MACHINE + "ownership", "wide_locks.narrow_all(self.shards, rows)", "pass"),
    ),
    (
        "RC15", "a wide check misses the earlier writes of its batch",
        WIDE + "a_replica_with_a_directory_and_one_without_agree_with_a_model[0]",
        Edit(MACHINE + "key_directory", "sorted(newer)", "()"),
    ),
)  # fmt: skip


def trials() -> Iterator[Trial]:
    for seed in range(SEEDS):
        yield Trial(f"range workload, seed {seed}", partial(_quietly, run_ranges, seed))


def rows() -> Iterator[Row]:
    for id_, what, edit in _ROWS:
        yield Row(id_, what, edit, ("X4", "X9", "X10"), trials)
    for id_, what, test, edit in _TESTED:
        yield Row(id_, what, edit, ("test",), tests(test))
