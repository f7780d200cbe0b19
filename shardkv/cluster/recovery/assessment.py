"""Assess and describe the surviving replicas of a group that has lost its quorum, without I/O."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from raft.errors import LOST_DATA, UNREADABLE_DATA
from shardctrler.types import GroupRecord
from shardkv.errors import ShardKVError
from shardkv.protocol.recovery import SurvivingReplica, Voter


class RecoveryRefused(ShardKVError):
    """The recovery is unsafe or unnecessary. Nothing was changed."""


class Assessment(NamedTuple):
    """The assessment of a group's surviving replicas."""

    gid: int
    survivors: tuple[SurvivingReplica, ...]  # longest log first
    silent: tuple[str, ...]  # unresponsive nodes, and the nodes of missing voters
    choice: SurvivingReplica | None  # the running replica with the longest log, if any
    alive: bool  # the group has a quorum or a leader, so it needs no recovery
    safe: bool  # every quorum includes a survivor, so `choice` has every acknowledged write
    commit: int  # the highest known commit index
    former: bool = False  # the survivors predate an earlier recovery

    @property
    def longer_replica(self) -> SurvivingReplica | None:
        """A replica with a longer log than `choice` that is not running."""
        best = self.survivors[0] if self.survivors else None
        if best is None or self.choice is None or best.log_position == self.choice.log_position:
            return None
        return best

    @property
    def replica_to_start(self) -> SurvivingReplica | None:
        """A replica with a longer log than `choice` that could serve as the source if it ran."""
        best = next((one for one in self.survivors if one.stopped != UNREADABLE_DATA), None)
        if best is None or self.choice is None or best.log_position == self.choice.log_position:
            return None
        return best

    @property
    def certain(self) -> int:
        """The last index that is known to be committed and is certainly in the log of `choice`.

        The longest log contains every entry that a survivor knows to be committed. Any other
        replica is only certain of the entries up to its own commit index.
        """
        if self.choice is None or self.longer_replica is None:
            return self.commit
        return self.choice.commit


def assess(
    gid: int, survivors: Sequence[SurvivingReplica], silent: Sequence[str], *, former: bool = False
) -> Assessment:
    """Assess the surviving replicas of a group.

    Args:
        survivors: Replicas with the same UUID, from responding nodes and from directories that were
            read, at most one per node.
        silent: The nodes that did not respond.
        former: Whether the group ID was reassigned to a newer group that has no survivors.
    """
    ranked = sorted(
        survivors, key=lambda one: (one.log_position, one.is_running, one.node), reverse=True
    )
    running = [one for one in ranked if one.is_running]
    choice = running[0] if running else None
    commit = max((one.commit for one in ranked), default=0)
    if not ranked:
        return Assessment(gid, (), tuple(silent), None, False, False, 0)
    voter_sets = [voters for voters in (ranked[0].voters, ranked[0].outgoing) if voters]
    surviving = {one.replica for one in ranked if one.stopped != LOST_DATA}
    alive = {one.replica for one in running if not one.stopped}
    has_quorum = all(
        sum(voter.replica in alive for voter in voters) >= _quorum(voters) for voters in voter_sets
    )
    meets_every_quorum = all(
        sum(voter.replica not in surviving for voter in voters) < _quorum(voters)
        for voters in voter_sets
    )
    nodes = {one.node for one in ranked}
    voting = [voter.node for voters in voter_sets for voter in voters]
    missing = [node for node in (*silent, *voting) if node not in nodes]
    has_best_log = choice is not None and choice.log_position == ranked[0].log_position
    return Assessment(
        gid,
        tuple(ranked),
        tuple(dict.fromkeys(missing)),
        choice,
        has_quorum or any(one.leads for one in running),
        meets_every_quorum and has_best_log and not former,
        commit,
        former,
    )


def _quorum(voters: Sequence[Voter]) -> int:
    return len(voters) // 2 + 1


def total_loss_advice(gid: int) -> str:
    """Return the advice for a group that has no surviving replica.

    The cluster cannot continue without the controller, which alone knows the configuration history
    and which numbers have been issued.
    """
    if gid:
        return f"run shardkv ctl abandon {gid} --cluster ID"
    return (
        "run shardkv restore BACKUP --data DIR; later writes can still be read from the surviving "
        "groups with shardkv get KEY --consistency stale"
    )


