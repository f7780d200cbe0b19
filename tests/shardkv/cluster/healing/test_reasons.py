"""The planner's reasons, and their sentences between older and newer nodes."""

import msgpack
import pytest

from shardkv.cluster.healing.cluster_view import ClusterView, HealPolicy
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.planner import Plan
from shardkv.cluster.healing.step_types import MoveShards, describe
from shardkv.protocol.admin import HealthReport, Reason, ReasonKind, decode_reply, encode

PLANNED = Reason(ReasonKind.PLANNED_STEP, {"seconds": "8", "step": "create group 2 on n4"})
AT_RISK = Reason(ReasonKind.AT_RISK, {"group": "group 1", "domain": "a", "cause": "n1 and n2 are"})


def test_a_delayed_step_is_announced_with_a_kind_and_fields() -> None:
    context = PlanningContext(ClusterView(nodes=(), groups=()), HealPolicy())
    step = MoveShards(((0, 2),), 2, "uneven")

    assert context.after_delay(step, 7.6) is None
    assert context.reasons == [(ReasonKind.PLANNED_STEP, {"seconds": "8", "step": describe(step)})]


def test_the_kind_of_a_reason_does_not_depend_on_its_text() -> None:
    step = Reason(ReasonKind.PLANNED_STEP, {"seconds": "1", "step": f"act, because {AT_RISK}"})

    assert ReasonKind.AT_RISK.among([step, AT_RISK]) == (str(AT_RISK),)


def test_an_older_node_understands_a_new_report() -> None:
    why = Plan(None, (PLANNED, "n3 is dead", AT_RISK)).reasons

    # This is how released versions read it. Those up to 0.4.0 require exactly these fields.
    version, (_, _, _, _, _, _, lines, _) = msgpack.unpackb(
        encode(HealthReport(1, 1, 0, 0, (), "", why, ()))
    )

    assert version == 1
    assert [line for line in lines if " s it will " in line] == [
        "in 8 s it will create group 2 on n4"
    ]
    assert [line for line in lines if " stops if " in line] == [
        "group 1 stops if a is lost: n1 and n2 are"
    ]


@pytest.mark.parametrize("cause", ["n1 and n2 are there", "n1 and n2 share that failure domain"])
def test_a_new_node_understands_an_older_report(cause: str) -> None:
    planned, at_risk = "in 8 s it will create group 2 on n4", f"group 1 stops if a is lost: {cause}"
    sent = msgpack.packb([1, [1, 1, 0, 0, [], "", [planned, "n3 is dead", at_risk], []]])

    report = decode_reply(HealthReport, sent)

    assert (report.planned_steps, report.at_risk) == ((planned,), (at_risk,))
    assert ReasonKind.PLANNED_STEP.fields_of(planned) == PLANNED.fields
    assert ReasonKind.AT_RISK.fields_of(at_risk) == {**AT_RISK.fields, "cause": cause}
