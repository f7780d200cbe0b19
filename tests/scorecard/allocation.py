"""Scorecard rows for the safety of automatic steps, which the allocation simulator must catch."""

import pytest

from shardkv.cluster.admin.fault_tolerance import FaultTolerance
from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

STORED_PLANS = tests(
    "tests/allocation/test_allocation.py::test_a_stored_cluster_recovers_without_harm"
)
READINESS = tests(
    "tests/shardkv/http/test_readiness.py"
    "::test_a_new_replica_counts_only_if_its_group_relies_on_the_node"
)
"""The healer discards a half-created group too soon for a scenario to notice an unready node."""


def ignore_fault_tolerance(patch: pytest.MonkeyPatch) -> None:
    Edit(
        "shardkv.cluster.healing.group_count",
        "max([growth.replication_factor, *sizes])",
        "growth.replication_factor",
    )(patch)
    patch.setattr(FaultTolerance, "covers_nodes", lambda self, other: True)
    patch.setattr(FaultTolerance, "covers", lambda self, other: True)


def rows() -> list[Row]:
    return [
        Row("V21", "data moves to a disk on which it does not fit",
            Edit("shardkv.cluster.healing.preconditions", "*_check_space(context, effect),", ""),
            ("test",), STORED_PLANS),
        Row("V22", "a replica goes to a node whose peer links were not tested",
            Edit("shardkv.cluster.healing.preconditions",
                 "() if effect is None else effect.links", "()"),
            ("test",), STORED_PLANS),
        Row("V23", "a replica of a half-created group makes its node unready",
            Edit("shardkv.diagnosis.health", "            return False", "            return True"),
            ("test",), READINESS),
        Row("V24", "a half-created group is never discarded",
            Edit("shardkv.cluster.healing.planner",
                 "unjoined_groups.next_discard_step(context),", ""),
            ("test",), STORED_PLANS),
        Row("V25", "shards move to a group with less fault tolerance",
            ignore_fault_tolerance, ("test",), STORED_PLANS),
        Row("V26", "groups are created for the nodes that remain during an outage",
            Edit("shardkv.cluster.healing.group_count",
                 "absent, needed = absent_nodes(context, layout),",
                 "absent, needed = [],"),
            ("test",), STORED_PLANS),
        Row("V27", "an added node does not relieve full disks",
            Edit("shardkv.cluster.healing.full_disks",
                 "if not full or group.gid", "if True or group.gid"),
            ("test",), STORED_PLANS),
        Row("V28", "a cluster with one or two replicas never rebalances",
            Edit("shardkv.cluster.healing.steps", "few_copies=True,", "few_copies=False,"),
            ("test",), STORED_PLANS),
        Row("V40", "a repair reserves space for a log that it does not use",
            Edit("shardkv.cluster.healing.preconditions",
                 "is_urgent=not is_optional", "is_urgent=False"),
            ("test",), STORED_PLANS),
        Row("V41", "a migration trusts the estimated size",
            Edit("shardkv.group.migration.reserve", "if spare > 0 else 0", ""),
            ("test",), STORED_PLANS),
        Row("V42", "a new replica trusts the estimated size",
            Edit("raft.host.catch_up_guard", "return min(64 * MIB,", "return min(-total_bytes,"),
            ("test",), STORED_PLANS),
        Row("V43", "a copy that did not fit is repeated forever",
            Edit("shardkv.cluster.healing.preconditions",
                 "if node in effect.overflowed:", "if False:"),
            ("test",), STORED_PLANS),
        Row("V44", "a drain gives up a zone",
            Edit("shardkv.cluster.admin.fault_tolerance",
                 "return new.nodes >= old.nodes", "return False"),
            ("test",), STORED_PLANS),
    ]  # fmt: skip
