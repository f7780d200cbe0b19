"""Writing segments ahead of their commit, so that a command is not limited to one transaction.

No head refers to a staged segment until the commit, so the command is still atomic. To the garbage
collector, however, such a segment looks orphaned. The commit therefore also checks that the home
still has the version that it had before the first segment was written. The collector changes that
version before it deletes anything (`segment_gc.py`), which makes the commit fail and run again.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from shardkv.common.limits import KIB, MIB
from shardkv.common.transactions import TxnWrite, Version
from shardkv.common.types import Put
from shardkv.protocol.redis_segments import parse_segment_key
from shardkv.redis.store_client import RetryPolicy, StoreClient, allow_collection, internals_of

UNSTAGED_MAX: Final = 32
UNSTAGED_BYTES_MAX: Final = 256 * KIB
"""New segments are part of the transaction itself, unless they exceed one of these limits."""
IN_FLIGHT_BYTES_MAX: Final = 2 * MIB


class StagedWrites(NamedTuple):
    """What remains to be committed after staging."""

    checks: list[Version]
    """The additional checks."""
    writes: Sequence[TxnWrite]
    versions: dict[bytes, int]
    """The keys that were written, which are garbage if the commit is rejected."""


async def stage_segments(
    kv: StoreClient, writes: Sequence[TxnWrite], retry_policy: RetryPolicy
) -> StagedWrites:
    """Write the new segments among these writes now, if they are too many for the transaction."""
    segments, homes, new_homes = _plan_staging(writes)
    if not segments:
        return StagedWrites([], writes, {})

    checks = []
    versions: dict[bytes, int] = {}
    for home in homes:
        if home in new_homes:
            owner = allow_collection(new_homes[home])
            versions[home] = await kv.put(home, owner, timeout=retry_policy.remaining)
        version = (
            versions.get(home)
            or (await internals_of(kv).get_ttl(home, timeout=retry_policy.remaining)).version
        )
        checks.append(Version(home, version))
    versions.update(await write_segments(kv, segments, retry_policy))
    return StagedWrites(checks, [write for write in writes if write.key not in versions], versions)


async def write_segments(
    kv: StoreClient, segments: dict[bytes, bytes], retry_policy: RetryPolicy
) -> dict[bytes, int]:
    """Write segments to which no head refers yet, and return their versions."""
    versions: dict[bytes, int] = {}
    for some in _split_into_rounds(segments):
        with retry_policy.uncounted():
            rows = {key: allow_collection(value) for key, value in some.items()}
            versions.update(await kv.put_many(rows, timeout=retry_policy.remaining))
    return versions


def staged_homes(writes: Sequence[TxnWrite]) -> list[bytes]:
    """Return the homes that `stage_segments` writes to, where a failed commit leaves garbage."""
    return _plan_staging(writes)[1]


def _plan_staging(
    writes: Sequence[TxnWrite],
) -> tuple[dict[bytes, bytes], list[bytes], dict[bytes, bytes]]:
    """Return the segments to stage, their homes, and the values of the homes that are new."""
    segments: dict[bytes, bytes] = {}
    new_homes: dict[bytes, bytes] = {}
    homes: dict[bytes, None] = {}
    for write in writes:
        key = write.key
        if isinstance(write, Put) and isinstance(key, bytes) and (found := parse_segment_key(key)):
            assert isinstance(write.value, bytes)
            if found[1] is not None:
                segments[key], homes[found[0]] = write.value, None
            elif write.if_version == 0:
                new_homes[key] = write.value
    if len(segments) <= UNSTAGED_MAX and sum(map(len, segments.values())) <= UNSTAGED_BYTES_MAX:
        return {}, [], {}
    return segments, list(homes), new_homes


def _split_into_rounds(segments: dict[bytes, bytes]) -> Iterator[dict[bytes, bytes]]:
    """Split the segments into rounds, so that the gateway's other clients are not crowded out."""
    some: dict[bytes, bytes] = {}
    size = 0
    for at, (key, data) in enumerate(segments.items(), 1):
        some[key], size = data, size + len(data)
        if size >= IN_FLIGHT_BYTES_MAX or at == len(segments):
            yield some
            some, size = {}, 0
