"""Argument parsing and limits shared by several commands."""

import math
from collections.abc import Iterator, Mapping, Sequence
from random import Random
from typing import Any, Final

from shardkv.common.limits import INTEGER_MAX, MIB
from shardkv.redis.data.matching import compile_glob
from shardkv.redis.data.members import Members
from shardkv.redis.data.replies import ErrorReply, Pairs, Reply
from shardkv.redis.data.rows import Rows
from shardkv.redis.data.structures import MemberCollection

Args = Sequence[bytes]
"""The words of a command after its name."""

SYNTAX: Final = "ERR syntax error"
# Wire format: Redis clients match this text.
NOT_AN_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_A_FLOAT: Final = "ERR value is not a valid float"
# Wire format: Redis clients match this text.
NO_KEY: Final = "ERR no such key"
NOT_POSITIVE: Final = "ERR value is out of range, must be positive"
PICKED_MAX: Final = 100_000
"""Maximum number of random members in a reply that allows repetition."""
PICKED_BYTES_MAX: Final = 16 * MIB
SCANNED_MIN: Final = 100
SCANNED_MAX: Final = 10_000
"""Bounds on the `COUNT` hint of `HSCAN`, `SSCAN` and `ZSCAN`."""
STEPS_MAX: Final = 2_000_000
"""Maximum number of members that a command may process across many, or repeated, keys.

This takes about 1 second, during which the gateway does nothing else.
"""


def parse_options(
    words: Args, known: Mapping[bytes, int], error: str = SYNTAX
) -> Iterator[tuple[bytes, Args]]:
    """Yield each option in upper case, and its operands.

    As in Redis, an invalid operand is reported before an error in a later option.

    Args:
        known: The number of operands of each option.

    Raises:
        ErrorReply: With the text `error`, if an option is unknown or lacks an operand.
    """
    at = 0
    while at < len(words):
        word = words[at].upper()
        if word not in known or at + known[word] >= len(words):
            raise ErrorReply(error)
        start, at = at + 1, at + 1 + known[word]
        yield word, words[start:at]


def parse_integer(text: bytes, error: str = NOT_AN_INTEGER) -> int:
    """Parse an integer as strictly as Redis: no `+`, `-0`, leading zeros or whitespace.

    Raises:
        ErrorReply: With the text `error`, if the integer is invalid.
    """
    if len(text) <= 20:
        try:
            value = int(text)
        except ValueError:
            raise ErrorReply(error) from None
        if -INTEGER_MAX - 1 <= value <= INTEGER_MAX and b"%d" % value == text:
            return value
    raise ErrorReply(error)


def parse_at_least(text: bytes, minimum: int, too_small: str, invalid: str = NOT_AN_INTEGER) -> int:
    """Parse an integer with a lower bound. Raise `ErrorReply` with one of the two error texts."""
    value = parse_integer(text, invalid)
    if value < minimum:
        raise ErrorReply(too_small)
    return value


def parse_float(text: bytes, error: str = NOT_A_FLOAT) -> float:
    """Parse a score or a coordinate.

    Raises:
        ErrorReply: With the text `error`, if the number is invalid.
    """
    try:
        value = float(text)
    except ValueError:
        raise ErrorReply(error) from None
    if math.isnan(value) or b"_" in text or text != text.strip():
        raise ErrorReply(error)
    if math.isinf(value) and b"i" not in text.lower():  # Overflow, as opposed to a literal `inf`.
        raise ErrorReply(error)
    return value


def parse_count(text: bytes, minimum: int = 0, error: str = NOT_POSITIVE) -> int:
    """Parse a count for which Redis has the same error whether it is invalid or too small."""
    return parse_at_least(text, minimum, error, error)


def check_steps(count: int) -> None:
    """Raise `ErrorReply` if a command would take more than `STEPS_MAX` steps."""
    if count > STEPS_MAX:
        raise ErrorReply(
            f"ERR command too expensive: it needs {count} steps, and the limit is {STEPS_MAX}"
        )


