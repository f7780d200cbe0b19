"""The fallback for a backup that cannot be one instant: pin the snapshots one after another.

Nodes before 0.6.0 support only this method. Every write that was acknowledged before the start is
included. During these milliseconds, a write may be included although an earlier write to another
group is not.

**Every shard is included once.** A migration moves a shard from one group's log to another's, so
the snapshots are accepted only if all are at the same configuration with no shard migrating. Each
shard is then served by exactly the group that this configuration names (`rows.check_cut` gives the
argument and verifies it on the rows).

**Transactions are atomic.** Before the snapshots are pinned, each leader is asked to pause new
cross-group transactions and to report its state once it has no prepared participant. It is queried
again afterward. If every leader reports the same state, no group had a prepared participant in
between (`LeaderState` in `protocol/backup.py`). Every such transaction therefore finished before
all the snapshots or started after them. Plain writes and single-group transactions are not paused.
"""

import asyncio
from typing import Final

from labrpc.errors import Refused, RpcError
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.cluster.backup.cluster import ClusterAccess, SnapshotSource, Survey, TryAgain
from shardkv.protocol.admin import BadAdmin
from shardkv.protocol.backup import PAUSE_TRANSACTIONS, LeaderState, PauseTransactions

TRANSACTION_PAUSE_SECONDS: Final = 2.0
"""How long groups pause new cross-group transactions, unless they are resumed earlier."""
CROSS_GROUP_TXN_LEVEL: Final = 3
"""The lowest feature level that supports cross-group transactions."""


async def pin_staggered(
    cluster: ClusterAccess, survey: Survey, sources: dict[GroupId, SnapshotSource]
) -> None:
    """Add a consistent snapshot of every group to `sources`, which the caller must close.

    Raises:
        TryAgain: The snapshots are inconsistent or incomplete.
    """
    config = survey.view.config
    paused = await pause_transactions(cluster, survey, TRANSACTION_PAUSE_SECONDS)
    for gid in (CONTROLLER, *config.groups):
        uuid = b"" if gid == CONTROLLER else config.groups[gid].uuid
        sources[gid] = await cluster.open_snapshot(survey, gid, uuid)
    for gid, source in sources.items():
        if (number := source.opened.number) != config.number:
            raise TryAgain(f"group {gid} is at configuration {number} instead of {config.number}")
        for shard, phase, other in source.opened.migrating:
            raise TryAgain(
                f"shard {shard} of group {gid} is migrating (phase {phase}, peer group {other})"
            )
    has_txns = any(state.level >= CROSS_GROUP_TXN_LEVEL for state in paused)
    if has_txns and await pause_transactions(cluster, survey, 0.0) != paused:
        raise TryAgain("cross-group transactions were in flight")


async def pause_transactions(
    cluster: ClusterAccess, survey: Survey, seconds: float
) -> list[LeaderState]:
    """Pause cross-group transactions (0 seconds resumes) and return each leader's state."""
    gids = survey.view.config.groups
    return await asyncio.gather(*[_pause_group(cluster, survey, gid, seconds) for gid in gids])


async def _pause_group(
    cluster: ClusterAccess, survey: Survey, gid: GroupId, seconds: float
) -> LeaderState:
    leader = survey.leader(gid, survey.view.config.groups[gid].uuid)
    if leader is None:
        raise TryAgain(f"group {gid} has no leader")
    request = PauseTransactions(gid, int(seconds * 1000))
    try:
        paused = await cluster.call(leader[0], PAUSE_TRANSACTIONS, LeaderState, request)
    except (RpcError, BadAdmin) as error:
        if isinstance(error, Refused) and error.code == "UNIMPLEMENTED":
            return LeaderState(0, 0, 0, 0, 0, ())  # Such a leader has no such transactions.
        raise TryAgain(f"group {gid}: {leader[0]}: {error}") from None
    for shard, home in paused.waiting:
        raise TryAgain(
            f"shard {shard} of group {gid} is waiting for shard {home} to resolve a transaction"
        )
    if paused.migrating:
        raise TryAgain(f"{paused.migrating} shards of group {gid} are migrating")
    return paused
