"""Scorecard rows for the rules of indexes (`statemachine/indexes.py`, `client/indexes/unique.py`).

Row IX1 breaks rule I1, UQ1 breaks U1, and so on. The MF rows are about misfits and models. The
trials are runs of the index workload, so the rows show that a checker understands the rule.
"""

from collections.abc import Iterator
from functools import partial

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, Trial, quietly
from tests.support.simulated_indexes import run_indexes

SEEDS = 30
MACHINE, CLIENT = "shardkv.group.statemachine.", "shardkv.client.indexes."
RECORDS = "shardkv.records.indexes."
INDEXES, BUILDS, UNIQUE = MACHINE + "indexes", MACHINE + "index_builds", CLIENT + "unique"
LISTABLE = "if head in held.indexes.listable:"

_ROWS = (
    (
        "IX1", "a delete leaves its record's entries", ("S14",),
        Edit(INDEXES, "self._indexes.update(self._rows, key[DATA_KEY_BYTES:], None)", "pass"),
    ),
    (
        "IX1b", "a large record's reverse row outlives it", ("S14",),
        Edit(INDEXES, "rows.delete(base + index.reverse_key(key, self.tag))", "pass"),
    ),
    (
        "IX2", "a prepared write does not lock its entries", ("X4", "X9", "X13", "X14"),
        Edit(MACHINE + "two_phase_commit", "held.indexes.affected_entries(rows, part.writes)",
             "{}"),
    ),
    (
        "IX3", "a write ignores the range locks on its entries", ("X4",),
        Edit(MACHINE + "shard", "txns.is_range_locked(entry, own)", "False"),
    ),
    (
        "IX4", "an entry keeps the version with which it was created", ("S14",),
        Edit(INDEXES, "entry, header + key)", "entry, rows.get(base + entry) or header + key)"),
    ),
    (
        "IX6", "a shard lists an index that it has dropped", ("X13", "X14", "H1"),
        Edit(MACHINE + "store_machine", LISTABLE, "if True:"),
    ),
    (
        "IX7", "a query in a transaction does not check the catalog", ("X9",),
        Edit(RECORDS + "plans", "attempt.rows[catalog.key] = catalog.row", "pass"),
    ),
    (
        "IX8", "a listing returns an entry with an earlier state of its record", ("X13", "X15"),
        Edit("shardkv.group.server.listing", "joined = join_record(",
             "row = vars(server).setdefault(row_key.hex(), row); joined = join_record("),
    ),
    (
        "UQ1", "a shard accepts an unverified value", ("X11", "X12"),
        Edit(INDEXES, "if own not in old and not has_null(", "if False and not has_null("),
    ),
    (
        "UQ2", "a verified write does not check its guards", ("X11", "X12"),
        Edit(UNIQUE, "(*checks, *found.checks),", "checks,"),
    ),
    (
        "UQ3", "a client reads the guards only after its lookups", ("X11",),
        Edit(UNIQUE, "  # U3\n", "; guards = await read_guards(self._client, guards, 3.0)\n"),
    ),
    (
        "UQ5", "a build looks for duplicates before the shards reject them", ("X11", "X12"),
        Edit(INDEXES, "if index.state is not IndexState.BUILDING]",
             "if index.state is IndexState.READY]"),
    ),
    (
        "UQ6", "a build does not fill the guards", ("X12",),
        Edit(RECORDS + "duplicates", "await _fill_guards(client, wanted, timeout)", "pass"),
    ),
    (
        "UQ8", "a swap of two unique values is reported as a violation", ("X14",),
        Edit(UNIQUE, " and not (is_atomic and each in positions)", ""),
    ),
    (
        "MF1", "a shard accepts a misfit", ("S16",),
        Edit(INDEXES, "if level >= MISFIT_LEVEL and", "if False and"),
    ),
    (
        "MF1b", "plain puts skip the check for misfits", ("S16",),
        Edit(INDEXES, " or self._unfit(write.key, write.value) is not None", ""),
    ),
    (
        "MF2", "a shard ignores the default of a missing field", ("S14", "S16"),
        Edit("shardkv.protocol.index_fields", "return default\n", "return NULL\n"),
    ),
    (
        "MF3b", "a step of a build passes a misfit", ("S16",),
        Edit(BUILDS, "if has_misfits and", "if False and"),
    ),
    (
        "MF4", "a query uses an index that has another default", ("X13",),
        Edit(RECORDS + "plans", "if field.could_be_missed(definition, low, high):", "if False:"),
    ),
    (
        "IX11", "a cleanup leaves the guards", ("S15",),
        Edit(BUILDS, "for kind in (ENTRY, GUARD, REVERSE):", "for kind in (ENTRY, REVERSE):"),
    ),
)  # fmt: skip


def trials() -> Iterator[Trial]:
    for seed in range(SEEDS):
        yield Trial(f"index workload, seed {seed}", partial(quietly, run_indexes, seed))


def rows() -> Iterator[Row]:
    for id_, what, caught_by, edit in _ROWS:
        yield Row(id_, what, edit, caught_by, trials)
