"""The table of supported key commands. A key command that is not listed here is unknown.

Each entry has the fields of Redis's `COMMAND INFO`:

- the arity, which counts the command name and is a minimum if negative;
- whether the command writes;
- the positions of the first and last key (counted from the end if negative), and the step between
  keys.

The positions let the executor read all of a command's keys up front. A command whose keys are
elsewhere uses 0, and reports the keys that it needs when it runs.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from shardkv.redis.commands import (
    bits,
    blocking,
    geo,
    hashes,
    hyperloglog,
    keys,
    lists,
    sets,
    sorted_sets,
    sorting,
    streams,
    strings,
)
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.rows import BlockingAttempt, Rows


class Command(NamedTuple):
    """The implementation and metadata of a key command."""

    run: Callable[[Rows, Sequence[bytes]], Reply]
    arity: int
    flags: str
    first: int = 1
    last: int = 1
    step: int = 1
    counted: int = 0
    """Position of the `numkeys` argument, which the keys follow, or 0 if there is none."""


class Call(NamedTuple):
    """One invocation of a command.

    Attributes:
        defers_waiters: Whether the next command belongs to the same `MULTI`.
    """

    name: str
    args: Sequence[bytes]
    db: int = 0
    attempt: BlockingAttempt = BlockingAttempt.ONLY
    defers_waiters: bool = False

    @property
    def command(self) -> Command:
        return COMMANDS.get(self.name) or KEYSPACE_QUERIES[self.name]

    def declared_keys(self) -> Sequence[bytes]:
        """Return the keys whose positions are known from the command table."""
        command = self.command
        if command.counted:
            return _numkeys_keys(self.args, command.counted)
        if not command.first:
            return ()
        last = command.last + 1 if command.last > 0 else len(self.args) + 2 + command.last
        return self.args[command.first - 1 : last - 1 : command.step]


def _numkeys_keys(args: Sequence[bytes], at: int) -> Sequence[bytes]:
    count = args[at - 1] if len(args) >= at else b""
    return args[at : at + int(count)] if count.isdigit() and len(count) < 7 else ()


# Only the script worker process runs these functions and imports Lua (`scripts.py`).


def _eval(rows: Rows, args: Sequence[bytes]) -> Reply:
    from shardkv.redis.commands import lua

    return lua.eval_script(rows, args, _lookup_for_script, may_write=True)


def _eval_ro(rows: Rows, args: Sequence[bytes]) -> Reply:
    from shardkv.redis.commands import lua

    return lua.eval_script(rows, args, _lookup_for_script, may_write=False)


def _script(rows: Rows, args: Sequence[bytes]) -> Reply:
    from shardkv.redis.commands import lua

    return lua.script(rows, args)


def _unknown_script(rows: Rows, args: Sequence[bytes]) -> Reply:
    # Wire format: Redis clients match this text and then send the script again.
    raise ErrorReply("NOSCRIPT No matching script. Please use EVAL.")


def _lookup_for_script(
    name: str, count: int
) -> tuple[Callable[[Rows, Sequence[bytes]], Reply], bool]:
    """Return the implementation of a command that a script calls, and whether it writes."""
    command = COMMANDS.get(name) or KEYSPACE_QUERIES.get(name)
    if command is None:
        raise ErrorReply("ERR Unknown Redis command called from script, or not allowed from script")
    if command.run in (_eval, _eval_ro, _script, _unknown_script):
        raise ErrorReply("ERR This Redis command is not allowed from script")
    try:
        check_arity(name, command.arity, count)
    except ErrorReply:
        raise ErrorReply("ERR Wrong number of args calling Redis command from script") from None
    return command.run, command.flags == "write"


COMMANDS: Final[Mapping[str, Command]] = {
    # Strings
    "append": Command(strings.append, 3, "write"),
    "decr": Command(strings.decr, 2, "write"),
    "decrby": Command(strings.decrby, 3, "write"),
    "get": Command(strings.get, 2, "readonly"),
    "getdel": Command(strings.getdel, 2, "write"),
    "getex": Command(strings.getex, -2, "write"),
    "getrange": Command(strings.getrange, 4, "readonly"),
    "getset": Command(strings.getset, 3, "write"),
    "incr": Command(strings.incr, 2, "write"),
    "incrby": Command(strings.incrby, 3, "write"),
    "incrbyfloat": Command(strings.incrbyfloat, 3, "write"),
    "lcs": Command(strings.lcs, -3, "readonly", last=2),
    "mget": Command(strings.mget, -2, "readonly", last=-1),
    "mset": Command(strings.mset, -3, "write", last=-1, step=2),
    "msetnx": Command(strings.msetnx, -3, "write", last=-1, step=2),
    "psetex": Command(strings.psetex, 4, "write"),
    "set": Command(strings.set_, -3, "write"),
    "setex": Command(strings.setex, 4, "write"),
    "setnx": Command(strings.setnx, 3, "write"),
    "setrange": Command(strings.setrange, 4, "write"),
    "strlen": Command(strings.strlen, 2, "readonly"),
    "substr": Command(strings.getrange, 4, "readonly"),
    # Scripts
    "eval": Command(_eval, -3, "write", first=0, last=0, step=0, counted=2),
    "eval_ro": Command(_eval_ro, -3, "readonly", first=0, last=0, step=0, counted=2),
    "evalsha": Command(_unknown_script, -3, "write", first=0, last=0, step=0, counted=2),
    "evalsha_ro": Command(_unknown_script, -3, "readonly", first=0, last=0, step=0, counted=2),
    "script": Command(_script, -2, "readonly", first=0, last=0, step=0),
    # Bits
    "bitcount": Command(bits.bitcount, -2, "readonly"),
    "bitfield": Command(bits.bitfield, -2, "write"),
    "bitfield_ro": Command(bits.bitfield_ro, -2, "readonly"),
    "bitop": Command(bits.bitop, -4, "write", first=2, last=-1),
    "bitpos": Command(bits.bitpos, -3, "readonly"),
    "getbit": Command(bits.getbit, 3, "readonly"),
    "setbit": Command(bits.setbit, 4, "write"),
    # Keys of all types
    "copy": Command(keys.copy, -3, "write", last=2),
    "del": Command(keys.delete, -2, "write", last=-1),
    "exists": Command(keys.exists, -2, "readonly", last=-1),
    "expire": Command(keys.expire, -3, "write"),
    "expireat": Command(keys.expireat, -3, "write"),
    "expiretime": Command(keys.expiretime, 2, "readonly"),
    "memory": Command(keys.memory, -2, "readonly", first=2, last=2),
    "move": Command(keys.move, 3, "write"),
    "object": Command(keys.object_, -2, "readonly", first=2, last=2),
    "persist": Command(keys.persist, 2, "write"),
    "pexpire": Command(keys.pexpire, -3, "write"),
    "pexpireat": Command(keys.pexpireat, -3, "write"),
    "pexpiretime": Command(keys.pexpiretime, 2, "readonly"),
    "pttl": Command(keys.pttl, 2, "readonly"),
    "rename": Command(keys.rename, 3, "write", last=2),
    "renamenx": Command(keys.renamenx, 3, "write", last=2),
    "touch": Command(keys.exists, -2, "readonly", last=-1),
    "ttl": Command(keys.ttl, 2, "readonly"),
    "type": Command(keys.type_, 2, "readonly"),
    "unlink": Command(keys.delete, -2, "write", last=-1),
    # Hashes
    "hdel": Command(hashes.hdel, -3, "write"),
    "hexists": Command(hashes.hexists, 3, "readonly"),
    "hget": Command(hashes.hget, 3, "readonly"),
    "hgetall": Command(hashes.hgetall, 2, "readonly"),
    "hincrby": Command(hashes.hincrby, 4, "write"),
    "hincrbyfloat": Command(hashes.hincrbyfloat, 4, "write"),
    "hkeys": Command(hashes.hkeys, 2, "readonly"),
    "hlen": Command(hashes.hlen, 2, "readonly"),
    "hmget": Command(hashes.hmget, -3, "readonly"),
    "hmset": Command(hashes.hmset, -4, "write"),
    "hrandfield": Command(hashes.hrandfield, -2, "readonly"),
    "hscan": Command(hashes.hscan, -3, "readonly"),
    "hset": Command(hashes.hset, -4, "write"),
    "hsetnx": Command(hashes.hsetnx, 4, "write"),
    "hstrlen": Command(hashes.hstrlen, 3, "readonly"),
    "hvals": Command(hashes.hvals, 2, "readonly"),
    # Sets
    "sadd": Command(sets.sadd, -3, "write"),
    "scard": Command(sets.scard, 2, "readonly"),
    "sdiff": Command(sets.sdiff, -2, "readonly", last=-1),
    "sdiffstore": Command(sets.sdiffstore, -3, "write", last=-1),
    "sinter": Command(sets.sinter, -2, "readonly", last=-1),
    "sintercard": Command(sets.sintercard, -3, "readonly", first=0, last=0, step=0, counted=1),
    "sinterstore": Command(sets.sinterstore, -3, "write", last=-1),
    "sismember": Command(sets.sismember, 3, "readonly"),
    "smembers": Command(sets.smembers, 2, "readonly"),
    "smismember": Command(sets.smismember, -3, "readonly"),
    "smove": Command(sets.smove, 4, "write", last=2),
    "spop": Command(sets.spop, -2, "write"),
    "srandmember": Command(sets.srandmember, -2, "readonly"),
    "srem": Command(sets.srem, -3, "write"),
    "sscan": Command(sets.sscan, -3, "readonly"),
    "sunion": Command(sets.sunion, -2, "readonly", last=-1),
    "sunionstore": Command(sets.sunionstore, -3, "write", last=-1),
    # Lists
    "lindex": Command(lists.lindex, 3, "readonly"),
    "linsert": Command(lists.linsert, 5, "write"),
    "llen": Command(lists.llen, 2, "readonly"),
    "lmove": Command(lists.lmove, 5, "write", last=2),
    "lmpop": Command(lists.lmpop, -4, "write", first=0, last=0, step=0, counted=1),
    "lpop": Command(lists.lpop, -2, "write"),
    "lpos": Command(lists.lpos, -3, "readonly"),
    "lpush": Command(lists.lpush, -3, "write"),
    "lpushx": Command(lists.lpushx, -3, "write"),
    "lrange": Command(lists.lrange, 4, "readonly"),
    "lrem": Command(lists.lrem, 4, "write"),
    "lset": Command(lists.lset, 4, "write"),
    "ltrim": Command(lists.ltrim, 4, "write"),
    "rpop": Command(lists.rpop, -2, "write"),
    "rpoplpush": Command(lists.rpoplpush, 3, "write", last=2),
    "rpush": Command(lists.rpush, -3, "write"),
    "rpushx": Command(lists.rpushx, -3, "write"),
    "sort": Command(sorting.sort, -2, "write"),
    "sort_ro": Command(sorting.sort_ro, -2, "readonly"),
    # Sorted sets
    "zadd": Command(sorted_sets.zadd, -4, "write"),
    "zcard": Command(sorted_sets.zcard, 2, "readonly"),
    "zcount": Command(sorted_sets.zcount, 4, "readonly"),
    "zdiff": Command(sorted_sets.zdiff, -3, "readonly", first=0, last=0, step=0, counted=1),
    "zdiffstore": Command(sorted_sets.zdiffstore, -4, "write"),
    "zincrby": Command(sorted_sets.zincrby, 4, "write"),
    "zinter": Command(sorted_sets.zinter, -3, "readonly", first=0, last=0, step=0, counted=1),
    "zintercard": Command(
        sorted_sets.zintercard, -3, "readonly", first=0, last=0, step=0, counted=1
    ),
    "zinterstore": Command(sorted_sets.zinterstore, -4, "write"),
    "zlexcount": Command(sorted_sets.zlexcount, 4, "readonly"),
    "zmpop": Command(sorted_sets.zmpop, -4, "write", first=0, last=0, step=0, counted=1),
    "zmscore": Command(sorted_sets.zmscore, -3, "readonly"),
    "zpopmax": Command(sorted_sets.zpopmax, -2, "write"),
    "zpopmin": Command(sorted_sets.zpopmin, -2, "write"),
    "zrandmember": Command(sorted_sets.zrandmember, -2, "readonly"),
    "zrange": Command(sorted_sets.zrange, -4, "readonly"),
    "zrangebylex": Command(sorted_sets.zrangebylex, -4, "readonly"),
    "zrangebyscore": Command(sorted_sets.zrangebyscore, -4, "readonly"),
    "zrangestore": Command(sorted_sets.zrangestore, -5, "write", last=2),
    "zrank": Command(sorted_sets.zrank, 3, "readonly"),
    "zrem": Command(sorted_sets.zrem, -3, "write"),
    "zremrangebylex": Command(sorted_sets.zremrangebylex, 4, "write"),
    "zremrangebyrank": Command(sorted_sets.zremrangebyrank, 4, "write"),
    "zremrangebyscore": Command(sorted_sets.zremrangebyscore, 4, "write"),
    "zrevrange": Command(sorted_sets.zrevrange, -4, "readonly"),
    "zrevrangebylex": Command(sorted_sets.zrevrangebylex, -4, "readonly"),
    "zrevrangebyscore": Command(sorted_sets.zrevrangebyscore, -4, "readonly"),
    "zrevrank": Command(sorted_sets.zrevrank, 3, "readonly"),
    "zscan": Command(sorted_sets.zscan, -3, "readonly"),
    "zscore": Command(sorted_sets.zscore, 3, "readonly"),
    "zunion": Command(sorted_sets.zunion, -3, "readonly", first=0, last=0, step=0, counted=1),
    "zunionstore": Command(sorted_sets.zunionstore, -4, "write"),
    # Blocking commands and pub/sub
    "blmove": Command(blocking.blmove, 6, "write", last=2),
    "blmpop": Command(blocking.blmpop, -5, "write", first=0, last=0, step=0, counted=2),
    "blpop": Command(blocking.blpop, -3, "write", last=-2),
    "brpop": Command(blocking.brpop, -3, "write", last=-2),
    "brpoplpush": Command(blocking.brpoplpush, 4, "write", last=2),
    "bzmpop": Command(blocking.bzmpop, -5, "write", first=0, last=0, step=0, counted=2),
    "bzpopmax": Command(blocking.bzpopmax, -3, "write", last=-2),
    "bzpopmin": Command(blocking.bzpopmin, -3, "write", last=-2),
    "publish": Command(lambda rows, args: rows.publish(*args), 3, "write", first=0, last=0, step=0),
    # Geospatial indexes
    "geoadd": Command(geo.geoadd, -5, "write"),
    "geodist": Command(geo.geodist, -4, "readonly"),
    "geohash": Command(geo.geohash, -2, "readonly"),
    "geopos": Command(geo.geopos, -2, "readonly"),
    "georadius": Command(geo.georadius, -6, "write"),
    "georadius_ro": Command(geo.georadius_ro, -6, "readonly"),
    "georadiusbymember": Command(geo.georadiusbymember, -5, "write"),
    "georadiusbymember_ro": Command(geo.georadiusbymember_ro, -5, "readonly"),
    "geosearch": Command(geo.geosearch, -7, "readonly"),
    "geosearchstore": Command(geo.geosearchstore, -8, "write", last=2),
    # HyperLogLog
    "pfadd": Command(hyperloglog.pfadd, -2, "write"),
    "pfcount": Command(hyperloglog.pfcount, -2, "readonly", last=-1),
    "pfmerge": Command(hyperloglog.pfmerge, -2, "write", last=-1),
    # Streams
    "xack": Command(streams.xack, -4, "write"),
    "xadd": Command(streams.xadd, -5, "write"),
    "xautoclaim": Command(streams.xautoclaim, -6, "write"),
    "xclaim": Command(streams.xclaim, -6, "write"),
    "xdel": Command(streams.xdel, -3, "write"),
    "xgroup": Command(streams.xgroup, -2, "write", first=2, last=2),
    "xinfo": Command(streams.xinfo, -2, "readonly", first=2, last=2),
    "xlen": Command(streams.xlen, 2, "readonly"),
    "xpending": Command(streams.xpending, -3, "readonly"),
    "xrange": Command(streams.xrange, -4, "readonly"),
    "xread": Command(blocking.xread, -4, "readonly", first=0, last=0, step=0),
    "xreadgroup": Command(blocking.xreadgroup, -7, "write", first=0, last=0, step=0),
    "xrevrange": Command(streams.xrevrange, -4, "readonly"),
    "xsetid": Command(streams.xsetid, -3, "write"),
    "xtrim": Command(streams.xtrim, -4, "write"),
}
KEYSPACE_QUERIES: Final[Mapping[str, Command]] = {
    "dbsize": Command(keys.dbsize, 1, "readonly", first=0),
    "keys": Command(keys.keys, 2, "readonly", first=0),
    "pubsub": Command(keys.pubsub, -2, "readonly", first=0),
    "randomkey": Command(keys.randomkey, 1, "readonly", first=0),
    "scan": Command(keys.scan, -2, "readonly", first=0),
}
"""`PUBSUB` and the commands of `keyspace_commands.py`, as a transaction or script runs them."""


def parse_call(words: Sequence[bytes], db: int) -> Call | None:
    """Return the `Call` for a request, or None if the command is not in the table.

    Raises:
        ErrorReply: The number of arguments is wrong.
    """
    name = words[0].decode("ascii", "replace").lower()
    command = COMMANDS.get(name)
    if command is None:
        return None
    check_arity(name, command.arity, len(words))
    return Call(name, words[1:], db)


def check_arity(name: str, arity: int, count: int) -> None:
    """Raise `ErrorReply` if `count` words do not match the command's arity."""
    if (count != arity) if arity > 0 else (count < -arity):
        # Wire format: redis-py compares the whole text for AUTH.
        raise ErrorReply(f"ERR wrong number of arguments for '{name}' command")
