"""Tests for the rules of the health diagnosis."""

import io
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from rich.console import Console

from shardctrler.setting_types import ClusterSettings
from shardctrler.types import Directory, GroupInfo, NodeAddresses, ShardConfig, View
from shardkv.cli.status import StatusView
from shardkv.diagnosis.health import (
    ERROR,
    PENDING,
    WARNING,
    Confirmation,
    Kind,
    Observation,
    diagnose,
    texts,
)
from shardkv.diagnosis.readiness import reasons_not_ready
from shardkv.diagnosis.shard_availability import describe_missing
from shardkv.diagnosis.survey import Survey
from shardkv.diagnosis.write_quorum import write_quorum_mismatches
from shardkv.protocol.admin import SUPERSEDED, HealthReport, PlanSummary, ShardStatus
from shardkv.protocol.backup import NodeSettings
from shardkv.protocol.monitoring import DiskSpeed, NodeReport
from shardkv.protocol.self_check import DATA_FILES, FailedConnection, Problem, Rehearsal, SelfCheck
from tests.support.node_reports import UUID, members, node, replica

STALLED = NodeReport(waiting_ms=((1, 11_000),))


def cluster(nodes: int = 4, voters: int = 3, factor: int = 3, **changes: dict) -> Survey:
    """Return a cluster in which n1 leads groups 0 and 1. `changes` apply to group 1, by node."""
    listed = members(" ".join(f"{id}:n{id}" for id in range(1, voters + 1)))
    seen = {}
    for id in range(1, nodes + 1):
        own = replica(id, leads=id == 1, leader="n1", voters=listed)
        data = own._replace(shards=(ShardStatus(0, "serving", 0, ""),), **changes.get(f"n{id}", {}))
        held = (own._replace(gid=0), data) if id <= voters else ()
        seen[f"n{id}"] = node(f"n{id}", *held)._replace(config_number=1)
    directory = Directory(1, {}, {name: NodeAddresses(name, name) for name in seen})
    directory = replace(directory, settings=ClusterSettings(default_factor=factor))
    return Survey(seen, {}, View(ShardConfig(1, (1,), {1: GroupInfo(UUID, ())}), directory), ())


def found(survey: Survey, **evidence: object) -> list[tuple]:
    findings = diagnose(Observation(survey, **evidence))
    return [(one.kind, one.severity, one.node, one.group) for one in findings]


@pytest.mark.parametrize(
    ("change", "kind", "severity"),
    [
        ({"leader": ""}, Kind.REPLICA_CUT_OFF, ERROR),
        ({"age_ms": 10_001}, Kind.REPLICA_BEHIND, ERROR),
        ({"commit": 9_000}, Kind.REPLICA_BEHIND, PENDING),
        ({"stopped": "broken"}, Kind.REPLICA_STOPPED, ERROR),
        ({"replica": 7}, Kind.REPLICA_MISSING, ERROR),
    ],
)
def test_a_voter_that_does_not_work_is_named(change, kind, severity) -> None:
    assert found(cluster(n3=change)) == [(kind, severity, "n3", 1)]


@pytest.mark.parametrize(
    ("progress", "kind"),
    [
        (NodeReport(is_shedding=1), Kind.SHEDDING_LOAD),
        (NodeReport(disk=DiskSpeed(slow_ms=700)), Kind.DISK_SLOW),
    ],
)
def test_load_shedding_and_a_slow_disk_are_only_warnings(progress, kind) -> None:
    assert found(cluster(), progress={"n1": progress}) == [(kind, WARNING, "n1", None)]
    assert reasons_not_ready(cluster().seen["n1"], progress=progress) == []


def test_status_names_a_node_that_sheds_load_and_has_a_slow_disk() -> None:
    progress = {"n1": NodeReport(disk=DiskSpeed(slow_ms=700), is_shedding=1)}
    view = StatusView(Observation(cluster(), progress), at=datetime(2026, 1, 1, tzinfo=UTC))
    out = io.StringIO()

    Console(file=out, width=200).print(view.render())

    assert out.getvalue().count("ALIVE, shedding load, disk slow") == 1
    assert "n1 is shedding load" in out.getvalue() and "700 ms" in out.getvalue()


