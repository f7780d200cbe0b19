"""Tests for encoding TTL commands and validating every field on decode."""

from typing import Any

import msgpack
import pytest

from shardctrler.types import ShardId
from shardkv.common.limits import EXPIRE_KEYS_MAX, INTEGER_MAX, RENEW_KEYS_MAX, SLOTS
from shardkv.common.types import KeyVersion, SessionId
from shardkv.errors import InvalidArgument, TtlOutOfRange
from shardkv.protocol.command_codec import decode, encode
from shardkv.protocol.commands import ExpireKeys, RenewTtls, TtlCommand, WithShardTimes, check_ttl

S1, S2 = ShardId(1), ShardId(2)


@pytest.mark.parametrize(
    "command",
    [
        WithShardTimes(((S1, 5), (S2, 7)), 0, b"command"),
        WithShardTimes((), 1_700_000_000_000, b"command"),
        ExpireKeys(S1, 7, 0, 0, (b"a", b"\xff")),
        ExpireKeys(S1, INTEGER_MAX, 1, EXPIRE_KEYS_MAX),
        RenewTtls(S2, ((b"a", KeyVersion(1)), (b"b", KeyVersion(INTEGER_MAX)))),
        RenewTtls(
            S2, ((b"a", KeyVersion(1)), (b"b", KeyVersion(0))), (0, None), SessionId(7), 2, 1
        ),
    ],
)
def test_ttl_command_round_trips(command: TtlCommand) -> None:
    assert decode(encode(command)) == command


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param([3, 35, [[1, 5]], 0], id="WithShardTimes without its command"),
        pytest.param([3, 35, [[1]], 0, b"c"], id="a shard without its time"),
        pytest.param([3, 35, [[SLOTS, 5]], 0, b"c"], id="no such shard"),
        pytest.param([3, 35, [[1, 5]], 0, "c"], id="a command that is text"),
        pytest.param([3, 36, 1, -1, 0, 1, []], id="a time before the beginning"),
        pytest.param([3, 36, 1, 1, 0, EXPIRE_KEYS_MAX + 1, []], id="too many to look at"),
        pytest.param([3, 36, 1, 1, 0, 1, [b""]], id="an empty key"),
        pytest.param([3, 36, 1, 1, 0, 1, [b"k"] * (RENEW_KEYS_MAX + 1)], id="too many keys"),
        pytest.param([3, 37, 1, []], id="nothing to renew"),
        pytest.param([3, 37, 1, [[b"k", 0]]], id="a version that no key has"),
        pytest.param([3, 37, 1, [[b"k", True]]], id="a version that is no number"),
        pytest.param([3, 37, 1, [[b"k", 1]], [], 7, 2, 1], id="a key without its ttl"),
        pytest.param([3, 37, 1, [[b"k", 1]], [999], 7, 2, 1], id="a ttl of format 4"),
        pytest.param([4, 37, 1, [[b"k", 1]], [1000], 7, 2, 1], id="a ttl of format 3"),
        pytest.param([4, 37, 1, [[b"k", 1]]], id="a renewal in format 4"),
        pytest.param([3, 37, 1, [[b"k", 1]], [0], 0, 2, 1], id="a new ttl without a number"),
    ],
)
def test_malformed_ttl_command_is_rejected(fields: list[Any]) -> None:
    with pytest.raises(InvalidArgument):
        decode(msgpack.packb(fields))


def test_a_ttl_is_a_millisecond_to_ten_years() -> None:
    for ttl in (None, 1, 3650 * 86_400_000):
        check_ttl(ttl)
    for ttl in (0, 3650 * 86_400_000 + 1):
        with pytest.raises(TtlOutOfRange, match="to 315360000 seconds"):
            check_ttl(ttl)
