"""Tests that check the quorum calculations, which count all votes, against their definitions."""

from itertools import combinations, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.core.quorum import VoterConfig, VoteResult, committed_index, tally
from raft.types import ReplicaId
from tests.support.builders import membership


@pytest.mark.parametrize(
    ("acked", "committed"),
    [
        pytest.param([7], 7, id="one voter is a majority"),
        pytest.param([9, 7], 7, id="two voters both count"),
        pytest.param([9, 7, 5], 7, id="two of three"),
        pytest.param([9, 7, 0, 0], 0, id="half of four is no majority"),
        pytest.param([9, 7, 6, 0, 0], 6, id="three of five"),
    ],
)
def test_majority_commits(acked: list[int], committed: int) -> None:
    assert committed_index(acked) == committed


@given(st.lists(st.integers(0, 12), min_size=1, max_size=9))
def test_committed_index_is_the_highest_that_a_strict_majority_holds(acked: list[int]) -> None:
    """Checks one to nine voters, and detects the mutations A11 (n // 2) and B02 (highest match)."""
    holders = [sum(a >= index for a in acked) for index in range(14)]

    expected = max(index for index in range(14) if 2 * holders[index] > len(acked))

    assert committed_index(acked) == expected


@pytest.mark.parametrize("size", range(1, 8))
def test_tally_is_won_or_lost_only_when_no_later_vote_could_change_it(size: int) -> None:
    """Checks every combination of yes, no and missing votes, for up to seven voters."""
    voters = [ReplicaId(n) for n in range(1, size + 1)]
    for answers in product((True, False, None), repeat=size):
        votes = {v: a for v, a in zip(voters, answers, strict=True) if a is not None}
        yes, silent = answers.count(True), answers.count(None)

        verdict = tally(voters, votes)

        if 2 * yes > size:
            assert verdict is VoteResult.WON
        elif 2 * (yes + silent) <= size:
            assert verdict is VoteResult.LOST
        else:
            assert verdict is VoteResult.PENDING


def test_votes_of_non_voters_do_not_count() -> None:
    """Learners and non-members may reply, but they are not voters (octo-im#43)."""
    votes = {ReplicaId(n): True for n in (3, 4, 5, 6)}

    assert tally([ReplicaId(1), ReplicaId(2), ReplicaId(3)], votes) is VoteResult.PENDING


def test_any_two_majorities_share_a_voter() -> None:
    """Every safety argument of Raft relies on this. It is enumerated for up to seven voters."""
    for size in range(1, 8):
        voters = range(1, size + 1)
        majorities = [
            set(some)
            for count in range(size + 1)
            for some in combinations(voters, count)
            if tally(map(ReplicaId, voters), {ReplicaId(v): True for v in some}) is VoteResult.WON
        ]
        assert all(a & b for a in majorities for b in majorities)


def test_joint_decisions_need_separate_majorities() -> None:
    """Raft (extended), section 6. With {1,2,3} and {3,4,5}, the old voters 1,2,3 are also a
    majority of the union, so a single count would let them decide alone (safeguard E05,
    async-raft#62)."""
    joint = VoterConfig.of(membership(3, 4, 5, outgoing=(1, 2, 3)))
    old = {ReplicaId(n): True for n in (1, 2, 3)}

    assert joint.tally(old) is VoteResult.PENDING
    assert joint.tally({**old, ReplicaId(4): True}) is VoteResult.WON
    assert joint.tally({ReplicaId(4): False, ReplicaId(5): False}) is VoteResult.LOST
    acked = {1: 9, 2: 9, 3: 9, 4: 4, 5: 2}
    assert joint.quorum_acked(lambda replica: acked[replica]) == 4


def test_empty_voter_set_has_no_quorum() -> None:
    """A blank replica knows no members yet: it must not elect itself by a vacuous majority."""
    nobody = VoterConfig(())

    assert nobody.tally({ReplicaId(1): True}) is VoteResult.LOST
    assert nobody.quorum_acked(lambda _: 9) == 0
    assert not nobody.has_quorum(lambda _: True)


@given(
    st.sets(st.integers(1, 9), min_size=1, max_size=5),
    st.sets(st.integers(1, 9), min_size=1, max_size=5),
    st.sets(st.integers(1, 9)),
    st.sets(st.integers(1, 9)),
)
def test_joint_and_settled_quorums_intersect(
    old: set[int], new: set[int], some: set[int], others: set[int]
) -> None:
    """Invariant R11: a joint quorum intersects every quorum of the memberships before and after
    it."""
    joint = VoterConfig.of(membership(*sorted(new), outgoing=sorted(old)))
    before, after = (
        VoterConfig.of(membership(*sorted(old))),
        VoterConfig.of(membership(*sorted(new))),
    )

    if joint.has_quorum(lambda replica: replica in some):
        for settled in (before, after):
            if settled.has_quorum(lambda replica: replica in others):
                assert some & others
