"""Tests for how `shardkv ctl verify` reports groups that it cannot compare."""

import asyncio

import pytest

from raft.types import GroupId
from shardkv.cli.verify import compare, exit_status, format_comparison, format_progress
from shardkv.cluster.verify.comparison import Comparison, Group
from shardkv.diagnosis.survey import Survey
from shardkv.protocol.admin import MemberStatus, NodeStatus, ReplicaStatus
from shardkv.protocol.verify import READING, ShardDigest, VerifyProgress

VOTERS = tuple(MemberStatus(number, f"n{number}", f"n{number}:1") for number in (1, 2, 3))
ALONE = NodeStatus(
    node="n1", cluster=b"c", version="0", pid=1, boot=1, uptime_ms=0, client="n1:0", peer="",
    http="", nshards=4, state="running", config_number=1, known=(), replicas=(
        ReplicaStatus(
            gid=1, uuid=b"u" * 16, replica=1, role="follower", stopped="", term=7, leader="",
            commit=5, applied=5, last=5, log_bytes=0, voters=VOTERS, outgoing=(), learners=(),
            config_number=1, shards=(),
        ),
    ),
)  # fmt: skip


@pytest.mark.parametrize(
    ("gid", "expected"),
    [
        (1, "group 1: not compared: the group has no leader: 1 of 3 nodes is responding, "
            "but a quorum needs 2: start n2 or n3"),
        (7, "group 7: not compared: no responding node has a replica of the group"),
    ],
)  # fmt: skip
def test_leaderless_group_is_reported_with_the_nodes_to_start(gid: int, expected: str) -> None:
    """Like every other command, it must say which nodes to start, not just that there is no
    leader."""
    survey = Survey({"n1": ALONE, "n2": None, "n3": None}, {}, None, ())

    found = asyncio.run(compare(None, gid, survey, deadline=0.0))

    assert format_comparison(found) == [expected]


def test_progress_names_the_finished_shards_if_the_node_reports_them() -> None:
    reading = VerifyProgress(READING, 9, 2, 500, ())
    assert format_progress(1, 64, reading) == "group 1: read 500 B"
    reading = reading._replace(digests=(ShardDigest(0, b"a"), ShardDigest(1, b"b")))
    assert format_progress(1, 64, reading) == "group 1: read 500 B, 2 of 64 shards"


def test_the_worst_group_decides_the_exit_status() -> None:
    group = Group(GroupId(1), b"u" * 16, "n1", ("n1", "n2", "n3"))
    held = {"n1": {0: b"a"}, "n2": {0: b"a"}}
    alike = Comparison(group=group, digests=held | {"n3": {0: b"a"}})
    differs = Comparison(group=group, digests=held | {"n3": {0: b"b"}})
    skipped = Comparison(group=group, digests=held, skipped={"n3": "it does not answer"})

    assert exit_status([alike, alike]) == 0
    for unknown in (skipped, Comparison(group=group, failure="it has no leader")):
        assert exit_status([alike, unknown]) == exit_status([unknown, alike]) == 3
        assert exit_status([unknown, differs, alike]) == 1
