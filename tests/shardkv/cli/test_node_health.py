"""Tests for node liveness, availability and totals, and their display in `shardkv top`."""

import io
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from rich.console import Console

from labrpc.errors import Unreachable
from shardkv.cli.node_health import (
    NodeLiveness,
    availability_percent,
    format_health,
    format_last_seen,
    format_requests,
    last_seen,
    liveness_json,
    node_liveness,
    totals,
    totals_json,
)
from shardkv.cli.status import StatusView
from shardkv.cli.top import render
from shardkv.diagnosis.health import ERROR, Observation, texts
from shardkv.diagnosis.survey import Survey
from shardkv.protocol.admin import (
    HealthReport,
    MemberStatus,
    NodeHealth,
    NodeLoad,
    NodeLocation,
    NodeStatus,
    NodeStorage,
    ReplicaStatus,
    ShardStatus,
)
from shardkv.protocol.monitoring import NodeReport

NOW = datetime(2026, 1, 15, 10, 30, 45, tzinfo=UTC)
NOTHING = Survey({}, {}, None, ())


def report(**silent: int) -> HealthReport:
    """Return a report of nodes that have been unresponsive for the given milliseconds."""
    nodes = tuple(
        NodeHealth(node, "dead" if ms > 30_000 else "suspect", ms, 1, 1, 0, 0)
        for node, ms in silent.items()
    )
    return HealthReport(1, 1, 0, 99_000, nodes, "", (), ())


def test_responding_node_is_alive_despite_the_health_report() -> None:
    found = node_liveness(["n1"], ["n2", "n3", "n4"], report(n1=99_000, n2=32_000, n3=9_999))

    assert found == (
        NodeLiveness("n1", "ALIVE", 0.0),
        NodeLiveness("n2", "DEAD", 32.0),
        NodeLiveness("n3", "SUSPECT", 9.999),
        NodeLiveness("n4", "SUSPECT", None),
    )
    assert format_health(found) == "4 nodes: 1 alive, 2 suspect, 1 dead (25.0 % available)"
    assert [format_last_seen(one, NOW) for one in found] == [
        "now",
        "10:30:13Z (32 s ago)",
        "10:30:35Z (10 s ago)",
        "unknown",
    ]
    assert last_seen(found[0], NOW) == "2026-01-15T10:30:45Z"
    document = liveness_json(found, NOW)
    assert (document["total"], document["dead"], document["availability_percent"]) == (4, 1, 25.0)
    assert document["nodes"]["n4"] == {
        "standing": "SUSPECT",
        "last_seen": None,
        "silent_seconds": None,
    }


def test_last_seen_is_a_lower_bound_if_the_leader_never_heard_the_node() -> None:
    (found,) = node_liveness([], ["n1"], report(n1=98_500))

    assert format_last_seen(found, NOW) == "more than 98 s ago"
    assert last_seen(found, NOW) is None


def test_no_node_is_marked_dead_without_a_controller_leader() -> None:
    assert node_liveness([], ["n1"], None) == (NodeLiveness("n1", "SUSPECT", None),)
    assert availability_percent(()) == 0.0


def test_totals_sum_all_reporting_nodes() -> None:
    one = NodeLoad(1, 1000, 100, 3, (), (), 0, 0, 0, 2_000_000, 1_300_000)
    two = NodeLoad(2, 400, 0, 0, (), (), 0, 0, 0, 450_000, 0)

    found = totals([one, two])

    assert format_requests(found, 3) == (
        "1,500 requests (1,400 reads, 100 writes), 3 rejected, average latency 2.5 ms; "
        "2 of 3 nodes reporting"
    )
    assert totals_json(found)["average_ms"] == 2.5
    assert format_requests(totals([]), 0) == "0 requests (0 reads, 0 writes), 0 rejected"


# The live view


def node(name: str, **more: Any) -> dict[str, Any]:
    silent = more.get("state") == "silent"
    latency = {"p50": None, "p99": None} if silent else {"p50": 0.5, "p99": 2.0}
    figure = None if silent else 12_345.0
    return {
        "node": name,
        "state": "running",
        "last_seen_seconds": 0.0,
        "health": "alive",
        "roomy": True,
        "quick": True,
        "leads": [0, 1],
        "waiting": None if silent else 3,
        "reads_per_second": figure,
        "writes_per_second": figure,
        "read_ms": latency,
        "write_ms": latency,
        "fsync_ms": latency,
    } | more


def group(gid: int, **more: Any) -> dict[str, Any]:
    return {
        "gid": gid,
        "leader": "n1",
        "term": 7,
        "commit": 123_456,
        "voters": ["n1", "n2", "n3"],
        "learners": ["n4"],
        "phases": {"serving": 31, "moving": 1},
        "replicas": [
            {"node": "n1", "lag": 0},
            {"node": "n2", "lag": 17},
            {"node": "n4", "lag": 40},
        ],
    } | more


