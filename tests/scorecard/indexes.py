"""Scorecard rows for the rules of indexes (`statemachine/indexes.py`, `client/indexes/unique.py`).

Row IX1 breaks rule I1, UQ1 breaks U1, and so on. The MF rows are about misfits and models. Most
trials are runs of the index workload, so those rows also show that a checker understands the rule.
"""

from collections.abc import Iterator
from functools import partial

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, Trial, _quietly, tests
from tests.support.simulated_indexes import run_indexes

SEEDS = 30
MACHINE, CLIENT = "shardkv.group.statemachine.", "shardkv.client.indexes."
RECORDS = "shardkv.records.indexes."
INDEXES, BUILDS, UNIQUE = MACHINE + "indexes", MACHINE + "index_builds", CLIENT + "unique"
HISTORIES = "tests/simulation/test_index_histories.py::test_"
LOCKS = "tests/shardkv/group/statemachine/test_index_locks.py::test_"
LOSSES = "tests/simulation/test_unique_after_loss.py::test_"
REWRITES = "tests/shardkv/records/test_rewrites.py::test_"
GATE = "shardkv.group.server.admission.lost_writes"
LISTABLE = "if head in held.indexes.listable:"

_SIMULATED = (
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

_TESTED = (
    (
        "IX2b", "the locks on entries are not derived again when a catalog changes",
        LOCKS + "i2_the_locks_of_a_prepared_write_follow_the_catalog",
        Edit(BUILDS, "held.lock_entries(rows)", "pass"),
    ),
    (
        "IX2c", "the locks on entries are lost in a restart",
        LOCKS + "a_restart_after_any_command_changes_no_lock_and_no_result[0]",
        Edit(MACHINE + "shard", "self.lock_entries(rows)", "pass"),
    ),
    (
        "IX5", "a build passes a locked record", LOCKS + "i5_a_build_waits_for_a_locked_record",
        Edit(BUILDS, "if key >= start and key.startswith(prefix)]", "if False]"),
    ),
    (
        "IX9", "a shard accepts the guard of an index that it does not have",
        LOCKS + "the_guard_of_a_dropped_index_is_rejected",
        Edit(BUILDS, "return Answer(Code.NO_INDEX)", "pass"),
    ),
    (
        "IX10", "a step does not wait for a prepared catalog",
        LOCKS + "a_step_waits_for_a_prepared_catalog",
        Edit(BUILDS, "if catalog in held.txns.write_locks:", "if False:"),
    ),
    (
        "IX12", "a cleanup deletes the rows of the prefix's other indexes",
        LOCKS + "a_cleanup_deletes_only_the_rows_of_its_dropped_index",
        Edit(BUILDS, "with_kind(kind, head), cursor", "with_kind(kind, head[:-1]), cursor"),
    ),
    (
        "IX13", "a record of exactly the size that is still parsed keeps its old entry",
        "tests/shardkv/records/indexes/test_thresholds.py::"
        "test_entries_follow_a_record_of_any_size[reverse rows]",
        Edit(INDEXES, "len(row) <= PARSED_ROW_BYTES_MAX", "len(row) < PARSED_ROW_BYTES_MAX"),
    ),
    (
        "IX14", "an application's transaction may write guards and catalogs",
        "tests/shardkv/test_internal_keys.py::"
        "test_no_public_write_changes_a_guard_or_a_catalog[range]",
        Edit("shardkv.client.write_plan", "if write.key.startswith(INDEX_ROWS):", "if False:"),
    ),
    (
        "IX15", "a change of a catalog gets no reservation",
        "tests/simulation/test_range_fairness.py::"
        "test_a_change_of_indexes_passes_a_stream_of_queries[query]",
        Edit("shardkv.group.server.range_fairness", "and txns.is_locked(key)", "and False"),
    ),
    (
        "IX16", "an import deletes the holder of a value although it has no row for that key",
        "tests/shardkv/client/test_deferred_puts.py::"
        "test_a_real_duplicate_fails_the_import_and_deletes_no_record[100-0]",
        Edit("shardkv.transfer.deferred_puts", "if each in self._puts and each not", "if each not"),
    ),
    (
        "IX17", "a step of a range delete removes any number of entries",
        LOCKS + "steps_of_builds_and_range_deletes_end_early_for_long_lists",
        Edit(INDEXES, "self.entries_deleted += 1", "pass"),
    ),
    (
        "UQ10", "a call without `ignore_case` weakens a unique index",
        "tests/shardkv/records/indexes/test_decimals_case_and_lists.py::"
        "test_ignore_case_can_be_added_but_only_a_drop_removes_it[Item]",
        Edit(RECORDS + "builds", "check_keeps_folding(index, definitions)", "pass"),
    ),
    (
        "MF3", "a build does not compare the older records with its model",
        "tests/shardkv/records/indexes/test_decimals_case_and_lists.py::"
        "test_a_build_notices_an_item_that_a_validator_adds",
        Edit(RECORDS + "builds", "await verify_records(", "verify_records and ("),
    ),
    (
        "RW1", "a migration overwrites a concurrent update",
        REWRITES + "a_migration_loses_no_concurrent_write_and_revives_no_record",
        Edit("shardkv.records.rewrites", "data, KEEP, version)", "data, KEEP, None)"),
    ),
    (
        "RW2", "a query deletes a record that no longer matches",
        REWRITES + "a_delete_removes_only_the_records_that_still_match",
        Edit("shardkv.records.rewrites", '[0], b"", entry.version)', '[0], b"", None)'),
    ),
    (
        "RW3", "a claim overwrites another worker's",
        REWRITES + "a_claim_skips_a_record_that_another_client_writes_first",
        Edit("shardkv.records.rewrites", "data, KEEP, entry.version)", "data, KEEP, None)"),
    ),
    (
        "MF5", "a query compares text with a number",
        "tests/shardkv/records/indexes/test_queries.py::"
        "test_a_comparison_of_text_with_a_number_raises_as_in_python",
        Edit(RECORDS + "plans", "if kind not in _INCOMPARABLE:", "if True:"),
    ),
    (
        "UQ4", "a shard answers lookups before it rejects unverified values",
        LOCKS + "u4_a_shard_answers_lookups_only_once_it_rejects_unverified_values",
        Edit(MACHINE + "store_machine", LISTABLE, "if head in held.indexes.by_head:"),
    ),
    (
        "UQ6b", "a write trusts the guards before the build has filled them",
        HISTORIES + "a_duplicate_is_rejected_before_the_build_has_filled_the_guards",
        Edit(UNIQUE, "or claim.unique.state is not IndexState.READY", ""),
    ),
    (
        "UQ7", "the rejection of an unverified value is not recorded",
        LOCKS + "u7_a_duplicate_of_a_rejected_write_is_never_applied[Batch]",
        Edit(MACHINE + "execution", "held.sessions.record(rows, session, seq, floor, identity,",
             "answer.needs_unique_check or held.sessions.record("
             "rows, session, seq, floor, identity,"),
    ),
    (
        "UQ8b", "a verified append does not check the version of its record",
        "tests/shardkv/records/indexes/test_unique_values.py::"
        "test_an_append_that_a_change_turns_into_a_duplicate_is_rejected",
        Edit(UNIQUE, "for key, row in appended.items()]", "for key, row in ()]"),
    ),
    (
        "UQ9", "a participant discards its guards when the home shard has lost the decision",
        LOSSES + "a_lost_decision_does_not_separate_a_record_from_its_fingerprint",
        Edit(MACHINE + "two_phase_commit", "elif command.keeps_guards:", "elif False:"),
    ),
    (
        "UL2", "a shard accepts records before it has reported its loss",
        LOSSES + "a_survivor_that_missed_the_creation_of_the_index_admits_no_duplicate",
        Edit(GATE, "return may_be_record or ", "return "),
    ),
    (
        "UL2b", "a shard accepts guards before it has reported its loss",
        LOSSES + "a_recovery_that_loses_fingerprints_admits_no_duplicate",
        Edit(GATE, " or write.key.startswith(GUARD)", ""),
    ),
    (
        "UL2c", "a shard accepts any catalog before it has reported its loss",
        LOSSES + "a_build_that_began_before_the_loss_cannot_end_with_lost_fingerprints",
        Edit(GATE, "indexes = decode_catalog(prefix, write.value)", "indexes = ()"),
    ),
    (
        "UL3", "`create_index` finds an index ready that is about to be suspended",
        LOSSES + "a_rebuild_that_finds_a_revived_holder_keeps_the_index",
        Edit("shardkv.group.server.listing", "elif is_catalog and ", "elif False and "),
    ),
    (
        "UL5", "a rebuild drops a suspended index that has a duplicate",
        LOSSES + "a_rebuild_that_finds_a_revived_holder_keeps_the_index",
        Edit(RECORDS + "builds", "index.state is IndexState.RECHECKING or ", ""),
    ),
)  # fmt: skip


def trials() -> Iterator[Trial]:
    for seed in range(SEEDS):
        yield Trial(f"index workload, seed {seed}", partial(_quietly, run_indexes, seed))


def rows() -> Iterator[Row]:
    for id_, what, caught_by, edit in _SIMULATED:
        yield Row(id_, what, edit, caught_by, trials)
    for id_, what, test, edit in _TESTED:
        yield Row(id_, what, edit, ("test",), tests(test))
