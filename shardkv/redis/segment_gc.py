"""Garbage collection of list segments orphaned by expiry, overwrites or gateway crashes.

**Invariant: a segment that a list still needs is never deleted.** The collector lists the segments
first and reads their list afterward. A listed segment was committed together with its list, so if
the list no longer refers to it, it never will again. If the list is not at the key that its owner
record (`home`) names, there are two cases. Either the list was just renamed, which gives the owner
record a new version that the collector checks, or it is permanently gone.

An import writes lists and segments one at a time. The hourly sweep therefore deletes only segments
that it finds orphaned twice, minutes apart.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from shardkv.client.clerk import Clerk
from shardkv.errors import NotAllowed, ShardKVError, VersionMismatch
from shardkv.file_errors import IsAFile
from shardkv.redis.data.list_segments import parse_piece_name, piece_name
from shardkv.redis.data.long_list import List
from shardkv.redis.data.values import CorruptValue, decode_value

log = logging.getLogger("shardkv.redis")
SWEEP_SECONDS: Final = 3600.0
SECOND_LOOK_SECONDS: Final = 600.0
SWEEPER: Final = b"\0\xffsweeper"
"""The gateway that creates this key runs the sweep. The key expires when the next sweep is due."""
DELETED_AT_ONCE: Final = 256


async def sweep_forever(kv: Clerk) -> None:
    """Collect garbage periodically.

    One gateway in the cluster sweeps each hour, as a user who may write every key.
    """
    while True:
        await asyncio.sleep(kv.rng.uniform(0.5, 1) * SECOND_LOOK_SECONDS)
        try:
            await kv.put(SWEEPER, b"", if_version=0, ttl=SWEEP_SECONDS)
            if suspects := set(await find_orphans(kv, b"{")):
                await asyncio.sleep(SECOND_LOOK_SECONDS)
                await delete(
                    kv, [name for name in await find_orphans(kv, b"{") if name in suspects]
                )
        except (VersionMismatch, NotAllowed):  # Another gateway or user is responsible.
            continue
        except ShardKVError as error:
            log.warning("garbage collection of list segments failed and will be retried: %s", error)


async def sweep(kv: Clerk, prefix: bytes) -> None:
    """Delete the orphaned segments under this prefix, if the user has permission."""
    with suppress(NotAllowed):
        await delete(kv, await find_orphans(kv, prefix))


async def delete(kv: Clerk, names: Sequence[bytes]) -> None:
    for at in range(0, len(names), DELETED_AT_ONCE):
        await asyncio.gather(*[kv.delete(name) for name in names[at : at + DELETED_AT_ONCE]])


async def find_orphans(kv: Clerk, prefix: bytes) -> list[bytes]:
    """Return the segments and owner records under this prefix that belong to no list."""
    homes: dict[bytes, list[int]] = {}
    async for row in kv.list(prefix):
        if (found := parse_piece_name(row.key)) is not None:
            home, number = found
            homes.setdefault(home, []).extend(() if number is None else (number,))
    names: list[bytes] = []
    for home, numbers in homes.items():
        with suppress(IsAFile):  # A file cannot be an owner record.
            names += await _orphans_of(kv, home, numbers)
    return names


async def _orphans_of(kv: Clerk, home: bytes, numbers: Sequence[int]) -> list[bytes]:
    said = await kv.get_living(home)
    value = None
    if said.value:
        with suppress(IsAFile):
            value = decode_value((await kv.get_living(said.value)).value or b"")
    if isinstance(value, CorruptValue):  # A newer gateway may be able to decode it.
        return []
    if isinstance(value, List) and value.home == home:
        needed = set(value.pieces)
        return [piece_name(home, number) for number in numbers if number not in needed]
    if (await kv.get_living(home)).version != said.version:
        return []
    return [*[piece_name(home, number) for number in numbers], home]
