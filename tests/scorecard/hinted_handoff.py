"""Scorecard rows for hinted handoff."""

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, cluster, tests

QUEUE, WRITES = "shardkv.node.hinted_handoff.queue", "shardkv.node.hinted_handoff.writes"
SIBLINGS, VIEW = "shardkv.client.siblings", "shardkv.node.hinted_handoff.view"
OWN, MACHINE = "shardkv.client.own_writes", "shardkv.group.statemachine.store_machine"
SCENARIOS = "tests/simulation/test_hinted_handoff.py::test_"
CONFLICTS = "tests/simulation/test_hinted_conflicts.py::test_"
MERGING = SCENARIOS + "conflict_keeps_siblings_and_merge_removes_only_seen_ones"
PARTITIONED = cluster(
    "hinted-handoff", "loss", "delay", "crash", "kill", "slow-disk", seeds=60, seconds=15.0
)


def rows() -> list[Row]:
    return [
        Row("M01", "a hinted write is delivered without its condition",
            Edit(QUEUE, "head.value, head.base, head.stamp", "head.value, None, head.stamp"),
            ("W3", "W2"), PARTITIONED),
        Row("M02", "a hinted write is dropped on a conflict",
            Edit(WRITES, "without_head(hints) or KeyHints(",
                 "without_head(hints) if True else KeyHints("),
            ("W1",), PARTITIONED),
        Row("M03", "a hinted put of a new key ignores that the key was created and deleted",
            Edit(MACHINE, "held.last_delete(rows, key) <= base.horizon", "True"), ("W3", "W2"),
            PARTITIONED),
        Row("M04", "a write is reported as hinted before its sync",
            Edit(QUEUE, "        await self._persist(key, hints)\n",
                 "        self._persist(key, hints)\n"), ("test",),
            tests(SCENARIOS + "hinted_write_is_durable_before_it_is_acknowledged")),
        Row("M05", "the next process delivers a write under a new ID",
            Edit(QUEUE, "elif hints.dedup_id is not None:", "elif False:"), ("test",),
            tests(SCENARIOS + "redelivered_hinted_write_is_deduplicated")),
        Row("M06", "the first attempt of a write is unconditional",
            Edit("shardkv.client.engine.deliveries", "value, self.base, self.stamp))",
                 "value, self.persist_id and self.base, self.stamp))"), ("test",),
            tests(CONFLICTS + "a_stalled_first_attempt_does_not_replace_a_newer_write")),
        Row("M07", "a write that is queued behind a sent one is dropped",
            Edit(WRITES, "    if hints.later is None:\n        return None\n",
                 "    if True:\n        return None\n"), ("W1", "W6"), PARTITIONED),
        Row("M08", "an attempt continues after its caller has left",
            Edit(QUEUE, "self._deliveries.withdraw(attempt)  # it has no deadline", "pass  #"),
            ("test",), tests(SCENARIOS + "cancelled_write_is_not_delivered_later")),
        Row("M09", "a node that takes hinted writes flushes no sooner than any other",
            Edit(QUEUE, "self._replicas.flush_periodically,",
                "self._track,"), ("test",),
            tests(SCENARIOS + "isolated_node_keeps_keys_and_hints_across_restart")),
        Row("M10", "a merge deletes a sibling that has changed since it was read",
            Edit(SIBLINGS, "checks.append(Version(sibling.key, sibling.version))", "pass"),
            ("test",),
            tests(MERGING)),
        Row("M11", "a merge deletes keys that are not siblings of its key",
            Edit(SIBLINGS, " or original_of(sibling.key) != key", ""), ("test",), tests(MERGING)),
        Row("M12", "a node forgets its own write before its replica has applied it",
            Edit(VIEW, "else found.or_newer(self._recent.get(key))", "else found"),
            ("test",), tests(SCENARIOS + "node_reads_its_recent_write_while_its_replica_lags")),
        Row("M13", "a node remembers its own write of a key that was deleted since",
            Edit(VIEW, "else found.or_newer(self._recent.get(key))",
                 "else self._recent.get(key, found)"),
            ("test",), tests(SCENARIOS + "node_sees_delete_of_key_that_it_wrote")),
        Row("M14", "a hinted write conflicts with its own client's write on another node",
            Edit(MACHINE, "is_current and stamp.follows(last)", "False"), ("test",),
            tests(CONFLICTS + "a_clients_hinted_writes_on_two_nodes_arrive_in_either_order")),
        Row("M15", "a hinted write supersedes whatever was written after its client's write",
            Edit(MACHINE, "is_current and stamp.follows(last)", "stamp.follows(last)"), ("test",),
            tests(CONFLICTS + "client_does_not_supersede_later_write_of_another_client")),
        Row("M16", "a client supersedes its own write although a read lacked it",
            Edit(OWN, "if before is None or self.last(key) is not before:", "if True:"), ("test",),
            tests(CONFLICTS + "client_does_not_supersede_own_write_that_its_read_missed")),
    ]  # fmt: skip
