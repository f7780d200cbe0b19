"""Glob patterns for `KEYS` and `MATCH`: `*`, `?`, `[a-c]`, `[^a]` and backslash escapes."""

import re
from functools import lru_cache
from itertools import groupby
from typing import Final

from shardkv.redis.data.replies import ErrorReply

PATTERN_BYTES_MAX: Final = 1024


@lru_cache(maxsize=256)
def compile_glob(pattern: bytes) -> re.Pattern[bytes]:
    """Compile a glob pattern into a regular expression for `fullmatch`.

    Each run of characters after a `*` matches at the earliest position and never backtracks,
    because a later position would only leave less text for the rest. Matching time is therefore
    linear in the length of the text.

    Raises:
        ErrorReply: The pattern is too long.
    """
    if len(pattern) > PATTERN_BYTES_MAX:
        raise ErrorReply(f"ERR pattern is limited to {PATTERN_BYTES_MAX} bytes, got {len(pattern)}")
    parts = [b""]
    at = 0
    while at < len(pattern):
        char = pattern[at : at + 1]
        at += 1
        if char == b"*":
            parts.append(b"")
        elif char == b"?":
            parts[-1] += b"."
        elif char == b"[":
            part, at = _translate_class(pattern, at)
            parts[-1] += part
        else:
            if char == b"\\" and at < len(pattern):
                char = pattern[at : at + 1]
                at += 1
            parts[-1] += re.escape(char)
    first, *rest = parts
    if rest:
        first += b"".join([b"(?>.*?%b)" % each for each in rest[:-1] if each])
        first += b".*" + rest[-1]
    return re.compile(first, re.DOTALL)


def _translate_class(pattern: bytes, at: int) -> tuple[bytes, int]:
    """Translate the character class at `at`. Return its expression and the index after it."""
    is_not = pattern[at : at + 1] == b"^"
    if is_not:
        at += 1
    found: set[int] = set()
    while at < len(pattern) and pattern[at : at + 1] != b"]":
        if pattern[at : at + 1] == b"\\" and at + 1 < len(pattern):
            at += 1
            found.add(pattern[at])
        elif pattern[at + 1 : at + 2] == b"-" and at + 2 < len(pattern):
            low, high = sorted((pattern[at], pattern[at + 2]))
            found.update(range(low, high + 1))
            at += 2
        else:
            found.add(pattern[at])
        at += 1
    if is_not:
        found = set(range(256)) - found
    if not found:
        return b"(?!)", at + 1
    runs = [[*run] for is_in, run in groupby(range(256), found.__contains__) if is_in]
    return b"[%b]" % b"".join([b"\\x%02x-\\x%02x" % (run[0], run[-1]) for run in runs]), at + 1
