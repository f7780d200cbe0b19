"""The report that tells the healer's repairs from its rebalancing, for `status` and the web UI."""

from shardkv.cluster.healing.balance_report import rebalancing_state
from shardkv.cluster.healing.cluster_view import ClusterView
from shardkv.cluster.healing.planner import Plan
from shardkv.cluster.healing.step_types import describe, is_repair
from shardkv.protocol.admin import BalanceReport, ReasonKind
from shardkv.protocol.monitoring import Activity
from shardkv.util.text import group_name


def activity_report(view: ClusterView, plan: Plan, balance: BalanceReport) -> Activity:
    """Return the healer's replica changes in progress, its next step and its announced steps."""
    if not balance.leads:
        return Activity(0, "", (), ())
    repairs: list[str] = []
    rebalancing: list[str] = []
    for group in view.groups:
        if nodes := [one.node for one in group.learners if one.replica in group.own_learners]:
            line = f"copying a replica of {group_name(group.gid)} to {' and '.join(nodes)}"
            (rebalancing if group.moves_live_voter else repairs).append(line)
    if plan.step is not None:
        (repairs if is_repair(plan.step) else rebalancing).append(describe(plan.step))
    # Only optional steps are announced. A step that restores replicas runs as soon as it is due.
    rebalancing += ReasonKind.PLANNED_STEP.among(plan.findings)
    return Activity(1, rebalancing_state(balance), tuple(repairs), tuple(rebalancing))
