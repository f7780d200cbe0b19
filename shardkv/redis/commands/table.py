"""The table of supported key commands. A key command that is not listed here is unknown.

Each entry has the fields of Redis's `COMMAND INFO`:

- the arity, which counts the command name and is a minimum if negative;
- whether the command writes;
- the positions of the first and last key (counted from the end if negative), and the step between
  keys.

The positions let the executor read all of a command's keys up front. A command whose keys are
elsewhere has `first=0`, and reports the keys that it needs when it runs.

Commands that differ only in a direction or a unit share one function, and the table binds that.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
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
from shardkv.redis.commands.arguments import random_members_reply, remove_members
from shardkv.redis.commands.sorted_sets import by_lex, by_rank, by_score, zrange
from shardkv.redis.data.lists import List
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.rows import BlockingAttempt, Rows
from shardkv.redis.data.structures import Hash, SortedSet

SCRIPTS: Final = frozenset({"eval", "eval_ro", "evalsha", "evalsha_ro", "script"})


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


def _eval(rows: Rows, args: Sequence[bytes], may_write: bool = True) -> Reply:
    from shardkv.redis.commands import lua

    return lua.eval_script(rows, args, _lookup_for_script, may_write=may_write)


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
    if name in SCRIPTS:
        raise ErrorReply("ERR This Redis command is not allowed from script")
    try:
        check_arity(name, command.arity, count)
    except ErrorReply:
        raise ErrorReply("ERR Wrong number of args calling Redis command from script") from None
    return command.run, command.flags == "write"


COMMANDS: Final[Mapping[str, Command]] = {
    # Strings
    "append": Command(strings.append, 3, "write"),
    "decr": Command(partial(strings.increment, sign=-1), 2, "write"),
    "decrby": Command(partial(strings.increment, sign=-1), 3, "write"),
    "get": Command(strings.get, 2, "readonly"),
    "getdel": Command(strings.getdel, 2, "write"),
    "getex": Command(strings.getex, -2, "write"),
    "getrange": Command(strings.getrange, 4, "readonly"),
    "getset": Command(strings.getset, 3, "write"),
    "incr": Command(strings.increment, 2, "write"),
    "incrby": Command(strings.increment, 3, "write"),
    "incrbyfloat": Command(strings.incrbyfloat, 3, "write"),
    "lcs": Command(strings.lcs, -3, "readonly", last=2),
    "mget": Command(strings.mget, -2, "readonly", last=-1),
    "mset": Command(strings.mset, -3, "write", last=-1, step=2),
    "msetnx": Command(strings.msetnx, -3, "write", last=-1, step=2),
    "psetex": Command(partial(strings.setex, unit=b"PX", name="psetex"), 4, "write"),
    "set": Command(strings.set_, -3, "write"),
    "setex": Command(partial(strings.setex, unit=b"EX", name="setex"), 4, "write"),
    "setnx": Command(strings.setnx, 3, "write"),
    "setrange": Command(strings.setrange, 4, "write"),
    "strlen": Command(strings.strlen, 2, "readonly"),
    "substr": Command(strings.getrange, 4, "readonly"),
    # Scripts
    "eval": Command(_eval, -3, "write", first=0, counted=2),
    "eval_ro": Command(partial(_eval, may_write=False), -3, "readonly", first=0, counted=2),
    "evalsha": Command(_unknown_script, -3, "write", first=0, counted=2),
    "evalsha_ro": Command(_unknown_script, -3, "readonly", first=0, counted=2),
    "script": Command(_script, -2, "readonly", first=0),
    # Bits
    "bitcount": Command(bits.bitcount, -2, "readonly"),
    "bitfield": Command(bits.bitfield, -2, "write"),
    "bitfield_ro": Command(partial(bits.bitfield, may_write=False), -2, "readonly"),
    "bitop": Command(bits.bitop, -4, "write", first=2, last=-1),
    "bitpos": Command(bits.bitpos, -3, "readonly"),
    "getbit": Command(bits.getbit, 3, "readonly"),
    "setbit": Command(bits.setbit, 4, "write"),
    # Keys of all types
    "copy": Command(keys.copy, -3, "write", last=2),
    "del": Command(keys.delete, -2, "write", last=-1),
    "exists": Command(keys.exists, -2, "readonly", last=-1),
    "expire": Command(partial(keys.expire, unit=b"EX", name="expire"), -3, "write"),
    "expireat": Command(partial(keys.expire, unit=b"EXAT", name="expireat"), -3, "write"),
    "expiretime": Command(partial(keys.ttl, is_absolute=True), 2, "readonly"),
    "memory": Command(keys.memory, -2, "readonly", first=2, last=2),
    "move": Command(keys.move, 3, "write"),
    "object": Command(keys.object_, -2, "readonly", first=2, last=2),
    "persist": Command(keys.persist, 2, "write"),
    "pexpire": Command(partial(keys.expire, unit=b"PX", name="pexpire"), -3, "write"),
    "pexpireat": Command(partial(keys.expire, unit=b"PXAT", name="pexpireat"), -3, "write"),
    "pexpiretime": Command(partial(keys.ttl, in_ms=True, is_absolute=True), 2, "readonly"),
    "pttl": Command(partial(keys.ttl, in_ms=True), 2, "readonly"),
    "rename": Command(keys.rename, 3, "write", last=2),
    "renamenx": Command(partial(keys.rename, if_new=True), 3, "write", last=2),
    "touch": Command(keys.exists, -2, "readonly", last=-1),
    "ttl": Command(keys.ttl, 2, "readonly"),
    "type": Command(keys.type_, 2, "readonly"),
    "unlink": Command(keys.delete, -2, "write", last=-1),
    # Hashes
    "hdel": Command(partial(remove_members, kind=Hash, verb="HDEL"), -3, "write"),
    "hexists": Command(hashes.hexists, 3, "readonly"),
    "hget": Command(hashes.hget, 3, "readonly"),
    "hgetall": Command(hashes.hgetall, 2, "readonly"),
    "hincrby": Command(hashes.hincrby, 4, "write"),
    "hincrbyfloat": Command(hashes.hincrbyfloat, 4, "write"),
    "hkeys": Command(hashes.hkeys, 2, "readonly"),
    "hlen": Command(hashes.hlen, 2, "readonly"),
    "hmget": Command(hashes.hmget, -3, "readonly"),
    "hmset": Command(hashes.hmset, -4, "write"),
    "hrandfield": Command(
        partial(random_members_reply, kind=Hash, option=b"WITHVALUES"), -2, "readonly"
    ),
    "hscan": Command(hashes.hscan, -3, "readonly"),
    "hset": Command(hashes.hset, -4, "write"),
    "hsetnx": Command(hashes.hsetnx, 4, "write"),
    "hstrlen": Command(hashes.hstrlen, 3, "readonly"),
    "hvals": Command(hashes.hvals, 2, "readonly"),
    # Sets
    "sadd": Command(sets.sadd, -3, "write"),
    "scard": Command(sets.scard, 2, "readonly"),
    "sdiff": Command(partial(sets.combine, operation=sets.difference), -2, "readonly", last=-1),
    "sdiffstore": Command(partial(sets.store, operation=sets.difference), -3, "write", last=-1),
    "sinter": Command(partial(sets.combine, operation=sets.intersection), -2, "readonly", last=-1),
    "sintercard": Command(sets.sintercard, -3, "readonly", first=0, counted=1),
    "sinterstore": Command(partial(sets.store, operation=sets.intersection), -3, "write", last=-1),
    "sismember": Command(sets.sismember, 3, "readonly"),
    "smembers": Command(sets.smembers, 2, "readonly"),
    "smismember": Command(sets.smismember, -3, "readonly"),
    "smove": Command(sets.smove, 4, "write", last=2),
    "spop": Command(partial(sets.srandmember, pops=True), -2, "write"),
    "srandmember": Command(sets.srandmember, -2, "readonly"),
    "srem": Command(sets.srem, -3, "write"),
    "sscan": Command(sets.sscan, -3, "readonly"),
    "sunion": Command(partial(sets.combine, operation=sets.union), -2, "readonly", last=-1),
    "sunionstore": Command(partial(sets.store, operation=sets.union), -3, "write", last=-1),
    # Lists
    "lindex": Command(lists.lindex, 3, "readonly"),
    "linsert": Command(lists.linsert, 5, "write"),
    "llen": Command(lists.llen, 2, "readonly"),
    "lmove": Command(lists.lmove, 5, "write", last=2),
    "lmpop": Command(lists.lmpop, -4, "write", first=0, counted=1),
    "lpop": Command(partial(lists.pop, is_first=True), -2, "write"),
    "lpos": Command(lists.lpos, -3, "readonly"),
    "lpush": Command(partial(lists.push, is_first=True), -3, "write"),
    "lpushx": Command(partial(lists.push, is_first=True, if_exists=True), -3, "write"),
    "lrange": Command(lists.lrange, 4, "readonly"),
    "lrem": Command(lists.lrem, 4, "write"),
    "lset": Command(lists.lset, 4, "write"),
    "ltrim": Command(lists.ltrim, 4, "write"),
    "rpop": Command(partial(lists.pop, is_first=False), -2, "write"),
    "rpoplpush": Command(lists.lmove, 3, "write", last=2),
    "rpush": Command(partial(lists.push, is_first=False), -3, "write"),
    "rpushx": Command(partial(lists.push, is_first=False, if_exists=True), -3, "write"),
    "sort": Command(sorting.sort, -2, "write"),
    "sort_ro": Command(partial(sorting.sort, may_store=False), -2, "readonly"),
    # Sorted sets
    "zadd": Command(sorted_sets.zadd, -4, "write"),
    "zcard": Command(sorted_sets.zcard, 2, "readonly"),
    "zcount": Command(partial(sorted_sets.zcount, by=by_score), 4, "readonly"),
    "zdiff": Command(
        partial(sorted_sets.combine, name="zdiff"), -3, "readonly", first=0, counted=1
    ),
    "zdiffstore": Command(partial(sorted_sets.combine, name="zdiffstore"), -4, "write"),
    "zincrby": Command(sorted_sets.zincrby, 4, "write"),
    "zinter": Command(
        partial(sorted_sets.combine, name="zinter"), -3, "readonly", first=0, counted=1
    ),
    "zintercard": Command(sorted_sets.zintercard, -3, "readonly", first=0, counted=1),
    "zinterstore": Command(partial(sorted_sets.combine, name="zinterstore"), -4, "write"),
    "zlexcount": Command(partial(sorted_sets.zcount, by=by_lex), 4, "readonly"),
    "zmpop": Command(sorted_sets.zmpop, -4, "write", first=0, counted=1),
    "zmscore": Command(sorted_sets.zmscore, -3, "readonly"),
    "zpopmax": Command(partial(sorted_sets.zpop, is_lowest=False), -2, "write"),
    "zpopmin": Command(partial(sorted_sets.zpop, is_lowest=True), -2, "write"),
    "zrandmember": Command(
        partial(random_members_reply, kind=SortedSet, option=b"WITHSCORES"), -2, "readonly"
    ),
    "zrange": Command(zrange, -4, "readonly"),
    "zrangebylex": Command(partial(zrange, by=b"BYLEX"), -4, "readonly"),
    "zrangebyscore": Command(partial(zrange, by=b"BYSCORE"), -4, "readonly"),
    "zrangestore": Command(sorted_sets.zrangestore, -5, "write", last=2),
    "zrank": Command(sorted_sets.zrank, 3, "readonly"),
    "zrem": Command(partial(remove_members, kind=SortedSet, verb="ZREM"), -3, "write"),
    "zremrangebylex": Command(partial(sorted_sets.zremrange, by=by_lex), 4, "write"),
    "zremrangebyrank": Command(partial(sorted_sets.zremrange, by=by_rank), 4, "write"),
    "zremrangebyscore": Command(partial(sorted_sets.zremrange, by=by_score), 4, "write"),
    "zrevrange": Command(partial(zrange, by=b"", is_reverse=True), -4, "readonly"),
    "zrevrangebylex": Command(partial(zrange, by=b"BYLEX", is_reverse=True), -4, "readonly"),
    "zrevrangebyscore": Command(partial(zrange, by=b"BYSCORE", is_reverse=True), -4, "readonly"),
    "zrevrank": Command(partial(sorted_sets.zrank, is_reverse=True), 3, "readonly"),
    "zscan": Command(sorted_sets.zscan, -3, "readonly"),
    "zscore": Command(sorted_sets.zscore, 3, "readonly"),
    "zunion": Command(
        partial(sorted_sets.combine, name="zunion"), -3, "readonly", first=0, counted=1
    ),
    "zunionstore": Command(partial(sorted_sets.combine, name="zunionstore"), -4, "write"),
    # Blocking commands and pub/sub
    "blmove": Command(blocking.move, 6, "write", last=2),
    "blmpop": Command(partial(blocking.mpop, kind=List), -5, "write", first=0, counted=2),
    "blpop": Command(partial(blocking.pop, kind=List, is_first=True), -3, "write", last=-2),
    "brpop": Command(partial(blocking.pop, kind=List, is_first=False), -3, "write", last=-2),
    "brpoplpush": Command(blocking.move, 4, "write", last=2),
    "bzmpop": Command(partial(blocking.mpop, kind=SortedSet), -5, "write", first=0, counted=2),
    "bzpopmax": Command(
        partial(blocking.pop, kind=SortedSet, is_first=False), -3, "write", last=-2
    ),
    "bzpopmin": Command(partial(blocking.pop, kind=SortedSet, is_first=True), -3, "write", last=-2),
    "publish": Command(lambda rows, args: rows.publish(*args), 3, "write", first=0),
    # Geospatial indexes
    "geoadd": Command(geo.geoadd, -5, "write"),
    "geodist": Command(geo.geodist, -4, "readonly"),
    "geohash": Command(geo.geohash, -2, "readonly"),
    "geopos": Command(geo.geopos, -2, "readonly"),
    "georadius": Command(geo.georadius, -6, "write"),
    "georadius_ro": Command(partial(geo.georadius, may_store=False), -6, "readonly"),
    "georadiusbymember": Command(partial(geo.georadius, by_member=True), -5, "write"),
    "georadiusbymember_ro": Command(
        partial(geo.georadius, by_member=True, may_store=False), -5, "readonly"
    ),
    "geosearch": Command(geo.geosearch, -7, "readonly"),
    "geosearchstore": Command(partial(geo.geosearch, stores=True), -8, "write", last=2),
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
    "xread": Command(blocking.xread, -4, "readonly", first=0),
    "xreadgroup": Command(blocking.xreadgroup, -7, "write", first=0),
    "xrevrange": Command(partial(streams.xrange, is_reverse=True), -4, "readonly"),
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


def check_arity(name: str, arity: int, count: int) -> None:
    """Raise `ErrorReply` if `count` words do not match the command's arity."""
    if (count != arity) if arity > 0 else (count < -arity):
        # Wire format: redis-py compares the whole text for AUTH.
        raise ErrorReply(f"ERR wrong number of arguments for '{name}' command")
