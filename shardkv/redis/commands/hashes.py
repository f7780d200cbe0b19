"""Hash commands."""

from decimal import Decimal

from shardkv.limits import INTEGER_MAX
from shardkv.redis.commands.arguments import Args, integer, random_members, scan_reply
from shardkv.redis.commands.strings import add_decimals, decimal
from shardkv.redis.data.replies import OK, ErrorReply, Pairs, Reply
from shardkv.redis.data.rows import Rows
from shardkv.redis.data.structures import Hash


def hset(rows: Rows, args: Args) -> Reply:
    key, *words = args
    if len(words) % 2:
        raise ErrorReply("ERR wrong number of arguments for 'hset' command")
    value = rows.of(key, Hash) or Hash()
    before = len(value)
    value.do("HSET", *words)
    rows.keep(key, value)
    return len(value) - before


def hmset(rows: Rows, args: Args) -> Reply:
    if len(args) % 2 == 0:
        raise ErrorReply("ERR wrong number of arguments for 'hmset' command")
    hset(rows, args)
    return OK


def hsetnx(rows: Rows, args: Args) -> Reply:
    key, field, text = args
    value = rows.of(key, Hash)
    if value is not None and field in value.fields:
        return 0
    return hset(rows, (key, field, text))


def hget(rows: Rows, args: Args) -> Reply:
    value = rows.of(args[0], Hash)
    return None if value is None else value.fields.get(args[1])


def hmget(rows: Rows, args: Args) -> Reply:
    value = rows.of(args[0], Hash)
    fields = {} if value is None else value.fields
    return [fields.get(field) for field in args[1:]]


def hgetall(rows: Rows, args: Args) -> Reply:
    value = rows.of(args[0], Hash)
    return {} if value is None else dict(value.fields)


def hkeys(rows: Rows, args: Args) -> Reply:
    return list(hgetall(rows, args))


def hvals(rows: Rows, args: Args) -> Reply:
    return list(hgetall(rows, args).values())


def hlen(rows: Rows, args: Args) -> Reply:
    return len(rows.of(args[0], Hash) or ())


def hexists(rows: Rows, args: Args) -> Reply:
    return int(hget(rows, args) is not None)


def hstrlen(rows: Rows, args: Args) -> Reply:
    return len(hget(rows, args) or b"")


def hdel(rows: Rows, args: Args) -> Reply:
    key, *fields = args
    value = rows.of(key, Hash)
    there = (
        [] if value is None else [each for each in dict.fromkeys(fields) if each in value.fields]
    )
    if value is not None and there:
        value.do("HDEL", *there)
        rows.keep(key, value)
    return len(there)


def hincrby(rows: Rows, args: Args) -> Reply:
    key, field, text = args
    more = integer(text)
    old = hget(rows, (key, field))
    total = (0 if old is None else integer(old, "ERR hash value is not an integer")) + more
    if not -INTEGER_MAX - 1 <= total <= INTEGER_MAX:
        raise ErrorReply("ERR increment or decrement would overflow")
    hset(rows, (key, field, b"%d" % total))
    return total


def hincrbyfloat(rows: Rows, args: Args) -> Reply:
    key, field, text = args
    more = decimal(text)
    if not more.is_finite():
        raise ErrorReply("ERR value is NaN or Infinity")
    old = hget(rows, (key, field))
    total = add_decimals(
        Decimal(0) if old is None else decimal(old, "ERR hash value is not a float"), more
    )
    hset(rows, (key, field, total))
    return total


def hrandfield(rows: Rows, args: Args) -> Reply:
    words = args[1:]
    with_values = len(words) == 2 and words[1].upper() == b"WITHVALUES"
    count = integer(words[0]) if words else None
    if len(words) > 1 and not with_values:
        raise ErrorReply("ERR syntax error")
    fields: dict[bytes, bytes] = hgetall(rows, args)
    picked = random_members(rows.rng, list(fields), count)
    if count is None:
        return picked[0] if picked else None
    return Pairs([(field, fields[field]) for field in picked]) if with_values else picked


def hscan(rows: Rows, args: Args) -> Reply:
    fields: dict[bytes, bytes] = hgetall(rows, args)
    return [b"0", [text for field in scan_reply(fields, args) for text in (field, fields[field])]]
