"""List commands."""

from itertools import islice

from shardkv.redis.commands.arguments import (
    NO_KEY,
    SYNTAX,
    Args,
    parse_at_least,
    parse_count,
    parse_integer,
    parse_options,
    slice_bounds,
    split_numkeys,
)
from shardkv.redis.data.lists import List
from shardkv.redis.data.replies import NULL_ARRAY, OK, ErrorReply, Reply
from shardkv.redis.data.rows import Rows

MERGE_DISTANCE = 8
"""`LREM` rewrites matches that are closer than this as one range."""


def push(rows: Rows, args: Args, is_first: bool, if_exists: bool = False) -> Reply:
    key, items = args[0], args[1:]
    value = rows.get_as(key, List) or List()
    if if_exists and not value:
        return 0
    if is_first:
        value.splice(0, 0, items[::-1])
    else:
        value.splice(len(value), 0, items)
    rows.save(key, value)
    return len(value)


def pop(rows: Rows, args: Args, is_first: bool) -> Reply:
    key, *words = args
    if len(words) > 1:
        command = "lpop" if is_first else "rpop"
        raise ErrorReply(f"ERR wrong number of arguments for '{command}' command")
    count = parse_count(words[0]) if words else 1
    found = pop_items(rows, key, is_first, count)
    if words:
        return NULL_ARRAY if found is None else found
    return found[0] if found else None


def pop_items(rows: Rows, key: bytes, is_first: bool, count: int = 1) -> list[bytes] | None:
    """Pop up to `count` items from one end of a list. Return None if the list does not exist."""
    value = rows.get_as(key, List)
    if value is None:
        return None
    count = min(count, len(value))
    at = 0 if is_first else len(value) - count
    found = value.read(at, at + count)
    value.splice(at, count)
    rows.save(key, value)
    return found if is_first else found[::-1]


def llen(rows: Rows, args: Args) -> Reply:
    return len(rows.get_as(args[0], List) or ())


def lrange(rows: Rows, args: Args) -> Reply:
    first, last = parse_integer(args[1]), parse_integer(args[2])
    value = rows.get_as(args[0], List)
    return [] if value is None else value.read(*slice_bounds(first, last, len(value)))


def lindex(rows: Rows, args: Args) -> Reply:
    value = rows.get_as(args[0], List)
    at = parse_integer(args[1])
    if value is None:
        return None
    at = at + len(value) if at < 0 else at
    return value.read(at, at + 1)[0] if 0 <= at < len(value) else None


def lset(rows: Rows, args: Args) -> Reply:
    key, text, item = args
    value = rows.get_as(key, List)
    if value is None:
        raise ErrorReply(NO_KEY)
    at = parse_integer(text)
    at = at + len(value) if at < 0 else at
    if not 0 <= at < len(value):
        raise ErrorReply("ERR index out of range")
    value.splice(at, 1, [item])
    rows.save(key, value)
    return OK


def linsert(rows: Rows, args: Args) -> Reply:
    key, where, pivot, item = args
    if where.upper() not in (b"BEFORE", b"AFTER"):
        raise ErrorReply(SYNTAX)
    value = rows.get_as(key, List)
    if value is None:
        return 0
    at = next(value.indexes_of(pivot), None)
    if at is None:
        return -1
    if where.upper() == b"AFTER":
        at += 1
    value.splice(at, 0, [item])
    rows.save(key, value)
    return len(value)


def lrem(rows: Rows, args: Args) -> Reply:
    key, text, item = args
    count = parse_integer(text)
    value = rows.get_as(key, List)
    if value is None:
        return 0
    matches = value.indexes_of(item, count >= 0)
    indexes = sorted(islice(matches, min(abs(count), len(value)) or None))
    ranges: list[list[int]] = []  # Rewrite only the ranges around the matches.
    for at in indexes:
        if ranges and at - ranges[-1][1] < MERGE_DISTANCE:
            ranges[-1][1] = at + 1
        else:
            ranges.append([at, at + 1])
    for start, stop in reversed(ranges):
        value.splice(start, stop - start, [one for one in value.read(start, stop) if one != item])
    if indexes:
        rows.save(key, value)
    return len(indexes)


def ltrim(rows: Rows, args: Args) -> Reply:
    first, last = parse_integer(args[1]), parse_integer(args[2])
    value = rows.get_as(args[0], List)
    if value is not None:
        start, stop = slice_bounds(first, last, len(value))
        if start >= stop:
            rows.delete(args[0])
        elif stop - start < len(value):
            value.splice(stop, len(value) - stop)
            value.splice(0, start)
            rows.save(args[0], value)
    return OK


def lpos(rows: Rows, args: Args) -> Reply:
    key, item, *words = args
    rank = 1
    count = None
    maxlen = 0
    for word, (text,) in parse_options(words, {b"RANK": 1, b"COUNT": 1, b"MAXLEN": 1}):
        if word == b"RANK":
            rank = parse_integer(text)
            if rank == 0:
                raise ErrorReply(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second"
                    " ... or use negative to start from the end of the list"
                )
        elif word == b"COUNT":
            count = parse_at_least(text, 0, "ERR COUNT can't be negative")
        else:
            maxlen = parse_at_least(text, 0, "ERR MAXLEN can't be negative")
    value = rows.get_as(key, List)
    if value is None:
        return None if count is None else []
    indexes = islice(value.indexes_of(item, rank > 0, maxlen), min(abs(rank) - 1, len(value)), None)
    if count is None:
        return next(indexes, None)
    return [*islice(indexes, min(count, len(value)) or None)]


def lmove(rows: Rows, args: Args) -> bytes | None:
    """Run `LMOVE`, or `RPOPLPUSH`, which names no ends. Return None if there is no item."""
    source, target, *words = args
    ends = [word.upper() for word in words] or [b"RIGHT", b"LEFT"]
    if not set(ends) <= {b"LEFT", b"RIGHT"}:
        raise ErrorReply(SYNTAX)
    if (value := rows.get_as(source, List)) is None:
        return None
    at = 0 if ends[0] == b"LEFT" else len(value) - 1
    (item,) = value.read(at, at + 1)
    # Push first, or rotating a list with one item would delete the key and lose its TTL.
    push(rows, (target, item), ends[1] == b"LEFT")
    pop_items(rows, source, ends[0] == b"LEFT")
    return item


def lmpop(rows: Rows, args: Args) -> Reply:
    keys, is_first, count = parse_mpop_args(args, (b"LEFT", b"RIGHT"))
    for key in keys:
        found = pop_items(rows, key, is_first, count)
        if found is not None:
            return [key, found]
    return NULL_ARRAY


def parse_mpop_args(args: Args, ends: tuple[bytes, bytes]) -> tuple[Args, bool, int]:
    """Parse `LMPOP` or `ZMPOP` arguments into keys, whether to use `ends[0]`, and a count."""
    keys, words = split_numkeys(args)
    if not words or words[0].upper() not in ends:
        raise ErrorReply(SYNTAX)
    count = 1
    if len(words) > 1:
        if len(words) != 3 or words[1].upper() != b"COUNT":
            raise ErrorReply(SYNTAX)
        count = parse_count(words[2], 1, "ERR count should be greater than 0")
    return keys, words[0].upper() == ends[0], count
