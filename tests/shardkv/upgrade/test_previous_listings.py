"""The listing RPCs of 0.9.0. `tests/processes/test_listing_upgrade.py` runs its real code."""

import pytest

from labrpc.errors import Refused
from shardkv.client.internals import internals_of
from shardkv.protocol.kv import FORMAT, pack, unpack
from shardkv.protocol.list_pages import LIST
from shardkv.upgrade.previous_release.listings import ALIASES, adapt_client
from tests.support.limited_users import key_in, with_users
from tests.support.users import READER
from tests.support.weaker_reads import run_scenario


def request_of(method, gid, prefix, shard=0):
    if method == "list.compact":
        options = pack((FORMAT, gid, 0, False, 0, True, 9, 999, [shard]))
        return pack((FORMAT, options, prefix, None, [b"", b"\xff", False]))
    bounds = () if method in ("list", "list.export") else (b"", b"\xff", False, b"", 0)
    page = gid, 0, False, 0, prefix, True, 9, 999, [(shard, None, 0, 0)]
    return pack((FORMAT, *page, *bounds))


def test_each_method_is_validated_and_authorized_by_its_prefix():
    async def scenario(world):
        keys = [key_in(0, prefix) for prefix in (b"other/", b"web/")]
        await world.ops.put_many(dict.fromkeys(keys, "1"))
        (gid, to), call = world.leader_of(0), world.connections(READER).call
        for method in ALIASES:
            reply = await call(to, method, request_of(method, gid, b"web/"), timeout=5)
            if method == "count.user":
                assert unpack(reply, 7)[5] == 1
            else:
                assert [key in reply for key in keys] == [False, True]
            for body, code in [
                (request_of(method, gid, b"other/"), "PERMISSION_DENIED"),
                (request_of(method, gid, "web/"), "INVALID_ARGUMENT"),
                (request_of(method, gid, b"web/", shard=None), "INVALID_ARGUMENT"),
                (pack((FORMAT,)), "INVALID_ARGUMENT"),
            ]:
                with pytest.raises(Refused) as refusal:
                    await call(to, method, body, timeout=5)
                assert refusal.value.code == code, method

    with_users(scenario)


@pytest.mark.long
def test_a_translated_listing_follows_moving_shards():
    async def scenario(world):
        keys = sorted(b"k%04d" % number for number in range(5000))
        await world.clerk.put_many(dict.fromkeys(keys, "v"))
        for node in world.cluster.nodes.values():
            del node.transport._handlers[LIST]
        client, _ = world.cluster.client()
        adapt_client(internals_of(client))

        listed = []
        async for row in client.list("k", session=client.session(), reverse=True):
            listed.append(row.key)
            if len(listed) % 1000 == 1:
                shard = len(listed) // 1000
                await world.admin.move(shard, 3 - client._internals.config.shards[shard])
                assert await client.count("k") == len(keys)
        assert listed == keys[::-1]

    run_scenario(scenario, groups=2)
