"""Tests for upgrading a cluster that mixes three versions, from the first to the current one."""

import asyncio
import signal
import subprocess
import time
from pathlib import Path

import pytest

import shardkv
from labrpc.transport import Address
from shardctrler.types import ShardId
from shardkv import Add, aio
from shardkv.common.routing import SlotRouting
from shardkv.common.types import Answer, Code, SessionId
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    BatchWrite,
    Command,
    Op,
    OpenSession,
    Prepare,
    TransactionId,
)
from shardkv.protocol.kv import KV_3, Status, decode_reply, encode_frame
from tests.support.cluster_operations import bootstrapped_by, restart_as
from tests.support.processes import Cluster, run, running
from tests.support.versions import FIRST, SECOND, version_of


async def lock(kv: aio.AsyncStore, key: bytes) -> None:
    """Prepare a transaction that writes the key, as a client does, and never finish it."""
    engine = kv._operations
    config, view = kv._internals.config, engine._cluster_view.view
    assert config is not None and view is not None
    routing = SlotRouting(len(config.shards))
    shard = routing(key)
    home = next(ShardId(s) for s, gid in enumerate(config.shards) if gid != config.owner(shard))

    async def ask(of: ShardId, command: Command) -> Answer:
        gid = config.owner(of)
        frame = encode_frame(gid, config.number, [encode(command)])
        for member in view.directory.members(gid) * 20:
            body = await engine._transport.call(Address(member.address), KV_3, frame, timeout=5.0)
            reply = decode_reply(body)
            if reply.status is Status.ANSWERED and isinstance(reply.results[0], Answer):
                return reply.results[0]
        raise AssertionError(f"group {gid} does not answer")

    session = SessionId((await ask(shard, OpenSession(shard))).details[0])
    at_home = SessionId((await ask(home, OpenSession(home))).details[0])
    write = BatchWrite(Op.PUT, key, b"never")
    part = Prepare(shard, session, 1, 1, TransactionId(home, at_home, 1), 1, (), (write,))
    assert (await ask(shard, part)).code is Code.OK


@pytest.mark.release
@pytest.mark.parametrize("commit", [FIRST, SECOND])
def test_old_client_blocks_only_on_a_locked_key(tmp_path: Path, commit: str) -> None:
    """The client that locked the key has died, and the leader unlocks it after two seconds."""
    program = version_of(commit, tmp_path / commit)

    def old(cluster: Cluster, *words: str) -> str:
        more = ("--endpoints", ",".join(cluster.endpoints), "--timeout", "20")
        asked = [*program, *words, *more]
        return subprocess.run(asked, capture_output=True, text=True, check=True).stdout.strip()

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, aio.connect(cluster.endpoints) as kv:
            await poller.wait_caught_up()
            for key in ("locked", "free"):
                await kv.put(key, "before")
            for words in (("put", "locked", "after"), ("get", "locked"), ("list", "lo")):
                await lock(kv, b"locked")
                began = time.monotonic()
                waiting = asyncio.ensure_future(asyncio.to_thread(old, cluster, *words))
                assert await asyncio.to_thread(old, cluster, "get", "free") == "before"
                said = await waiting
                assert time.monotonic() - began > 1.0, "the key was locked"
                assert "never" not in said
            assert await kv.get("locked") == b"after"

    with running(tmp_path / "cluster", groups=2, settings={"SHARDKV_HEAL": "false"}) as cluster:
        run(scenario(cluster), 120)


@pytest.mark.release
def test_each_transaction_type_waits_until_all_nodes_support_it(tmp_path: Path) -> None:
    """A node of the first version blocks all transactions, and one of the second cross-group ones.

    Plain writes are unaffected, and all replicas stay identical. Afterwards, an older program
    refuses to modify the directory and says what to do.
    """
    _, second = (version_of(c, tmp_path / c) for c in (FIRST, SECOND))
    keys = [f"{number} account" for number in range(12)]

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, aio.connect(cluster.endpoints) as kv:
            await poller.wait_caught_up()
            await restart_as(cluster, poller, "n2", second)
            await restart_as(cluster, poller, "n1", None)
            await plain(kv)
            config = kv._internals.config
            assert config is not None
            routing = SlotRouting(len(config.shards))
            owners = {key: config.owner(routing(key.encode())) for key in keys}
            ours = [key for key in keys if owners[key] == owners[keys[0]]]
            assert 1 < len(ours) < len(keys), "the keys must span two groups"

            with pytest.raises(shardkv.Unavailable, match="older version"):
                await kv.txn([], [Add(key) for key in ours], timeout=3.0)
            await restart_as(cluster, poller, "n3", None)
            assert (await kv.txn([], [Add(key) for key in ours], timeout=30.0)).numbers == (
                1,
            ) * len(ours)
            with pytest.raises(shardkv.ShardKVError, match="older version"):
                await kv.txn([], [Add(key) for key in keys], timeout=3.0)
            await plain(kv)

            await restart_as(cluster, poller, "n2", None)
            done = None
            for _ in range(50):  # the client retries once a second
                done = done or await added(kv, keys)
                await asyncio.sleep(0.0 if done else 0.2)
            assert done is not None
            assert sum(number or 0 for number in done.numbers) == len(keys) + len(ours)
            for leader in ("n1", "n2", "n3"):
                for gid in ("1", "2"):
                    led = await asyncio.to_thread(cluster.cli, "ctl", "transfer", gid, leader)
                    assert led.status == 0, led
                await kv.txn([], [Add(key) for key in keys], timeout=30.0)
            same = await asyncio.to_thread(cluster.cli, "ctl", "verify")
            assert same.status == 0, same

            cluster.send("n2", signal.SIGTERM)
            await asyncio.to_thread(cluster.wait_ended, "n2")
            data = cluster.nodes["n2"].data
            older = await asyncio.to_thread(cluster.start_node, data, program=second)
            assert await asyncio.to_thread(older.wait, 30) == 4
            said = (cluster.directory / f"{data.name}.err").read_text()
            assert "Start the newer version that wrote it" in said

    async def added(kv: aio.AsyncStore, keys: list[str]) -> shardkv.TxnResult | None:
        try:
            return await kv.txn([], [Add(key) for key in keys], timeout=5.0)
        except shardkv.NotOneShard:
            return None

    async def plain(kv: aio.AsyncStore) -> None:
        for number in range(50):
            began = time.monotonic()
            await kv.put(f"plain {number}", str(number))
            assert time.monotonic() - began < 2.0

    with bootstrapped_by(tmp_path / FIRST, tmp_path / "cluster", groups=2) as cluster:
        run(scenario(cluster), 300)