def move(shard: int) -> dict[str, Any]:
    arriving = {
        "gid": 3, "phase": "arriving", "other": 1, "progress": "rows",
        "bytes_left": 12 * 2**20, "bytes_per_second": 4 * 2**20,
    }  # fmt: skip
    leaving = {"gid": 1, "phase": "moving", "other": 3, "progress": "", "bytes_left": 0}
    return {"shard": shard, "holders": [leaving, arriving]}


def document(
    nodes: list[dict[str, Any]], groups: list[dict[str, Any]], shards: list[dict[str, Any]]
) -> dict[str, Any]:
    latency = {"p50": 0.5, "p99": 2.0}
    return {
        "cluster": "80292ca29bd5" * 2,
        "config": {"number": 5},
        "outage": None,
        "at": "2026-01-15T10:30:45+00:00",
        "nodes": nodes,
        "groups": groups,
        "shards": shards,
        "rates": {
            "reads_per_second": 24_690.0,
            "writes_per_second": 24_690.0,
            "rejected_per_second": 0.0,
            "read_ms": latency,
            "write_ms": latency,
            "fsync_ms": latency,
        },
    }


def drawn(found: dict[str, Any], width: int, height: int | None) -> list[str]:
    out = io.StringIO()
    console = Console(file=out, width=width, height=height or 100, color_system=None)
    console.print(render(found, height=height, width=width))
    return out.getvalue().splitlines()


def test_small_cluster_fits_in_80_by_24() -> None:
    serving = [{"shard": s, "holders": [{"gid": 1, "phase": "serving"}]} for s in range(62)]
    found = document(
        [
            node("n1", shedding=True),
            node("n2", quick=False),
            node("n3", state="silent", health="dead", last_seen_seconds=12.4),
        ],
        [group(0, phases={}), group(1), group(2, leader=None)],
        [*serving, move(62), move(63)],
    )

    lines = drawn(found, 80, 24)

    assert len(lines) <= 23
    assert max(map(len, lines)) <= 80
    text = "\n".join(lines)
    for wanted in (
        "nodes 2/3 alive  groups 2/3 led  shards 64/64 served, 2 migrating",
        "reads 24,690  writes 24,690  rejected 0  in flight 6",
        "reads 0.5/2  writes 0.5/2  fsync 0.5/2",
        "DEAD 12s",
        "ALIVE slow",
        "ALIVE shed",
        "ctl 1",
        "n1 n2(-17) n3? n4+(-40)",
        "none",
    ):
        assert wanted in text, wanted
    assert lines[-1].split() == [
        "63",
        "1",
        "3",
        "moving",
        "rows",
        "12.0",
        "MiB",
        "4.0",
        "MiB/s",
        "3.0",
        "s",
    ]


@pytest.mark.parametrize(("width", "height"), [(80, 24), (80, 16), (60, 12), (40, 9), (200, 60)])
def test_rows_that_do_not_fit_are_shown_as_a_count(width: int, height: int) -> None:
    found = document(
        [node(f"n{at}") for at in range(1, 10)],
        [group(at) for at in range(64)],
        [move(at) for at in range(30)],
    )

    lines = drawn(found, width, height)

    assert len(lines) < height
    assert max(map(len, lines)) <= width
    if height <= 24 and width >= 60:
        more = [line.split() for line in lines if "more" in line]
        assert more and all(words[0][0] == "+" and int(words[0][1:]) > 0 for words in more)


def test_all_rows_are_shown_without_a_terminal() -> None:
    found = document([node("n1")], [group(at) for at in range(64)], [move(at) for at in range(30)])

    lines = drawn(found, 100, None)

    assert len(lines) == 4 + 2 + 65 + 31
    assert not any(" more" in line for line in lines)


def test_top_renders_a_cluster_with_unknown_state() -> None:
    found = document([node("n1", state="silent", health=None, last_seen_seconds=None)], [], [])
    found["rates"] |= {"read_ms": {"p50": None, "p99": None}}
    found["config"] = {"number": 0}

    text = "\n".join(drawn(found, 80, 24))

    assert "configuration unknown" in text
    assert "nodes 0/1 alive  groups 0/0 led  shards unknown" in text
    assert "SUSPECT" in text
    assert "reads -/-" in text


