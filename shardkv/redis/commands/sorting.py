"""The `SORT` command."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from shardkv.redis.commands.arguments import (
    Args,
    check_steps,
    parse_float,
    parse_integer,
    parse_options,
)
from shardkv.redis.data.lists import List
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.rows import Rows
from shardkv.redis.data.structures import WRONG_TYPE, Hash, Set, SortedSet

LOOKUPS_MAX: Final = 100_000
"""Maximum number of values that one command may look up with `BY` and `GET`."""


@dataclass(slots=True)
class SortOptions:
    """The parsed options of `SORT`."""

    by: bytes | None = None
    gets: list[bytes] = field(default_factory=list)
    offset: int = 0
    count: int = -1
    is_reverse: bool = False
    is_alpha: bool = False
    target: bytes | None = None


def _parse_options(words: Args, may_store: bool) -> SortOptions:
    known = {b"ASC": 0, b"DESC": 0, b"ALPHA": 0, b"LIMIT": 2, b"BY": 1, b"GET": 1}
    options = SortOptions()
    for word, operands in parse_options(words, known | {b"STORE": 1} if may_store else known):
        if word == b"ALPHA":
            options.is_alpha = True
        elif word == b"LIMIT":
            options.offset = max(parse_integer(operands[0]), 0)
            options.count = parse_integer(operands[1])
        elif word == b"BY":
            (options.by,) = operands
        elif word == b"GET":
            options.gets += operands
        elif word == b"STORE":
            (options.target,) = operands
        else:
            options.is_reverse = word == b"DESC"
    return options


def sort(rows: Rows, args: Args, may_store: bool = True, in_script: bool = False) -> Reply:
    options = _parse_options(args[1:], may_store)
    entry = rows.get(args[0])
    value = None if entry is None else entry.value
    if value is not None and not isinstance(value, List | Set | SortedSet):
        raise ErrorReply(WRONG_TYPE)
    items = _items(value)
    is_sorted = options.by is None or b"*" in options.by
    lookups_per_item = len(options.gets)
    if is_sorted:
        lookups_per_item += 1
    if len(items) * lookups_per_item > LOOKUPS_MAX:
        raise ErrorReply(f"ERR SORT is limited to {LOOKUPS_MAX} value lookups")
    if is_sorted:
        items = _sort_items(rows, items, options)
    elif isinstance(value, Set) and (options.target is not None or in_script):
        items = sorted(items, reverse=options.is_reverse)  # Make the order deterministic.
    elif isinstance(value, List | SortedSet) and options.is_reverse:
        items.reverse()
    stop = None if options.count < 0 else options.offset + options.count
    items = items[options.offset : stop]
    found: list[bytes | None] = list(items)
    if options.gets:
        columns = [_lookup_pattern(rows, pattern, items) for pattern in options.gets]
        found = [text for row in zip(*columns, strict=True) for text in row]
    if options.target is None:
        return found
    check_steps(sum([len(text or b"") for text in found]) // 8)
    rows.delete(options.target)
    if found:
        stored = List()
        stored.splice(0, 0, [text or b"" for text in found])
        rows.put(options.target, stored)
    return len(found)


def _items(value: List | Set | SortedSet | None) -> list[bytes]:
    match value:
        case List():
            return value.read(0, len(value))
        case Set():
            return list(value.members.all())
        case SortedSet():
            return [member for member, _ in value.slice(0, len(value))]
    return []


def _sort_items(rows: Rows, items: list[bytes], options: SortOptions) -> list[bytes]:
    weights = items if options.by is None else _lookup_pattern(rows, options.by, items)
    weight: Callable[[bytes | None], Any] = _text_weight if options.is_alpha else _numeric_weight
    order = sorted([(weight(text), item) for text, item in zip(weights, items, strict=True)])
    return [item for _, item in (order[::-1] if options.is_reverse else order)]


def _text_weight(text: bytes | None) -> tuple[bool, bytes]:
    return text is not None, text or b""


def _numeric_weight(text: bytes | None) -> float:
    error = "ERR One or more scores can't be converted into double"
    return parse_float(text, error) if text else 0.0


def _lookup_pattern(rows: Rows, pattern: bytes, items: Sequence[bytes]) -> Sequence[bytes | None]:
    """Look up a pattern for each item. `*` stands for the item, and `->` selects a hash field."""
    if pattern == b"#":
        return items
    before, star, after = pattern.partition(b"*")
    if not star:
        return [None] * len(items)
    rest, arrow, field = after.partition(b"->")
    if not field:
        rest, arrow = after, b""
    check_steps(len(pattern) * len(items) // 8)
    keys = [before + item + rest for item in items]
    rows.prefetch(keys)
    return [_lookup_value(rows, key, field if arrow else None) for key in keys]


def _lookup_value(rows: Rows, key: bytes, field: bytes | None) -> bytes | None:
    entry = rows.get(key)
    if entry is None:
        return None
    if field is not None:
        return entry.value.members.get(field) if isinstance(entry.value, Hash) else None
    return entry.value if type(entry.value) is bytes else None
