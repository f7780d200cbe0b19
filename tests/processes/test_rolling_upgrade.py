"""Tests rolling upgrades with large transactions, segmented Redis collections, ranges and indexes.

The nodes and a gateway or client of a release store the data. For a gateway, a real Redis server
receives the same commands and serves as the model.
"""

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import shardkv
from shardkv.common import limits
from tests.support.processes import running, wait_for
from tests.support.redis_gateways import gateway
from tests.support.redis_mirror import READ_ALL, Command, compare, connected, read_all
from tests.support.redis_wire import real_server
from tests.support.versions import RELEASES, version_of

pytestmark = pytest.mark.release
KEYS = [f"bulk/{number:05}" for number in range(2 * limits.TRANSACTION_OPERATIONS_MAX)]


def grow(kind: str, numbers: range) -> list[Command]:
    """Return commands that add about 200 bytes for each number to the key `kind`."""
    items = [(number, f"{number:07}" * 28) for number in numbers]
    return {
        "hash": [("HSET", kind, number, item) for number, item in items],
        "set": [("SADD", kind, item) for _, item in items],
        "zset": [("ZADD", kind, number % 97, item) for number, item in items],
        "list": [("RPUSH", kind, item) for _, item in items],
        "stream": [("XADD", kind, f"{number + 1}-1", "f", item) for number, item in items],
    }[kind]


def large_transaction(value: str) -> list[Command]:
    """Return a command that exceeds both limits of an ordinary transaction."""
    return [("MSET", *[word for key in KEYS for word in (key, value * 1_000)])]


@pytest.mark.parametrize(
    "release",
    ["0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", pytest.param("0.9.0", marks=pytest.mark.gate)],
)
def test_data_stays_whole_and_writable_during_and_after_an_upgrade(
    release: str, tmp_path: Path
) -> None:
    old_program = version_of(RELEASES[release], tmp_path / "old")
    (tmp_path / "real").mkdir()
    everything = [("MGET", *KEYS), *[read for kind in READ_ALL for read in read_all(kind, kind)]]
    with ExitStack() as stack:
        port = stack.enter_context(real_server(tmp_path / "real"))
        real = stack.enter_context(connected(f"redis://127.0.0.1:{port}"))
        settings = {"PYTHONPATH": old_program[-1]}
        cluster = stack.enter_context(running(tmp_path / "cluster", groups=2, settings=settings))
        del cluster.settings["PYTHONPATH"]
        assert release.encode() in cluster.cli("status", "--json").out
        old = stack.enter_context(connected(stack.enter_context(gateway(cluster, old_program))))
        compare(old, real, large_transaction("a"))
        for kind in READ_ALL:
            compare(old, real, grow(kind, range(600)))
            assert cluster.cli("list", f"{{{kind}}}/list/").out, "the collection has segments"
        compare(old, real, [("XGROUP", "CREATE", "stream", "g", 0)])

        new = stack.enter_context(connected(stack.enter_context(gateway(cluster))))
        for step, name in enumerate(cluster.nodes, start=1):
            cluster.kill(name)
            cluster.restart(name)
            cluster.wait_until_healthy()
            writer, reader = (new, old) if step % 2 else (old, new)
            compare(writer, real, everything)
            compare(writer, real, large_transaction(name[-1]))
            for kind in READ_ALL:
                compare(writer, real, grow(kind, range(600 * step, 600 * step + 200)))
            compare(reader, real, everything)
        assert release.encode() not in cluster.cli("status", "--json").out

        compare(new, real, [("DEL", *READ_ALL)])
        wait_for(
            lambda: not any(cluster.cli("list", f"{{{kind}}}/list/").out for kind in READ_ALL),
            "the removal of the segments",
        )


OLD_WRITER = """
import itertools, pathlib, sys, shardkv
assert shardkv.__version__ == "0.8.0"
stop = pathlib.Path(sys.argv[2])
with shardkv.connect(sys.argv[1].split(","), timeout=60) as kv:
    for number in itertools.count():
        kv.add("rounds")
        kv.put(f"token/~{number % 8}", "put")
        moved = [shardkv.Delete(f"token/{number}"), shardkv.Put(f"token/{number + 1}", "moved")]
        kv.txn([shardkv.Version(f"token/{number}")], moved)
        if stop.exists():
            break
print(number + 1)
"""
"""Renames one key from shard to shard, and writes others in the same range."""

