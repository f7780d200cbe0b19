"""Tests the limits and errors of ranges over HTTP, gRPC and the command line.

`test_request_options.py` checks the effect of each field, and the permission matrix who may use it.
"""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as kv
from shardkv.common.limits import LARGE_TRANSACTION_OPERATIONS_MAX, MIB, RANGE_KEYS_MAX
from shardkv.common.transactions import Range
from shardkv.grpc_api.service import TypedService
from shardkv.protocol.replica_waits import WAIT_FOR_REPLICAS, decode_wait
from tests.support.http import JSON
from tests.support.options import cli_endpoints
from tests.support.options.cluster import Cluster
from tests.support.options.endpoint import Rejected
from tests.support.simulated_cli import simulated_cli

SEATS = {"prefix": "seat/"}
ROW = {"key": "seat/1", "version": 1}
HALF = [{"key": f"seat/{number}", "version": 1} for number in range(RANGE_KEYS_MAX // 2 + 1)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("ranges"), 1)
    cluster.run(cluster.kv.put_many, {"seat/1": "Ada", b"seat/\xff": b"\xfe"})
    yield cluster
    cluster.close()


def post(cluster: Cluster, path: str, body: object) -> Any:
    return cluster.run(cluster.front.http.ask, "POST", path, json.dumps(body).encode(), JSON)


def call(cluster: Cluster, method: str, request: object) -> Any:
    service = TypedService(lambda: cluster.front.clerk, cluster.front.details)
    return cluster.run(getattr(service, method), request, 30.0)


def test_the_rows_of_an_http_snapshot_or_listing_are_a_check(cluster: Cluster) -> None:
    snapshot = post(cluster, "/snapshot", {"range": SEATS}).json()["keys"]
    listing = cluster.run(cluster.front.http.get, "/kv?prefix=seat/").json()["keys"]

    assert [*snapshot[1]] == ["key_base64", "version", "value_base64"]
    for rows in (snapshot, listing):
        assert post(cluster, "/txn", {"if": [{"range": SEATS, "keys": rows}]}).status == 200
    problem = post(cluster, "/txn", {"if": [{"key": "seat/1"}, {"range": SEATS}]}).json()
    assert (problem["status"], problem["check"]) == (412, 1)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({}, "either the field"),
        ({"keys": ["a"], "range": SEATS}, "either the field"),
        ({"range": "seat/"}, "must be an object"),
        ({"range": {"prefx": "seat/"}}, "unknown field"),
        ({"range": {"prefix": 1}}, "must be a string"),
        ({"range": {"end": "a", "end_base64": "YQ=="}}, "exactly one of"),
        ({"range": {"start": "k" * 5000}}, "start"),
    ],
)
def test_an_invalid_http_snapshot_is_explained(cluster: Cluster, body: object, text: str) -> None:
    answer = post(cluster, "/snapshot", body)

    assert answer.status == 400 and text in answer.json()["detail"]


@pytest.mark.parametrize(
    ("checks", "text"),
    [
        ([{"keys": [ROW]}], 'needs the field "range"'),
        ([{"range": SEATS, "key": "a"}], "unknown field"),
        ([{"range": None}], "must be an object"),
        ([{"range": SEATS, "keys": {"seat/1": 1}}], "must be a list"),
        ([{"range": SEATS, "keys": ["seat/1"]}], "key 0 must be an object"),
        ([{"range": SEATS, "keys": [{"key": "seat/1"}]}], "key 0 must be an object"),
        ([{"range": SEATS, "keys": [ROW | {"version": 0}]}], "version above 0"),
        ([{"range": SEATS, "keys": [ROW, ROW]}], "occurs twice"),
        ([{"range": {"prefix": "other/"}, "keys": [ROW]}], "outside the range"),
        ([{"range": SEATS, "keys": HALF}] * 2, "limited to 10000 keys"),
    ],
)
def test_an_invalid_http_check_is_explained(cluster: Cluster, checks: object, text: str) -> None:
    answer = post(cluster, "/txn", {"if": checks, "then": [{"op": "delete", "key": "seat/1"}]})

    assert answer.status == 400 and text in answer.json()["detail"]
    assert cluster.run(cluster.kv.get, "seat/1") == b"Ada"


