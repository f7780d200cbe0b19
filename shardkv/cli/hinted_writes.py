"""Hinted write checks for administrative commands, so that none is lost unnoticed.

Hinted writes are recorded only on the disk of the node that accepted them. Nothing is known about
those of an unresponsive node unless its directory is on this machine.
"""

import asyncio
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from raft.errors import DataInUse, DataUnusable
from shardkv.cli.connection import ClusterConnection
from shardkv.cli.output import note
from shardkv.diagnosis.survey import Survey, addresses_of, call_nodes
from shardkv.errors import Unfinished
from shardkv.protocol.hinted_handoff import HINT_STATUS, HintQueueStatus
from shardkv.settings.values import EVERY_KEY
from shardkv.util.text import counted

POLL_SECONDS: Final = 0.2


async def hinted_writes_by_node(
    conn: ClusterConnection, found: Survey
) -> dict[str, HintQueueStatus]:
    """Return the hint queue status of each node that reports one."""
    return await call_nodes(conn.transport, addresses_of(found.seen), HINT_STATUS, HintQueueStatus)


def prefixes_of(statuses: Iterable[HintQueueStatus]) -> tuple[str, ...]:
    """Return the union of the nodes' hinted handoff prefixes, in the syntax of the setting."""
    return tuple(sorted({prefix or EVERY_KEY for queue in statuses for prefix in queue.prefixes}))


def prefix_mismatches(queues: Mapping[str, HintQueueStatus]) -> list[str]:
    """Return a warning for each node that lacks a hinted handoff prefix that another node has."""
    every = prefixes_of(queues.values())
    return [
        f"hinted_handoff_prefixes is [{', '.join(own)}] on {node}, but [{', '.join(every)}] "
        "across all nodes"
        for node, queue in queues.items()
        if (own := prefixes_of([queue])) != every and EVERY_KEY not in own
    ]


def _warn_of_unresponsive(node: str, queues: Mapping[str, HintQueueStatus]) -> None:
    if prefixes_of(queues.values()):  # Some node has hinted handoff enabled.
        note(
            f"{node} is not responding; any hinted writes that it holds exist only on its disk and "
            "will be delivered if it restarts"
        )


async def undelivered_writes(conn: ClusterConnection) -> list[str]:
    """Describe the writes that a backup starting now would miss, and warn of unresponsive nodes."""
    found = await conn.survey()
    queues = await hinted_writes_by_node(conn, found)
    for node in found.silent:
        _warn_of_unresponsive(node, queues)
    return [line for one in queues.values() for line in one.warnings]


async def wait_for_handoff(conn: ClusterConnection, node: str, deadline: float | None) -> None:
    """Wait until a node has no hinted writes, or is unresponsive and its directory is not local.

    Args:
        deadline: Deadline in event loop time, or None to report the state without waiting.

    Raises:
        Unfinished: The node still has hinted writes at the deadline, or it is stopped and its local
            directory contains some.
    """
    loop, reported = asyncio.get_running_loop(), 0
    queue: HintQueueStatus | None = None
    while True:
        found = await conn.survey()
        queues = await hinted_writes_by_node(conn, found)
        queue = queues.get(node, queue)  # A node that stops responding may still hold its writes.
        if queue is None or not queue.keys or deadline is None:
            break
        if loop.time() >= deadline:
            raise Unfinished(
                f"{queue.warnings[0]}; leave the node running until the target groups have a quorum"
            )
        if queue.keys != reported:
            reported = queue.keys
            note(f"waiting: {queue.warnings[0]}")
        await asyncio.sleep(POLL_SECONDS)
    if queue is not None:
        for line in queue.warnings:
            note(line)
    elif node in found.silent and prefixes_of(queues.values()):
        left = await pending_on_disk(conn, node)
        if left and deadline is not None:
            raise Unfinished(left)
        if left:
            note(left)


async def pending_on_disk(conn: ClusterConnection, node: str) -> str:
    """Describe a stopped node's known undelivered hinted writes and the remedy, or return ""."""
    from shardkv.datadir import offline  # Imported lazily because it loads LevelDB.

    found = await conn.survey()
    for location in found.locations:
        if location.node != node or not location.directory:
            continue
        try:
            left = await asyncio.to_thread(offline.read, Path(location.directory))
        except DataUnusable, DataInUse, offline.InsufficientSpace, OSError:
            break  # The directory is remote or missing; warn below.
        if left.cluster == conn.cluster:
            if not left.hinted_keys:
                return ""
            keys = counted(left.hinted_keys, "key")
            return (
                f"{node} holds undelivered hinted writes to {keys}, stored on no other disk; "
                f"run `{location.command}` to deliver them"
            )
    _warn_of_unresponsive(node, await hinted_writes_by_node(conn, found))
    return ""