def parse_cursor(text: bytes) -> int:
    """Parse a scan cursor. Raise `ErrorReply` if it is invalid."""
    if not (text.removeprefix(b"-").isdigit() and len(text) <= 21 and abs(int(text)) < 2**64):
        raise ErrorReply("ERR invalid cursor")
    return int(text)


def slice_bounds(first: int, last: int, length: int) -> tuple[int, int]:
    """Convert an inclusive index range to slice bounds. Negative indexes count from the end."""
    first = max(first + length, 0) if first < 0 else first
    last = last + length if last < 0 else last
    return min(first, length), max(min(last + 1, length), min(first, length))


def split_numkeys(args: Args) -> tuple[Args, Args]:
    """Split arguments that start with `numkeys` into the keys and the remaining arguments."""
    count = parse_count(args[0], 1, "ERR numkeys should be greater than 0")
    if count > len(args) - 1:
        raise ErrorReply("ERR Number of keys can't be greater than number of args")
    return args[1 : count + 1], args[count + 1 :]


def remove_members(rows: Rows, args: Args, kind: type[MemberCollection[Any]], verb: str) -> int:
    """Run `HDEL`, `SREM` or `ZREM`, whose effect is `verb`. Return the number removed."""
    key, *members = args
    value = rows.get_as(key, kind)
    if value is None:
        return 0
    existing = value.members.find(members)
    if existing:
        value.apply(verb, *existing)
        rows.save(key, value)
    return len(existing)


def random_members_reply(
    rows: Rows, args: Args, kind: type[MemberCollection[Any]], option: bytes
) -> Reply:
    """Run `HRANDFIELD` or `ZRANDMEMBER`, in which `option` asks for the values as well."""
    key, *words = args
    with_values = len(words) == 2 and words[1].upper() == option
    count = parse_integer(words[0]) if words else None
    if len(words) > 1 and not with_values:
        raise ErrorReply(SYNTAX)
    picked = random_members(rows.rng, (rows.get_as(key, kind) or kind()).members, count)
    if count is None:
        return picked[0][0] if picked else None
    return Pairs(picked) if with_values else [member for member, _ in picked]


def random_members[V](rng: Random, members: Members[V], count: int | None) -> list[tuple[bytes, V]]:
    """Pick members at random, and return them with their values.

    Args:
        count: None picks one member, and a positive count picks that many distinct members. A
            negative count allows repetition.

    Raises:
        ErrorReply: The reply would be too long.
    """
    if count is not None and count < -INTEGER_MAX // 2:
        raise ErrorReply("ERR value is out of range")
    positions = range(len(members))
    if not positions:
        return []
    if count is None or count >= 0:
        wanted = 1 if count is None else min(count, len(positions))
        return members.at(rng.sample(positions, wanted))
    if count >= -PICKED_MAX:
        picked = members.at(rng.choices(positions, k=-count))
        if sum([len(member) for member, _ in picked]) <= PICKED_BYTES_MAX:
            return picked
    raise ErrorReply(f"ERR value is out of range: the reply for count {count} would be too long")


def scan_members[V](members: Members[V], args: Args) -> tuple[bytes, list[tuple[bytes, V]]]:
    """Return the next cursor and the matching members for `HSCAN`, `SSCAN` or `ZSCAN`.

    Args:
        args: The key, the cursor and the command's options.
    """
    cursor, words = parse_cursor(args[1]), args[2:]
    if not members:
        return b"0", []
    pattern, count = b"*", SCANNED_MIN
    for word, (text,) in parse_options(words, {b"MATCH": 1, b"COUNT": 1}):
        if word == b"MATCH":
            pattern = text
        else:
            count = parse_at_least(text, 1, SYNTAX)
    cursor, found = members.scan(cursor, min(max(count, SCANNED_MIN), SCANNED_MAX))
    if pattern != b"*":
        matches = compile_glob(pattern).fullmatch
        found = [pair for pair in found if matches(pair[0])]
    return b"%d" % cursor, found
