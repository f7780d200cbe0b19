"""`shardkv ctl cordon`, `uncordon` and `drain`."""

import asyncio
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import click

from shardctrler.setting_types import NodeState
from shardctrler.settings import state_of
from shardctrler.types import Directory
from shardkv.cli.connection import connect_cluster, connect_controller
from shardkv.cli.hinted_writes import wait_for_handoff
from shardkv.cli.replicas import MOVE_SECONDS, print_dry_run
from shardkv.cli.request import (
    TIMEOUT_SECONDS,
    Request,
    cluster_options,
    cluster_options_with_timeout,
    dry_run_option,
    print_json,
    print_progress,
    run,
)
from shardkv.cluster.admin.cordons import states_after_cordon, states_after_uncordon
from shardkv.cluster.admin.drain import Drain
from shardkv.cluster.admin.registration import wait_until_registered
from shardkv.cluster.admin.replica_moves import title

_nodes_argument = click.argument("nodes", nargs=-1, required=True, metavar="NODE...")


@click.command(
    epilog="""\b
Examples:
  shardkv ctl cordon n4
  shardkv ctl cordon n4 n5 --dry-run
"""
)
@_nodes_argument
@dry_run_option()
@cluster_options
def cordon(request: Request, nodes: Sequence[str], dry_run: bool) -> None:
    """Stop placing new replicas and leaders on each NODE.

    A cordoned node keeps its replicas and continues to serve and vote. The state persists across
    restarts until you run `uncordon` or `forget`. A draining or drained node keeps its state.
    """
    _set_states(request, "cordon", nodes, partial(states_after_cordon, nodes=nodes), dry_run)


@click.command(
    epilog="""\b
Examples:
  shardkv ctl uncordon n4
  shardkv ctl uncordon n4 n5 --dry-run
"""
)
@_nodes_argument
@dry_run_option()
@cluster_options
def uncordon(request: Request, nodes: Sequence[str], dry_run: bool) -> None:
    """Return each cordoned, draining or drained NODE to service.

    This cancels a drain. A replica move that has already started still finishes, and replicas that
    were moved away are not moved back.
    """
    _set_states(request, "uncordon", nodes, partial(states_after_uncordon, nodes=nodes), dry_run)


@click.command(
    epilog="""\b
Examples:
  shardkv ctl drain n4 n5 --dry-run
  shardkv ctl drain n4 && kill $(cat data/n4/LOCK)
  flock data/n4/LOCK true && shardkv ctl forget n4      # after it has exited
"""
)
@_nodes_argument
@dry_run_option()
@cluster_options_with_timeout(MOVE_SECONDS)
def drain(request: Request, nodes: Sequence[str], dry_run: bool) -> None:
    """Move all replicas off each NODE and keep it empty, so that it can be decommissioned.

    Replicas move only to active nodes, and no group's replica count drops at any time. If a replica
    has no target, or only targets that give up a failure domain, the command fails without changing
    anything; `replace` overrides that. Once the drain has started, the cluster finishes it even if
    the command is interrupted; `uncordon` cancels it.

    The command succeeds when the nodes are empty and have delivered their hinted writes. The hinted
    writes of an unresponsive node can be checked only if its directory is on this machine.
    """

    async def work() -> dict[str, dict[int, str]]:
        deadline = asyncio.get_running_loop().time() + request.timeout
        progress = partial(print_progress, "drain")
        connect_request = replace(request, timeout=min(request.timeout, TIMEOUT_SECONDS))
        moved = {}
        async with connect_controller(connect_request, "ctl") as (client, conn):
            conn.require_operator()
            await wait_until_registered(
                client,
                nodes,
                timeout=request.timeout,
                seconds=request.registration_seconds,
                progress=progress,
            )
            command = Drain(client, conn.transport, nodes, deadline=deadline, progress=progress)
            if dry_run:
                print_dry_run(request, await command.describe_plan())
            else:
                moved = await command.run()
        async with connect_cluster(replace(request, timeout=TIMEOUT_SECONDS), "ctl") as conn:
            for node in dict.fromkeys(nodes):
                await wait_for_handoff(conn, node, None if dry_run else deadline, progress)
        return moved

    moved = run(work(), write=not dry_run)
    if not dry_run:
        _print_drained(request, moved)


def _print_drained(request: Request, moved: Mapping[str, Mapping[int, str]]) -> None:
    if request.as_json:
        document: dict[str, Any] = {}
        if len(moved) == 1:
            ((document["drained"], document["moved"]),) = moved.items()
        state = NodeState.DRAINED.label
        nodes = [{"node": node, "placement": state, "moved": to} for node, to in moved.items()]
        print_json(document | {"nodes": nodes})
        return
    for node, targets in moved.items():
        moves = ", ".join(f"{title(gid)} to {to}" for gid, to in sorted(targets.items()))
        sys.stdout.write(f"{node} holds no replica{f': {moves}' if moves else ''}\n")


def _set_states(
    request: Request,
    verb: str,
    nodes: Sequence[str],
    decide: Callable[[Directory], Mapping[str, NodeState]],
    dry_run: bool,
) -> None:
    async def work() -> Directory:
        progress = partial(print_progress, verb)
        async with connect_controller(request, "ctl") as (client, conn):
            conn.require_operator()
            await wait_until_registered(
                client,
                nodes,
                timeout=request.timeout,
                seconds=request.registration_seconds,
                progress=progress,
            )
            if dry_run:
                return (await client.newest(timeout=request.timeout)).directory
            return await client.set_node_states(decide, timeout=request.timeout)

    directory = run(work(), write=not dry_run)
    states = decide(directory)
    if dry_run:
        changes = {n: state for n, state in states.items() if state is not state_of(directory, n)}
        print_dry_run(request, [f"mark {n} as {state.label}" for n, state in changes.items()])
    elif request.as_json:
        print_json({"nodes": [{"node": n, "placement": s.label} for n, s in states.items()]})
    else:
        sys.stdout.writelines(f"{node} is {state.label}\n" for node, state in states.items())
