"""The second half of a restore: give each group its replicas once the new cluster is running.

`restore` writes each group to one node, and leaves a plan in the directory of the node that has the
controller. `shardkv up`, or else that node, executes the plan and then deletes it. Every step is
derived from the cluster's state, so an interrupted run can be repeated.

The replication factor and the scale-out setting are recorded last. Otherwise self-healing would add
replicas of its own choice at the same time, and a group could end up with too many.
"""

import asyncio
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from labrpc.system.durability import sync_directory
from labrpc.transport import Transport
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.setting_types import ReplicationFactors
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.admin.replica_moves import groups_of
from shardkv.datadir.atomic_file import replace_file
from shardkv.errors import ShardKVError, Unfinished
from shardkv.settings.table import ConfigError

log = logging.getLogger("shardkv.restore")

PLAN_FILE: Final = "restore-plan"
FORMAT: Final = 1
ATTEMPT_SECONDS: Final = 10.0
"""After this time the node addresses are read again. Snapshot transfers continue meanwhile."""
PAUSE_SECONDS: Final = 0.5


class RestorePlan(NamedTuple):
    """What a restored cluster still lacks when it first starts."""

    groups: tuple[GroupSpec, ...]
    replication_factor: int
    grows: bool
    """Whether new nodes get groups automatically (`ctl growth`)."""

    def write(self, directory: Path) -> None:
        """Store the plan in a node's directory, durably."""
        fields = {"format": FORMAT, **self._asdict()}
        replace_file(directory / PLAN_FILE, json.dumps(fields) + "\n")


def pending_plan(directory: Path) -> RestorePlan | None:
    """Return the plan in a node's directory, or None if there is nothing left to do.

    Raises:
        ConfigError: the file is damaged or has a newer format.
    """
    path = directory / PLAN_FILE
    try:
        fields = json.loads(path.read_bytes())
        if fields["format"] != FORMAT:
            raise ValueError(
                f"it has format {fields['format']}, but this version reads format {FORMAT}"
            )
        groups = tuple(GroupSpec(int(gid), tuple(nodes)) for gid, nodes in fields["groups"])
        return RestorePlan(groups, int(fields["replication_factor"]), bool(fields["grows"]))
    except FileNotFoundError:
        return None
    except (KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"cannot read {path}: {error}; run `shardkv restore` again") from error


async def complete_restore(
    directory: Path,
    client: ControllerClient,
    transport: Transport,
    progress: Callable[[str], None] = log.info,
) -> None:
    """Execute the plan in a node's directory, if there is one, retrying until it succeeds."""
    plan = pending_plan(directory)
    if plan is None:
        return
    reported = ""
    while True:
        try:
            await _try_plan(plan, client, transport)
            break
        except (ShardKVError, ShardCtrlerError) as error:
            if str(error) != reported:
                reported = str(error)
                progress(f"the restore is not complete yet: {error}")
        await asyncio.sleep(PAUSE_SECONDS)
    (directory / PLAN_FILE).unlink()
    sync_directory(directory)
    log.info("the restore is complete: every group has all its replicas")


async def _try_plan(plan: RestorePlan, client: ControllerClient, transport: Transport) -> None:
    registered = (await client.newest(timeout=ATTEMPT_SECONDS)).directory.client_addresses()
    operator = Operator(transport, registered)
    # A node that will never start can be forgotten. Healing then places the missing replicas.
    groups = [
        GroupSpec(gid, tuple(node for node in nodes if node in registered))
        for gid, nodes in plan.groups
    ]
    # `bootstrap_groups` would create a missing group from scratch, in place of the restored one.
    running = groups_of(await operator.observe())
    for gid, nodes in plan.groups:
        if gid not in running:
            raise Unfinished(f"waiting for {nodes[0]}, whose directory has the data of group {gid}")
    deadline = asyncio.get_running_loop().time() + ATTEMPT_SECONDS
    await operator.bootstrap_groups(groups, deadline=deadline)
    await client.set_replication_factor(
        lambda _: ReplicationFactors(plan.replication_factor), timeout=ATTEMPT_SECONDS
    )
    await client.set_auto_grow(plan.grows, timeout=ATTEMPT_SECONDS)
