"""Encoding of the commands that carry a time: those of TTLs, and `RaiseVersions`.

    [3, 35, [[shard, time], ...], wall clock or 0, bytes of a command]        WithShardTimes
    [3, 36, shard, time, wall clock or 0, keys to examine, [key, ...]]        ExpireKeys
    [3, 37, shard, [[key, version], ...]]                                     RenewTtls (renewal)
    [3, 37, shard, [[key, version], ...], [ttl or nil, ...],
            session, seq, floor]                                              RenewTtls (new TTLs)
    [9, 36, the fields of format 3, downtime, whether leases are spared]      ExpireKeys
    [9, 43, shard, wall clock in microseconds]                                RaiseVersions

A RenewTtls that sets a TTL below 1 second uses format 4.

Times are in milliseconds on the shard's clock (`statemachine/ttl.py`). When a RenewTtls sets new
TTLs, version 0 matches any version of the key.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgpack

from shardctrler.types import ShardId
from shardkv.common.limits import (
    EXPIRE_KEYS_MAX,
    FRAME_BYTES_MAX,
    RENEW_KEYS_MAX,
    SLOTS,
)
from shardkv.common.types import KeyVersion
from shardkv.errors import BadCommand
from shardkv.protocol.commands import (
    KEEP_TTL_MS,
    WHOLE_SECOND_MS,
    Addition,
    Batch,
    BatchWrite,
    ClientRequest,
    Commit,
    ExpireKeys,
    Mutation,
    Op,
    Prepare,
    RaiseVersions,
    RenewTtls,
    TtlCommand,
    WithShardTimes,
    check_ttl,
)
from shardkv.protocol.fields import (
    Codec,
    array,
    codec,
    command_fields,
    decode_key,
    flag,
    integer,
    list_of,
    octets,
    session_id,
    shard_id,
    uint,
)
from shardkv.protocol.transaction_codec import FINE_TTL_FORMAT, commit_format
from shardkv.protocol.two_phase_codec import prepare_format

FORMAT: Final = 3
DOWNTIME_FORMAT: Final = 9
AT: Final = 35
EXPIRE_KEYS: Final = 36
RENEW_TTLS: Final = 37
_AT_HEAD: Final = bytes((0x90 + 5, FORMAT, AT))  # a 5-element msgpack array and two small integers


def shards_needing_clock(command: ClientRequest) -> list[ShardId]:
    """Return the shards in which a command sets or renews TTLs. It is logged with their times."""
    if isinstance(command, Prepare):
        return [command.shard] if _sets_ttl(command.writes) else []
    if isinstance(command, Commit):
        return [part.shard for part in command.parts if _sets_ttl(part.writes)]
    return [command.shard] if isinstance(command, RenewTtls) else []


def keys_keeping_ttl(command: ClientRequest) -> list[tuple[ShardId, bytes]]:
    """Return the shard and key of each write in a command that keeps the key's expiration time."""
    if isinstance(command, Mutation):
        return [(command.shard, command.key)] if command.op is Op.APPEND else []
    if isinstance(command, Batch):
        return [(command.shard, write.key) for write in command.writes if write.op is Op.APPEND]
    if isinstance(command, Prepare):
        return _keep_ttl_keys(command.shard, command.writes)
    if isinstance(command, Commit):
        return [key for shard, _, writes in command.parts for key in _keep_ttl_keys(shard, writes)]
    return []


def _keep_ttl_keys(
    shard: ShardId, writes: Sequence[BatchWrite | Addition]
) -> list[tuple[ShardId, bytes]]:
    return [(shard, write.key) for write in writes if write.ttl_ms == KEEP_TTL_MS]


def oldest_format(command: Commit | Prepare | RenewTtls) -> int:
    """Return the oldest format that can represent the command."""
    if isinstance(command, Commit):
        return commit_format(command)
    if isinstance(command, Prepare):
        return prepare_format(command)
    short = [ttl for ttl in command.ttls if ttl and ttl < WHOLE_SECOND_MS]
    return FINE_TTL_FORMAT if short else FORMAT


def _sets_ttl(writes: Sequence[BatchWrite | Addition]) -> bool:
    return bool([write for write in writes if write.ttl_ms])  # faster than `any`


def without_time(command: bytes) -> bytes:
    """Return a logged command as the client sent it, without a `WithShardTimes` wrapper."""
    if not command.startswith(_AT_HEAD):
        return command
    unwrapped: bytes = msgpack.unpackb(command)[-1]
    return unwrapped


