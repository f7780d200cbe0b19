"""Scorecard rows for exact backups, prefix restores and point-in-time recovery."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

PREFIX = "shardkv/cluster/backup/test_prefix_restore.py::test_"
FILES = "shardkv/cluster/backup/test_history_files.py::test_"
FOLLOW = "simulation/test_continuous_backup.py::test_"
VERSIONS = "shardkv/cluster/backup/test_restored_versions.py::test_"
EXACT = "simulation/test_exact_backups.py::test_"

_ROWS = (
    (
        "L01", "an import with `if_absent` overwrites a value",
        PREFIX + "a_deleted_prefix_returns_and_existing_keys_stay[0-import_as_command]",
        Edit("shardkv.transfer.row_import", "ttl=ttl, if_version=0)", "ttl=ttl)"),
    ),
    (
        "L02", "an import with `if_absent` overwrites a key with a file",
        PREFIX + "a_key_that_appears_during_its_import_is_kept[file-import_as_command]",
        Edit("shardkv.transfer.row_import", '"xb" if self._if_absent else "wb"', '"wb"'),
    ),
    (
        "L03", "an import with `if_absent` overwrites a key with a collection",
        PREFIX + "a_key_that_appears_during_its_import_is_kept[collection-import_as_command]",
        Edit("shardkv.transfer.row_import", "KeyVersion(0) if if_absent else None", "None"),
    ),
    (
        "L04", "a point is accepted although a commit index changed",
        EXACT + "a_write_between_hold_and_release_voids_the_point",
        Edit("shardkv.cluster.backup.point_rounds", "commits[group] != position.index", "False"),
    ),
    (
        "L05", "a leader confirms a commit index in another term",
        EXACT + "a_leader_that_is_replaced_during_its_barrier_confirms_nothing",
        Edit("shardkv.cluster.backup.holds",
             "not replica.is_leader or replica.core.term != commit.term",
             "False"),
    ),
    (
        "L06", "a leader confirms a commit index without a read barrier",
        EXACT + "a_leader_without_a_quorum_confirms_nothing",
        Edit("shardkv.cluster.backup.holds", "await _pass_barriers(groups)\n        for", "for"),
    ),
    (
        "L07", "a hold lasts as long as the backup asks",
        EXACT + "a_hold_ends_by_itself_however_often_it_is_requested",
        Edit("shardkv.cluster.backup.holds",
             "call_later(seconds, self.end)", "call_later(9, self.end)"),
    ),
    (
        "L08", "holds have no budget",
        EXACT + "holds_take_a_bounded_share_of_the_time",
        Edit("shardkv.cluster.backup.holds", "self._budget < seconds / self._stretch", "False"),
    ),
    (
        "L09", "groups are held for one that has no quorum",
        EXACT + "no_group_is_held_while_another_has_no_quorum",
        Edit("shardkv.cluster.backup.point_rounds", "_positions(0)", "_positions(400)"),
    ),
    (
        "L10", "a frozen shard is backed up although its destination has taken over",
        EXACT + "a_shard_is_taken_from_its_only_current_copy",
        Edit("shardkv.cluster.backup.settling", "destination.taken_in >= source.number", "False"),
    ),
    (
        "L11", "a backup aborts a participant whose transaction has committed",
        EXACT + "a_prepared_transaction_follows_its_commit_record[True]",
        Edit("shardkv.cluster.backup.settling", "id_, id_ in committed)", "id_, False)"),
    ),
    (
        "L12", "a backup commits a participant whose transaction is undecided",
        EXACT + "a_prepared_transaction_follows_its_commit_record[False]",
        Edit("shardkv.cluster.backup.settling", "id_, id_ in committed)", "id_, True)"),
    ),
    (
        "L13", "a backup's snapshots need not have the indexes of its point",
        EXACT + "a_snapshot_must_have_the_index_of_the_point",
        Edit("shardkv.cluster.backup.point_rounds", "pinned.index != position.index", "False"),
    ),
    (
        "L14", "a segment need not continue its predecessor",
        FILES + "a_replaced_segment_breaks_the_chain",
        Edit("shardkv.cluster.backup.history.segments",
             "segment.header.previous != previous", "False"),
    ),
    (
        "L15", "a segment's body is not checked",
        FILES + "damage_to_any_file_names_it_and_the_last_good_point[body altered]",
        Edit("shardkv.cluster.backup.history.segments",
             "body is not None and hash", "False and hash"),
    ),
    (
        "L16", "a segment may be renamed",
        FILES + "a_renamed_segment_does_not_change_the_time_of_its_point",
        Edit("shardkv.cluster.backup.history.segments", "if header.path != path:", "if False:"),
    ),
    (
        "L17", "a point is extracted although the logs do not reach it",
        FILES + "a_point_that_lacks_entries_is_refused",
        Edit("shardkv.cluster.backup.history.replay",
             "self._check_positions(segment.header)", "pass"),
    ),
    (
        "L18", "an earlier point stands in for a missing one",
        FILES + "a_time_whose_point_may_be_missing_is_refused",
        Edit("shardkv.cluster.backup.history.catalog",
             "    _check_no_point_is_missing(best, time)\n", ""),
    ),
    (
        "L19", "nodes retain no log for a backup",
        FOLLOW + "a_restarted_backup_continues_without_a_new_snapshot",
        Edit("raft.host.log_retention", "index = position", "pass"),
    ),
    (
        "L20", "nodes retain a log of any size for a backup",
        FOLLOW + "nodes_stop_retaining_the_log_for_a_dead_backup[1-bytes]",
        Edit("raft.host.log_retention", "position) <= BYTES_MAX", "position) >= 0"),
    ),
    (
        "L21", "nodes retain a log for a backup forever",
        FOLLOW + "nodes_stop_retaining_the_log_for_a_dead_backup[1-time]",
        Edit("raft.host.log_retention", "now < expiry and ", ""),
    ),
    (
        "L22", "nodes retain a log for a backup on a nearly full disk",
        FOLLOW + "nodes_stop_retaining_the_log_for_a_dead_backup[1-disk]",
        Edit("raft.host.log_retention", " or not self.has_spare_space()", ""),
    ),
    (
        "L23", "a damaged successor lets a series be pruned",
        FILES + "a_damaged_successor_covers_nothing",
        Edit("shardkv.cluster.backup.history.pruning", "check_files(target, point.series)", "pass"),
    ),
    (
        "L24", "a recent series is pruned because a wrong clock labeled it as old",
        FILES + "a_series_goes_only_if_a_later_one_covers_the_window",
        Edit("shardkv.cluster.backup.history.pruning",
             "<= _controller_index(target, cover)", ">= 0"),
    ),
    (
        "L25", "a jump of the clock makes every series expire",
        FILES + "a_clock_that_is_far_ahead_deletes_nothing",
        Edit("shardkv.cluster.backup.history.pruning", "now - time - pause", "now - time"),
    ),
    (
        "L26", "the series of other clusters are pruned",
        FILES + "pruning_deletes_only_its_own_series[other cluster]",
        Edit("shardkv.cluster.backup.history.pruning", "owner == cluster", "True"),
    ),
    (
        "L27", "a series to which a file was added is pruned",
        FILES + "pruning_deletes_only_its_own_series[foreign file]",
        Edit("shardkv.cluster.backup.history.pruning",
             "_check_no_other_files(branches[0])", "pass"),
    ),
    (
        "L28", "a node holds writes for a point that another node cannot afford",
        EXACT + "no_node_holds_while_another_has_no_budget",
        Edit("shardkv.cluster.backup.point_rounds", "<= self._budget_ms", ">= 0"),
    ),
    (
        "L29", "a restarted backup deletes any file that ends in .partial",
        FOLLOW + "a_restarted_backup_continues_without_a_new_snapshot",
        Edit("shardkv.cluster.backup.history.follower",
             "segments.is_partial,", "lambda n: 'ial' in n,"),
    ),
    (
        "RV1", "an epoch beyond the clock ignores the time",
        VERSIONS + "versions_rise_in_epochs_that_start_beyond_the_clock",
        Edit("shardkv.group.statemachine.epochs",
             " + max(start - CLOCK_MICROSECONDS_MIN, 0)", ""),
    ),
    (
        "RV2", "a conditional write ignores that the versions were raised",
        VERSIONS + "versions_rise_in_any_order_of_events[0]",
        Edit("shardkv.group.statemachine.execution", "if version < held.floor:", "if False:"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(f"tests/{test}"))
