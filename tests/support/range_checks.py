"""Builds the range checks that a client sends to one shard."""

from collections.abc import Mapping

from shardkv.protocol.commands import Check, CheckKind, RangeState
from shardkv.protocol.range_checks import digest_of


def range_check(
    prefix: bytes,
    versions: Mapping[bytes, int] | None = None,
    start: bytes = b"",
    end: bytes | None = None,
) -> Check:
    seen = sorted((versions or {}).items())
    return Check(CheckKind.RANGE, prefix, RangeState(start, end, len(seen), digest_of(seen)))
