"""Mutations of the safeguards of automatic steps, which the allocation simulator must catch."""

from collections.abc import Callable
from typing import Final, NamedTuple

import pytest

from shardkv.cluster.admin.fault_tolerance import FaultTolerance
from tests.scorecard.edits import Edit


class Mutation(NamedTuple):
    id: str
    what: str  # also names its scenario in `plans/`
    breaks: Callable[[pytest.MonkeyPatch], None]


def ignore_fault_tolerance(patch: pytest.MonkeyPatch) -> None:
    Edit(
        "shardkv.cluster.healing.group_count",
        "max([growth.replication_factor, *sizes])",
        "growth.replication_factor",
    )(patch)
    patch.setattr(FaultTolerance, "covers_nodes", lambda self, other: True)
    patch.setattr(FaultTolerance, "covers", lambda self, other: True)


MUTATIONS: Final = (
    Mutation(
        "V21",
        "data moves to a disk on which it does not fit",
        Edit("shardkv.cluster.healing.preconditions", "*_check_space(context, effect),", ""),
    ),
    Mutation(
        "V22",
        "a replica goes to a node whose peer links were not tested",
        Edit(
            "shardkv.cluster.healing.preconditions", "() if effect is None else effect.links", "()"
        ),
    ),
    Mutation(
        "V24",
        "a half-created group is never discarded",
        Edit("shardkv.cluster.healing.planner", "unjoined_groups.next_discard_step(context),", ""),
    ),
    Mutation("V25", "shards move to a group with less fault tolerance", ignore_fault_tolerance),
    Mutation(
        "V26",
        "groups are created for the nodes that remain during an outage",
        Edit(
            "shardkv.cluster.healing.group_count",
            "absent, needed = absent_nodes(context, layout),",
            "absent, needed = [],",
        ),
    ),
    Mutation(
        "V27",
        "an added node does not relieve full disks",
        Edit(
            "shardkv.cluster.healing.full_disks", "if not full or group.gid", "if True or group.gid"
        ),
    ),
    Mutation(
        "V28",
        "a cluster with one or two replicas never rebalances",
        Edit("shardkv.cluster.healing.steps", "few_copies=True,", "few_copies=False,"),
    ),
    Mutation(
        "V40",
        "a repair reserves space for a log that it does not use",
        Edit(
            "shardkv.cluster.healing.preconditions", "is_urgent=not is_optional", "is_urgent=False"
        ),
    ),
    Mutation(
        "V41",
        "a migration trusts the estimated size",
        Edit("shardkv.group.migration.reserve", "if spare > 0 else 0", ""),
    ),
    Mutation(
        "V42",
        "a new replica trusts the estimated size",
        Edit("raft.host.catch_up_guard", "return min(64 * MIB,", "return min(-total_bytes,"),
    ),
    Mutation(
        "V43",
        "a copy that did not fit is repeated forever",
        Edit("shardkv.cluster.healing.preconditions", "if node in effect.overflowed:", "if False:"),
    ),
    Mutation(
        "V44",
        "a drain gives up a zone",
        Edit(
            "shardkv.cluster.admin.fault_tolerance", "return new.nodes >= old.nodes", "return False"
        ),
    ),
)