def describe_assessment(found: Assessment) -> list[str]:
    """Return the assessment as lines of text, stating explicitly what may be lost."""
    gid = found.gid
    if not found.survivors:
        no_response = f"; no response from {', '.join(found.silent)}" if found.silent else ""
        return [
            f"group {gid}: no replica found on the nodes that responded{no_response}",
            f"if it is permanently lost, {total_loss_advice(gid)}",
        ]
    voters = [voter.replica for voter in (*found.survivors[0].voters, *found.survivors[0].outgoing)]
    lines = [
        _describe_replica(one) + ("" if one.replica in voters else "; not a voter")
        for one in found.survivors
    ]
    lines += [f"{node}: no response, or no replica" for node in found.silent]
    if found.alive:
        return [*lines, f"group {gid}: has a quorum or a leader; nothing to recover"]
    choice = found.choice
    if not found.silent and all(one.stopped == UNREADABLE_DATA for one in found.survivors):
        return [*lines, f"group {gid}: every replica is damaged; run `shardkv status` for advice"]
    if choice is None:
        return [*lines, f"group {gid}: no running node holds a replica; start one of these nodes"]
    longer = found.longer_replica
    if longer is not None:
        advice = "start that node first, or those entries will be lost"
        if longer.stopped == UNREADABLE_DATA:
            advice = (
                "that replica is damaged, so those entries will be lost unless you first save its "
                f"keys with `shardkv rescue NODE_DIRECTORY --to rescued --group {gid}`"
            )
        lines.append(
            f"{longer.node} has a longer log, up to entry {longer.last_index} of term "
            f"{longer.last_term}; {advice}"
        )
    lines.append(
        f"committed: entries up to {found.certain} are known to be committed and will be kept"
    )
    if choice.last_index > found.certain:
        lines.append(
            f"uncertain: entries {found.certain + 1} to {choice.last_index} of {choice.node} will "
            f"also be kept, but may never have been acknowledged or may have been rejected"
        )
    if found.former:
        lines.append(
            f"LOST: every write since group {gid} was last recovered, because these replicas "
            "predate that recovery; start a node of the recovered group instead"
        )
    elif found.safe:
        lines.append("no acknowledged write is lost: every quorum includes one of these replicas")
    else:
        # A later leader may have overwritten the uncertain entries.
        until = f"to {longer.last_index} and beyond" if longer is not None else "and later"
        lines.append(
            f"MAY BE LOST: acknowledged writes in entries {found.certain + 1} {until}; the "
            "lost replicas may have held some, and the survivors have no way to tell"
        )
        if gid:
            lines.append(
                "MAY BE PARTLY LOST: transactions in those entries that also wrote keys in "
                "other groups"
            )
    if gid:
        lines.append(_describe_versions(found, choice))
    how = " --although-former" if found.former else ""
    lines.append(
        f"to recover from {choice.node}, run: shardkv ctl recover apply {gid} --cluster ID{how}"
    )
    return lines


def _describe_versions(found: Assessment, choice: SurvivingReplica) -> str:
    """Describe the effect on key versions that clients remember (`statemachine/shard.py`)."""
    text = (
        "versions: writes after the recovery get higher versions than any issued before, so a "
        "version that a client has read is never reused for another value"
    )
    if choice.last_index > found.certain:
        text += (
            ", except for the versions of the uncertain entries; read those keys again before "
            "you rely on their versions"
        )
    return text


def _describe_replica(one: SurvivingReplica) -> str:
    not_running = f"stopped: {one.stopped}" if one.stopped else "on disk"
    where = "running" if one.is_running and one.stopped != LOST_DATA else not_running
    known = f"commit {one.commit}" if one.boot else "commit unknown"
    return (
        f"{one.node}: replica {one.replica} of {one.uuid.hex()[:8]}, entry {one.last_index} of "
        f"term {one.last_term}, {known}; {where}"
    )


def latest_controller_replicas(found: Iterable[SurvivingReplica]) -> list[SurvivingReplica]:
    """Return the controller replicas that no other replica in `found` supersedes."""
    every = list(found)
    return [
        one
        for one in every
        if not any(other.descends_from(one.uuid, one.replica) for other in every)
    ]


def decided_survivor(
    survivors: Sequence[SurvivingReplica], record: GroupRecord
) -> SurvivingReplica | None:
    """Return the survivor that an interrupted `apply` chose but did not re-create, or None."""
    if len(record.members) != 1 or any(one.uuid == record.uuid for one in survivors):
        return None
    node = record.members[0].node
    return next((one for one in survivors if one.node == node and one.is_running), None)


def choose_survivor(found: Assessment, *, although_former: bool = False) -> SurvivingReplica:
    """Return the survivor to recover from.

    Raises:
        RecoveryRefused: Recovery is unnecessary, impossible, or would lose data avoidably.
    """
    if found.alive:
        leader = next((one.node for one in found.survivors if one.leads), "")
        how = f"{leader} is its leader" if leader else "a quorum is running"
        raise RecoveryRefused(f"group {found.gid} is alive: {how}; nothing to recover")
    if found.choice is None:
        raise RecoveryRefused(
            f"no running node holds group {found.gid}; start a node that does. If the group is "
            f"permanently lost, {total_loss_advice(found.gid)}"
        )
    longer = found.replica_to_start
    if longer is not None:
        raise RecoveryRefused(
            f"{longer.node} has a longer log of group {found.gid} than {found.choice.node}, up "
            f"to entry {longer.last_index}; start that node first, or omit its --data-dir to "
            "discard those entries"
        )
    if found.former and not although_former:
        raise RecoveryRefused(
            f"the replica of group {found.gid} on {found.choice.node} predates an earlier "
            "recovery, and no responding node holds the recovered group; start a node that "
            "does, or pass --although-former to discard every write since that recovery"
        )
    return found.choice


def sole_leader(gid: int, found: Iterable[SurvivingReplica]) -> SurvivingReplica | None:
    """Return the replica that leads a group, or None if there is no leader.

    If a quorum of a superseded group comes back, it has a leader until it learns that it is
    superseded. Neither group may be modified in the meantime, because a deletion or membership
    change could hit the wrong one.

    Raises:
        RecoveryRefused: Two groups with this ID have leaders.
    """
    leaders = [one for one in found if one.leads]
    if len({one.uuid for one in leaders}) > 1:
        names = " and ".join(f"{one.node} (of {one.uuid.hex()[:8]})" for one in leaders)
        raise RecoveryRefused(
            f"{names} lead two different incarnations of group {gid}. The superseded one "
            "normally stops within seconds; retry then, or stop the nodes of the one that you "
            "do not want"
        )
    return max(leaders, key=lambda one: one.term, default=None)
