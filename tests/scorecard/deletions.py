"""Scorecard rows for the proofs of ownership in `docs/design/deletions.md`, and for the keepalives
that stop a leader from aborting a live client's transaction. `deletions.md` here is their index.
"""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

RUNNER = "shardkv.client.txn.transaction_runner"
BYSTANDERS = "shardkv/test_deletions.py::test_"
RETENTION = "shardkv/cluster/backup/test_retention.py::test_"
SLOW_LINKS = "simulation/test_slow_links.py::test_"
LARGE_VALUES = "raft/disk/test_large_values.py::test_"
BATCH_STORE = "raft/disk/test_batch_store.py::test_"
REWRITER = "raft/disk/test_batch_rewriter.py::test_"
RECLAIM = "raft/disk/test_batch_reclaim.py::test_"
DATA_STORE = "raft/disk/test_data_store.py::test_"

_ROWS = (
    (
        "N01", "the file collector takes any array of three fields for a record",
        "shardkv/node/test_file_delete_races.py::test_"
        "the_collector_ignores_a_value_that_is_not_a_record",
        Edit("shardkv.protocol.files", "form != _FORMAT or ", ""),
    ),
    (
        "N02", "the end of a lease deletes a key that another client overwrote",
        BYSTANDERS + "the_end_of_a_lease_spares_a_key_that_another_client_overwrote",
        Edit("shardkv.recipes.leases", "if_version=version, timeout=s", "timeout=s"),
    ),
    (
        "N03", "releasing a lock deletes a claim key that another client overwrote",
        BYSTANDERS + "releasing_a_lock_spares_a_claim_key_that_another_client_overwrote",
        Edit("shardkv.recipes.locks", "delete(key, if_version=token,", "delete(key,"),
    ),
    (
        "N04", "deleting a head deletes the segments of another collection that it refers to",
        "shardkv/redis/test_large_key_permissions.py::test_"
        "a_head_that_names_the_home_of_another_collection_cannot_damage_it",
        Edit("shardkv.redis.data.rows", "changed.items() if name not in foreign]",
             "changed.items()]"),
    ),
    (
        "N05", "the collector deletes a segment that was overwritten after it was verified",
        "shardkv/redis/test_segment_ownership.py::test_"
        "a_segment_that_is_overwritten_between_two_looks_is_kept",
        Edit("shardkv.redis.segment_gc", "delete(name, if_version=version)", "delete(name)"),
    ),
    (
        "N06", "all gateways use the same keys for their subscriber registrations",
        BYSTANDERS + "a_gateway_deletes_only_its_own_subscriber_registrations",
        Edit("shardkv.redis.subscriber_counts", "self._rng.getrandbits(64)", "0"),
    ),
    (
        "N07", "a session expires although it was used after it was found idle",
        "raft/test_sessions.py::test_only_a_session_that_stayed_idle_is_dropped",
        Edit("raft.host.sessions", "state.last != idle_since", "False"),
    ),
    (
        "N08", "an idempotency record is deleted before it expires",
        "shardkv/group/statemachine/test_idempotency.py::test_"
        "expiry_spares_a_record_that_is_a_millisecond_younger",
        Edit("shardkv.group.statemachine.idempotency", "(age - RETENTION_MS + 1)",
             "(age - RETENTION_MS + 2)"),
    ),
    (
        "N09", "an idle log is trimmed before the data is flushed",
        "raft/test_log_trimming.py::test_"
        "every_replica_trims_an_idle_log_and_loses_nothing_in_a_crash",
        Edit("raft.host.log_trimming", "await self._flush()", "pass"),
    ),
    (
        "N10", "the live rows of a replica are deleted as snapshot garbage",
        DATA_STORE + "gc_deletes_only_garbage_in_bounded_slices",
        Edit("raft.disk.data_store", "lo = number + 1", "lo = number"),
    ),
    (
        "N11", "the rows of a group are deleted although the node still has its replica",
        DATA_STORE + "orphan_sweep_deletes_rows_in_slices_and_progress_last",
        Edit("raft.disk.data_store", "if gid in hosted:", "if False:"),
    ),
    (
        "N12", "a large-value file is deleted before the delete of its row is durable",
        LARGE_VALUES + "overwritten_value_file_is_kept_until_flush",
        Edit("raft.disk.large_values.store", "self._dead.append(number)",
             "self._queue_removal([number])"),
    ),
    (
        "N13", "startup treats referenced large-value files as orphans",
        LARGE_VALUES + "unreadable_index_does_not_delete_value_files",
        Edit("raft.disk.large_values.store", "sorted(found - needed)", "sorted(found)"),
    ),
    (
        "N14", "the WAL stays truncated although a torn write did not explain its corruption",
        "raft/disk/test_torn_log.py::test_failed_tail_truncation_is_undone_without_rewriting_wal",
        Edit("raft.disk.leveldb_files", "_restore_tail(newest, end, content[end:])", "pass"),
    ),
    (
        "N15", "a replica is reported as removed before its removal is committed",
        "shardkv/node/test_admin_service.py::test_only_a_committed_membership_proves_a_removal",
        Edit("shardkv.node.replica_removal", " and is_committed and ", " and "),
    ),
    (
        "N16", "a new replica is deleted in place of its removed predecessor",
        "shardkv/node/test_replica_removal.py::test_"
        "a_replica_that_came_while_its_predecessor_was_asked_about_stays",
        Edit("shardkv.node.replica_removal", " and self._host.replicas.get(gid) is replica", ""),
    ),
    (
        "N17", "retention deletes the backups of other clusters",
        RETENTION + "nothing_else_is_deleted",
        Edit("shardkv.cluster.backup.retention", "(own.cluster, ", "(manifest.cluster, "),
    ),
    (
        "N18", "retention deletes manual and renamed backups",
        RETENTION + "nothing_else_is_deleted",
        Edit("shardkv.cluster.backup.retention",
             "cluster, path.stem)", "cluster, manifest.rotated_as)"),
    ),
    (
        "N19", "retention deletes a backup to which a file was added",
        RETENTION + "nothing_else_is_deleted",
        Edit("shardkv.cluster.backup.retention", "_check_no_other_files(path, manifest)", "pass"),
    ),
    (
        "N20", "a backup clears unrelated files from its temporary directory",
        RETENTION + "a_backup_never_clears_files_that_are_not_its_leftovers",
        Edit("shardkv.cluster.backup.files",
             "if name not in (LOCK, manifests.NAME) and", "if False and"),
    ),
    (
        "N21", "a backup clears a complete backup that has the name of its temporary directory",
        RETENTION + "a_backup_never_clears_files_that_are_not_its_leftovers",
        Edit("shardkv.cluster.backup.files", "if manifests.NAME in names and", "if False and"),
    ),
    (
        "N22", "a restore clears any directory that has the name of its temporary directory",
        BYSTANDERS + "a_restore_clears_its_temporary_directory_only_if_it_has_the_marker",
        Edit("shardkv.cluster.backup.restore",
             "not file_checks.exists(staging / RESTORE_LOCK)", "False"),
    ),
    (
        "N23", "an export replaces a file that appeared while it was running",
        "shardkv/cli/test_export.py::test_concurrently_created_file_is_not_overwritten",
        Edit("shardkv.util.output_files", "os.link(source, target)", "os.rename(source, target)"),
    ),
    (
        "N24", "all outputs in a directory share one temporary file",
        BYSTANDERS + "a_failed_output_spares_the_temporary_file_of_another_one",
        Edit("shardkv.util.output_files", "PARTIAL + secrets.token_hex(6)", "PARTIAL"),
    ),
    (
        "N25", "dropping old tokens keeps an expired token instead of the valid one",
        "shardkv/cluster/admin/test_lockouts.py::test_dropping_old_tokens_keeps_the_newest_valid_one",
        Edit("shardkv.cluster.admin.users",
             "user.tokens) if not one.is_expired(now))", "user.tokens))"),
    ),
    (
        "N26", "a failed user change deletes a token file that it did not create",
        BYSTANDERS + "a_failed_user_change_spares_a_token_file_that_it_did_not_create",
        Edit("shardkv.cli.users", "for one in created:", "for one in [file]:"),
    ),
    (
        "N27", "a node is created in a directory that contains other files",
        "shardkv/datadir/test_node_directory.py::test_create_rejects_non_empty_directory",
        Edit("shardkv.datadir.node_directory",
             "entry.name not in ignored", "False"),
    ),
    (
        "N28", "the temporary directory of a new node has a name that others may use",
        BYSTANDERS + "creating_a_node_spares_the_directories_beside_it",
        Edit("shardkv.datadir.node_directory", '= ".shardkv-making"', '= ".tmp"'),
    ),
    (
        "N29", "log rotation overwrites a file beyond the configured number",
        BYSTANDERS + "log_rotation_replaces_only_the_configured_number_of_files",
        Edit("shardkv.process.log_writer", "range(self._files, 0,", "range(self._files + 1, 0,"),
    ),
    (
        "N30", "the demo deletes the directory that was passed to `--keep`",
        BYSTANDERS + "the_demo_deletes_only_a_directory_that_it_created",
        Edit("shardkv.cli.demo", "keep_data = keep is not None or (", "keep_data = ("),
    ),
    (
        "N31", "a test cluster accepts a directory that is not empty",
        BYSTANDERS + "a_test_cluster_rejects_a_directory_that_is_in_use_and_leaves_it",
        Edit("shardkv.testing", "if any(self._directory.iterdir()):", "if False:"),
    ),
    (
        "N32", "a client sends no keepalives for a slow transaction",
        SLOW_LINKS + "participant_stays_prepared_during_slow_send_to_another",
        Edit(RUNNER, "engine.start(prepare, SEND_SECONDS)", "pass"),
    ),
    (
        "N33", "a stuck client sends keepalives forever",
        SLOW_LINKS + "client_stuck_on_one_group_releases_locks_in_the_other",
        Edit(RUNNER, "self._loop.time() >= self._alive_until or ", ""),
    ),
    (
        "N34", "the checks of a keepalive can pass",
        SLOW_LINKS + "a_keepalive_requires_a_key_to_be_both_absent_and_present",
        Edit(RUNNER, "VERSION, key, None)", "VERSION, key, 0)"),
    ),
    (
        "N35", "a replica of a discarded group is deleted although it has held a shard",
        "shardkv/node/test_replica_removal.py::test_"
        "only_an_unused_replica_of_a_discarded_group_is_deleted",
        Edit("shardkv.node.replica_removal", " and self._is_unused(gid)", ""),
    ),
    (
        "N36", "a discard creates no configuration, so a concurrent join succeeds too",
        "shardctrler/test_assignment.py::test_"
        "a_discard_and_a_join_of_the_same_group_exclude_each_other",
        Edit("shardctrler.assignment", "= move_shards_command(view, {}).view", "= view"),
    ),
    (
        "N37", "a group is discarded although one of its replicas has held a shard",
        "shardkv/cluster/healing/test_unjoined_groups.py::test_a_group_stays_if_a_replica_has_held_a_shard",
        Edit("shardkv.cluster.healing.unjoined_groups", "if group.may_hold_data:", "if False:"),
    ),
    (
        "N38", "a batch file is not synced before rows refer to it",
        BATCH_STORE + "file_and_its_directories_are_synced_before_the_batch_is_written",
        Edit("raft.disk.large_values.store", "sync_file(file.descriptor)", "pass"),
    ),
    (
        "N39", "the directory entry of a value file is not synced before rows refer to it",
        BATCH_STORE + "file_and_its_directories_are_synced_before_the_batch_is_written",
        Edit("raft.disk.large_values.store", "sync_directory(self._directory)", "pass"),
    ),
    (
        "N40", "a batch file is deleted before its rewrite is durable",
        BATCH_STORE + "retired_files_stay_until_that_is_durable",
        Edit("raft.disk.large_values.store", "self._make_obsolete(file.number, file.size)",
             "self._make_obsolete(file.number, file.size); self._deletable.append(file.number)"),
    ),
    (
        "N41", "a value file is deleted although a snapshot or an iterator can still read it",
        BATCH_STORE + "retired_file_stays_exactly_while_a_view_can_read_it",
        Edit("raft.disk.large_values.store", "views = self._views.copy()", "views = {}"),
    ),
    (
        "N42", "a batch file is taken for empty because all its samples are dead",
        REWRITER + "values_survive_although_all_samples_of_their_file_are_dead",
        Edit("raft.disk.large_values.rewriter", "live = large.find_references(",
             "live = {} if file.dead_bytes == file.size else large.find_references("),
    ),
    (
        "N43", "a rewrite also copies the values that were overwritten or deleted",
        REWRITER + "step_copies_exactly_the_live_values",
        Edit("raft.disk.large_values.rewriter",
             "large.read(reference)) for key, reference in live.items()",
             "large.file_path(file.number).read_bytes()[begin:end]) "
             "for key, begin, end, _ in catalog.locations()"),
    ),
    (
        "N44", "startup treats indexed batch files as orphans",
        BATCH_STORE + "restart_deletes_only_orphans_and_continues_after_the_highest_number",
        Edit("raft.disk.large_values.store", " | {catalog.file for catalog in catalogs}", ""),
    ),
    (
        "N45", "a rewrite in the log database is not synced",
        RECLAIM + "reopened_log_syncs_its_rewrites_and_neither_merges_nor_flushes",
        Edit("raft.disk.leveldb", "self.synced.write_batch(rows, retired)",
             "self.buffered.write_batch(rows, retired)"),
    ),
    (
        "N46", "the iterator for point reads still refers to a deleted batch file",
        RECLAIM + "reopened_log_syncs_its_rewrites_and_neither_merges_nor_flushes",
        Edit("raft.disk.leveldb_point_reads", "self.release_iterator()  # It has no", "pass  #"),
    ),
    (
        "N47", "a snapshot does not keep the value files that it refers to",
        RECLAIM + "snapshot_keeps_a_file_that_is_written_while_it_is_taken",
        Edit("raft.disk.leveldb_views", "self._large.open_view()", "0"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(f"tests/{test}"))
