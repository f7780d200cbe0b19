"""Tests of deleting many keys on a real cluster, with the command line and with typed gRPC."""

import json

import grpc
import pytest

import shardkv
from labrpc.grpc import kv_pb2 as pb
from tests.support.processes import Cluster

pytestmark = pytest.mark.long


def fill(cluster: Cluster, prefix: str, count: int) -> None:
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put_many({f"{prefix}{number:03}": "v" for number in range(count)})


def test_the_command_counts_and_deletes_a_prefix_a_range_and_keys(cluster: Cluster) -> None:
    fill(cluster, "purge/", 20)

    def delete(line: str) -> bytes:
        ended = cluster.cli("delete", *line.split())
        assert ended.status == 0, ended
        return ended.out

    assert delete("--prefix purge/ --dry-run") == b"would delete 20 keys\n"
    assert delete("--start purge/000 --end purge/005") == b"deleted 5 keys\n"
    assert delete("--report purge/004 purge/005") == b"absent\tpurge/004\ndeleted\tpurge/005\n"
    assert json.loads(delete("--prefix purge/ --json")) == {"deleted": 14}


@pytest.mark.parametrize(
    "line",
    ["--prefix=", "--start=", "--dry-run", "kept/000 --dry-run", "kept/000 --prefix kept/",
     "--prefix kept/ --end kept/9", "--prefix kept/ --if-version 1", "--prefix x --prefix kept/"],
)  # fmt: skip
def test_an_ambiguous_command_deletes_nothing(cluster: Cluster, line: str) -> None:
    fill(cluster, "kept/", 1)

    assert cluster.cli("delete", *line.split()).status == 2
    assert cluster.cli("get", "kept/000").status == 0


def test_typed_grpc_deletes_a_prefix_a_range_and_keys(cluster: Cluster) -> None:
    fill(cluster, "typed-delete/", 9)
    with grpc.insecure_channel(cluster.endpoints[0]) as channel:
        ranges = channel.unary_stream(
            "/shardkv.v1.Kv/DeleteRange",
            pb.DeleteRangeRequest.SerializeToString,
            pb.DeleteRangeReply.FromString,
        )
        many = channel.unary_unary(
            "/shardkv.v1.Kv/DeleteMany",
            pb.DeleteManyRequest.SerializeToString,
            pb.DeleteManyReply.FromString,
        )

        def total(request: pb.DeleteRangeRequest) -> int:
            *_, last = ranges(request)
            assert last.done
            return int(last.deleted)

        with pytest.raises(grpc.RpcError, match="all_keys"):
            total(pb.DeleteRangeRequest())
        assert total(pb.DeleteRangeRequest(prefix=b"typed-delete/", dry_run=True)) == 9
        assert total(pb.DeleteRangeRequest(start=b"typed-delete/", end=b"typed-delete/003")) == 3
        keys = [b"typed-delete/002", b"typed-delete/003"]
        assert list(many(pb.DeleteManyRequest(keys=keys)).existed) == [False, True]
        assert total(pb.DeleteRangeRequest(prefix=b"typed-delete/")) == 5
