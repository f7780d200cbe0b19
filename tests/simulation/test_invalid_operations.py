"""Tests that an invalid operation does not fail the other operations in its frame."""

import asyncio
from typing import Any

import pytest

from labrpc.errors import Refused
from raft.types import GroupId
from shardkv.access.table import User
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.replica_link import ReadPending
from shardkv.common.consistency import reading
from shardkv.common.types import Answer, Code, KeyVersion
from shardkv.errors import InvalidArgument
from shardkv.group.server import invalid_operations
from shardkv.protocol import kv, reads
from shardkv.protocol.causal_tokens import NO_POSITION
from tests.support.limited_users import AuthorizedCluster, key_in, with_users
from tests.support.redis_cluster import Error, World, run_with_gateways
from tests.support.users import OPS, WRITER

BAD = Answer(Code.BAD_COMMAND)
LONG = "k" * 5000


@pytest.fixture(params=["current nodes", "older nodes"])
def any_nodes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes before 0.4.0 refuse the whole frame."""
    if request.param == "older nodes":
        monkeypatch.setattr(invalid_operations, "valid_part", lambda *_: None)


@pytest.mark.slow
@pytest.mark.usefixtures("any_nodes")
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


@pytest.mark.smoke("older nodes-spread")
@pytest.mark.slow
@pytest.mark.usefixtures("any_nodes")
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


@pytest.mark.usefixtures("any_nodes")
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


@pytest.mark.smoke("True-writer")
@pytest.mark.slow
@pytest.mark.parametrize("user", [OPS, WRITER], ids=lambda user: user.name)
@pytest.mark.parametrize("permissions_change", [False, True])
def test_a_node_answers_the_valid_operations_of_a_frame(
    user: User, permissions_change: bool
) -> None:
    """Clients before 0.4.0 send such frames and do not split them when they are refused."""

    async def scenario(world: AuthorizedCluster) -> None:
        mine, theirs = key_in(0, b"web/"), key_in(0, b"other/")
        await world.ops.put_many({mine: "1", theirs: "2"})
        number, leader = world.leader_of(0)
        gid, keys = GroupId(number), [b"", mine, LONG.encode(), theirs]

        async def call(method: str, body: bytes) -> bytes:
            calling = asyncio.ensure_future(
                world.connections(user).call(leader, method, body, timeout=5)
            )
            while permissions_change and not calling.done():
                world.change(user)
                await asyncio.sleep(0.0001)
            return await calling

        def check(results: Any, value_of: Any) -> None:
            assert (results[0], value_of(results[1]), results[2]) == (BAD, b"1", BAD)
            is_withheld = isinstance(results[3], kv.Denied | kv.FailureReason)
            assert is_withheld if user is WRITER else value_of(results[3]) == b"2"

        for method, make in ((kv.KV, kv.Get), (kv.KV_TXN, kv.GetWithTtl)):
            frame = kv.encode_frame(gid, 0, map(make, keys), wants_epochs=True)
            reply = kv.decode_reply(await call(method, frame))
            check(reply.results, lambda row: row.value)
            assert reply.epochs[0] == 0 < reply.epochs[1]
        questions = tuple(reads.KeyRead(key, NO_POSITION) for key in keys)
        frame = reads.encode_read(reads.ReadFrame(gid, 0, False, 0, questions))
        read = reads.decode_read_reply(await call(reads.READ, frame))
        check(read.results, lambda served: served.row.value)

        with pytest.raises(Refused, match="key must be 1 to"):
            await call(kv.KV, kv.encode_frame(gid, 0, [kv.Get(b"")]))

    with_users(scenario)
