"""Sends every Redis key command with each of its keys outside the user's permissions.

The command must fail with NOPERM and change nothing, not even the user's own keys: a `RENAME` or
`LMOVE` that is denied halfway would lose data. The other endpoints are in
`tests/shardkv/node/auth/test_permission_matrix.py`.
"""

import pytest

from shardkv.redis.commands.table import COMMANDS
from shardkv.redis.keyspace_commands import KEYSPACE_COMMANDS
from tests.support.permission_gateway import with_gateway
from tests.support.permission_matrix import (
    PREFIXES,
    READ,
    USERS,
    WRITE,
    Keys,
    may,
    settle,
)
from tests.support.redis_cluster import Error
from tests.support.users import OPS

CREATE = {
    "string": ["SET {} 15 EX 90000"],
    "hash": ["HSET {} f 1 g 2"],
    "set": ["SADD {} m n {}"],
    "list": ["RPUSH {} 2 1 3"],
    "zset": ["ZADD {} 1 m 2 n"],
    "geo": ["GEOADD {} 1 1 m 2 2 n"],
    "hyperloglog": ["PFADD {} {}"],
    "stream": [
        "XADD {} 1-1 f 1",
        "XADD {} 2-1 f 2",
        "XGROUP CREATE {} g 0",
        "XREADGROUP GROUP g c COUNT 1 STREAMS {} >",
    ],
}
EXAMPLES = {
    "string": """
        APPEND W x; DECR W; DECRBY W 2; GETDEL W; GETEX W PERSIST; GETEX W PXAT 1; GETSET W x;
        INCR W; INCRBY W 2; INCRBYFLOAT W 2; MSET W x W y; MSETNX N x N y; SET W x;
        PSETEX W 9000000 x; SET W x XX GET; SET W x PXAT 1;
        SETEX W 9000 x; SETNX N x; SETRANGE W 0 x; SETBIT W 0 1;
        BITFIELD W SET u8 0 1; BITOP OR W R R; COPY R N; COPY R W REPLACE; DEL W; DEL W W;
        UNLINK W W; EXPIRE W 9000; EXPIRE W 0; EXPIREAT W 1; PEXPIRE W -1; PEXPIREAT W 1; PERSIST W;
        RENAME W W; RENAME W N; RENAMENX W N; PUBLISH N x;
        GET R; GETRANGE R 0 1; LCS R R; MGET R R; STRLEN R; SUBSTR R 0 1; BITCOUNT R;
        BITFIELD_RO R GET u8 0; BITPOS R 1; GETBIT R 0; EXISTS R R; EXPIRETIME R; MEMORY USAGE R;
        OBJECT ENCODING R; PEXPIRETIME R; PTTL R; TOUCH R; TTL R; TYPE R""",
    "hash": """
        HDEL W f; HDEL W f g; HINCRBY W f 1; HINCRBYFLOAT W f 1; HMSET W f x; HSET W f x;
        HSETNX W h x; DEL W; HEXISTS R f; HGET R f; HGETALL R; HKEYS R; HLEN R; HMGET R f;
        HRANDFIELD R; HSCAN R 0; HSTRLEN R f; HVALS R""",
    "set": """
        SADD W x; SDIFFSTORE W R R; SINTERSTORE W R R; SUNIONSTORE W R R; SMOVE W N m; SPOP W;
        SPOP W 9; SREM W m; SCARD R; SDIFF R R; SINTER R R; SINTERCARD 2 R R; SISMEMBER R m;
        SMEMBERS R; SMISMEMBER R m; SRANDMEMBER R; SSCAN R 0; SUNION R R""",
    "list": """
        LINSERT W BEFORE 1 x; LMOVE W W LEFT LEFT; LMPOP 1 W LEFT; LPOP W; LPUSH W x; LPUSHX W x;
        LREM W 0 1; LSET W 0 x; LTRIM W 1 0; RPOP W 9; RPOPLPUSH W W; RPUSH W x; RPUSHX W x;
        SORT R STORE W; BLMOVE W W LEFT LEFT 1; BLMPOP 1 1 W LEFT; BLPOP W 1; BRPOP W 1;
        BRPOPLPUSH W W 1; LINDEX R 0; LLEN R; LPOS R 1; LRANGE R 0 -1; SORT_RO R""",
    "zset": """
        ZADD W 3 x; ZDIFFSTORE W 2 R R; ZINCRBY W 1 m; ZINTERSTORE W 2 R R; ZMPOP 1 W MIN;
        ZPOPMAX W; ZPOPMIN W 9; ZRANGESTORE W R 0 0; ZREM W m; ZREMRANGEBYLEX W - +;
        ZREMRANGEBYRANK W 0 -1; ZREMRANGEBYSCORE W 0 1; ZUNIONSTORE W 2 R R; BZMPOP 1 1 W MIN;
        BZPOPMAX W 1; BZPOPMIN W 1; ZCARD R; ZCOUNT R 0 1; ZDIFF 2 R R; ZINTER 2 R R;
        ZINTERCARD 2 R R; ZLEXCOUNT R - +; ZMSCORE R m; ZRANDMEMBER R; ZRANGE R 0 -1;
        ZRANGEBYLEX R - +; ZRANGEBYSCORE R 0 1; ZRANK R m; ZREVRANGE R 0 -1; ZREVRANGEBYLEX R + -;
        ZREVRANGEBYSCORE R 1 0; ZREVRANK R m; ZSCAN R 0; ZSCORE R m; ZUNION 2 R R""",
    "geo": """
        GEOADD W 3 3 x; GEORADIUS R 1 1 9 km STORE W; GEORADIUSBYMEMBER R m 9 km STORE W;
        GEOSEARCHSTORE W R FROMMEMBER m BYRADIUS 9 km; GEODIST R m n; GEOHASH R m; GEOPOS R m;
        GEORADIUS_RO R 1 1 9 km; GEORADIUSBYMEMBER_RO R m 9 km;
        GEOSEARCH R FROMMEMBER m BYRADIUS 9 km""",
    "hyperloglog": "PFADD W x; PFMERGE W R; PFCOUNT R R",
    "stream": """
        XACK W g 1-1; XADD W 3-1 f 3; XAUTOCLAIM W g d 0 0; XCLAIM W g d 0 1-1; XDEL W 1-1;
        XGROUP DESTROY W g; XREADGROUP GROUP g c STREAMS W >; XSETID W 9-1; XTRIM W MAXLEN 0;
        XINFO STREAM R; XLEN R; XPENDING R g; XRANGE R - +; XREAD STREAMS R 0; XREVRANGE R + -""",
}
"""Commands by the type of their keys. W is a key that is changed, N a new one and R one that is
only read."""
WITHOUT_EXAMPLE = {"script", "eval", "eval_ro", "evalsha", "evalsha_ro", "move"}
"""Scripts need a real process; their writes are committed like those of `MULTI`. `MOVE` is tested
with the commands for a whole database."""
NEEDS = {"W": WRITE, "N": WRITE, "R": READ}
OWN, READABLE, FOREIGN = "b/1", "a/", "c/"


