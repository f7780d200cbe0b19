"""An expensive legal form of each Redis command that reaches the store.

Scripts are left out, because they run in a worker process under a time limit of their own.
"""

import asyncio
from random import Random

from shardkv.redis.commands.table import COMMANDS, SCRIPTS
from shardkv.redis.connection import Connection
from shardkv.redis.gateway import Gateway, NoAuthStore
from shardkv.redis.keyspace_commands import KEYSPACE_COMMANDS
from tests.overload.costs import ENCODE, spend
from tests.overload.scene import LARGE, SMALL, WRITTEN_VALUE

KINDS = [name for name in (*COMMANDS, *KEYSPACE_COMMANDS) if name not in {*SCRIPTS, "script"}]
MEMBERS = [f"member-{number:04}" for number in range(200)]
WORDS = {
    "large": LARGE[0],
    "all-large": " ".join(LARGE),
    "many-small": " ".join(SMALL[:100]),
    "members": " ".join(MEMBERS),
    "pairs": " ".join(f"{number} {member}" for number, member in enumerate(MEMBERS)),
    "places": " ".join(f"{number / 100} 0 {member}" for number, member in enumerate(MEMBERS)),
    "member": MEMBERS[0],
    "value": WRITTEN_VALUE.decode(),
}
"""What the placeholders in a command stand for. `{new}` is a key of the client's own."""
DATA = """
HSET hash {pairs}; SADD set {members}; RPUSH list {members}; ZADD zset {pairs}; GEOADD geo {places};
PFADD hll {members}; SET text {member}; XADD stream 1-1 {pairs}; XGROUP CREATE stream group 0;
XREADGROUP GROUP group consumer STREAMS stream >
"""
FORMS = """
APPEND {new} {value}; DECR number; DECRBY number 2; GET {large}; GETDEL {large};
GETEX text EX 600; GETRANGE {large} 0 -1; GETSET {new} {value}; INCR number; INCRBY number 2;
INCRBYFLOAT number 0.5; LCS text text IDX; MGET {all-large}; MSET {new} {value};
MSETNX {new} {value}; PSETEX {new} 600000 {value}; SET {new} {value}; SETEX {new} 600 {value};
SETNX {new} {value}; SETRANGE {new} 30000 v; STRLEN {large}; SUBSTR {large} 0 -1;

BITCOUNT {large}; BITFIELD {new} SET u8 200000 1; BITFIELD_RO {large} GET u8 0;
BITOP NOT {new} text; BITPOS {large} 0; GETBIT {large} 0; SETBIT {new} 200000 1;

COPY hash {new}; DEL {many-small}; EXISTS {all-large}; EXPIRE hash 600; EXPIREAT hash 2000000000;
EXPIRETIME {large}; MEMORY USAGE {large}; MOVE hash 1; OBJECT ENCODING {large}; PERSIST {large};
PEXPIRE hash 600000; PEXPIREAT hash 2000000000000; PEXPIRETIME {large}; PTTL {large};
RENAME hash hash; RENAMENX hash set; TOUCH {all-large}; TTL {large}; TYPE {large};
UNLINK {many-small};

HDEL hash {members}; HEXISTS hash 0; HGET hash 0; HGETALL hash; HINCRBY hash n 1;
HINCRBYFLOAT hash n 0.5; HKEYS hash; HLEN hash; HMGET hash {members}; HMSET hash {pairs};
HRANDFIELD hash -200 WITHVALUES; HSCAN hash 0 COUNT 1000; HSET hash {pairs}; HSETNX hash {new} v;
HSTRLEN hash 0; HVALS hash;

SADD set {members}; SCARD set; SDIFF set {new}; SDIFFSTORE result set {new}; SINTER set set;
SINTERCARD 2 set set; SINTERSTORE result set set; SISMEMBER set {member}; SMEMBERS set;
SMISMEMBER set {members}; SMOVE set result {member}; SPOP set 10; SRANDMEMBER set -200;
SREM set {members}; SSCAN set 0 COUNT 1000; SUNION set set; SUNIONSTORE result set set;

LINDEX list 100; LINSERT list BEFORE absent v; LLEN list; LMOVE list list LEFT RIGHT;
LMPOP 1 list LEFT COUNT 10; LPOP list 10; LPOS list absent; LPUSH list {new}; LPUSHX list {new};
LRANGE list 0 -1; LREM list 0 absent; LSET list 100 v; LTRIM list 0 -2; RPOP list 10;
RPOPLPUSH list list; RPUSH list {new}; RPUSHX list {new}; SORT list ALPHA STORE result;
SORT_RO list ALPHA;

ZADD zset {pairs}; ZCARD zset; ZCOUNT zset -inf +inf; ZDIFF 2 zset {new};
ZDIFFSTORE result 2 zset {new}; ZINCRBY zset 1 {member}; ZINTER 2 zset zset; ZINTERCARD 2 zset zset;
ZINTERSTORE result 2 zset zset; ZLEXCOUNT zset - +; ZMPOP 1 zset MIN COUNT 10;
ZMSCORE zset {members}; ZPOPMAX zset 10; ZPOPMIN zset 10; ZRANDMEMBER zset -200;
ZRANGE zset 0 -1 WITHSCORES; ZRANGEBYLEX zset - +; ZRANGEBYSCORE zset -inf +inf;
ZRANGESTORE result zset 0 -1; ZRANK zset {member}; ZREM zset {members}; ZREMRANGEBYLEX zset - +;
ZREMRANGEBYRANK zset 0 9; ZREMRANGEBYSCORE zset -inf +inf; ZREVRANGE zset 0 -1;
ZREVRANGEBYLEX zset + -; ZREVRANGEBYSCORE zset +inf -inf; ZREVRANK zset {member};
ZSCAN zset 0 COUNT 1000; ZSCORE zset {member}; ZUNION 2 zset zset; ZUNIONSTORE result 2 zset zset;

BLMOVE {new} list LEFT LEFT 0; BLMPOP 0 1 {new} LEFT; BLPOP {new} 0; BRPOP {new} 0;
BRPOPLPUSH {new} list 0; BZMPOP 0 1 {new} MIN; BZPOPMAX {new} 0; BZPOPMIN {new} 0;
PUBLISH channel {value};

GEOADD geo 1 1 {new}; GEODIST geo {member} {member}; GEOHASH geo {member}; GEOPOS geo {member};
GEORADIUS geo 0 0 50 km; GEORADIUS_RO geo 0 0 50 km; GEORADIUSBYMEMBER geo {member} 50 km;
GEORADIUSBYMEMBER_RO geo {member} 50 km; GEOSEARCH geo FROMLONLAT 0 0 BYRADIUS 50 km;
GEOSEARCHSTORE result geo FROMLONLAT 0 0 BYRADIUS 50 km;

PFADD hll {new}; PFCOUNT hll; PFMERGE result hll;

XACK stream group 1-1; XADD stream * field {new}; XAUTOCLAIM stream group {new} 0 0;
XCLAIM stream group {new} 0 1-1; XDEL stream 1-1; XGROUP CREATECONSUMER stream group {new};
XINFO STREAM stream; XLEN stream; XPENDING stream group; XRANGE stream - +;
XREAD BLOCK 0 STREAMS {new} 0; XREADGROUP GROUP group consumer STREAMS stream 0;
XREVRANGE stream + -; XSETID stream 2-2; XTRIM stream MAXLEN 1;

DBSIZE; FLUSHALL; FLUSHDB; KEYS *; RANDOMKEY; SCAN 0 COUNT 1000 TYPE string
"""
COMMAND_LINES = {form.split()[0].lower(): form for form in FORMS.split(";")}


