"""What the healer tells `ctl plan`, `status`, the metrics and the web UI about its plan."""

from typing import Final

from shardkv.cluster.healing import growth
from shardkv.cluster.healing.cluster_view import ClusterView, HealPolicy
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.planner import Plan
from shardkv.cluster.healing.shard_placement import mean_of, node_totals, peak_of
from shardkv.cluster.healing.step_types import describe, gids_of, is_repair, nodes_of
from shardkv.diagnosis.balance import NEXT_STEP
from shardkv.protocol.admin import BalanceReport, Peak, PlanSummary, Remark
from shardkv.util.text import group_name

STATES: Final = ("disabled", "idle", "active", "waiting", "blocked")
"""The values of `BalanceReport.state`."""


def plan_summary(view: ClusterView, plan: Plan) -> PlanSummary:
    """Add the replica changes in progress and the next step to the summary of a plan's reasons."""
    repairs: list[str] = []
    rebalancing: list[str] = []
    for group in view.groups:
        if nodes := [one.node for one in group.learners if one.replica in group.own_learners]:
            line = f"copying a replica of {group_name(group.gid)} to {' and '.join(nodes)}"
            (rebalancing if group.moves_live_voter else repairs).append(line)
    step = None
    if plan.step is not None:
        step = Remark(describe(plan.step), gids_of(plan.step), nodes_of(plan.step))
        (repairs if is_repair(plan.step) else rebalancing).append(step.text)
    # Only optional steps are announced. A step that restores replicas runs as soon as it is due.
    rebalancing += plan.summary.announced
    return plan.summary._replace(repairs=tuple(repairs), rebalancing=tuple(rebalancing), step=step)


def balance_report(view: ClusterView, policy: HealPolicy) -> BalanceReport:
    """Return the peaks, and what rebalancing is doing or why it does nothing."""
    context = PlanningContext(view, policy)
    groups = growth.serving_groups(view)
    peaks = []
    if groups and all(group.nodes for group in groups):
        kinds = {"shards": (1.0,) * len(view.owners)}
        kinds |= {kind: mean_of(samples) for kind, samples in view.measurements.by_kind().items()}
        for kind, weights in kinds.items():
            totals = dict.fromkeys(context.active, 0.0) | node_totals(view.owners, groups, weights)
            ratio, node = peak_of(totals)
            peaks.append(Peak(kind, node, round(1000 * ratio)))
    state, *notes = _state_and_notes(context)
    return BalanceReport(state, tuple(peaks), tuple(notes))


def _state_and_notes(context: PlanningContext) -> tuple[str, ...]:
    if not context.policy.heal:
        return "disabled", "rebalancing is disabled (heal: false)"
    if context.view.growth is None:
        return "disabled", "rebalancing is disabled; run `shardkv ctl growth auto` to enable it"
    if any(group.is_migrating for group in context.view.groups):
        return "active", "shards are migrating"
    if not context.is_stable():
        condition = "every replica is running and no membership is changing"
        return "waiting", f"rebalancing waits until {condition}"
    if any(context.held[node] and context.state(node).must_be_empty for node in context.nodes):
        return "waiting", "rebalancing waits until the drain has finished"
    if (step := growth.next_growth_step(context)) is not None:
        return "active", *context.reasons, NEXT_STEP + describe(step)
    if not context.reasons:
        return ("idle",)
    stopped = "waiting" if context.awaits_replicas else "blocked"
    return "active" if context.announced else stopped, *context.reasons
