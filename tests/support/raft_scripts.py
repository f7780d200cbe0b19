"""Settings and helpers for scripted scenarios on a `ChaosWorld`."""

from dataclasses import replace
from typing import Final

from raft.core.config import Mode, RaftConfig
from raft.host.host import CompactionConfig
from tests.support.chaos import ChaosNode, ChaosWorld

CRASHES: Final = ("crash", "crash all", "trap")

QUICK: Final = RaftConfig(
    heartbeat_seconds=0.02,
    election_seconds_min=0.08,
    election_seconds_max=0.2,
    snapshot_reply_seconds=0.2,
    append_bytes_max=1000,
)
PLAIN: Final = replace(QUICK, mode=Mode.LAB)  # no PreVote, no CheckQuorum: more elections
LONG_LOGS: Final = CompactionConfig(log_entries_max=100_000)


async def current_leader(world: ChaosWorld) -> ChaosNode:
    leader = world.leading()
    assert leader is not None
    return leader


def others(world: ChaosWorld, one: ChaosNode) -> list[ChaosNode]:
    return [node for node in world.all if node is not one]
