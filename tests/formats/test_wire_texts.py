"""Pin the message texts that another process compares or parses.

Released clients and nodes contain these literals, so do not update them to match a reworded
message. Restore the message instead. Where a reader matches only a fragment, the test runs the code
that builds the message and checks only that fragment; the rest of the message may change.
"""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import redis.exceptions
from redis._parsers import BaseParser

from labrpc.address_book import AddressBook, Peer
from labrpc.errors import Refused
from labrpc.grpc.handshake import Identity
from raft.errors import LOST_DATA
from shardkv import errors
from shardkv.access import rules
from shardkv.access.table import ANYBODY
from shardkv.cluster.healing.cluster_view import (
    ClusterView,
    GrowthView,
    HealPolicy,
    Health,
    NodeView,
)
from shardkv.cluster.healing.planner import plan
from shardkv.diagnosis.events import LocalGroupView, local_events
from shardkv.errors import IsAFile
from shardkv.group.statemachine.phases import Phase
from shardkv.http.problems import problem_of
from shardkv.protocol.admin import NO_USER_TABLE, SUPERSEDED, HealthReport
from shardkv.redis import errors as redis_errors
from shardkv.redis import gateway
from tests.support.planner_views import at_work, busy, cluster, group, node
from tests.support.processes import Cluster, wait_for
from tests.support.redis_cluster import World, run_with_gateways
from tests.support.redis_keys import Keys

# Replica status


def test_the_stop_reason_of_a_superseded_replica() -> None:
    assert SUPERSEDED == "its gid means another group by now: this one was recovered or abandoned"


def test_the_texts_that_reveal_lost_data() -> None:
    assert (
        LOST_DATA == "it lost acknowledged log entries, as when an old copy of its disk is restored"
    )
    assert NO_USER_TABLE == "this node has not received the user table from the controller yet"


def test_the_enums_that_status_replies_spell_out() -> None:
    assert {phase.name.lower() for phase in Phase} >= {
        "absent",
        "arriving",
        "serving",
        "moving",
        "leaving",
        "parked",
    }
    assert {health.value for health in Health} == {"alive", "suspect", "dead"}


# Authentication

NOT_LOGGED_IN = "this cluster asks who you are: `shardkv login NAME`, or give a token"
WRONG_LOGIN = "no user has this name and secret"


def test_a_node_sends_0_9_the_authentication_texts() -> None:
    expired = rules.to_rpc_refusal(errors.TokenExpired(), 2)

    assert expired.message == "the token has expired; ask an operator for a new one"
    assert str(rules.denial_error(ANYBODY, "write", b"key")) == NOT_LOGGED_IN
    assert rules.to_rpc_refusal(errors.InvalidCredentials(), 2).message == WRONG_LOGIN


@pytest.mark.parametrize(
    "kind", [errors.Unauthenticated, errors.InvalidCredentials, errors.TokenExpired]
)
def test_a_current_client_chooses_its_exception_by_a_code(kind: type[errors.ShardKVError]) -> None:
    assert type(rules.from_rpc_refusal(rules.to_rpc_refusal(kind(), 3))) is kind


# Handshake


def handshake_error(cluster_id: bytes, version: int = 0) -> str:
    hello = Identity(cluster_id, "caller").hello()
    if version:
        hello.version = hello.oldest = version
    reason = Identity(b"a" * 16, "n1").mismatch(hello)
    assert reason is not None
    return reason


@pytest.mark.parametrize(
    ("cluster_id", "version", "prefix"),
    [(b"b" * 16, 0, "cluster id mismatch: "), (b"a" * 16, 999, "protocol version mismatch")],
    ids=["cluster", "version"],
)
def test_the_prefix_of_a_handshake_error(cluster_id: bytes, version: int, prefix: str) -> None:
    refusal = Refused("FAILED_PRECONDITION", handshake_error(cluster_id, version))

    assert refusal.message.startswith(prefix)


def test_a_handshake_error_marks_a_missing_cluster_id() -> None:
    assert "(none)" in handshake_error(b"")
    assert "(none)" not in handshake_error(b"b" * 16)


