"""Reads many keys concurrently, without a task for each."""

import asyncio
from collections.abc import Iterable
from typing import Any

from shardkv.client.engine.arguments import encode_key
from shardkv.client.engine.inner_forms import value_row
from shardkv.client.engine.operation import Pending, consume_exception
from shardkv.client.engine.operations import Operations
from shardkv.client.engine.read_session import ReadSession
from shardkv.common.types import Row
from shardkv.errors import ShardKVError


async def get_rows(
    engine: Operations,
    keys: Iterable[Any],
    timeout: Any,
    *,
    session: ReadSession | None = None,
    accepts_files: bool = False,
) -> list[Row]:
    """Return the rows of keys, or raise the error of the first that fails.

    Args:
        session: The session of the reads. With one, they never rely on a read lease.
        accepts_files: Whether to return the inner form of a file or a Redis collection.
    """
    loop, reads = asyncio.get_running_loop(), list[Pending]()
    rows: list[Row] = []
    for key in keys:
        future = loop.create_future()
        try:
            read = Pending(future, encode_key(key))
            read.read_session = session
            engine.submit(read, timeout)
        except ShardKVError as error:  # It must not overtake the errors of earlier keys.
            future.set_exception(error)
            read = Pending(future, None)
        reads.append(read)
    try:
        for read in reads:
            row = await read.future
            rows.append(row if accepts_files else value_row(read.key or b"", row))
    finally:
        for read in reads[len(rows) :]:
            engine.abandon(read)
            consume_exception(read.future)
    return rows
