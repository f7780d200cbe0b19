"""Fencing for the writes of commands that run under `shardkv lock`.

`shardkv lock` exports its claim in SHARDKV_LOCK as the fencing token (the claim's version), a colon
and the claim's key. Scripts therefore need no extra option, and a step that runs after the lock was
lost writes nothing. A key that contains a NUL byte is escaped, and `/escaped` is added before the
colon.
"""

import os
from typing import Final

from shardkv.client.scope import Fence
from shardkv.errors import InvalidArgument
from shardkv.limits import KEY_BYTES_MAX
from shardkv.util.text import quoted, shown, unescaped

ESCAPED: Final = "/escaped"


def lock_variable_value(claim: bytes, token: int) -> str:
    """Return the value of SHARDKV_LOCK for a claim."""
    return f"{token}{ESCAPED if 0 in claim else ''}:{for_environment(claim)}"


def for_environment(key: bytes) -> str:
    """Encode a key for the environment, escaping it like `shardkv list` if it contains NUL."""
    return shown(key, KEY_BYTES_MAX) if 0 in key else os.fsdecode(key)


def parse_lock_variable(text: str) -> Fence:
    """Return the lock that a value of SHARDKV_LOCK names.

    Raises:
        InvalidArgument: SHARDKV_LOCK is malformed.
    """
    start, colon, claim = text.partition(":")
    token = start.removesuffix(ESCAPED)
    if not colon or not (token.isascii() and token.isdigit()) or not claim:
        raise InvalidArgument(
            f"invalid SHARDKV_LOCK value {quoted(text)}: only `shardkv lock` should set this "
            "variable"
        )
    key = os.fsencode(claim) if token == start else unescaped(claim)
    return Fence(key, int(token))
