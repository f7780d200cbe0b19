"""Runs `shardkv ctl` commands through the production admin code, and parses advice."""

import asyncio
import re
from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Final

from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv.cli.configuration import updated_replication_factors
from shardkv.cluster.admin import configuration, cordons
from shardkv.cluster.admin.drain import Drain
from shardkv.cluster.admin.relocation import Relocation
from shardkv.cluster.admin.replica_moves import MemberChange

_ADVICE: Final = re.compile(
    r"`shardkv (ctl (?!plan|recover plan)[^`]+)`"
    r"|\b(add (?:a node|nodes|\d+ (?:more )?nodes?))"
    r"|(?<!enough )\b(free (?:some|disk) space|enlarge)"
    r"|\b(peer address)"
)


def advice_in(line: str) -> list[str]:
    """Return the commands and the actions that a line of a report proposes."""
    return ["".join(groups) for groups in _ADVICE.findall(line)]


async def run_ctl(
    command: str, transport: Transport, nodes: Sequence[str], rng: Random, seconds: float
) -> None:
    """Run a command such as `drain n4`, with a timeout of `seconds`.

    Raises:
        ShardKVError, ShardCtrlerError: The command failed.
        ValueError: There is no such command.
    """
    client = ControllerClient(transport, [Address(node) for node in nodes], rng)
    deadline = asyncio.get_running_loop().time() + seconds

    def progress(line: str) -> None:
        """Discard the progress lines, which would crowd the trace."""

    relocation = partial(
        Relocation.create, client, transport, timeout=seconds, deadline=deadline, progress=progress
    )
    match command.split():
        case ["cordon", *names]:
            await client.set_node_states(partial(cordons.states_after_cordon, nodes=names))
        case ["uncordon", *names]:
            await client.set_node_states(partial(cordons.states_after_uncordon, nodes=names))
        case ["drain", *names]:
            await Drain(client, transport, names, deadline=deadline, progress=progress).run()
        case ["forget", node]:
            await (await relocation()).forget_node(node)
        case ["add-replica", gid, node]:
            await (await relocation()).apply_changes([MemberChange(int(gid), (node,))])
        case ["remove-replica", gid, node, *flags]:
            change = MemberChange(int(gid), (), (node,), few_copies="--few-copies" in flags)
            await (await relocation()).apply_changes([change])
        case ["replace", old, new]:
            moves, (only, _, old) = await relocation(), old.rpartition(":")
            changes = await moves.plan_replacement(old, new, int(only) if only else None)
            await moves.apply_changes(changes)
            if changes and not only and old != new:
                await moves.mark_vacated(old)
        case ["transfer", gid, node]:
            await (await relocation()).transfer_leadership(int(gid), node)
        case ["move", shard, gid]:
            await client.move(ShardId(int(shard)), GroupId(int(gid)))
        case ["growth", mode]:
            await client.set_auto_grow(mode == "auto")
        case ["copies", number, *option]:
            group = int(option[1]) if option else None
            await client.set_replication_factor(
                partial(updated_replication_factors, number=int(number), group=group)
            )
        case ["join", spec, *flags]:
            specs, few = [configuration.parse_group(spec)], "--few-copies" in flags
            await configuration.join_groups(
                client, transport, specs, few_copies=few, deadline=deadline, progress=progress
            )
        case _:
            raise ValueError(f"the simulator does not know `shardkv ctl {command}`")
