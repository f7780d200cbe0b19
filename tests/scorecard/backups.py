"""Scorecard rows for exact backups, prefix restores and point-in-time recovery."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

PREFIX = "shardkv/backup/test_prefix_restore.py::test_"
EXACT = "simulation/test_exact_backups.py::test_"

_ROWS = (
    (
        "L01", "an import with `if_absent` overwrites a value",
        PREFIX + "a_deleted_prefix_returns_and_existing_keys_stay[0-import_as_command]",
        Edit("shardkv.client.row_import", "ttl=ttl, if_version=0)", "ttl=ttl)"),
    ),
    (
        "L02", "an import with `if_absent` overwrites a key with a file",
        PREFIX + "a_key_that_appears_during_its_import_is_kept[file-import_as_command]",
        Edit("shardkv.client.row_import", '"xb" if self._if_absent else "wb"', '"wb"'),
    ),
    (
        "L03", "an import with `if_absent` overwrites a key with a collection",
        PREFIX + "a_key_that_appears_during_its_import_is_kept[collection-import_as_command]",
        Edit("shardkv.client.row_import", "Version(0) if if_absent else None", "None"),
    ),
    (
        "L04", "a point is accepted although a commit index changed",
        EXACT + "a_write_between_hold_and_release_voids_the_point",
        Edit("shardkv.backup.points", "commits[gid] != position.index", "False"),
    ),
    (
        "L05", "a leader confirms a commit index in another term",
        EXACT + "a_leader_that_is_replaced_during_its_barrier_confirms_nothing",
        Edit("shardkv.backup.holds", "not replica.is_leader or replica.core.term != commit.term",
             "False"),
    ),
    (
        "L06", "a leader confirms a commit index without a read barrier",
        EXACT + "a_leader_without_a_quorum_confirms_nothing",
        Edit("shardkv.backup.holds", "await _pass_barriers(groups)\n        for", "for"),
    ),
    (
        "L07", "a hold lasts as long as the backup asks",
        EXACT + "a_hold_ends_by_itself_however_often_it_is_requested",
        Edit("shardkv.backup.holds", "call_later(seconds, self.end)", "call_later(2, self.end)"),
    ),
    (
        "L08", "holds have no budget",
        EXACT + "holds_take_a_bounded_share_of_the_time",
        Edit("shardkv.backup.holds", "if self._budget < seconds:", "if False:"),
    ),
    (
        "L09", "groups are held for one that has no quorum",
        EXACT + "no_group_is_held_while_another_has_no_quorum",
        Edit("shardkv.backup.points", "_positions(groups, 0)", "_positions(groups, 400)"),
    ),
    (
        "L10", "a frozen shard is backed up although its destination has taken over",
        EXACT + "a_shard_is_taken_from_its_only_current_copy",
        Edit("shardkv.backup.settling", "destination.taken_in >= source.number", "False"),
    ),
    (
        "L11", "a backup aborts a participant whose transaction has committed",
        EXACT + "a_prepared_transaction_follows_its_commit_record[True]",
        Edit("shardkv.backup.settling", "id_, id_ in committed)", "id_, False)"),
    ),
    (
        "L12", "a backup commits a participant whose transaction is undecided",
        EXACT + "a_prepared_transaction_follows_its_commit_record[False]",
        Edit("shardkv.backup.settling", "id_, id_ in committed)", "id_, True)"),
    ),
    (
        "L13", "a backup's snapshots need not have the indexes of its point",
        EXACT + "a_snapshot_must_have_the_index_of_the_point",
        Edit("shardkv.backup.create", "if source.last != point.entries[gid]:", "if False:"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(f"tests/{test}"))