def checking(*rows: dict[str, Any], **bounds: bytes) -> kv.Check:
    listed = [kv.ListedRow(key=row["key"].encode(), version=row["version"]) for row in rows]
    return kv.Check(range=kv.RangeCheck(range=kv.KeyRange(**bounds), rows=listed))


def with_unknown_field() -> kv.Check:
    check = checking(prefix=b"none/")
    check.range.range.MergeFromString(b"\x78\x01")
    return check


GRPC_CHECKS = {
    "needs a range": lambda: [kv.Check(range=kv.RangeCheck())],
    "has no key": lambda: [kv.Check(key=b"seat/", range=checking().range)],
    "twice": lambda: [checking(ROW, ROW)],
    "outside the range": lambda: [checking(ROW, end=b"")],
    "field 15 of KeyRange is unknown": lambda: [with_unknown_field()],
    "limited to 10000 keys": lambda: [checking(*HALF)] * 2,
    "one check in each of the 2 shards": lambda: (
        [checking()] * (LARGE_TRANSACTION_OPERATIONS_MAX // 2 + 1)
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("text", GRPC_CHECKS)
def test_an_invalid_grpc_check_is_explained(cluster: Cluster, text: str) -> None:
    with pytest.raises(Refused, match=text) as caught:
        call(cluster, "transact", kv.TransactRequest(checks=GRPC_CHECKS[text]()))

    assert caught.value.code == "INVALID_ARGUMENT"


def test_a_grpc_snapshot_confirms_its_range_even_if_that_is_empty(cluster: Cluster) -> None:
    reply = call(cluster, "snapshot", kv.SnapshotRequest(range=kv.KeyRange(end=b"")))

    assert reply.HasField("range") and not reply.rows
    with pytest.raises(Refused, match="mutually exclusive"):
        call(cluster, "snapshot", kv.SnapshotRequest(keys=[b"a"], range=kv.KeyRange()))


def test_the_keys_of_a_grpc_snapshot_count_toward_its_size(cluster: Cluster) -> None:
    request = kv.SnapshotRequest(range=kv.KeyRange(prefix=b"large/"))
    cluster.run(cluster.kv.put_many, {f"large/{at}": bytes(MIB - 7) for at in range(3)})
    assert len(call(cluster, "snapshot", request).rows) == 3

    cluster.run(cluster.kv.put, "large/3", "")
    with pytest.raises(Refused, match="keys and values of a snapshot must total at most"):
        call(cluster, "snapshot", request)


def test_consistency_all_waits_for_every_shard_of_a_range(cluster: Cluster) -> None:
    """Any of them may be the home shard, which records the commit."""
    (txn,) = [each for each in cli_endpoints.endpoints() if str(each) == "cli txn check_range"]
    with cluster.recording(WAIT_FOR_REPLICAS) as calls:
        txn.send(cluster, {"prefix": "none/", "consistency": "all"})
    assert {shard for _, body in calls for shard in decode_wait(body).shards} == {0, 1}

    with cluster.recording(WAIT_FOR_REPLICAS) as calls:
        cluster.run(cluster.kv.wait_for_replicas, [Range("{tag}/")])
    assert [len(decode_wait(body).shards) for _, body in calls] == [1]


def test_if_empty_is_fenced_under_a_lock(cluster: Cluster) -> None:
    (txn,) = [each for each in cli_endpoints.endpoints() if str(each) == "cli txn check_range"]
    held = f"{cluster.run(cluster.kv.put, 'claim', '')}:claim"
    given = {"prefix": "done/", "more_words": ["--put", "done/1", "yes"]}

    with pytest.raises(Rejected, match=r"^lock-lost"):
        txn.send(cluster, dict(given), lock="999999:claim")
    txn.send(cluster, dict(given), lock=held)
    with pytest.raises(Rejected, match=r"^check-failed.*done/"):
        txn.send(cluster, dict(given), lock=held)


def test_the_snapshot_command_explains_mistakes(capsys: pytest.CaptureFixture[str]) -> None:
    with simulated_cli(capsys) as cli:
        for words in ("", "key --prefix p", "key --end e"):
            assert "either keys, or a range" in cli.run(f"snapshot {words}", 2).err
        assert "* is not a wildcard" in cli.run("snapshot --prefix 'first*'").err
        assert cli.run("snapshot --start 'first 8'").out == "first 8\t\nfirst 9\t\n"
