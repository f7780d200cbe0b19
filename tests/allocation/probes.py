"""Names the situations that a campaign must reach. Each is hit by what happened in a run."""

from typing import Final

from tests.allocation.scenario import LEFTOVERS, MOMENTS

_COMMANDS: Final = (
    *("cordon", "drain", "forget", "add-replica", "remove-replica", "replace", "transfer"),
    *("move", "growth", "copies"),
)
_ADVICE: Final = (
    "a command",
    "add a node",
    "check the peer address",
    "free disk space",
)

REQUIRED: Final = frozenset(
    {
        *[f"a fault strikes {moment}" for moment in MOMENTS],
        *[f"0.5.0 has left a half-created group: {kind}" for kind in LEFTOVERS],
        *[f"ctl {command} is accepted" for command in _COMMANDS],
        *[f"advice is followed: {kind}" for kind in _ADVICE],
        "a node returns with an empty disk",
        "a group is created",
        "a half-created group is discarded",
        "shards move to a new group",
        "shards move to an existing group",
        "voters are added",
        "a dead node's replica is replaced",
        "a live replica moves",
        "a replica moves off a full disk",
        "the healer continues a drain",
        "a membership change is canceled",
        "a node exits on a full disk",
        "the cluster recovers by itself",
        "the cluster recovers with advice",
        "an imbalance remains and is explained",
    }
)
