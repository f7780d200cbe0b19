"""Detection of a leader whose machine has lost power or is cut off from the network.

A timer cannot tell a dead leader from a busy one, which is why election timeouts are long. The
leader's kernel can, because it acknowledges data even while the process is busy or paused. When a
leader's heartbeat is late, the follower therefore probes the leader's machine through the transport
(`labrpc/grpc/client/liveness.py`), and reports the leader as down if the machine does not respond.

**Invariant: a leader that is only busy or far away is not reported.** Silence alone never causes a
report, and the probe allows for the round-trip time. A network outage does cause one if it swallows
the heartbeats of the silence and both pings: by default, it may after 0.1 s and will after 0.2 s.
That is safe, and deposes the leader only if it affects a majority (`raft/core/failover.py`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection

from raft.core.config import RaftConfig
from raft.host.replica import Replica


async def report_unreachable_leaders(
    config: RaftConfig,
    replicas: Collection[Replica],
    heard_at: dict[str, float],
    is_unreachable: Callable[[str], Awaitable[bool]],
) -> None:
    """Probe silent leaders, and start early elections if they are unreachable. This never returns.

    Nodes are watched instead of groups, so the cost does not grow with the number of groups.

    Args:
        replicas: A live view of this node's replicas.
        heard_at: The event loop time of the latest frame from each address, which the caller keeps
            up to date. This function removes the entries of silent addresses.
    """
    loop = asyncio.get_running_loop()
    # An operator who lengthens the election timeout also wants longer network outages tolerated.
    silence = max(1.25 * config.heartbeat_seconds, config.election_seconds_min / 4)
    while True:
        address = min(heard_at, key=heard_at.__getitem__, default="")
        since = heard_at.get(address, loop.time())
        await asyncio.sleep(since + silence - loop.time())
        if heard_at.get(address) != since:
            continue
        del heard_at[address]
        if not any((leader := each.leader) and leader.address == address for each in replicas):
            continue
        probed_at = loop.time()
        if await is_unreachable(address) and address not in heard_at:
            for replica in replicas:
                replica.on_peer_down(address)
        else:
            heard_at.setdefault(address, probed_at)  # probe again if the silence continues