@pytest.mark.parametrize("missing", [2, 9])
@pytest.mark.parametrize("height", [24, None])
def test_outage_message_is_shown_in_full(height: int | None, missing: int) -> None:
    """The display must explain the outage, not just show that there is no leader. With many dead
    nodes, the message wraps over several lines and must still fit on the screen."""
    found = document([node(f"n{number}") for number in range(30)], [], [])
    commands = [f"shardkv node --data /srv/shardkv/data/n{number}" for number in range(missing)]
    found["outage"] = f"too few nodes answer: start them ({', '.join(commands)})"

    lines = drawn(found, 80, height)

    assert found["outage"] in " ".join(" ".join(lines).split())
    assert height is None or len(lines) <= height


def test_times_are_shown_in_utc() -> None:
    """A headline in local time would look hours off next to `last seen 10:30:41Z`."""
    there = NOW.astimezone(timezone(timedelta(hours=9)))
    out = io.StringIO()
    Console(file=out, width=120).print(StatusView(Observation(NOTHING), at=there).render())

    assert "at 2026-01-15 10:30:45Z" in out.getvalue()
    assert drawn(document([], [], []) | {"at": there.isoformat()}, 80, 24)[0].endswith("10:30:45Z")


def test_group_row_lists_unresponsive_and_missing_voters() -> None:
    """Otherwise a group of three with one dead node would look like a group of two."""
    voters = tuple(MemberStatus(at, f"n{at}", f"n{at}:1") for at in (1, 2, 3))
    leads = ReplicaStatus(1, bytes(16), 1, "leader", "", 2, "n1", 7, 7, 7, 0, voters, (), (), 1, ())
    known = (("n1", "n1:0"), ("n2", "n2:0"), ("n3", "n3:0"))
    n1 = NodeStatus(
        "n1", bytes(16), "1", 1, 5, 9000, "n1:0", "n1:1", "", 4, "running", 1, known, (leads,)
    )
    n3 = n1._replace(node="n3", client="n3:0", replicas=())  # its disk was replaced
    homes = (NodeLocation("n2", "n2:0", "./data/n2"),)
    found = Survey({"n1": n1, "n2": None, "n3": n3}, {"n2": Unreachable("refused")}, None, homes)
    assert texts(StatusView(Observation(found), at=NOW).findings, ERROR) == [
        "n2 is not responding: if it is down, start it with `shardkv node --data ./data/n2`",
        "the replica of group 1 on n3 is lost or has not been created yet",
    ]
    out = io.StringIO()

    Console(file=out, width=120).print(StatusView(Observation(found), at=NOW).render())

    assert "n1 7, n2 unresponsive, n3 missing" in out.getvalue()


def test_replica_divergence_is_shown_once_and_counts_as_a_problem() -> None:
    """A divergent replica responds like the others, so it would otherwise look healthy."""
    text = "group 1, shard 3: the replica on n2 differs from the others"
    picture = StatusView(Observation(NOTHING, alarms=[text, text]), at=NOW)
    out = io.StringIO()
    Console(file=out, width=120).print(picture.render())

    assert out.getvalue().count(text) == 1
    assert text in texts(picture.findings, ERROR)
    assert picture.as_json()["differences"] == [text]


def test_status_fits_in_eighty_columns() -> None:
    """No line may break within a timestamp, and no column may be truncated."""
    voters = tuple(MemberStatus(at, f"n{at}", f"n{at}:1") for at in (1, 2, 3))
    shards = tuple(ShardStatus(at, "serving", 0, "") for at in range(64))
    leads = ReplicaStatus(
        1, bytes(16), 1, "leader", "", 412, "n1", 73_912_345, 73_912_345, 73_912_345, 0, voters,
        (), (), 17, shards,
    )  # fmt: skip
    n1 = NodeStatus(
        "n1", bytes(16), "0.1.0", 4_012_345, 5, 9_000_000, "10.20.30.41:7400", "", "", 64,
        "running", 17, (), (leads,),
    )  # fmt: skip
    follows = leads._replace(role="follower", applied=73_900_000)
    others = {
        name: n1._replace(node=name, client=f"10.20.30.4{name[1]}:7400", replicas=(follows,))
        for name in ("n2", "n3")
    }
    found = Survey({"n1": n1, **others}, {}, None, ())
    out = io.StringIO()

    stored = {
        node.node: NodeReport(storage=NodeStorage(931, 69, 11_000_000_000, 300_000_000))
        for node in (n1, *others.values())
    }

    Console(file=out, width=80).print(StatusView(Observation(found, stored), at=NOW).render())

    text = out.getvalue()
    assert "11.3GB" in text and "93 %" in text
    assert max(map(len, text.splitlines())) <= 80
    for whole in ("2026-01-15 10:30:45Z", "10.20.30.42:7400", "4012345", "73900000", "64 serving"):
        assert whole in text, text