class Client(asyncio.Transport):
    """A connection that is charged for the bytes of its replies, and keeps the first."""

    def __init__(self, gateway):
        super().__init__()
        self.reply = asyncio.get_running_loop().create_future()
        self._is_closed = False
        self.connection = Connection(gateway)
        self.connection.connection_made(self)

    def write(self, data):
        spend(ENCODE, len(data))
        if not self.reply.done():
            self.reply.set_result(bytes(data[:200]))

    def close(self):
        if not self._is_closed:
            self._is_closed = True
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)

    abort = close

    def is_closing(self):
        return self._is_closed

    def get_write_buffer_size(self):
        return 0

    def pause_reading(self):
        """Do nothing, because each client sends one command."""

    resume_reading = pause_reading


async def connect(kind, scene):
    def on_gateway(work):
        return scene.loop.create_task(work, context=scene.gateway_context.copy())

    async def start_gateway():
        clerk, _ = scene.cluster.client()
        gateway = Gateway(NoAuthStore(clerk), lambda: 1.7e9 + scene.loop.time(), Random(1))
        gateway.timer = scene.loop.time
        await gateway.accounts.check_cluster()
        scene.closers.append(gateway.accounts.close)
        return gateway

    gateway = await on_gateway(start_gateway())

    async def ask(line, number):
        words = [word.encode() for word in line.format(**WORDS, new=f"new-{number}").split()]
        request = b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])
        client = Client(gateway)
        try:
            spend(ENCODE, len(request))
            client.connection.data_received(b"*%d\r\n%b" % (len(words), request))
            reply = await client.reply
        finally:
            client.close()
        return reply if reply.startswith(b"-") else None

    for line in DATA.split(";"):
        assert await on_gateway(ask(line, 0)) is None, line

    async def send(number):
        return await on_gateway(ask(COMMAND_LINES[kind], number))

    return send