OLD_RECORD_WRITER = """
import sys, shardkv
from shardkv import Put
assert shardkv.__version__ == "0.8.0"
with shardkv.connect(sys.argv[1].split(","), timeout=10) as kv:
    kv.put("user/ada", '{"email": "ada", "team": "old"}')
    kv.put_many({f"user/{number}": '{"team": "old"}' for number in range(3)})
    kv.txn([], [Put("user/3", '{"team": "old"}'), shardkv.Delete("user/0")])

    new, others = '{"email": "new"}', [Put(f"other/{number}", "") for number in range(20)]
    for write in (
        lambda: kv.put("user/new", new),
        lambda: kv.put("user/new", new, ttl=600),
        lambda: kv.append("user/new", new),
        lambda: kv.batch([Put("user/new", new)]),
        lambda: kv.txn([], [Put("user/new", new), *others]),
        lambda: kv.txn([], [*others, Put("user/new", new)]),
        lambda: kv.txn([], [Put(f"user/new{at}", '{"email": %d}' % at) for at in range(600)]),
        lambda: kv.put_many({f"user/new{at}": '{"email": %d}' % at for at in range(200)}),
        *[lambda at=at: kv.txn([], [*others, Put(f"user/new{at}", new)]) for at in range(8)],
    ):
        try:
            write()
        except shardkv.ShardKVError as error:
            print(type(error).__name__, error.retriable)
        else:
            print("written")
"""
"""Changes indexed records, and then tries to give some a new unique value."""


@pytest.mark.gate
def test_ranges_and_indexes_wait_for_the_last_node_and_then_cover_a_0_8_0_client(
    tmp_path: Path,
) -> None:
    source = version_of(RELEASES["0.8.0"], tmp_path / "old")[-1]
    with ExitStack() as stack:
        settings = {"PYTHONPATH": source}
        cluster = stack.enter_context(running(tmp_path / "cluster", groups=2, settings=settings))
        del cluster.settings["PYTHONPATH"]
        endpoints = [node.client for node in cluster.nodes.values()]
        kv = stack.enter_context(shardkv.connect(endpoints, timeout=60))
        kv.put("token/0", "moved")
        users = kv.view("user/", "json")
        users["ada"] = {"email": "ada", "team": "new"}
        command = [sys.executable, "-c", OLD_WRITER, ",".join(endpoints), tmp_path / "stop"]
        writer = stack.enter_context(subprocess.Popen(command, cwd=source, stdout=subprocess.PIPE))
        stack.callback(writer.kill)

        def rounds() -> int:
            assert writer.poll() is None, "the old client has failed"
            return int(kv.get("rounds") or 0)

        def record_tokens(t: shardkv.Transaction) -> list[bytes]:
            tokens = [row.key for row in t.list("token/") if row.value == b"moved"]
            t["seen"] = b" ".join(tokens)
            return tokens

        wait_for(rounds, "the old client's first write")
        for name in cluster.nodes:
            if name == "n3":
                # If the old node is a leader, the client knows only its address.
                old_node = f"(n3|{re.escape(cluster.nodes[name].client)}) runs an older"
                with pytest.raises(shardkv.Unavailable, match=old_node):
                    kv.transact(record_tokens, timeout=2)
                assert "seen" not in kv
                with pytest.raises(shardkv.Unavailable, match=old_node):
                    users.create_index("team", timeout=1)
            cluster.kill(name)
            cluster.restart(name)
            cluster.wait_until_healthy()

        first, transactions = rounds(), 0
        while transactions < 20 or rounds() < first + 20:
            assert len(kv.transact(record_tokens)) == 1
            assert [row.value for row in kv.snapshot(prefix="token/").values()].count(b"moved") == 1
            transactions += 1
        (tmp_path / "stop").touch()
        total = int(writer.communicate(timeout=60)[0])
        assert int(kv.get("rounds") or 0) == total
        assert kv.transact(record_tokens) == [b"token/%d" % total]

        assert not users.indexes()
        users.create_index("team")
        users.create_index("email", unique=True)
        command = [sys.executable, "-c", OLD_RECORD_WRITER, ",".join(endpoints)]
        outcomes = subprocess.check_output(command, cwd=source, text=True, timeout=60)
        assert {*outcomes.splitlines()} == {"BadCommand False"}, outcomes
        assert [*users.where(team="old").keys()] == [*users.keys()] == ["1", "2", "3", "ada"]
        assert not kv.count("other/")
        assert cluster.cli("ctl", "verify").status == 0
