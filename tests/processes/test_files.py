"""Tests for files of any size on a real cluster, through every API and with process kills."""

import hashlib
import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

import shardkv
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.kv import KV_SERVICE
from tests.support.processes import PROGRAM, Cluster, environment, running

pytestmark = pytest.mark.long
MIB = 1 << 20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("files"), nodes=3, groups=2) as cluster:
        yield cluster


def test_directory_with_unusual_file_names_round_trips(cluster: Cluster, tmp_path: Path) -> None:
    source, back = tmp_path / "source", tmp_path / "back"
    names = [
        b"plain",
        b"with space",
        b"{tag}",
        b"new\nline",
        b"\xff\xfe",
        "ä€".encode(),
        b"-x",
        b"%2F",
    ]
    for number, name in enumerate(names):
        for place in (source, source / "below" / os.fsdecode(name)):
            place.mkdir(parents=True, exist_ok=True)
            (place / os.fsdecode(name)).write_bytes(os.urandom(number * 100_000))
    os.mkfifo(source / "pipe")

    put = cluster.cli("files", "put", str(source), "odd/")
    assert put.status == 1, put.err
    assert put.out.startswith(b"16 files, ")
    assert "not a regular file" in put.err
    assert cluster.cli("files", "get", "odd/", str(back)).status == 0

    (source / "pipe").unlink()
    assert subprocess.run(["diff", "-r", source, back], check=False).returncode == 0
    listed = cluster.cli("files", "ls", "odd/").out.splitlines()
    assert len(listed) == 16 and b"odd/new\\nline" in listed
    assert cluster.cli("get", "odd/plain").status == 1
    assert cluster.cli("files", "rm", "odd/plain").status == 0
    assert len(cluster.cli("files", "ls", "odd/").out.splitlines()) == 15


def test_curl_streams_files_and_ranges(cluster: Cluster, tmp_path: Path) -> None:
    data = os.urandom(20 * MIB + 5)
    (tmp_path / "a.mp4").write_bytes(data)
    ports = [int(node.client.rpartition(":")[2]) + 2 for node in cluster.nodes.values()]

    def curl(*words: str) -> bytes:
        return subprocess.run(["curl", "-sSf", *words], check=True, capture_output=True).stdout

    curl("-T", str(tmp_path / "a.mp4"), f"127.0.0.1:{ports[0]}/files/video/")
    assert curl(f"127.0.0.1:{ports[1]}/files/video/a.mp4") == data
    url = f"127.0.0.1:{ports[2]}/files/video/a.mp4"
    assert curl("-r", "0-99", url) == data[:100]
    assert curl("-r", "10000000-10004095", url) == data[10_000_000:10_004_096]


def test_killed_upload_keeps_the_previous_content(cluster: Cluster) -> None:
    with shardkv.connect(cluster.endpoints) as kv:
        with kv.files.open("kept", "wb") as f:
            f.write(b"before" * MIB)
        program = [*PROGRAM, "files", "put", "-", "kept"]
        env = environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints))
        with subprocess.Popen(program, stdin=subprocess.PIPE, env=env) as writer:
            assert writer.stdin is not None
            for _ in range(10):
                writer.stdin.write(os.urandom(MIB))
            writer.send_signal(signal.SIGKILL)
        assert kv.files.open("kept").read() == b"before" * MIB


def test_file_stays_intact_while_each_node_is_killed(cluster: Cluster) -> None:
    """Each node is killed once while the file is written, and once while it is read."""
    size, piece = 120, os.urandom(MIB)
    ended = threading.Event()

    def kill() -> None:
        while not ended.is_set():
            for name in cluster.nodes:
                if ended.wait(3.0):
                    return
                cluster.kill(name)
                cluster.restart(name)

    killing = threading.Thread(target=kill)
    with shardkv.connect(cluster.endpoints) as kv:
        killing.start()
        try:
            written, read = hashlib.sha256(), hashlib.sha256()
            with kv.files.open("big", "wb") as out:
                for number in range(size):
                    part = number.to_bytes(8, "big") + piece[8:]
                    written.update(part)
                    out.write(part)
            with kv.files.open("big") as source:
                while part := source.read(MIB):
                    read.update(part)
        finally:
            ended.set()
            killing.join()
        assert written.digest() == read.digest()
    cluster.wait_until_healthy()  # The next test calls a node without retrying.


def test_files_work_over_typed_grpc(cluster: Cluster) -> None:
    """An interrupted upload leaves the previous contents in place."""
    data = os.urandom(3 * MIB + 7)
    with grpc.insecure_channel(cluster.endpoints[1]) as channel:
        put: Any = channel.stream_unary(
            f"/{KV_SERVICE}/PutFile",
            request_serializer=kv.PutFileRequest.SerializeToString,
            response_deserializer=kv.PutFileReply.FromString,
        )
        get: Any = channel.unary_stream(
            f"/{KV_SERVICE}/GetFile",
            request_serializer=kv.GetFileRequest.SerializeToString,
            response_deserializer=kv.GetFileReply.FromString,
        )

        def parts(data: bytes, last: bool = True) -> Iterator[kv.PutFileRequest]:
            yield kv.PutFileRequest(key=b"typed")
            for at in range(0, len(data), MIB):
                yield kv.PutFileRequest(data=data[at : at + MIB])
            if last:
                yield kv.PutFileRequest(last=True)

        def read(**asked: int) -> tuple[kv.FileInfo, bytes]:
            first, *others = get(kv.GetFileRequest(key=b"typed", **asked), timeout=60)
            return first.file, b"".join(reply.data for reply in others)

        done = put(parts(data), timeout=60)
        info, held = read()
        assert held == data
        assert (info.size, info.etag, info.version) == (len(data), done.etag, done.version)
        assert read(offset=MIB, length=5)[1] == data[MIB:][:5]
        assert read(length=0) == (info, b"")

        def breaks_off() -> Iterator[kv.PutFileRequest]:
            yield from parts(b"other" * MIB, last=False)
            call.cancel()
            yield kv.PutFileRequest(data=b"never sent")

        with pytest.raises(grpc.RpcError) as ended:
            put(parts(b"other" * MIB, last=False), timeout=60)
        assert "the stream ended without a message that sets last" in str(ended.value)
        call = put.future(breaks_off(), timeout=60)
        with pytest.raises(grpc.FutureCancelledError):
            call.result()
        assert read() == (info, data)
        with pytest.raises(grpc.RpcError) as absent:
            list(get(kv.GetFileRequest(key=b"no such"), timeout=60))
        assert "NOT_FOUND" in str(absent.value)
