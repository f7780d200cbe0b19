"""Snapshots for read-only runs whose keys change too often to validate optimistically.

Reading thousands of keys takes long enough that a frequently written one changes every time, and a
busy writer can do the same to a few. The executor then reads them with writers locked out. The rows
are then from a single instant during the run, which needs no commit if it uses only them.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from shardkv.common.transactions import Version
from shardkv.errors import CheckFailed, OutcomeUnknown
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import ReadRow
from shardkv.redis.store_client import RetryPolicy, StoreClient, internals_of, to_bytes

LOCKED_SECONDS_MAX: Final = 30.0
"""Limits how long writers are locked out, even by a run that is waiting out an outage."""


async def read_locked(
    kv: StoreClient,
    checks: Sequence[Version],
    read: Callable[[Sequence[bytes], dict[bytes, ReadRow], RetryPolicy], Awaitable[None]],
    retry_policy: RetryPolicy,
) -> dict[bytes, ReadRow]:
    """Read the keys of these checks at one instant. Return no rows if that failed.

    It fails if a key was created or deleted since the checks were made.

    Args:
        read: Reads keys into a dictionary.

    Raises:
        ErrorReply: `read` raised it.
        Unavailable: The deadline has passed.
    """
    retry_policy.next_backoff()
    exists = {to_bytes(key, "key"): version != 0 for key, version in checks}
    rows: dict[bytes, ReadRow] = {}
    refusals: list[ErrorReply] = []

    async def attempt() -> None:
        rows.clear()
        try:
            await read(list(exists), rows, retry_policy)
        except ErrorReply as refusal:  # The coordinator must still release the locks.
            refusals.append(refusal)

    with suppress(CheckFailed, OutcomeUnknown):  # Nothing is written, whatever the outcome.
        seconds = min(retry_policy.remaining, LOCKED_SECONDS_MAX)
        await internals_of(kv).read_locked(exists, attempt, timeout=seconds)
        if refusals:
            raise refusals[0]
        return rows
    return {}


def checks_hold(checks: Sequence[Version], rows: Mapping[bytes, ReadRow]) -> bool:
    """Return whether all checks held at the instant at which `read_locked` read these rows."""
    found = ((rows.get(to_bytes(key, "key")), version) for key, version in checks)
    return all(row is not None and row.version == version for row, version in found)
