"""Fencing for the writes of commands and Python programs that run under `shardkv lock`.

`shardkv lock` exports its claim in SHARDKV_LOCK as the fencing token (the claim's version), a colon
and the claim's key. Scripts therefore need no extra option, and a step that runs after the lock was
lost writes nothing. A key that contains a NUL byte is escaped, and `/escaped` is added before the
colon.

A nested `shardkv lock` replaces that variable, so each also appends its claim to SHARDKV_ALL_LOCKS.
A write is fenced by those of them that belong to its cluster, unless SHARDKV_LOCK has been unset.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from shardkv.client.scope import Fence, LockScope, process_scopes
from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.errors import InvalidArgument
from shardkv.settings import env
from shardkv.util.text import quoted, shown, unescaped

ESCAPED: Final = "/escaped"
ALL_LOCKS: Final = "SHARDKV_ALL_LOCKS"
"""Holds a word for each enclosing lock: the cluster's ID in hex, the token and the claim in hex."""
_WORD: Final = re.compile(r"([0-9a-f]*):([0-9]+):((?:[0-9a-f]{2})+)")


def lock_variable_value(claim: bytes, token: int) -> str:
    """Return the value of SHARDKV_LOCK for a claim."""
    return f"{token}{ESCAPED if 0 in claim else ''}:{for_environment(claim)}"


def variables_under(lock: Fence, cluster: bytes) -> dict[str, str]:
    """Return the variables that fence a child process with one more lock."""
    inherited = env.environment().get(ALL_LOCKS, "") if is_under_lock() else ""
    return {
        env.LOCK: lock_variable_value(lock.claim, lock.token),
        ALL_LOCKS: f"{inherited} {cluster.hex()}:{lock.token}:{lock.claim.hex()}".lstrip(),
    }


def is_under_lock() -> bool:
    """Return whether this process runs under `shardkv lock`."""
    return bool(env.environment().get(env.LOCK))


@contextmanager
def enclosing_locks(client: object, cluster: bytes) -> Iterator[None]:
    """Fence a client's writes, in every thread, with the locks that the environment names."""
    variables = env.environment()
    innermost = parse_lock_variable(variables[env.LOCK])
    words = _WORD.findall(variables.get(ALL_LOCKS, ""))
    named = [(owner, Fence(bytes.fromhex(claim), int(token))) for owner, token, claim in words]
    locks = [lock for owner, lock in named if owner == cluster.hex()]
    if not any(lock.claim == innermost.claim for _, lock in named):  # Its cluster is unknown.
        locks.append(innermost)
    scopes = [LockScope(client, lock, is_explicit=True) for lock in locks]
    process_scopes.extend(scopes)
    try:
        yield
    finally:
        for scope in scopes:
            process_scopes.remove(scope)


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
