"""Hash commands."""

from decimal import Decimal

from shardkv.common.limits import INTEGER_MAX
from shardkv.redis.commands.arguments import Args, parse_integer, scan_members
from shardkv.redis.commands.strings import add_decimals, parse_decimal
from shardkv.redis.data.members import Members
from shardkv.redis.data.replies import OK, ErrorReply, Reply
from shardkv.redis.data.rows import Rows
from shardkv.redis.data.structures import Hash


def _fields(rows: Rows, key: bytes) -> Members[bytes]:
    return (rows.get_as(key, Hash) or Hash()).members


def hset(rows: Rows, args: Args) -> Reply:
    key, *words = args
    if len(words) % 2:
        raise ErrorReply("ERR wrong number of arguments for 'hset' command")
    value = rows.get_as(key, Hash) or Hash()
    before = len(value)
    value.apply("HSET", *words)
    rows.save(key, value)
    return len(value) - before


def hmset(rows: Rows, args: Args) -> Reply:
    if len(args) % 2 == 0:
        raise ErrorReply("ERR wrong number of arguments for 'hmset' command")
    hset(rows, args)
    return OK


def hsetnx(rows: Rows, args: Args) -> Reply:
    return 0 if args[1] in _fields(rows, args[0]) else hset(rows, args)


def hget(rows: Rows, args: Args) -> Reply:
    return _fields(rows, args[0]).get(args[1])


def hmget(rows: Rows, args: Args) -> Reply:
    found = _fields(rows, args[0]).find(args[1:])
    return [found.get(field) for field in args[1:]]


def hgetall(rows: Rows, args: Args) -> Reply:
    return dict(_fields(rows, args[0]).all())


def hkeys(rows: Rows, args: Args) -> Reply:
    return list(hgetall(rows, args))


def hvals(rows: Rows, args: Args) -> Reply:
    return list(hgetall(rows, args).values())


def hlen(rows: Rows, args: Args) -> Reply:
    return len(rows.get_as(args[0], Hash) or ())


def hexists(rows: Rows, args: Args) -> Reply:
    return int(hget(rows, args) is not None)


def hstrlen(rows: Rows, args: Args) -> Reply:
    return len(hget(rows, args) or b"")


def hincrby(rows: Rows, args: Args) -> Reply:
    key, field, text = args
    increment = parse_integer(text)
    old = hget(rows, (key, field))
    current = 0 if old is None else parse_integer(old, "ERR hash value is not an integer")
    total = current + increment
    if not -INTEGER_MAX - 1 <= total <= INTEGER_MAX:
        raise ErrorReply("ERR increment or decrement would overflow")
    hset(rows, (key, field, b"%d" % total))
    return total


def hincrbyfloat(rows: Rows, args: Args) -> Reply:
    key, field, text = args
    increment = parse_decimal(text)
    if not increment.is_finite():
        raise ErrorReply("ERR value is NaN or Infinity")
    old = hget(rows, (key, field))
    current = Decimal(0) if old is None else parse_decimal(old, "ERR hash value is not a float")
    total = add_decimals(current, increment)
    hset(rows, (key, field, total))
    return total


def hscan(rows: Rows, args: Args) -> Reply:
    cursor, found = scan_members(_fields(rows, args[0]), args)
    return [cursor, [text for pair in found for text in pair]]