def examples(kind):
    return [each.split() for each in EXAMPLES[kind].split(";")]


async def create(ops, kind, prefixes):
    """Create the keys that `with_keys` names."""
    keys = [f"{prefix}{kind}{at}" for prefix in prefixes for at in range(3)]
    commands = [each.replace("{}", key) for key in keys for each in CREATE[kind]]
    new = [f"{key}new" for key in keys]
    assert isinstance(await ops.ask("MULTI", ["DEL", *keys, *new], *commands, "EXEC"), list)
    await settle()


def with_keys(words, kind, slot=None, prefix=OWN):
    """Fill in the user's own keys, except that the key at position `slot` gets this prefix."""
    slots = [at for at, word in enumerate(words) if word in NEEDS]
    return [
        f"{prefix if at == slot else OWN}{kind}{slots.index(at)}{'new' * (word == 'N')}"
        if at in slots
        else word
        for at, word in enumerate(words)
    ]


async def check_denied(matrix, client, *commands):
    before = matrix.rows()
    reply = await client.ask(*commands)
    await settle()

    assert isinstance(reply, Error) and reply.startswith("NOPERM"), (commands, reply)
    assert not matrix.changed_since(before), commands


def check_examples(directory, kinds, names, *, in_transactions=False):
    async def scenario(matrix, gateways):
        ops = await gateways.client(OPS)
        for kind, commands in kinds.items():
            await create(ops, kind, (OWN, READABLE, FOREIGN))
            for one in map(USERS.get, names):
                client = await gateways.client(one)
                for words in commands:
                    for slot, need in enumerate(map(NEEDS.get, words)):
                        for prefix in (READABLE, FOREIGN) if need else ():
                            if may(one, need, Keys(prefix)):
                                continue
                            command = with_keys(words, kind, slot, prefix)
                            if in_transactions:
                                own = f"SET {OWN}other x"
                                await check_denied(matrix, client, "MULTI", own, command, "EXEC")
                            else:
                                await check_denied(matrix, client, command)

    with_gateway(directory, scenario)