def test_a_superseded_replica_is_no_problem_for_the_cluster() -> None:
    survey = cluster()
    former = node("n4", replica(2, gid=7, stopped=SUPERSEDED))._replace(config_number=1)

    assert found(survey._replace(seen={**survey.seen, "n4": former})) == []


def test_a_cluster_that_is_still_forming_is_pending() -> None:
    first = node("n1", replica(1, gid=0, leads=True, voters=members("1:n1")))

    assert found(Survey({"n1": first}, {}, None, ())) == [
        (Kind.NO_CONFIGURATION, PENDING, "n1", None)
    ]
    supervised = {"n1": NodeReport(siblings=("n1", "n1-2"))}
    assert found(cluster(), progress=supervised) == [(Kind.NODE_STARTING, PENDING, "n1-2", None)]
    assert (Kind.NODE_STARTING, PENDING, "n3", 1) in found(cluster(nodes=2))
    assert found(cluster(n1={"promote": (4,)})) == [(Kind.MEMBERSHIP_CHANGE, PENDING, "", 1)]


@pytest.mark.parametrize(("name", "severity"), [("n3", ERROR), ("n4", WARNING)])
def test_a_full_disk_is_an_error_only_under_a_replica(name, severity) -> None:
    progress = {name: NodeReport(has_disk_space=0)}

    assert found(cluster(), progress=progress) == [(Kind.DISK_FULL, severity, name, None)]
    assert reasons_not_ready(cluster().seen[name], progress=progress[name]) == []


@pytest.mark.parametrize(
    ("nodes", "voters", "factor", "severity"),
    [
        (3, 2, 3, ERROR),
        (2, 2, 3, WARNING),
        (2, 1, 3, WARNING),
        (2, 1, 2, ERROR),
        (4, 3, 5, WARNING),
        (3, 1, 5, ERROR),
    ],
)
def test_too_few_voters_are_an_error_if_there_are_nodes_for_more(nodes, voters, factor, severity):
    assert found(cluster(nodes, voters, factor)) == [
        (Kind.UNDER_REPLICATED, severity, "", gid) for gid in (0, 1)
    ]


def test_a_blocked_repair_is_an_error_with_the_healers_reason() -> None:
    why = ("group 1 cannot replace its replica on n3: no space", "group 1: n4 is catching up")
    report = HealthReport(1, 1, 0, 0, (), "", why, (), PlanSummary(blocked=((1, why[0]),)))

    assert texts(diagnose(Observation(cluster(), report=report)), ERROR) == [why[0]]


def test_without_a_summary_every_reason_of_the_healer_is_a_warning() -> None:
    why = ("group 1 cannot receive its shards", "group 1 stops if a is lost")
    report = HealthReport(1, 1, 0, 0, (), "", why, ())

    assert texts(diagnose(Observation(cluster(), report=report)), WARNING) == list(why)


def test_without_self_healing_a_missing_replica_comes_with_advice() -> None:
    report = HealthReport(1, 0, 0, 0, (), "", (), ())

    assert found(cluster(voters=2, factor=2), report=report) == []
    assert "ctl add-replica" in diagnose(Observation(cluster(voters=2), report=report))[-1].text


def test_a_stalled_log_fails_status_and_readiness_and_serves_no_shard() -> None:
    observed = Observation(cluster(), {"n1": STALLED})
    view = StatusView(observed, at=datetime(2026, 1, 1, tzinfo=UTC))

    assert found(cluster(), progress=observed.progress) == [(Kind.LOG_STALLED, ERROR, "n1", 1)]
    assert reasons_not_ready(cluster().seen["n1"], progress=STALLED) == texts(view.findings, ERROR)
    assert view.as_json()["served"] == {"shards": 0, "of": 1}


