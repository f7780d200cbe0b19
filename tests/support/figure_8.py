"""The scenario of figure 8 in the Raft paper, and the constants that it uses."""

from raft.core.messages import AppendEntries, RequestVote, VoteReply
from raft.types import EntryId, ReplicaId, Term
from tests.support.builders import (
    LAB,
    N1,
    N2,
    N3,
    N4,
    N5,
    NOW,
    ack,
    campaign,
    core,
    effects,
    elect,
    empty,
    entries,
    id_of,
    membership,
    sent_messages,
)

FIVE = membership(1, 2, 3, 4, 5)
T1, T2, T3, T9 = Term(1), Term(2), Term(3), Term(9)


def vote_request(source: int, term: int, last: EntryId, target: int = 1) -> RequestVote:
    return RequestVote(ReplicaId(source), ReplicaId(target), Term(term), last)


def check_figure_8() -> None:
    """The schedule of figure 8: S1's entry of term 2 reaches a majority and can still be lost. A
    leader that counted replicas of old terms would commit it in (c) and lose it in (d)."""
    s1 = core(1, "1", voters=FIVE, config=LAB)
    elect(s1)
    assert s1.log.last == id_of(2, 2)  # (a) S1 leads term 2, its entry reaches S2 only
    s2 = core(2, "1", voters=FIVE, config=LAB)
    s2.step(AppendEntries(N1, N2, T2, id_of(1, 1), (empty(2, 2),)), NOW)
    effects(s2)

    s5 = core(5, "1", voters=FIVE, config=LAB, term=2)
    campaign(s5)  # (b) S5 wins term 3 with S3 and S4 and appends there
    for voter in (N3, N4):
        s5.step(VoteReply(voter, N5, T3, True), NOW)
    effects(s5)
    assert s5.log.last == id_of(2, 3)

    s1 = core(1, log=s1.log, voters=FIVE, config=LAB, term=3)
    campaign(s1)  # (c) S1 is back and wins term 4; its entry (2, term 2) reaches S3 too
    for voter in (N2, N3):
        s1.step(VoteReply(voter, N1, Term(4), True), NOW)
    effects(s1)
    for follower in (2, 3):
        s1.step(ack(follower, s1, 2), NOW)
    assert s1.commit == 0, "(2, term 2) is on S1, S2 and S3, and not committed"

    s2.step(vote_request(5, 5, id_of(2, 3), target=2), NOW)
    assert sent_messages(s2) == [VoteReply(N2, N5, Term(5), True)], (
        "(d) S5 may still win and overwrite it"
    )

    for follower in (2, 3):  # (e) unless an entry of term 4 reached the majority first
        s1.step(ack(follower, s1, 3), NOW)
    assert s1.commit == 3
    s3 = core(3, voters=FIVE, config=LAB, term=4)
    s3.step(AppendEntries(N1, N3, Term(4), id_of(0, 0), (*entries("1 2"), empty(3, 4))), NOW)
    s3.step(vote_request(5, 5, id_of(2, 3), target=3), NOW)
    assert VoteReply(N3, N5, Term(5), False) in sent_messages(s3), "now S5 cannot win"