def test_reaching_the_wrong_node_does_not_look_like_reaching_the_wrong_cluster() -> None:
    book = AddressBook()
    book.update(1, {"host:1": ["n1"]})
    reason = book.mismatch("host:1", Peer("n2", "host:2"))

    assert reason and "mismatch" not in reason


# The health report


def growing(*nodes: NodeView, new: float = 0.0, close: float = 0.0) -> ClusterView:
    growth = GrowthView(3, 64, frozenset({1}), frozenset({1}))
    return replace(
        cluster(*nodes, group(1)),
        growth=growth,
        stable_seconds=new,
        colocated_seconds=close,
        owners=(1,) * 64,
    )


def in_zones(*zones: str) -> list[NodeView]:
    return [node(f"n{at}", place=(zone,)) for at, zone in enumerate(zones, 1)]


def report(view: ClusterView) -> HealthReport:
    found = plan(view, HealPolicy())
    return HealthReport(1, 1, 0, 0, (), "", found.reasons, (), found.summary)


MEMBERS = [node(f"n{at}", 0.0, (1, at)) for at in (1, 2, 3)]


@pytest.mark.parametrize(
    "view",
    [
        pytest.param(growing(*MEMBERS, node("n4"), node("n5"), node("n6")), id="new group"),
        pytest.param(growing(*in_zones("a", "a", "b", "c")), id="replica move"),
        pytest.param(
            cluster(
                busy("n1", 0.9), busy("n2", 0.1), busy("n3", 0.1), *at_work(0.5, 0.3), uneven=0
            ),
            id="leader transfer",
        ),
    ],
)
def test_the_marker_of_a_planned_step(view: ClusterView) -> None:
    found = report(view)
    marked = tuple(line for line in found.why if " s it will " in line)

    assert marked and found.planned_steps == marked


def test_the_marker_of_a_group_at_risk() -> None:
    found = report(cluster(*in_zones("a", "a", "b", "c"), group(1)))
    marked = tuple(line for line in found.why if " stops if " in line)

    assert len(marked) == 1 and found.summary.at_risk == marked


@pytest.mark.parametrize(("gid", "name"), [(0, "the controller's group"), (7, "group 7")])
@pytest.mark.parametrize(
    "problem",
    ["no leader", "too few replicas", "below its factor", "one zone", "no spare", "no quorum"],
)
def test_a_line_about_a_group_starts_with_its_name(problem: str, gid: int, name: str) -> None:
    """`ctl explain` of 0.9.0 selects the lines about a group by this prefix."""
    n1, n2, n3 = node("n1"), node("n2"), node("n3")
    dead2, dead3 = node("n2", 9999.0), node("n3", 9999.0)
    view = {
        "no leader": cluster(n1, n2, n3, group(gid, leader="")),
        "too few replicas": cluster(n1, n2, n3, group(gid, nodes="n1 n2")),
        "below its factor": cluster(n1, n2, n3, group(gid, replication_factor=5)),
        "one zone": cluster(*in_zones("a", "a", "b", "c"), group(gid)),
        "no spare": cluster(n1, n2, dead3, group(gid, in_contact=("n2",))),
        "no quorum": cluster(n1, dead2, dead3, group(gid, in_contact=())),
    }[problem]
    found = report(view)
    lines = [line for line in found.why if name in line]

    assert lines and all(re.match(rf"{name}(?![\w-])", line) for line in lines)
    assert [one.text for one in found.summary.problems if gid in one.gids] == lines


@pytest.mark.parametrize(("silent", "heard"), [(4.0, ()), (4.0, ("n3",)), (9999.0, ())])
def test_a_line_about_a_silent_node_starts_with_its_name(
    silent: float, heard: tuple[str, ...]
) -> None:
    """`ctl explain` of 0.9.0 skips these lines by this prefix, and reports the silence itself."""
    view = cluster(node("n1"), node("n2"), node("n3", silent), group(in_contact=("n2", *heard)))

    assert any(line.startswith("n3 ") for line in report(view).why)


# Events


