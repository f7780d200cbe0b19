"""Tests that an invalid operation does not fail the other operations in its frame."""

import asyncio
from typing import Any

import pytest

from labrpc.errors import Refused
from raft.types import GroupId
from shardkv.access.table import User
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.replica_link import ReadPending
from shardkv.common.types import KeyVersion
from shardkv.errors import InvalidArgument
from shardkv.protocol import kv, reads
from shardkv.protocol.causal_tokens import NO_POSITION
from shardkv.protocol.consistency import reading
from tests.support.limited_users import AuthorizedCluster, key_in, with_users
from tests.support.redis_cluster import Error, World, run_with_gateways
from tests.support.users import OPS, WRITER

LONG = "k" * 5000


@pytest.mark.long
def test_a_bad_key_at_the_gateway_fails_no_other_command() -> None:
    commands = ["GET ?", "TTL ?", "EXISTS ?", "SET ? v", "INCR ?", "DEL ?", "EXPIRE ? 5"]
    commands += ["MGET good ?", "MSET good other ? v", "LPUSH ? v", "BLPOP ? 1", "RENAME good ?"]

    async def scenario(world: World) -> None:
        careless, innocent = world.client(), world.client()
        await innocent.ask("SET good value")
        for command in commands:
            for key in ("", LONG):
                careless.send(
                    [key if word == "?" else word for word in command.split()], "GET good"
                )
                innocent.send("GET good", "TTL good", "SET good value")
                error = await careless.next()
                assert isinstance(error, Error) and "key must be 1 to" in error, command
                assert await careless.next() == "value", command
                assert [await innocent.next() for _ in range(3)] == ["value", -1, "OK"], command

    run_with_gateways(scenario, gateways=1)


@pytest.mark.parametrize("consistency", ["linearizable", "spread"])
def test_a_read_that_only_the_node_rejects_fails_alone(consistency: str) -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        clerk, key = world.ops, b"{a}good"
        await clerk.put(key, "")

        def unchecked(key: bytes) -> Any:
            future = asyncio.get_running_loop().create_future()
            spread = ReadPending(future, key, reading("spread", None), None)
            pending = spread if consistency == "spread" else Pending(future, key)
            return clerk._operations.run(pending, None)

        calls = [unchecked(key + LONG.encode() * (number % 7 == 3)) for number in range(20)]
        appends = [clerk.append(key, "x") for _ in range(10)]
        results = await asyncio.gather(*calls, *appends, return_exceptions=True)
        failed = {at: error for at, error in enumerate(results) if isinstance(error, Exception)}
        assert list(failed) == [3, 10, 17]
        assert all(isinstance(error, InvalidArgument) for error in failed.values())
        assert await clerk.get(key) == b"x" * 10

    with_users(scenario)


@pytest.mark.parametrize("version", [-1, 2**64 - 1, 2**70])
def test_a_bad_renewal_fails_alone(version: int) -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        clerk = world.ops
        good = await clerk.put("a", "1", ttl=60)
        bad, renewed, written = await asyncio.gather(
            clerk._internals.renew_ttls({b"a": KeyVersion(version)}),
            clerk._internals.renew_ttls({b"a": good}),
            clerk.put("{a}b", "1", ttl=60, session=clerk.session()),
            return_exceptions=True,
        )
        assert isinstance(bad, InvalidArgument)
        assert renewed == [] and isinstance(written, int)

    with_users(scenario)


@pytest.mark.parametrize("user", [OPS, WRITER], ids=lambda user: user.name)
def test_a_node_refuses_a_whole_frame_that_has_an_invalid_operation(user: User) -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        number, leader = world.leader_of(0)
        gid, keys = GroupId(number), [key_in(0, b"web/"), b""]
        questions = tuple(reads.KeyRead(key, NO_POSITION) for key in keys)
        for method, body in {
            kv.KV: kv.encode_frame(gid, 0, map(kv.Get, keys)),
            kv.KV_TXN: kv.encode_frame(gid, 0, map(kv.GetWithTtl, keys)),
            reads.READ: reads.encode_read(reads.ReadFrame(gid, 0, False, 0, questions)),
        }.items():
            with pytest.raises(Refused, match="INVALID_ARGUMENT: key must be 1 to"):
                await world.connections(user).call(leader, method, body, timeout=5)

    with_users(scenario)
