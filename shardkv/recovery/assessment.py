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
        return f"shardkv ctl abandon {gid} --cluster ID"
    return (
        "shardkv restore, from a backup; what was written since can be read where groups live, by "
        "shardkv get KEY --consistency stale"
    )


def describe_assessment(found: Assessment) -> list[str]:
    """The assessment in words, a line each. What may be gone is said as it is."""
    gid = found.gid
    if not found.left:
        asked = f"; no answer from {', '.join(found.silent)}" if found.silent else ""
        return [
            f"group {gid}: nothing is left of it on the nodes that answer{asked}",
            f"if it is gone for good: {total_loss_advice(gid)}",
        ]
    voters = [voter.replica for voter in (*found.left[0].voters, *found.left[0].outgoing)]
    lines = [
        _line(one) + ("" if one.replica in voters else "; it does not vote") for one in found.left
    ]
    lines += [f"{node}: no answer, or nothing there" for node in found.silent]
    if found.alive:
        return [*lines, f"group {gid}: a majority lives, or a leader does: nothing to recover"]
    choice = found.choice
    if choice is None:
        return [*lines, f"group {gid}: no running node holds it: start one of these nodes"]
    longer = found.longer
    if longer is not None:
        lines.append(
            f"{longer.node} holds more, up to entry {longer.last_index} of term "
            f"{longer.last_term}: start that node first, or those entries are lost"
        )
    lines.append(f"certain: entries up to {found.certain} were committed, and are kept")
    if choice.last_index > found.certain:
        lines.append(
            f"kept: entries {found.certain + 1} to {choice.last_index} of {choice.node}; they may "
            "never have been acknowledged, or have been refused"
        )
    if found.former:
        lines.append(
            f"GONE: everything that was written since group {gid} was recovered: these replicas "
            "are of the group before; start a node of the later one instead"
        )
    elif found.safe:
        lines.append("may be gone: nothing; every majority has one of these replicas")
    else:
        # A later leader may have put other entries in the place of those that are kept.
        until = f"{longer.last_index}, and more" if longer is not None else "an end unknown"
        lines.append(
            f"MAY BE GONE: acknowledged writes in entries {found.certain + 1} to {until}: the "
            "lost replicas may have held them, and nobody who is left can tell"
        )
        if gid:
            lines.append(
                "MAY BE HALF GONE: transactions among them whose other keys lie with other groups"
            )
    if gid:
        lines.append(_versions(found, choice))
    how = " --although-former" if found.former else ""
    lines.append(f"to go on from {choice.node}: shardkv ctl recover apply {gid} --cluster ID{how}")
    return lines


def _versions(found: Assessment, choice: SurvivingReplica) -> str:
    """What becomes of versions that clients remember (`statemachine/shard.py`)."""
    text = (
        "versions: every write from then on gets one above all that were given before, so none "
        "that was read comes again for another value"
    )
    if choice.last_index > found.certain:
        text += "; but those of the kept entries may: read such keys again before you rely on one"
    return text


def _line(one: SurvivingReplica) -> str:
    where = "runs" if one.lives else (f"stopped: {one.stopped}" if one.stopped else "directory")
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
        how = f"{leader} leads it" if leader else "a majority of it runs"
        raise RecoveryRefused(f"group {found.gid} lives: {how}; nothing to recover")
    if found.choice is None:
        raise RecoveryRefused(
            f"no running node holds group {found.gid}: start one that does; if it is gone for "
            f"good: {total_loss_advice(found.gid)}"
        )
    longer = found.longer
    if longer is not None:
        raise RecoveryRefused(
            f"{longer.node} holds more of group {found.gid} than {found.choice.node}, up to entry "
            f"{longer.last_index}: start that node first, or leave its --data-dir out to lose it"
        )
    if found.former and not although_former:
        raise RecoveryRefused(
            f"{found.choice.node} holds group {found.gid} as it was before it was recovered, and "
            "no node that answers holds it as it is since: start one that does, or say "
            "--although-former to lose all that was written since"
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
            f"{names} lead two groups {gid}: the former one falls silent within seconds; run this "
            "again then, or stop the nodes of the one that is not meant"
        )
    return max(leaders, key=lambda one: one.term, default=None)
