"""`shardkv ctl salvage`: deliver the hinted writes of a node that cannot start."""

import asyncio
from pathlib import Path
from random import SystemRandom
from typing import Final

import click

from raft.disk.leveldb import LOG_OPTIONS, LevelDB
from raft.disk.records import IDENTITY_KEY, decode_identity
from shardkv.cli.connection import connect_cluster
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import refused
from shardkv.cli.request import PathType, Request, cluster_options_with_timeout, print_result, run
from shardkv.client.engine.deliveries import Deliveries
from shardkv.client.engine.operations import Operations
from shardkv.datadir import node_directory, offline, permissions
from shardkv.errors import Unfinished
from shardkv.node.hinted_handoff.queue import HintedWriteQueue
from shardkv.node.hinted_handoff.replicas import Replicas
from shardkv.upgrade.directory import upgrade_log
from shardkv.util.text import quoted
from shardkv.util.wall_clock import wall_ms

SALVAGE_SECONDS: Final = 600.0
POLL_SECONDS: Final = 0.05


@cli_command(
    "shardkv ctl salvage data/n2 --dry-run",
    "shardkv ctl salvage data/n2",
)
@click.argument("directory", type=PathType())
@click.option("--dry-run", is_flag=True, help="Count the hinted writes, without changing anything.")
@cluster_options_with_timeout(SALVAGE_SECONDS)
def salvage(request: Request, directory: Path, dry_run: bool) -> None:
    """Deliver the hinted writes stored in the DIRECTORY of a stopped node.

    Use this before you delete the directory of a node that cannot start. Only its log/
    subdirectory has to be readable. The writes are delivered as the node would deliver them, so a
    conflict leaves a sibling. Delivered writes are removed from the directory, and the command can
    safely be run again.

    Exits with status 1 if some writes are damaged, and 3 if some are undelivered at the timeout.
    """
    if dry_run:
        keys = offline.read(directory).hinted_keys
        print_result(request, {"keys": keys}, f"would deliver the hinted writes of {keys:,} keys\n")
        return
    permissions.check_owner_keeps_access(directory)
    lock = node_directory.NodeLock(directory)
    try:
        hint_queue = run(_salvage(request, directory), write=True)
    finally:
        lock.release()
    delivered, siblings = hint_queue.counts["delivered"], hint_queue.counts["copied"]
    damaged = hint_queue.status().damaged
    print_result(
        request,
        {"node": hint_queue.node, "delivered": delivered, "siblings": siblings, "damaged": damaged},
        f"{hint_queue.node}: {delivered} delivered, {siblings} stored as siblings\n",
    )
    if damaged:
        raise refused(f"{damaged} hinted writes are damaged and could not be delivered")


async def _salvage(request: Request, directory: Path) -> HintedWriteQueue:
    disk = LevelDB.open(directory / node_directory.LOG_DATABASE, LOG_OPTIONS, trust_log=True)
    try:
        identity = decode_identity(disk.get(IDENTITY_KEY))
        async with connect_cluster(request, "ctl") as conn:
            conn.require_operator()
            if identity.cluster != conn.cluster:
                raise refused(
                    f"{quoted(directory)} belongs to another cluster; nothing was "
                    "delivered. Specify its cluster with --endpoints"
                )
            await upgrade_log(disk)
            rng = SystemRandom()
            deliveries = Deliveries(conn.transport, conn.controller, rng=rng)
            hint_queue = HintedWriteQueue(
                identity.node,
                (),
                disk=disk,
                routing=await deliveries.routing(request.timeout),
                deliveries=deliveries,
                reads=Operations(conn.transport, conn.controller, rng=rng),
                replicas=Replicas({}),
                rng=rng,
                wall_ms=wall_ms,
            )
            await _deliver(hint_queue, request.timeout)
            await disk.sync([])
            return hint_queue
    finally:
        await disk.close()


async def _deliver(hint_queue: HintedWriteQueue, seconds: float) -> None:
    """Run a hinted write queue until it is empty. Raises Unfinished on timeout."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    try:
        hint_queue.open()
        while left := hint_queue.status().keys:
            if loop.time() > deadline:
                raise Unfinished(
                    f"the hinted writes of {left:,} keys are still undelivered; run the command "
                    "again when their groups have a quorum"
                )
            await asyncio.sleep(POLL_SECONDS)
    finally:
        await hint_queue.close()