def _at_fields(command: WithShardTimes) -> tuple[Any, ...]:
    return (FORMAT, AT, *command)


def _decode_at(fields: list[Any]) -> WithShardTimes:
    times, wall, command = command_fields(fields, "WithShardTimes", 3)
    if type(times) is not list or len(times) > SLOTS:
        raise BadCommand("times must be a list with at most one entry per shard")
    pairs = [_expect_pair(each, "a shard and its time") for each in times]
    return WithShardTimes(
        tuple([(shard_id(shard), integer("time", time, 0)) for shard, time in pairs]),
        integer("wall clock", wall, 0),
        octets("command", command, FRAME_BYTES_MAX),
    )


def expiry_format(command: ExpireKeys) -> int:
    """Return the oldest format that can represent the command."""
    return DOWNTIME_FORMAT if command.downtime or command.spares_leases else FORMAT


def _expire_keys_fields(command: ExpireKeys) -> tuple[Any, ...]:
    version = expiry_format(command)
    return (version, EXPIRE_KEYS, *(command[:-2] if version == FORMAT else command))


def _expire_keys_decoder(*more: Callable[[Any], Any]) -> Callable[[list[Any]], ExpireKeys]:
    read = array(
        ExpireKeys, shard_id, uint("time"), uint("wall clock"),
        uint("key limit", 0, EXPIRE_KEYS_MAX), list_of("keys", decode_key, 0, RENEW_KEYS_MAX), *more
    )  # fmt: skip
    return lambda fields: read(fields[2:])


def _renew_ttls_fields(command: RenewTtls) -> tuple[Any, ...]:
    return (oldest_format(command), RENEW_TTLS, *(command if command.ttls else command[:2]))


def _decode_renew_ttls(fields: list[Any]) -> RenewTtls:
    is_renewal = len(fields) == 4
    shard, keys, *more = command_fields(fields, "RenewTtls", 2 if is_renewal else 6)
    if type(keys) is not list or not 1 <= len(keys) <= RENEW_KEYS_MAX:
        raise BadCommand(f"RenewTtls must have 1 to {RENEW_KEYS_MAX} keys")
    pairs = [_expect_pair(each, "a key and its version") for each in keys]
    lowest = 1 if is_renewal else 0
    renewal = RenewTtls(
        shard_id(shard),
        tuple(
            [(decode_key(key), KeyVersion(integer("version", raw, lowest))) for key, raw in pairs]
        ),
    )
    if is_renewal:
        if fields[0] != FORMAT:
            raise BadCommand("a renewal must be encoded in format 3")
        return renewal
    ttls, session, seq, floor = more
    if type(ttls) is not list or len(ttls) != len(keys):
        raise BadCommand("RenewTtls must have either one TTL per key or none")
    for ttl in ttls:
        check_ttl(None if ttl is None else integer("ttl", ttl, 0) or None)
    command_with_ttls = renewal._replace(
        ttls=tuple(ttls),
        session=session_id(session),
        seq=integer("sequence", seq, 1),
        floor=integer("floor", floor, 1),
    )
    if fields[0] != oldest_format(command_with_ttls):
        raise BadCommand(f"these TTLs must be encoded in format {oldest_format(command_with_ttls)}")
    return command_with_ttls


def _expect_pair(row: Any, what: str) -> list[Any]:
    if type(row) is not list or len(row) != 2:
        raise BadCommand(f"expected {what}")
    return row


PLAIN: Final[tuple[Codec, ...]] = (
    codec(RaiseVersions, DOWNTIME_FORMAT, 43, shard_id, uint("time", 0, 2**62)),
)
FIELDS: Final[dict[type, Callable[[Any], tuple[Any, ...]]]] = {
    WithShardTimes: _at_fields,
    ExpireKeys: _expire_keys_fields,
    RenewTtls: _renew_ttls_fields,
}
DECODERS: Final[dict[tuple[int, int], Callable[[list[Any]], TtlCommand]]] = {
    (FORMAT, AT): _decode_at,
    (FORMAT, EXPIRE_KEYS): _expire_keys_decoder(),
    (DOWNTIME_FORMAT, EXPIRE_KEYS): _expire_keys_decoder(uint("downtime"), flag("grace flag")),
    (FORMAT, RENEW_TTLS): _decode_renew_ttls,
    (FINE_TTL_FORMAT, RENEW_TTLS): _decode_renew_ttls,
}