ALL_EXAMPLES = {kind: examples(kind) for kind in EXAMPLES}


@pytest.mark.long
def test_no_command_reaches_beyond_the_users_prefixes(tmp_path):
    check_examples(tmp_path, ALL_EXAMPLES, ["several"])


@pytest.mark.long
@pytest.mark.parametrize("in_transactions", [False, True])
@pytest.mark.parametrize("name", sorted({*USERS} - {"anybody", "no-keys", "writes-all"}))
def test_no_command_reaches_beyond_the_prefixes_of_any_user(name, in_transactions, tmp_path):
    check_examples(tmp_path, ALL_EXAMPLES, [name], in_transactions=in_transactions)


@pytest.mark.long
def test_every_example_succeeds_with_the_permissions_that_it_states(tmp_path):
    async def scenario(matrix, gateways):
        ops, client = await gateways.client(OPS), await gateways.client(USERS["several"])
        for kind, commands in ALL_EXAMPLES.items():
            await create(ops, kind, (OWN, READABLE))
            for words in commands:
                slot = words.index("R") if "R" in words else None
                before = matrix.rows()
                reply = await client.ask(with_keys(words, kind, slot, READABLE))
                await settle()
                changed = matrix.changed_since(before)

                assert not isinstance(reply, Error), (words, reply)
                assert bool(changed) == ("W" in words or "N" in words), words
                assert not [key for key in changed if READABLE in key], words
                if changed:
                    await create(ops, kind, (OWN,))

    with_gateway(tmp_path, scenario)


@pytest.mark.parametrize("name", ["several", "reads-all", "reads-all-only"])
def test_commands_for_a_whole_database_need_permission_for_all_of_it(name, tmp_path):
    async def scenario(matrix, gateways):
        one, ops = USERS[name], await gateways.client(OPS)
        client = await gateways.client(one)
        await create(ops, "string", (OWN, READABLE, FOREIGN))
        for command in ("FLUSHDB", "FLUSHALL", "FLUSHDB ASYNC", f"MOVE {OWN}string0 1"):
            await check_denied(matrix, client, command)
        await check_denied(matrix, client, "SELECT 1", "FLUSHDB")
        await client.ask("SELECT 0")
        for keys in PREFIXES:
            commands = [f"KEYS {keys.prefix}*", f"SCAN 0 MATCH {keys.prefix}*"]
            for command in commands + ["DBSIZE", "RANDOMKEY"] * (not keys.prefix):
                if may(one, READ, keys):
                    assert not isinstance(await client.ask(command), Error), command
                else:
                    await check_denied(matrix, client, command)

    with_gateway(tmp_path, scenario)


def test_every_key_command_has_an_example():
    commands = [words for each in ALL_EXAMPLES.values() for words in each]
    written = {words[0].lower() for words in commands if {"W", "N"} & {*words}}

    assert {words[0].lower() for words in commands} == {*COMMANDS} - WITHOUT_EXAMPLE
    assert (
        written == {name for name in COMMANDS if COMMANDS[name].flags == "write"} - WITHOUT_EXAMPLE
    )
    assert {*KEYSPACE_COMMANDS} == {"dbsize", "flushall", "flushdb", "keys", "randomkey", "scan"}
