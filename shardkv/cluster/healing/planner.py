"""The self-healing planner: a pure function from a cluster view and a policy to the next step.

`healer.py` observes the cluster and executes the step. The rules only propose steps, and no step is
chosen unless it passes `preconditions.py`. The first of these rules that has such a step wins:

1. Cancel a change that cannot finish, replace lost replicas and add missing ones (`repair.py`).
2. Discard groups whose creation cannot finish (`unjoined_groups.py`).
3. Move leadership off a full disk (`leadership.py`).
4. Move replicas off draining nodes (`draining.py`) and off full disks (`full_disks.py`).
5. Spread each group over failure domains (`failure_domains.py`).
6. Give every node its share of the replicas, and every group its share of the load and the data
   (`growth.py`).
7. Choose the leaders (`leadership.py`).

Only active nodes receive replicas and leadership (`shardctrler/settings.py`). Two exceptions
keep data safe and writable: an implicitly drained node takes a missing replica that no active node
can take, and a cordoned voter takes over from a leader whose disk is full if no active voter can.
"""

from typing import NamedTuple

from shardkv.cluster.healing import (
    draining,
    failure_domains,
    full_disks,
    growth,
    leadership,
    repair,
    reports,
    unjoined_groups,
)
from shardkv.cluster.healing.cluster_view import ClusterView, HealPolicy
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.preconditions import objections
from shardkv.cluster.healing.step_types import HealingStep, describe
from shardkv.protocol.admin import PlanSummary


class Plan(NamedTuple):
    """The next step, if any, and one reason for each problem that the planner found."""

    step: HealingStep | None
    reasons: tuple[str, ...]
    summary: PlanSummary = PlanSummary()


def plan(view: ClusterView, policy: HealPolicy) -> Plan:
    """Return the next self-healing step and the reasons behind it."""
    context = PlanningContext(view, policy)
    for node in view.nodes:
        reports.report_silent(context, node)
        reports.report_draining(context, node)
    for group in view.groups:
        reports.report_under_replicated(context, group)
        reports.report_colocated(context, group)
    groups = list(context.led_groups())
    # Every rule runs, so that it can report what it is waiting for.
    candidates: list[HealingStep | None] = [
        *[repair.cancel_change(context, group) for group in groups],
        *[repair.replace_lost_replica(context, group) for group in groups],
        *[repair.add_voters(context, group) for group in groups],
        unjoined_groups.next_discard_step(context),
        *[leadership.move_off_full_disk(context, group) for group in groups],
        *[draining.next_drain_step(context, group) for group in groups],
        *[full_disks.next_relief_step(context, group) for group in groups],
        failure_domains.next_spreading_step(context),
        growth.next_growth_step(context),
        leadership.next_placement_step(context),
    ]
    step = next(
        (
            candidate
            for candidate in candidates
            if candidate is not None and not objections(context, candidate)
        ),
        None,
    )
    if not policy.heal:
        would = "there is nothing to do" if step is None else f"otherwise it would {describe(step)}"
        context.reasons.append(f"self-healing is disabled (heal: false); {would}")
        step = None
    summary = PlanSummary(
        tuple(context.announced),
        tuple(context.at_risk),
        tuple(context.blocked),
        problems=tuple(context.problems),
    )
    return Plan(step, tuple(context.reasons), summary)
