"""Tests of the fenced writes that commands make under `shardkv lock`."""

import pytest

from labrpc.sim.chance import RngStreams
from shardkv.cli.files import files
from shardkv.cli.main import COMMANDS
from shardkv.common.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.common.types import Put
from shardkv.errors import BadCommand, LockLost, TransactionTooLong, Unavailable
from shardkv.group.statemachine.transaction_table import PreparedPart, PreparedWrite, encode_part
from shardkv.protocol.command_codec import decode, encode
from shardkv.protocol.commands import BatchWrite, Chunk, Op, Prepare, TransactionId
from shardkv.recipes.fenced import Fenced
from simulator.cluster import SimCluster
from tests.support.fenced_commands import NO_FENCED_WRITES, WRITES
from tests.support.older_nodes import run_as_older
from tests.support.one_node import in_virtual_time, one_node

FULL = bytes(VALUE_BYTES_MAX)


def test_every_command_is_known_to_write_keys_or_not():
    commands = {*COMMANDS, *[f"files {name}" for name in files.list_commands(None)]} - {"files"}

    assert commands - NO_FENCED_WRITES == set(WRITES)


@in_virtual_time
async def test_the_ttl_of_a_file_and_of_a_full_value_can_be_changed():
    async with one_node(1) as node, node.kv.lock("job"):
        kv = node.kv
        await kv.put("full", FULL)
        async with kv.files.open("file", "wb") as file:
            await file.write(bytes(20_000))

        for key in (b"full", b"file"):
            value, _ = await kv._internals.read_row(key)
            assert await kv.expire(key, 600)
            assert 590 < await kv.remaining(key) <= 600
            assert await kv.persist(key)
            assert (await kv.remaining(key), (await kv._internals.read_row(key)).value) == (
                None,
                value,
            )
        assert not await kv.expire(b"absent", 600)


@pytest.mark.parametrize("tag", [b"{job}", b"{a}", b"{b}"])
@in_virtual_time
async def test_the_largest_put_is_fenced(tag):
    key = tag.ljust(KEY_BYTES_MAX, b"k")
    async with one_node(1, 2) as node:
        claim = b"{job}/lock/0"
        held = Fenced(node.kv, claim, await node.kv.put(claim, "holder", ttl=600))
        await held.put(key, FULL, ttl=600)
        assert await node.kv.get(key) == FULL
        with pytest.raises(TransactionTooLong, match="for one key"):
            await held.txn([], [Put(key, FULL), Put(key, "")])

        await node.kv.delete(held.claim)
        with pytest.raises(LockLost):
            await held.put(key, b"x" * VALUE_BYTES_MAX)
        assert await node.kv.get(key) == FULL


@pytest.mark.long
@in_virtual_time
async def test_a_full_value_waits_for_feature_level_7():
    cluster = SimCluster(RngStreams("older"), nodes=3, groups=1, nshards=2)
    await cluster.start()
    upgrade = run_as_older(cluster.nodes["n2"], 6)
    kv, _ = await cluster.join_all()
    async with kv.lock("job") as held:
        with pytest.raises(Unavailable):
            await held.put("k", FULL, timeout=3)
        assert await kv.get("k") is None

        upgrade()
        await held.put("k", FULL, timeout=60)


def test_the_largest_piece_has_format_7_and_its_prepared_row_can_migrate():
    writes = tuple([BatchWrite(Op.PUT, b"k" * 8, bytes(2048), 2**62, 2**36)] * 512)
    id_ = TransactionId(3, 8, 5)
    piece = Prepare(3, 8, 6, 4, id_, 4, (), writes, is_piece=True)
    raw = encode(piece)

    assert raw.hex().startswith("99071e03080604940308050490dc0200")
    assert decode(raw) == piece
    with pytest.raises(TransactionTooLong):
        decode(raw[:1] + b"\6" + raw[2:])
    prepared = [PreparedWrite(Op.PUT, each.key, each.value, 2**36) for each in writes]
    row = encode_part(PreparedPart(id_, 4, (), tuple(prepared), True))
    chunk = Chunk(3, 4, 17, b"", b"q", ((b"p", row),), 7)
    assert decode(encode(chunk)) == chunk
    with pytest.raises(BadCommand):
        decode(encode(chunk._replace(level=6)))
