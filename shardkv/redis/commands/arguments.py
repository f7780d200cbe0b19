"""What commands are told in the same way, and what bounds it has (pure)."""

import math
from collections.abc import Collection, Sequence
from random import Random
from typing import Final

from shardkv.limits import INTEGER_MAX, MIB
from shardkv.redis.commands.strings import SYNTAX, Args, integer
from shardkv.redis.data.matching import matcher
from shardkv.redis.data.replies import ErrorReply

NOT_A_FLOAT: Final = "ERR value is not a valid float"
PICKED_MAX: Final = 100_000
"""So many members may be picked at random, if they may come again."""
PICKED_BYTES_MAX: Final = 16 * MIB
STEPS_MAX: Final = 2_000_000
"""Members that one command may go through, where it names many keys, or one many times: a second
or so, in which the gateway does nothing else."""

__all__ = [
    "SYNTAX",
    "Args",
    "check_steps",
    "cursor_of",
    "integer",
    "number",
    "number_of_keys",
    "random_members",
    "scan_reply",
    "span",
]


def number(text: bytes, error: str = NOT_A_FLOAT) -> float:
    """A score or a coordinate.

    Raises:
        ErrorReply: with `error`.
    """
    try:
        value = float(text)
    except ValueError:
        raise ErrorReply(error) from None
    if math.isnan(value) or b"_" in text or text != text.strip():
        raise ErrorReply(error)
    if math.isinf(value) and b"i" not in text.lower():  # too large, unlike `inf`
        raise ErrorReply(error)
    return value


def check_steps(count: int) -> None:
    """Raises ErrorReply where a command would take too long."""
    if count > STEPS_MAX:
        raise ErrorReply(
            f"ERR command too expensive: it needs {count} steps, and the limit is {STEPS_MAX}"
        )


def cursor_of(text: bytes) -> int:
    """Raises ErrorReply for what is no cursor."""
    if not (text.removeprefix(b"-").isdigit() and len(text) <= 21 and abs(int(text)) < 2**64):
        raise ErrorReply("ERR invalid cursor")
    return int(text)


def span(first: int, last: int, length: int) -> tuple[int, int]:
    """The places from `first` to `last`, both included and counted from the end if negative, as
    where they begin and where they stop."""
    first = max(first + length, 0) if first < 0 else first
    last = last + length if last < 0 else last
    return min(first, length), max(min(last + 1, length), min(first, length))


def number_of_keys(args: Args) -> tuple[Args, Args]:
    """Arguments that begin with how many keys there are: the keys, and what follows."""
    count = integer(args[0], "ERR numkeys should be greater than 0")
    if count <= 0:
        raise ErrorReply("ERR numkeys should be greater than 0")
    if count > len(args) - 1:
        raise ErrorReply("ERR Number of keys can't be greater than number of args")
    return args[1 : count + 1], args[count + 1 :]


def random_members(rng: Random, members: Sequence[bytes], count: int | None) -> list[bytes]:
    """Members picked at random: one if `count` is None, else so many different ones; if it is
    negative the same may come again.

    Raises:
        ErrorReply: the answer would be too long.
    """
    if count is not None and count < -INTEGER_MAX // 2:
        raise ErrorReply("ERR value is out of range")
    if not members:
        return []
    if count is None:
        return [rng.choice(members)]
    if count >= 0:
        return rng.sample(members, min(count, len(members)))
    if count >= -PICKED_MAX:
        picked = rng.choices(members, k=-count)
        if sum(map(len, picked)) <= PICKED_BYTES_MAX:
            return picked
    raise ErrorReply(f"ERR value is out of range: the reply for count {count} would be too long")


def scan_reply(members: Collection[bytes], args: Args) -> list[bytes]:
    """What `HSCAN`, `SSCAN` and `ZSCAN` tell: everything at once, as Redis does for small values.

    Args:
        args: The key, the cursor, and the options of the command.
    """
    cursor_of(args[1])
    words = args[2:]
    if not members:
        return []
    if len(words) % 2:
        raise ErrorReply(SYNTAX)
    pattern = b"*"
    for word, text in zip(words[::2], words[1::2], strict=True):
        if word.upper() == b"MATCH":
            pattern = text
        elif word.upper() != b"COUNT" or integer(text) < 1:
            raise ErrorReply(SYNTAX)
    if pattern == b"*":
        return list(members)
    matches = matcher(pattern).fullmatch
    return [each for each in members if matches(each)]
