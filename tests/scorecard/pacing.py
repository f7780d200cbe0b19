"""Scorecard rows for the move budget, compaction debt, and imports on nearly full disks."""

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

MOVES = "tests/simulation/test_paced_moves.py::"
BUDGET = "tests/shardkv/group/server/test_move_budget.py::"
DEBT = "tests/simulation/test_write_pacing.py::"
LOW_SPACE = MOVES + "test_a_group_stops_pulling_while_any_member_is_low_on_space"
FROZEN = MOVES + "test_a_shard_that_is_frozen_before_its_scan_waits_for_neither_budget_nor_space"
DRIVER, SOURCE = "shardkv.group.migration.driver", "shardkv.group.server.transfer_source"
POLICY, THROTTLE = "shardkv.group.server.move_budget", "shardkv.group.server.transfer_throttle"

_ROWS = (
    (
        "Y01", "each transfer has a budget of its own",
        Edit(POLICY, "max(self._paid_at - now, 0.0) + ", ""),
        MOVES + "test_a_source_has_one_budget_for_all_destinations",
    ),
    (
        "Y02", "applying a chunk is not charged to the budget",
        Edit("shardkv.group.server.group_machine",
             "self._store.chunks_staged != chunks_before", "False"),
        MOVES + "test_a_destination_has_one_budget_for_the_groups_that_it_leads_and_follows",
    ),
    (
        "Y03", "an idle node pauses",
        Edit(POLICY, "self.load * cost * 100", "cost * 100"),
        MOVES + "test_an_idle_cluster_never_pauses",
    ),
    (
        "Y04", "a pause can outlast the timeout of a pull",
        Edit(POLICY, "own_pause, PAUSE_SECONDS_MAX)", "own_pause, inf)"),
        BUDGET + "test_a_pause_ends_before_the_pull_times_out",
    ),
    (
        "Y05", "a frozen shard waits for the budget",
        Edit(SOURCE, " and not is_frozen and ", " and "),
        FROZEN,
    ),
    (
        "Y06", "the cutover waits for the budget",
        Edit(SOURCE, "cursor_counter(cursor) is None and not is_frozen and changes <=",
            "changes <="),
        MOVES + "test_the_cutover_does_not_wait_for_an_exhausted_budget",
    ),
    (
        "Y07", "a transfer pauses until its change log overflows",
        Edit(SOURCE, " and changes <= PACED_CHANGES_MAX", ""),
        MOVES + "test_pacing_does_not_make_a_transfer_restart",
    ),
    (
        "Y08", "a group waits for the pulls of other groups",
        Edit(THROTTLE, "if gid not in self._pulls:", "if not self._pulls:"),
        MOVES + "test_a_dead_source_holds_up_no_other_group",
    ),
    (
        "Y09", "the snapshot that replaces a dead voter is paced",
        Edit("raft.host.pacing", "is_active(voter.id) for", "True for"),
        MOVES + "test_a_replica_move_becomes_a_repair_when_a_voter_dies",
    ),
    (
        "Y10", "a snapshot pauses until its retained log overflows",
        Edit("raft.host.snapshot_transfers", "stream.may_pause = False", "pass"),
        MOVES + "test_pacing_does_not_make_a_snapshot_start_over",
    ),
    (
        "Y11", "a leader keeps pulling while a follower is low on space",
        Edit("raft.host.host", "if self._is_full(member) and core.is_active(member.id, now)",
            "if self._is_full(member) and member.node == self.node"),
        LOW_SPACE + "[rows-follower]",
    ),
    (
        "Y12", "a newer configuration lets a full group pull without limit",
        Edit(DRIVER, "all(addresses) and await have_reserve(self._transport, addresses)", "True"),
        MOVES + "test_a_newer_configuration_lets_a_full_group_pull_only_into_a_confirmed_reserve",
    ),
    (
        "Y13", "a frozen shard waits for disk space",
        Edit(DRIVER, " and not (batch and _is_unserved(batch[-1]))", ""),
        FROZEN,
    ),
    (
        "Y14", "writes are not paced by compaction debt",
        Edit("shardkv.group.server.service", "if self.pacer.is_active:", "if False:"),
        DEBT + "test_a_load_neither_stops_the_disks_nor_delays_a_light_client",
    ),
    (
        "Y15", "a sick follower slows bulk work forever",
        Edit("shardkv.group.server.admission.write_pacing", "report.severe_ms / PATIENCE_MS", "0"),
        DEBT + "test_one_sick_follower_slows_bulk_work_only_for_a_while",
    ),
    (
        "Y16", "a leader hands over to a replica that is in debt too",
        Edit("shardkv.cluster.healing.slow_disks", "peer.disk.had_debt and own.had_debt", "False"),
        DEBT + "test_a_stopped_leader_does_not_hand_over_to_replicas_that_are_in_debt_too",
    ),
)  # fmt: skip


def rows() -> list[Row]:
    return [Row(id_, what, edit, ("test",), tests(test)) for id_, what, edit, test in _ROWS]
