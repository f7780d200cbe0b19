"""Sorted set commands."""

import math
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final, NamedTuple

from shardkv.redis.commands.arguments import (
    SYNTAX,
    Args,
    check_steps,
    parse_at_least,
    parse_count,
    parse_float,
    parse_integer,
    parse_options,
    scan_members,
    slice_bounds,
)
from shardkv.redis.commands.lists import parse_mpop_args
from shardkv.redis.commands.sets import cardinality_limit, subtract
from shardkv.redis.data.members import Members
from shardkv.redis.data.replies import NULL_ARRAY, ErrorReply, Pairs, Reply, format_float
from shardkv.redis.data.rows import Rows
from shardkv.redis.data.structures import WRONG_TYPE, Set, SortedSet

type ScoredMembers = list[tuple[bytes, float]]
"""Members with their scores, in reply order."""

BAD_SCORE_RANGE: Final = "ERR min or max is not a float"
BAD_LEX_RANGE: Final = "ERR min or max not valid string range item"


# Adding and removing members


def zadd(rows: Rows, args: Args) -> Reply:
    key, *words = args
    options, words = split_options(words, (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))
    if not words or len(words) % 2:
        raise ErrorReply(SYNTAX)
    if {b"NX", b"XX"} <= options:
        raise ErrorReply("ERR XX and NX options at the same time are not compatible")
    if len(options & {b"GT", b"LT", b"NX"}) > 1:
        raise ErrorReply("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and len(words) > 2:
        raise ErrorReply("ERR INCR option supports a single increment-element pair")
    pairs = zip(words[::2], words[1::2], strict=True)
    given = [(member, parse_float(text)) for text, member in pairs]
    value = rows.get_as(key, SortedSet) or SortedSet()
    new: dict[bytes, float] = {}
    scores = value.members.find(words[1::2])
    added = changed = 0
    last: float | None = None
    for member, score in given:
        old = new.get(member, scores.get(member))
        last = None
        if (b"NX" in options and old is not None) or (b"XX" in options and old is None):
            continue
        if b"INCR" in options:
            score = add_scores(old or 0.0, score)
        if old is not None and (
            (b"GT" in options and score <= old) or (b"LT" in options and score >= old)
        ):
            continue
        last = score
        if old is None or score != old:
            new[member] = score
            if old is None:
                added += 1
            changed += 1
    _add(rows, key, value, new)
    if b"INCR" in options:
        return last
    return changed if b"CH" in options else added


def split_options(words: list[bytes], known: Args) -> tuple[set[bytes], list[bytes]]:
    """Split `words` into the leading options and the remaining words."""
    options = [*takewhile(known.__contains__, map(bytes.upper, words))]
    return set(options), words[len(options) :]


def add_scores(one: float, other: float) -> float:
    """Return the sum of two scores.

    Raises:
        ErrorReply: The sum is NaN.
    """
    if math.isnan(one + other):
        raise ErrorReply("ERR resulting score is not a number (NaN)")
    return one + other


def _add(rows: Rows, key: bytes, value: SortedSet, new: dict[bytes, float]) -> None:
    if new:
        value.apply("ZADD", *[each for member, score in new.items() for each in (score, member)])
        rows.save(key, value)


def zincrby(rows: Rows, args: Args) -> Reply:
    key, text, member = args
    increment = parse_float(text)
    value = rows.get_as(key, SortedSet) or SortedSet()
    old = value.members.get(member)
    score = add_scores(old or 0.0, increment)
    if score != old:
        _add(rows, key, value, {member: score})
    return score


def _remove_ranks(rows: Rows, key: bytes, value: SortedSet, start: int, stop: int) -> int:
    if stop - start == len(value):  # Deleting the key reads none of its segments.
        rows.delete(key)
    elif start < stop:
        value.apply("ZCUT", start, stop)
        rows.save(key, value)
    return max(stop - start, 0)


def zpop(rows: Rows, args: Args, is_lowest: bool) -> Reply:
    key, *words = args
    if len(words) > 1:
        raise ErrorReply(SYNTAX)
    count = parse_count(words[0]) if words else 1
    found = pop_members(rows, key, is_lowest, count) or []
    return Pairs(found) if words else [each for pair in found for each in pair]


def pop_members(rows: Rows, key: bytes, is_lowest: bool, count: int = 1) -> ScoredMembers | None:
    """Pop up to `count` members from one end. Return None if the sorted set does not exist."""
    value = rows.get_as(key, SortedSet)
    if value is None:
        return None
    count = min(count, len(value))
    start = 0 if is_lowest else len(value) - count
    found = value.slice(start, start + count)
    _remove_ranks(rows, key, value, start, start + count)
    return found if is_lowest else found[::-1]


def zmpop(rows: Rows, args: Args) -> Reply:
    keys, is_lowest, count = parse_mpop_args(args, (b"MIN", b"MAX"))
    for key in keys:
        found = pop_members(rows, key, is_lowest, count)
        if found is not None:
            return [key, [[member, score] for member, score in found]]
    return NULL_ARRAY


# Reading members


def scores_of(rows: Rows, key: bytes) -> Members[float]:
    """Return a sorted set's scores, or none if the key does not exist. Do not modify them."""
    return (rows.get_as(key, SortedSet) or SortedSet()).members


def zscore(rows: Rows, args: Args) -> Reply:
    return scores_of(rows, args[0]).get(args[1])


def zmscore(rows: Rows, args: Args) -> Reply:
    scores = scores_of(rows, args[0]).find(args[1:])
    return [scores.get(member) for member in args[1:]]


def zcard(rows: Rows, args: Args) -> Reply:
    return len(rows.get_as(args[0], SortedSet) or ())


def zrank(rows: Rows, args: Args, is_reverse: bool = False) -> int | None:
    key, member = args
    value = rows.get_as(key, SortedSet)
    if value is None or (score := value.members.get(member)) is None:
        return None
    rank = value.rank(score, member)
    return len(value) - 1 - rank if is_reverse else rank


def zscan(rows: Rows, args: Args) -> Reply:
    cursor, found = scan_members(scores_of(rows, args[0]), args)
    found.sort(key=lambda pair: pair[::-1])
    return [cursor, [text for member, score in found for text in (member, format_float(score))]]


# Ranges

type RankRange = Callable[[SortedSet], tuple[int, int]]
"""Returns the start and stop indexes of a range within a sorted set's order."""


def by_rank(low: bytes, high: bytes, is_reverse: bool = False) -> RankRange:
    first, last = parse_integer(low), parse_integer(high)

    def ranks(value: SortedSet) -> tuple[int, int]:
        start, stop = slice_bounds(first, last, len(value))
        return (len(value) - stop, len(value) - start) if is_reverse else (start, stop)

    return ranks


def by_score(low: bytes, high: bytes) -> RankRange:
    def parse_bound(text: bytes) -> tuple[float, bool]:
        is_open = text[:1] == b"("
        return parse_float(text[1:] if is_open else text, BAD_SCORE_RANGE), is_open

    (minimum, is_above), (maximum, is_below) = parse_bound(low), parse_bound(high)

    def ranks(value: SortedSet) -> tuple[int, int]:
        return value.count_below(minimum, is_above), value.count_below(maximum, not is_below)

    return ranks


def by_lex(low: bytes, high: bytes) -> RankRange:
    for text in (low, high):
        if text not in (b"-", b"+") and text[:1] not in (b"[", b"("):
            raise ErrorReply(BAD_LEX_RANGE)

    def rank_of(value: SortedSet, text: bytes, is_low: bool) -> int:
        if text in (b"-", b"+"):
            return 0 if text == b"-" else len(value)
        member = text[1:] if (text[:1] == b"[") is is_low else text[1:] + b"\0"
        ((_, score),) = value.slice(0, 1)
        if value.count_below(score, inclusive=True) == len(value):
            return value.rank(score, member)
        # The scores differ, so the result is unspecified, as in Redis.
        return bisect_left(range(len(value)), member, key=lambda at: value.slice(at, at + 1)[0][0])

    def ranks(value: SortedSet) -> tuple[int, int]:
        return rank_of(value, low, True), rank_of(value, high, False)

    return ranks


@dataclass(frozen=True, slots=True)
class RangeOptions:
    """The parsed options of a range command."""

    between: RankRange
    is_reverse: bool = False
    offset: int = 0
    count: int = -1
    with_scores: bool = False

    def select(self, rows: Rows, key: bytes) -> ScoredMembers:
        value = rows.get_as(key, SortedSet)
        if value is None or self.offset < 0:
            return []
        start, stop = self.between(value)
        if start >= stop:
            return []
        if self.is_reverse:
            stop = max(stop - self.offset, start)
            start = start if self.count < 0 else max(stop - self.count, start)
        else:
            start = min(start + self.offset, stop)
            stop = stop if self.count < 0 else min(start + self.count, stop)
        found = value.slice(start, stop)
        return found[::-1] if self.is_reverse else found


def _parse_range(args: Args, by: bytes | None = None, is_reverse: bool = False) -> RangeOptions:
    """Parse the bounds and options of a range command.

    Args:
        by: The type of range of a command that has a fixed type and direction: BYSCORE, BYLEX, or
            empty for ranks. None takes both from the options.
    """
    low, high, *words = args
    known = {b"WITHSCORES": 0} if by == b"" else {b"WITHSCORES": 0, b"LIMIT": 2}
    if by is None:
        known |= {b"REV": 0, b"BYSCORE": 0, b"BYLEX": 0}
    kind = by or b""
    with_scores = False
    offset = 0
    count = -1
    for word, operands in parse_options(words, known):
        if word == b"WITHSCORES":
            with_scores = True
        elif word == b"LIMIT":
            offset, count = map(parse_integer, operands)
        elif word == b"REV" and not is_reverse:
            is_reverse = True
        elif word != b"REV" and not kind:
            kind = word
        else:
            raise ErrorReply(SYNTAX)
    if count != -1 and not kind:
        raise ErrorReply(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
        )
    if with_scores and kind == b"BYLEX":
        raise ErrorReply("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    if not kind:
        return RangeOptions(by_rank(low, high, is_reverse), is_reverse, with_scores=with_scores)
    if is_reverse:
        low, high = high, low
    between = by_score(low, high) if kind == b"BYSCORE" else by_lex(low, high)
    return RangeOptions(between, is_reverse, offset, count, with_scores)


def zrange(rows: Rows, args: Args, by: bytes | None = None, is_reverse: bool = False) -> Reply:
    """Run `ZRANGE`, or one of the older commands that it replaces (see `_parse_range`)."""
    options = _parse_range(args[1:], by, is_reverse)
    found = options.select(rows, args[0])
    return Pairs(found) if options.with_scores else [member for member, _ in found]


def zrangestore(rows: Rows, args: Args) -> Reply:
    target, source, *words = args
    if b"WITHSCORES" in [word.upper() for word in words[2:]]:
        raise ErrorReply(SYNTAX)
    rows.prefetch((source, target))
    return store_scores(rows, target, dict(_parse_range(words).select(rows, source)))


def zcount(rows: Rows, args: Args, by: Callable[[bytes, bytes], RankRange]) -> Reply:
    between, value = by(*args[1:]), rows.get_as(args[0], SortedSet)
    start, stop = (0, 0) if value is None else between(value)
    return max(stop - start, 0)


def zremrange(rows: Rows, args: Args, by: Callable[[bytes, bytes], RankRange]) -> Reply:
    between, value = by(*args[1:]), rows.get_as(args[0], SortedSet)
    return 0 if value is None else _remove_ranks(rows, args[0], value, *between(value))


# Operations on several sets


class CombineOptions(NamedTuple):
    """The parsed options of a union, intersection or difference."""

    keys: Args
    weights: Sequence[float]
    aggregate: Callable[[float, float], float]
    with_scores: bool


def _sum(one: float, other: float) -> float:
    result = one + other
    return 0.0 if math.isnan(result) else result


AGGREGATES: Final[Mapping[bytes, Callable[[float, float], float]]] = {
    b"SUM": _sum,
    b"MIN": min,
    b"MAX": max,
}


def _split_input_keys(args: Args, name: str) -> tuple[Args, Args]:
    """Do what `split_numkeys` does, with the error texts of the sorted set commands."""
    count = parse_at_least(args[0], 1, f"ERR at least 1 input key is needed for '{name}' command")
    if count > len(args) - 1:
        raise ErrorReply(SYNTAX)
    return args[1 : count + 1], args[count + 1 :]


def _parse_combine_options(rows: Rows, args: Args, name: str) -> CombineOptions:
    keys, words = _split_input_keys(args, name)
    _check_inputs(rows, keys, name)  # Report key errors before errors in the weights.
    weights: Sequence[float] = [1.0] * len(keys)
    aggregate = AGGREGATES[b"SUM"]
    with_scores = False
    known = {} if name.endswith("store") else {b"WITHSCORES": 0}
    if not name.startswith("zdiff"):
        known |= {b"WEIGHTS": len(keys), b"AGGREGATE": 1}
    for word, operands in parse_options(words, known):
        if word == b"WITHSCORES":
            with_scores = True
        elif word == b"WEIGHTS":
            weights = [parse_float(text, "ERR weight value is not a float") for text in operands]
        elif operands[0].upper() in AGGREGATES:
            aggregate = AGGREGATES[operands[0].upper()]
        else:
            raise ErrorReply(SYNTAX)
    return CombineOptions(keys, weights, aggregate, with_scores)


def _check_inputs(rows: Rows, keys: Args, command: str) -> None:
    """Raise `ErrorReply` if a key has the wrong type or the command would read too many members."""
    rows.prefetch(keys)
    by_key = {key: len(_scores(rows, key)) for key in dict.fromkeys(keys)}
    sizes = [by_key[key] for key in keys]
    # An intersection or a difference only looks up the members of one set in the others.
    if "inter" in command:
        lookups = min(sizes)
    elif "diff" in command:
        lookups = sizes[0]
    else:
        lookups = max(sizes)
    check_steps(sum([min(size, lookups) for size in sizes]))


def _scores(rows: Rows, key: bytes) -> Members[Any]:
    """Return the scores of a sorted set, or 1 for each member of a set. Do not modify them."""
    entry = rows.get(key)
    if entry is None:
        return Members()
    if isinstance(entry.value, SortedSet | Set):
        return entry.value.members
    raise ErrorReply(WRONG_TYPE)


def _union(rows: Rows, options: CombineOptions) -> dict[bytes, float]:
    found: dict[bytes, float] = {}
    for key, weight in zip(options.keys, options.weights, strict=True):
        for member, score in _scores(rows, key).all().items():
            score = _apply_weight(score, weight)
            found[member] = options.aggregate(found[member], score) if member in found else score
    return found


def _intersection(rows: Rows, options: CombineOptions) -> dict[bytes, float]:
    inputs = [_scores(rows, key) for key in options.keys]
    first = inputs[0].find(min(inputs, key=len).all())
    found = {member: _apply_weight(score, options.weights[0]) for member, score in first.items()}
    for scores, weight in zip(inputs[1:], options.weights[1:], strict=True):
        found = {
            member: options.aggregate(found[member], _apply_weight(score, weight))
            for member, score in scores.find(found).items()
        }
    return found


def _difference(rows: Rows, options: CombineOptions) -> dict[bytes, float]:
    first, *others = [_scores(rows, key) for key in options.keys]
    return {member: float(score) for member, score in subtract(first.all(), others).items()}


def _apply_weight(score: float, weight: float) -> float:
    result = score * weight
    return 0.0 if math.isnan(result) else result


def store_scores(rows: Rows, key: bytes, found: dict[bytes, float]) -> int:
    """Replace a key with a sorted set, or delete it if there are no members. Return the size."""
    rows.delete(key)
    _add(rows, key, SortedSet(), found)
    return len(found)


def combine(rows: Rows, args: Args, name: str) -> Reply:
    """Run the command `name`: `zunion`, `zinter` or `zdiff`, or one of them with `store`."""
    is_store = name.endswith("store")
    options = _parse_combine_options(rows, args[1:] if is_store else args, name)
    operations = {"zunion": _union, "zinter": _intersection, "zdiff": _difference}
    found = operations[name.removesuffix("store")](rows, options)
    if is_store:
        return store_scores(rows, args[0], found)
    order = sorted(found.items(), key=lambda pair: pair[::-1])
    return Pairs(order) if options.with_scores else [member for member, _ in order]


def zintercard(rows: Rows, args: Args) -> Reply:
    keys, words = _split_input_keys(args, "zintercard")
    limit = cardinality_limit(words)
    _check_inputs(rows, keys, "zintercard")
    count = len(_intersection(rows, CombineOptions(keys, [1.0] * len(keys), max, False)))
    return min(count, limit) if limit else count
