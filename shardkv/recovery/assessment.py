"""Judges what is left of a group without a majority, and puts it into words. Pure."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from shardctrler.types import GroupRecord
from shardkv.errors import ShardKVError
from shardkv.protocol.recovery import SurvivingReplica, Voter


class RecoveryRefused(ShardKVError):
    """It must not be done, or there is no need to; nothing was changed."""


class Assessment(NamedTuple):
    """What is left, judged."""

    gid: int
    left: tuple[SurvivingReplica, ...]  # the longest first
    silent: tuple[str, ...]  # nodes that did not answer, and voters of which nothing is left
    choice: SurvivingReplica | None  # the longest that runs; None: there is none to go on from
    alive: bool  # a majority lives, or somebody leads: there is nothing to recover
    safe: bool  # every majority has a survivor, so no acknowledged write is gone with `choice`
    commit: int  # the highest that is known
    former: bool = False  # it was recovered before, and nothing is left of the newer group

    @property
    def longer(self) -> SurvivingReplica | None:
        """A replica that holds more than the choice but does not run: start its node first."""
        best = self.left[0] if self.left else None
        if best is None or self.choice is None or best.reach == self.choice.reach:
            return None
        return best

    @property
    def certain(self) -> int:
        """The last entry that is known to be committed and that the choice has for certain. The
        longest replica has every committed entry; any other one has only those that it knows to
        be committed itself."""
        if self.choice is None or self.longer is None:
            return self.commit
        return self.choice.commit


def assess(
    gid: int, left: Sequence[SurvivingReplica], silent: Sequence[str], *, former: bool = False
) -> Assessment:
    """Judge what is left of a group.

    Args:
        left: Replicas of one uuid, on nodes that answer and in directories that were read; one for
            each node.
        silent: Nodes that did not answer.
        former: Whether the gid has meant a newer group since, of which nothing is left.
    """
    ranked = tuple(sorted(left, key=lambda one: (one.reach, one.lives, one.node), reverse=True))
    living = [one for one in ranked if one.lives]
    choice = living[0] if living else None
    commit = max((one.commit for one in ranked), default=0)
    if not ranked:
        return Assessment(gid, (), tuple(silent), None, False, False, 0)
    electorates = [voters for voters in (ranked[0].voters, ranked[0].outgoing) if voters]
    here = {one.replica for one in ranked}
    alive = {one.replica for one in living if not one.stopped}
    majority_lives = all(
        sum(voter.replica in alive for voter in voters) >= _quorum(voters) for voters in electorates
    )
    meets_all = all(
        sum(voter.replica not in here for voter in voters) < _quorum(voters)
        for voters in electorates
    )
    nodes = {one.node for one in ranked}
    voting = [voter.node for voters in electorates for voter in voters]
    missing = [node for node in (*silent, *voting) if node not in nodes]
    return Assessment(
        gid,
        ranked,
        tuple(dict.fromkeys(missing)),
        choice,
        majority_lives or any(one.leads for one in living),
        meets_all and choice is not None and choice.reach == ranked[0].reach and not former,
        commit,
        former,
    )


def _quorum(voters: Sequence[Voter]) -> int:
    return len(voters) // 2 + 1


def total_loss_advice(gid: int) -> str:
    """What to do if nothing is left of a group. Without the controller nobody can go on, since only
    it knows the history, and which numbers were given."""
    if gid:
        return f"run shardkv ctl abandon {gid} --cluster ID"
    return (
        "run shardkv restore with a backup; later writes can still be read from the surviving "
        "groups with shardkv get KEY --consistency stale"
    )


def describe_assessment(found: Assessment) -> list[str]:
    """The assessment in words, a line each. What may be gone is said as it is."""
    gid = found.gid
    if not found.left:
        asked = f"; no response from {', '.join(found.silent)}" if found.silent else ""
        return [
            f"group {gid}: no replica found on the nodes that responded{asked}",
            f"if it is permanently lost, {total_loss_advice(gid)}",
        ]
    voters = [voter.replica for voter in (*found.left[0].voters, *found.left[0].outgoing)]
    lines = [_line(one) + ("" if one.replica in voters else "; not a voter") for one in found.left]
    lines += [f"{node}: no response, or no replica" for node in found.silent]
    if found.alive:
        return [*lines, f"group {gid}: has a quorum or a leader; nothing to recover"]
    choice = found.choice
    if choice is None:
        return [*lines, f"group {gid}: no running node holds a replica; start one of these nodes"]
    longer = found.longer
    if longer is not None:
        lines.append(
            f"{longer.node} has a longer log, up to entry {longer.last_index} of term "
            f"{longer.last_term}; start that node first, or those entries will be lost"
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
        # A later leader may have put other entries in the place of those that are kept.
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
        lines.append(_versions(found, choice))
    how = " --although-former" if found.former else ""
    lines.append(
        f"to recover from {choice.node}, run: shardkv ctl recover apply {gid} --cluster ID{how}"
    )
    return lines


def _versions(found: Assessment, choice: SurvivingReplica) -> str:
    """What becomes of versions that clients remember (`statemachine/shard.py`)."""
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


def _line(one: SurvivingReplica) -> str:
    where = "running" if one.lives else (f"stopped: {one.stopped}" if one.stopped else "on disk")
    known = f"commit {one.commit}" if one.boot else "commit unknown"
    return (
        f"{one.node}: replica {one.replica} of {one.uuid.hex()[:8]}, entry {one.last_index} of "
        f"term {one.last_term}, {known}; {where}"
    )


def latest_controller_replicas(found: Iterable[SurvivingReplica]) -> list[SurvivingReplica]:
    """The replicas of the controller that are of no former group, as far as any of them tells."""
    every = list(found)
    return [
        one for one in every if not any(other.succeeds(one.uuid, one.replica) for other in every)
    ]


def decided_survivor(
    left: Sequence[SurvivingReplica], record: GroupRecord
) -> SurvivingReplica | None:
    """The survivor that an earlier `apply` chose and did not let be born; None if there is none."""
    if len(record.members) != 1 or any(one.uuid == record.uuid for one in left):
        return None
    node = record.members[0].node
    return next((one for one in left if one.node == node and one.lives), None)


def choose_survivor(found: Assessment, *, although_former: bool = False) -> SurvivingReplica:
    """The survivor that a group goes on from. Raises RecoveryRefused: from none, and why."""
    if found.alive:
        leader = next((one.node for one in found.left if one.leads), "")
        how = f"{leader} is its leader" if leader else "a quorum is running"
        raise RecoveryRefused(f"group {found.gid} is alive: {how}; nothing to recover")
    if found.choice is None:
        raise RecoveryRefused(
            f"no running node holds group {found.gid}; start a node that does. If the group is "
            f"permanently lost, {total_loss_advice(found.gid)}"
        )
    longer = found.longer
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
    """The replica that leads a group; None: none does.

    If the majority of a former group has come back, that group leads until it hears that it is
    former. Meanwhile neither group is touched, since whatever is deleted, or grows, must be of the
    right one.

    Raises:
        RecoveryRefused: two groups of this gid have leaders.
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