@pytest.mark.parametrize(
    ("change", "probed", "is_confirmed"),
    [
        pytest.param({}, {"n3": (0, 1)}, True, id="passed"),
        pytest.param({}, {"n3": (0,)}, False, id="failed its probe"),
        pytest.param({"applied": 8}, {"n3": (0, 1)}, False, id="lacks one entry"),
        pytest.param({"age_ms": 0}, {}, False, id="did not respond"),
    ],
)
def test_confirmation_needs_evidence_since_the_first_observation(change, probed, is_confirmed):
    later = cluster(n1={"last": 5000, "commit": 5000, "applied": 5000}, n3=change)

    probed = {"n1": (0, 1), "n2": (0, 1), **probed}
    assert found(later, confirmation=Confirmation(cluster().seen, probed)) == (
        []
        if is_confirmed
        else [(Kind.UNCONFIRMED, PENDING, "n3", gid) for gid in (0, 1)[bool(probed.get("n3")) :]]
    )


def test_a_group_that_has_left_still_serves_its_shards() -> None:
    config = ShardConfig(2, (2,), {2: GroupInfo(UUID, ())})
    target = {"n4": node("n4", replica(1, gid=2, leads=True))}

    assert describe_missing(config, {**cluster().seen, **target}) == {}
    assert list(describe_missing(config, target)) == [2]


@pytest.mark.parametrize(("quorum", "count"), [("3", 0), ("4", 1)])
def test_a_write_quorum_above_the_number_of_voters_gets_a_warning(quorum, count) -> None:
    settings = {"": NodeSettings((("write_quorum", (quorum,)),))}

    assert len(write_quorum_mismatches(cluster(), settings)) == count


@pytest.mark.parametrize(
    ("to", "progress", "severities"),
    [
        ("n1", {}, [ERROR]),
        ("n1", {"n1": NodeReport(is_shedding=1)}, [PENDING]),
        ("n4", {}, [WARNING]),
        ("n5", {}, []),
    ],
    ids=["the leader", "an overloaded node", "a node without replicas", "a node that is gone"],
)
def test_the_severity_of_a_failed_connection_depends_on_its_target(to, progress, severities):
    rehearsal = Rehearsal(failed_connections=(FailedConnection(to, "client", "refused"),))

    findings = found(cluster(), progress=progress, self_checks={"n2": SelfCheck(rehearsal)})

    assert [one[1] for one in findings if one[0] is Kind.CANNOT_RESTART] == severities


def test_an_unfinished_rehearsal_is_a_reason_to_wait():
    findings = found(cluster(), self_checks={"n2": SelfCheck(is_current=0)})

    assert findings == [(Kind.UNCONFIRMED, PENDING, "n2", None)]


def test_status_shows_credentials_and_merges_the_warnings_of_nodes():
    checks = {
        "n1": SelfCheck(warnings=("beware",), certificate_expiry=86_400, accepts_two_secrets=1),
        "n2": SelfCheck(warnings=("beware",)),
    }
    view = StatusView(Observation(cluster(), self_checks=checks), at=datetime.now(UTC))
    output = io.StringIO()
    Console(file=output, width=160).print(view.render())

    assert view.warnings == ["n1, n2: beware"]
    assert "n1 1970-01-02 00:00:00Z yes n2 no" in " ".join(output.getvalue().split())
    nodes = view.as_json()["nodes"]
    assert [one["accepts_two_secrets"] for one in nodes] == [True, False, None, None]
    assert nodes[0]["certificate_expires"] == "1970-01-02T00:00:00Z"


def test_a_node_with_damaged_files_is_not_labelled_as_full():
    progress = NodeReport(has_disk_space=0)
    check = SelfCheck(Rehearsal(problems=(Problem(DATA_FILES, "000007.ldb was deleted"),)))
    observed = Observation(cluster(), {"n2": progress}, self_checks={"n2": check})
    output = io.StringIO()

    Console(file=output, width=160).print(StatusView(observed, at=datetime.now(UTC)).render())

    assert "rejects writes" in output.getvalue()
    assert "disk full" not in output.getvalue()
    assert any("damaged data files" in text for text in texts(diagnose(observed), ERROR))
