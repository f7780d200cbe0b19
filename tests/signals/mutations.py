"""Mutations of the health signals, which the signal simulator must catch."""

from typing import Final, NamedTuple

from tests.scorecard.edits import Edit
from tests.signals.runner import FALSE_ALARM, FALSE_SUCCESS, MISSED_ALARM, UNSAFE_STOP

_HEALTH: Final = "shardkv.diagnosis.health"


class Mutation(NamedTuple):
    id: str
    what: str
    case: str  # a key of `tests.signals.cases.CASES`
    rule: str
    breaks: Edit


MUTATIONS: Final = (
    Mutation("V60", "`ctl wait` does not ask whether a replica hears its leader",
             "wait-with-a-cut-off-follower", UNSAFE_STOP,
             Edit("shardkv.diagnosis.health_checks", "            if before:",
                  "            if True:")),
    Mutation("V61", "the Helm hook accepts a log that has just stopped committing",
             "hook-with-a-stalled-log", UNSAFE_STOP,
             Edit(_HEALTH, "elif observed.confirmation and not", "elif False and not")),
    Mutation("V62", "`ctl wait` ignores the links between followers",
             "wait-with-separated-followers", UNSAFE_STOP,
             Edit(_HEALTH, "in observed.broken_links:", "in ():")),
    Mutation("V63", "`status` ignores a replica that is cut off from its leader",
             "status-with-a-wrong-secret", MISSED_ALARM,
             Edit(_HEALTH, "elif not held.stopped:", "elif held.leads:")),
    Mutation("V64", "a log that does not commit is not reported",
             "status-with-a-stalled-log", MISSED_ALARM,
             Edit(_HEALTH, "dict(progress.waiting_ms).get(gid, 0)", "0")),
    Mutation("V65", "`status` ignores a missing replica",
             "status-with-an-emptied-disk", MISSED_ALARM,
             Edit(_HEALTH, "yield from _replica(node, gid, None, observed)", "pass")),
    Mutation("V66", "an idle log counts as stalled",
             "transfer-with-latency", FALSE_ALARM,
             Edit(_HEALTH, "get(gid, 0) >= 1000 * STALL_SECONDS", "get(gid, 0) >= 0")),
    Mutation("V67", "`ctl transfer` succeeds without moving the leader",
             "transfer-with-latency", FALSE_SUCCESS,
             Edit("shardkv.cluster.admin.replica_moves",
                  "    if leader == node:", "    if leader:")),
)  # fmt: skip