def test_the_texts_that_identify_events() -> None:
    """`shardkv status` merges the event logs of all nodes by text, and a restarted node compares
    new events with the texts that it stored. A reworded event would be shown twice."""
    before = LocalGroupView(1, 4, "n2", "", ("n1", "n2"))
    replicas = [
        LocalGroupView(1, 5, "", "", ("n1", "n3")),
        LocalGroupView(2, 6, "n3", ""),
        LocalGroupView(3, 1, "", "WHY"),
    ]

    assert [event.text for event in local_events("n1", replicas, 9, {1: before})] == [
        "group 1 has no leader",
        "group 1 is n1, n3 now",
        "n3 leads group 2 in term 6",
        "the replica of group 3 on n1 has stopped",
        "configuration 9",
    ]


# The web UI


def test_the_problem_types_that_the_web_ui_compares() -> None:
    assert problem_of(errors.Unauthenticated()).name == "login-required"
    assert problem_of(IsAFile(b"key")).name == "is-a-file"


# Redis clients


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.Unauthenticated(), "NOAUTH"),
        (errors.InvalidCredentials(), "WRONGPASS"),
        (errors.PermissionDenied("why"), "NOPERM"),
        (errors.DiskFull("n1", 1), "OOM"),
        (errors.Unavailable("why"), "TRYAGAIN"),
        (errors.OutcomeUnknown("why"), "OUTCOMEUNKNOWN"),
        (errors.InvalidArgument("why"), "ERR"),
    ],
)
def test_the_redis_code_of_a_store_error(error: errors.ShardKVError, code: str) -> None:
    assert str(redis_errors.error_reply_for(error)).startswith(f"{code} ")


def test_the_redis_code_while_the_cluster_is_unreachable() -> None:
    assert str(redis_errors.loading_reply(errors.Unavailable("why"))).startswith("LOADING ")


def test_the_redis_error_for_an_unknown_script() -> None:
    assert str(Keys().ask(b"evalsha", b"0" * 40, b"0")).startswith("NOSCRIPT No matching script")


REDIS_PREFIXES = [
    (["AUTH"], "ERR wrong number of arguments for 'auth' command"),
    (["NOSUCH"], "ERR unknown command "),
    (["HELLO 9"], "NOPROTO "),
    (["MULTI", "NOSUCH", "EXEC"], "EXECABORT "),
    (["SET s x", "LPUSH s x"], "WRONGTYPE Operation against a key holding the wrong kind of value"),
    (["INCR s"], "ERR value is not an integer or out of range"),
    (["RENAME absent other"], "ERR no such key"),
    (["XGROUP CREATE x g $ MKSTREAM"] * 2, "BUSYGROUP Consumer Group name already exists"),
    (["XREADGROUP GROUP absent c STREAMS x >"], "NOGROUP "),
]


def test_the_redis_errors_that_clients_match(monkeypatch: pytest.MonkeyPatch) -> None:
    async def replies(world: World) -> tuple[list[str], str]:
        client = world.client()
        found = [await client.ask(*commands) for commands, _ in REDIS_PREFIXES]
        monkeypatch.setattr(gateway, "CONNECTIONS_MAX", 1)
        return found, await world.client().next()

    found, full = run_with_gateways(replies, gateways=1)

    prefixes = [prefix for _, prefix in REDIS_PREFIXES]
    assert [reply[: len(prefix)] for reply, prefix in zip(found, prefixes, strict=True)] == prefixes
    # redis-py looks these two up by their whole text.
    assert full == "ERR max number of clients reached"
    assert isinstance(BaseParser.parse_error(full), redis.exceptions.ConnectionError)
    assert isinstance(
        BaseParser.parse_error(found[0]), redis.exceptions.AuthenticationWrongNumberOfArgsError
    )


# The output of `shardkv up`


@pytest.mark.long
def test_the_lines_that_up_prints(tmp_path: Path) -> None:
    """`shardkv demo`, `make dev-cluster`, the benchmarks and users' scripts parse these lines.
    `up` itself reads the URL from the first line that `shardkv redis` prints."""
    running = Cluster(tmp_path, nodes=1, replicas=1)
    try:
        running.begin(*running.flags, "--redis")
        wait_for(lambda: "ready" in running.lines() or running.up.poll() is not None, "ready")
        lines = running.lines()
    finally:
        running.close()

    assert [re.sub(r"127\.0\.0\.1:\d+|(?<= )\d+$", "_", line) for line in lines] == [
        "n1 client _ pid _",
        "redis redis://_",
        "page http://_/",
        "ready",
    ]
