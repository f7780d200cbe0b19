"""Hinted write checks for administrative commands, so that none is lost unnoticed.

Hinted writes are recorded only on the disk of the node that accepted them. Nothing is known about
those of an unresponsive node unless its directory is on this machine.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from raft.errors import DataInUse, DataUnusable
from shardkv.cli.connection import ClusterConnection
from shardkv.diagnosis.survey import Survey, call_all
from shardkv.errors import Unfinished
from shardkv.protocol.hinted_handoff import HINT_STATUS, HintQueueStatus
from shardkv.settings.values import EVERY_KEY

POLL_SECONDS: Final = 0.2

ProgressCallback = Callable[[str], None]


async def hinted_writes_by_node(
    conn: ClusterConnection, found: Survey
) -> dict[str, HintQueueStatus]:
    """Return the hint queue status of each node that reports one."""
    clients = [status.client for status in found.seen.values() if status is not None]
    answers = await call_all(conn.transport, clients, HINT_STATUS, HintQueueStatus)
    return {about.node: about for about in answers.values() if isinstance(about, HintQueueStatus)}


def prefixes_of(statuses: Iterable[HintQueueStatus]) -> tuple[str, ...]:
    """Return the union of the nodes' hinted handoff prefixes, in the syntax of the setting."""
    return tuple(sorted({prefix or EVERY_KEY for about in statuses for prefix in about.prefixes}))


def prefix_mismatches(queues: Mapping[str, HintQueueStatus]) -> list[str]:
    """Return a warning for each node that lacks a hinted handoff prefix that another node has."""
    every = prefixes_of(queues.values())
    return [
        f"hinted_handoff_prefixes is [{', '.join(own)}] on {node}, but [{', '.join(every)}] "
        "across all nodes"
        for node, about in queues.items()
        if (own := prefixes_of([about])) != every and EVERY_KEY not in own
    ]


def _unresponsive_warning(node: str, queues: Mapping[str, HintQueueStatus]) -> list[str]:
    """Return the warning for an unresponsive node, if any node has hinted handoff enabled."""
    if not prefixes_of(queues.values()):
        return []
    return [
        f"{node} is not responding; any hinted writes that it holds exist only on its disk and "
        "will be delivered if it restarts"
    ]


async def backup_warnings(conn: ClusterConnection) -> list[str]:
    """Return warnings about acknowledged writes that a backup starting now would miss."""
    found = await conn.survey()
    queues = await hinted_writes_by_node(conn, found)
    lacking = [f"not in this backup: {line}" for one in queues.values() for line in one.warnings]
    return lacking + [line for node in found.silent for line in _unresponsive_warning(node, queues)]


async def wait_for_handoff(
    conn: ClusterConnection, node: str, deadline: float | None, report: ProgressCallback
) -> None:
    """Wait until a node has no hinted writes, or is unresponsive and its directory is not local.

    Args:
        deadline: Deadline in event loop time, or None to report the state without waiting.

    Raises:
        Unfinished: The node still has hinted writes at the deadline, or it is stopped and its local
            directory contains some.
    """
    loop, said = asyncio.get_running_loop(), 0
    keeps: HintQueueStatus | None = None
    while True:
        found = await conn.survey()
        queues = await hinted_writes_by_node(conn, found)
        keeps = queues.get(node, keeps)  # A node that stops responding may still hold its writes.
        if keeps is None or not keeps.keys or deadline is None:
            break
        if loop.time() >= deadline:
            raise Unfinished(
                f"{keeps.warnings[0]}; leave the node running until the target groups have a quorum"
            )
        if keeps.keys != said:
            said = keeps.keys
            report(f"waiting: {keeps.warnings[0]}")
        await asyncio.sleep(POLL_SECONDS)
    if keeps is not None:
        for line in keeps.warnings:
            report(line)
    elif node in found.silent and _unresponsive_warning(node, queues):
        left = await pending_on_disk(conn, node, report)
        if left and deadline is not None:
            raise Unfinished(left)
        if left:
            report(left)


async def pending_on_disk(conn: ClusterConnection, node: str, report: ProgressCallback) -> str:
    """Describe a stopped node's known undelivered hinted writes and the remedy, or return ""."""
    from shardkv.datadir import offline  # Imported lazily because it loads LevelDB.

    found = await conn.survey()
    for home in found.locations:
        if home.node != node or not home.directory:
            continue
        try:
            left = await asyncio.to_thread(offline.read, Path(home.directory))
        except (DataUnusable, DataInUse, offline.NoRoom, OSError):
            break  # The directory is remote or missing; warn below.
        if left.cluster == conn.cluster:
            keys = f"{left.hinted_keys:,} key" + "s" * (left.hinted_keys != 1)
            how = f"run `{home.command}` to deliver them"
            return (
                f"{node} holds undelivered hinted writes to {keys}, stored on no other disk; {how}"
                * bool(left.hinted_keys)
            )
    for line in _unresponsive_warning(node, await hinted_writes_by_node(conn, found)):
        report(line)
    return ""
