"""The report on how even a cluster is, for `ctl plan`, `status`, the metrics and the web UI."""

from typing import Final

from shardkv.cluster.healing import growth
from shardkv.cluster.healing.cluster_view import ClusterView, HealPolicy
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.shard_placement import mean_of, node_totals, peak_of
from shardkv.cluster.healing.step_types import describe
from shardkv.diagnosis.balance import NEXT_STEP
from shardkv.protocol.admin import BalanceReport, Peak, ReasonKind

STATES: Final = ("disabled", "idle", "active", "waiting", "blocked")
"""The results of `rebalancing_state`."""

_MIGRATING: Final = "shards are migrating"
_UNSETTLED: Final = "rebalancing waits until every replica is running and no membership is changing"
_DRAINING: Final = "rebalancing waits until the drain has finished"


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
    is_enabled = policy.heal and view.growth is not None
    return BalanceReport(1, int(is_enabled), tuple(peaks), tuple(_notes(context)))


def rebalancing_state(report: BalanceReport) -> str:
    """Reduce the notes of a report from this process to one of `STATES`, for a metric label."""
    if not report.enabled:
        return "disabled"
    planned = ReasonKind.PLANNED_STEP.among(report.notes)
    if planned or any(n == _MIGRATING or n.startswith(NEXT_STEP) for n in report.notes):
        return "active"
    if any(n.endswith((_UNSETTLED, _DRAINING, growth.CATCHING_UP)) for n in report.notes):
        return "waiting"
    return "blocked" if report.notes else "idle"


def _notes(context: PlanningContext) -> list[str]:
    if not context.policy.heal:
        return ["rebalancing is disabled (heal: false)"]
    if context.view.growth is None:
        return ["rebalancing is disabled; run `shardkv ctl growth auto` to enable it"]
    if any(group.is_migrating for group in context.view.groups):
        return [_MIGRATING]
    if not context.is_stable():
        return [_UNSETTLED]
    if any(context.held[node] and context.state(node).must_be_empty for node in context.nodes):
        return [_DRAINING]
    step = growth.next_growth_step(context)
    return [*map(str, context.reasons), *([] if step is None else [NEXT_STEP + describe(step)])]
