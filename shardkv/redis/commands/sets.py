"""Set commands."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from shardkv.redis.commands.arguments import (
    SYNTAX,
    Args,
    parse_count,
    parse_integer,
    random_members,
    remove_members,
    scan_members,
    split_numkeys,
)
from shardkv.redis.data.members import Members
from shardkv.redis.data.replies import ErrorReply, Reply, SetReply
from shardkv.redis.data.rows import Rows
from shardkv.redis.data.structures import Set

Operation = Callable[[Rows, Args], list[bytes]]
"""`intersection`, `union` or `difference`."""


def sadd(rows: Rows, args: Args) -> Reply:
    key, *words = args
    value = rows.get_as(key, Set) or Set()
    existing = value.members.find(words)
    new = [each for each in dict.fromkeys(words) if each not in existing]
    if new:
        value.apply("SADD", *new)
        rows.save(key, value)
    return len(new)


def srem(rows: Rows, args: Args) -> Reply:
    return remove_members(rows, args, Set, "SREM")


def members(rows: Rows, key: bytes) -> Members[int]:
    """Return a set's members, or none if the key does not exist. Do not modify the result."""
    return (rows.get_as(key, Set) or Set()).members


def smembers(rows: Rows, args: Args) -> Reply:
    return SetReply(members(rows, args[0]).all())


def scard(rows: Rows, args: Args) -> Reply:
    return len(members(rows, args[0]))


def sismember(rows: Rows, args: Args) -> Reply:
    return int(args[1] in members(rows, args[0]))


def smismember(rows: Rows, args: Args) -> Reply:
    existing = members(rows, args[0]).find(args[1:])
    return [int(each in existing) for each in args[1:]]


def smove(rows: Rows, args: Args) -> Reply:
    source, target, member = args
    existing = rows.get_as(source, Set)
    if existing is None:
        return 0
    rows.get_as(target, Set)  # Check the target's type before changing anything.
    if member not in existing.members:
        return 0
    if source != target:
        srem(rows, (source, member))
        sadd(rows, (target, member))
    return 1


def srandmember(rows: Rows, args: Args, pops: bool = False) -> Reply:
    """Run `SRANDMEMBER`, or with `pops`, `SPOP`."""
    key, *words = args
    if len(words) > 1:
        raise ErrorReply(SYNTAX)
    count = (parse_count if pops else parse_integer)(words[0]) if words else None
    picked = [member for member, _ in random_members(rows.rng, members(rows, key), count)]
    if picked and pops:
        srem(rows, (key, *picked))
    if count is None:
        return picked[0] if picked else None
    return SetReply(picked) if pops else picked


def intersection(rows: Rows, keys: Sequence[bytes]) -> list[bytes]:
    rows.prefetch(keys)
    first, *others = sorted([members(rows, key) for key in dict.fromkeys(keys)], key=len)
    found = list(first.all())
    for other in others:
        existing = other.find(found)
        found = [each for each in found if each in existing]
    return found


def union(rows: Rows, keys: Sequence[bytes]) -> list[bytes]:
    rows.prefetch(keys)
    found: dict[bytes, int] = {}
    for key in dict.fromkeys(keys):
        found.update(members(rows, key).all())
    return list(found)


def difference(rows: Rows, keys: Sequence[bytes]) -> list[bytes]:
    """Return the members of the first set that are in none of the others."""
    rows.prefetch(keys)
    first, *others = [members(rows, key) for key in (keys[0], *dict.fromkeys(keys[1:]))]
    return list(subtract(first.all(), others))


def subtract[V](found: Mapping[bytes, V], others: Sequence[Members[Any]]) -> dict[bytes, V]:
    """Return the members of `found` that are in none of the others, reading the smaller side."""
    left = dict(found)
    for other in others:
        for member in other.all() if len(other) < len(left) else other.find(left):
            left.pop(member, None)
    return left


def combine(rows: Rows, args: Args, operation: Operation) -> Reply:
    return SetReply(operation(rows, args))


def store(rows: Rows, args: Args, operation: Operation) -> Reply:
    key, found = args[0], operation(rows, args[1:])
    rows.delete(key)
    if found:
        value = Set()
        value.apply("SADD", *found)
        rows.put(key, value)
    return len(found)


def cardinality_limit(words: Args) -> int:
    """Parse the optional `LIMIT` of `SINTERCARD` and `ZINTERCARD`. 0 means no limit."""
    if words and (len(words) != 2 or words[0].upper() != b"LIMIT"):
        raise ErrorReply(SYNTAX)
    return parse_count(words[1], 0, "ERR LIMIT can't be negative") if words else 0


def sintercard(rows: Rows, args: Args) -> Reply:
    keys, words = split_numkeys(args)
    limit = cardinality_limit(words)
    count = len(intersection(rows, keys))
    return min(count, limit) if limit else count


def sscan(rows: Rows, args: Args) -> Reply:
    cursor, found = scan_members(members(rows, args[0]), args)
    return [cursor, [member for member, _ in found]]
