"""Membership changes by joint consensus, as pure functions from one `Membership` to the next.

    stable --add--> learners catching up --all caught up, committed--> joint --committed--> stable
      \\--remove--------------------------------------------------------^

Each arrow is one log entry. It takes effect when it is appended and is reverted if it is truncated.
Joint consensus is used instead of single-server changes: a joint quorum intersects every quorum of
the previous and of the next membership, however many members change.

Source: Raft (extended), section 6; dissertation, sections 4.2.1 (catching up new servers), 4.2.2
(removing the leader) and 4.3.
"""

from collections.abc import Sequence
from typing import Final

from raft.errors import MembershipBusy, MembershipRefused
from raft.types import Member, Membership, NodeId, ReplicaId

VOTERS_MAX: Final = 9
LEARNERS_MAX: Final = 9
ADDRESS_CHARACTERS_MAX: Final = 255
IDS_SKIPPED: Final = 1_000
"""Number of replica IDs that a group skips when it is recovered from a survivor. Membership changes
that the survivor never saw may have assigned them.
"""


def members(membership: Membership) -> dict[ReplicaId, Member]:
    """Return all voters and learners, in ID order."""
    all_members = (*membership.outgoing, *membership.voters, *membership.learners)
    return {member.id: member for member in sorted(all_members)}


def is_change_in_progress(membership: Membership) -> bool:
    """Return whether a membership change has steps left."""
    return bool(membership.outgoing or membership.promote or membership.leaving)


def begin_change(
    membership: Membership,
    *,
    add: Sequence[tuple[NodeId, str]],
    remove: Sequence[ReplicaId],
    promote: bool,
) -> Membership:
    """Return the membership for the first entry of a change.

    With `promote`, added replicas start as learners and become voters once they have caught up. The
    voters in `remove` leave at that point, in the same joint change. If nothing is added or
    removed, `promote` applies to all existing learners. Removing a learner that awaits promotion
    cancels a change that has not yet reached joint consensus.

    Raises:
        MembershipRefused: Another change is in progress, or this one is invalid.
    """
    if is_change_in_progress(membership):
        return _cancel_change(membership, add, remove)
    known = members(membership)
    _validate_removals(known, remove)
    added = _new_members(membership, add, leaving=frozenset(remove))
    learners = tuple(m for m in membership.learners if m.id not in remove)
    leaving = tuple(m.id for m in membership.voters if m.id in remove)
    promoted = tuple(m.id for m in added) if promote else ()
    if promote and not add and not remove:
        promoted = tuple(m.id for m in learners)
        if not promoted:
            raise MembershipRefused("nothing to change")
    elif not add and not remove:
        raise MembershipRefused("nothing to change")
    voters = len(membership.voters) - len(leaving) + len(promoted)
    if voters < 1:
        raise MembershipRefused("a group needs at least one voter")
    if voters > VOTERS_MAX or len(learners) + len(added) > LEARNERS_MAX:
        raise MembershipRefused(
            f"a group is limited to {VOTERS_MAX} voters and {LEARNERS_MAX} learners"
        )
    changed = membership._replace(
        learners=(*learners, *added),
        promote=promoted,
        leaving=leaving,
        next_id=ReplicaId(membership.next_id + len(added)),
    )
    return changed if promoted else enter_joint(changed)


def enter_joint(membership: Membership) -> Membership:
    """Apply the pending promotions and removals. The result is joint only if the voters change."""
    assert not membership.outgoing, "already in joint consensus (R11)"
    arriving = tuple(m for m in membership.learners if m.id in membership.promote)
    staying = tuple(m for m in membership.voters if m.id not in membership.leaving)
    if not arriving and len(staying) == len(membership.voters):
        return membership._replace(promote=(), leaving=())
    return membership._replace(
        voters=tuple(sorted((*staying, *arriving))),
        outgoing=membership.voters,
        learners=tuple(m for m in membership.learners if m.id not in membership.promote),
        promote=(),
        leaving=(),
    )


def leave_joint(membership: Membership) -> Membership:
    """Leave joint consensus. The joint entry must be committed first (camunda#60086)."""
    assert membership.outgoing, "not in joint consensus"
    return membership._replace(outgoing=())


def _cancel_change(
    membership: Membership, add: Sequence[tuple[NodeId, str]], remove: Sequence[ReplicaId]
) -> Membership:
    cancels = bool(remove) and not add and all(r in membership.promote for r in remove)
    if not cancels or membership.outgoing:
        raise MembershipBusy("another membership change is in progress")
    return membership._replace(
        learners=tuple(m for m in membership.learners if m.id not in membership.promote),
        promote=(),
        leaving=(),
    )


def _validate_removals(known: dict[ReplicaId, Member], remove: Sequence[ReplicaId]) -> None:
    for replica in remove:
        if replica not in known:
            raise MembershipRefused(f"replica {replica} is not a member of the group")
    if len(set(remove)) != len(remove):
        raise MembershipRefused("the same replica is listed twice for removal")


def _new_members(
    membership: Membership, add: Sequence[tuple[NodeId, str]], leaving: frozenset[ReplicaId]
) -> tuple[Member, ...]:
    taken = {m.node for m in members(membership).values() if m.id not in leaving}
    added: list[Member] = []
    for node, address in add:
        if node in taken:
            raise MembershipRefused(f"node {node} already has a replica of the group")
        if not node or not address or len(address) > ADDRESS_CHARACTERS_MAX:
            raise MembershipRefused(
                f"a member needs a node and an address of 1 to {ADDRESS_CHARACTERS_MAX} characters"
            )
        taken.add(node)
        added.append(Member(ReplicaId(membership.next_id + len(added)), node, address))
    return tuple(added)
