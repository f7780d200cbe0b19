"""Tests for watches on a real cluster through every API, including while a leader is killed."""

import asyncio
import json
import signal
import subprocess
import urllib.request

import grpc
import pytest

import shardkv
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.kv import KV_SERVICE
from tests.support.processes import PROGRAM, Cluster, environment

pytestmark = pytest.mark.long


def watching(cluster: Cluster, *words: str) -> "subprocess.Popen[bytes]":
    """Start `shardkv watch`, and wait until it has printed the existing keys."""
    return subprocess.Popen(
        [*PROGRAM, "watch", *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints)),
    )


def lines(process: "subprocess.Popen[bytes]", count: int) -> list[bytes]:
    assert process.stdout is not None
    return [process.stdout.readline() for _ in range(count)]


def test_the_command_line_prints_changes_until_it_is_interrupted(cluster: Cluster) -> None:
    cluster.cli("put", "line/old", "1")
    with watching(cluster, "line/", "--existing") as watch:
        assert lines(watch, 1) == [b"put\tline/old\t1\n"]
        cluster.cli("put", "line/new\n", "a\tb")
        cluster.cli("delete", "line/old")
        assert lines(watch, 2) == [b"put\tline/new\\n\ta\\tb\n", b"gone\tline/old\n"]

        watch.send_signal(signal.SIGINT)
        assert watch.wait(20) == 0
        assert watch.stderr is not None and watch.stderr.read() == b""


def test_watch_survives_a_key_that_no_environment_variable_can_hold(cluster: Cluster) -> None:
    """Otherwise any writer of one key could terminate all such watchers. Lock names are similar."""
    cluster.cli("put", "odd/\\x00\\xff", "1", "--escaped")
    cluster.cli("put", "odd/b", "2")
    script = 'echo "$SHARDKV_KEY $SHARDKV_KEY_ESCAPED"'
    result = cluster.cli("watch", "odd/", "--existing", "--limit", "2", "--", "sh", "-c", script)
    assert sorted(result.out.splitlines()) == [rb"odd/\x00\xff odd/\x00\xff", b"odd/b odd/b"]

    locked = ("lock", "odd\\x00", "--escaped", "--", *PROGRAM, "put", "odd/lock", "3")
    assert cluster.cli(*locked).status == 0
    assert cluster.cli("get", "odd/lock").out == b"3"


def test_a_command_is_run_for_each_change(cluster: Cluster) -> None:
    """The command gets the value as its input, and its failure ends the watch."""
    cluster.cli("put", "job", "first")
    script = 'echo "$SHARDKV_KEY $SHARDKV_VERSION $(cat)"; test "$SHARDKV_VERSION" != 0'
    with watching(cluster, "job", "--key", "--existing", "--", "sh", "-c", script) as watch:
        said = lines(watch, 1)[0].split()
        assert (said[0], said[2]) == (b"job", b"first")
        cluster.cli("put", "job", "second")
        assert lines(watch, 1)[0].endswith(b"second\n")
        cluster.cli("delete", "job")
        assert lines(watch, 1) == [b"job 0 \n"]
        assert watch.wait(20) == 1


def test_watch_exits_after_limit_changes(cluster: Cluster) -> None:
    for number in range(5):
        cluster.cli("put", f"many/{number}", "x")

    ended = cluster.cli("watch", "many/", "--existing", "--limit", "3", "--json")

    assert ended.status == 0
    rows = [json.loads(line) for line in ended.out.splitlines()]
    assert len({row["key"] for row in rows}) == 3
    assert {row["value"] for row in rows} == {"x"}


def test_any_node_streams_changes_over_http(cluster: Cluster) -> None:
    http = f"http://127.0.0.1:{cluster.base_port + 2}"
    with urllib.request.urlopen(f"{http}/watch?prefix=http/", timeout=20) as stream:
        said = iter(stream.readline, b"")
        next(line for line in said if line == b"event: ready\n")
        cluster.cli("put", "http/a", "1")
        data = next(line for line in said if line.startswith(b'data: {"key'))
        assert json.loads(data.removeprefix(b"data: "))["value"] == "1"


def test_watch_works_over_typed_grpc(cluster: Cluster) -> None:
    cluster.cli("put", "typed/a", "1")
    with grpc.insecure_channel(cluster.endpoints[1]) as channel:
        call = channel.unary_stream(
            f"/{KV_SERVICE}/Watch",
            request_serializer=kv.WatchRequest.SerializeToString,
            response_deserializer=kv.WatchReply.FromString,
        )(kv.WatchRequest(prefix=b"typed/", existing=True), timeout=60)
        assert [change.value for change in next(call).changes] == [b"1"]
        assert next(call).ready
        cluster.cli("delete", "typed/a")
        (change,) = next(call).changes
        assert (change.key, change.HasField("value"), change.version) == (b"typed/a", False, 0)
        call.cancel()


def test_a_watch_misses_nothing_while_leaders_are_killed(cluster: Cluster) -> None:
    """Once writes stop, the watch's output must match the store's contents."""

    async def scenario() -> None:
        observed: dict[bytes, bytes | None] = {}
        async with shardkv.aio.connect(cluster.endpoints) as store:
            watch = await store.watch("kill/")

            async def listen() -> None:
                async for change in watch:
                    observed[change.key] = change.value

            async def next_look() -> None:
                await asyncio.sleep(0.05)

            listening = asyncio.create_task(listen())
            for name in cluster.nodes:
                cluster.kill(name)
                for number in range(30):
                    await store.put(f"kill/{number}", f"{name} is away", timeout=30)
                cluster.restart(name)
                for number in range(30):
                    await store.put(f"kill/{number}", f"{name} is back", timeout=30)
            await store.delete("kill/0")
            there = {row.key: row.value async for row in store.list("kill/", values=True)}
            async with asyncio.timeout(60):
                while {key: value for key, value in observed.items() if value is not None} != there:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            listening.cancel()

    asyncio.run(scenario())
