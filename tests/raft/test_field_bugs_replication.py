"""Tests based on replication and commit bugs in other Raft implementations.

Each test's docstring cites the bug and describes it. `test_field_bugs_can_fail.py` verifies that
each test fails without the corresponding safeguard.
"""

import pytest

from raft.core.codec import decode_membership, encode_membership
from raft.core.messages import AppendEntries, AppendReply, VoteReply
from raft.errors import Compacted
from raft.types import Entry, EntryKind, Index, Membership, Role, Term
from tests.support.builders import (
    N1,
    N2,
    NOW,
    ack,
    beat_reply,
    campaign,
    core,
    effects,
    entries,
    id_of,
    leader,
    log_of,
    membership,
    sent_messages,
    snapshot,
)
from tests.support.figure_8 import check_figure_8
from tests.support.scripted import E, Scripted


def test_figure_8_old_term_entry_on_majority_is_not_committed() -> None:
    """Raft (extended), section 5.4.2; LogCabin#44 (2013) and many course solutions: if a leader
    commits an entry from an earlier term by counting replicas, the entry can be overwritten
    later."""
    check_figure_8()


def test_figure_8_with_disks_and_elections() -> None:
    """Figure 8 as a full run: each successive leader leaves an entry that few replicas have.
    Applied entries must never change (R5, R6 and R10 are checked at every step)."""
    cluster = Scripted(5)
    for cycle in range(25):
        lead = cluster.led()
        keeps = cluster.rng.choice(cluster.numbers(lead.id))
        for other in cluster.numbers(lead.id, keeps):
            cluster.cut_one_way(lead.id, other)
        cluster.propose(lead, b"few have it, %d" % cycle)
        cluster.run(cluster.rng.choice([0.003, 0.02]))
        cluster.crash(lead)
        cluster.reconnect()
        if cluster.rng.random() < 0.5:
            cluster.led()
        cluster.start(lead)
    cluster.converge()


def test_etcd_raft_76f1249_a_compacted_term_matches_nothing() -> None:
    """etcd-io/raft 76f1249 (2014): the term of a compacted or missing entry was read as 0. A
    message whose `prev` also had no term then matched, and entries were appended where the logs
    disagreed. A leader sent such a `prev` instead of a snapshot."""
    follower = core(2, log=log_of("2 2", snapshot(5, 1, membership(1, 2, 3))))
    gap = AppendEntries(N1, N2, Term(2), id_of(9, 0), entries("2", after=9))
    follower.step(gap, NOW)
    (reply,) = [m for m in sent_messages(follower) if isinstance(m, AppendReply)]
    assert reply.rejected == 9, "the missing entry 9 must not match term 0"

    lead = leader(1, "1 1 1 1 1 1")
    lead.compact(Index(4))
    lead.step(AppendReply(N2, N1, lead.term, rejected=Index(7), hint=id_of(1, 1)), NOW + 10)
    done = effects(lead)
    appends = [m for m in done.early_messages if isinstance(m, AppendEntries) and m.target == N2]
    assert all(append.prev.index >= 4 for append in appends)
    try:
        lead.log.term(Index(2))
    except Compacted:
        return
    raise AssertionError("a term that is not known has a value")


def test_etcd_raft_8ecce32_paginated_apply_skips_no_entries() -> None:
    """etcd-io/raft 8ecce32: committed entries were returned in pages of bounded size, but all of
    them were marked as applied, so the state machine never saw the rest. Here a page holds three
    entries, and a returning follower has sixty to apply."""
    cluster = Scripted(3)
    cluster.commits(b"before")
    follower = next(n for n in cluster.nodes.values() if n not in cluster.leading())
    cluster.crash(follower)
    for number in range(60):
        cluster.propose(cluster.led(), b"%d" % number * 60)
        cluster.run(0.01)

    cluster.start(follower)

    cluster.agree((1, 2, 3), seconds=10 * E)
    commands = [entry.data for entry in follower.applied if entry.data]
    assert commands == [b"before", *(b"%d" % number * 60 for number in range(60))]


def test_openraft_1501_late_rejection_is_not_treated_as_log_loss() -> None:
    """openraft#1501 (2025): a lagging follower failed a heartbeat's consistency check, and its
    reply arrived long after it had caught up. The leader concluded that the follower's log had
    reverted, and panicked. If reversion was allowed, it replicated from the beginning instead.
    etcd#1366 is an earlier form of this bug."""
    lead = leader(1, "1 1 1 1", settled=False)
    early = AppendReply(N2, N1, lead.term, rejected=Index(4), hint=id_of(2, 1))
    lead.step(early, NOW + 10)
    effects(lead)
    lead.step(ack(2, lead, 5), NOW + 10)
    lead.step(ack(3, lead, 5), NOW + 10)
    effects(lead)
    progress = lead.progress[N2]
    before = (progress.match, progress.next, progress.state)
    assert progress.match == 5

    for late in (early, early._replace(rejected=Index(3)), ack(2, lead, 2)):
        lead.step(late, NOW + 10)
        sent = effects(lead)
        assert not [m for m in (*sent.early_messages, *sent.messages) if m.target == N2]
    lead.step(beat_reply(2, lead, token=0, last=4), NOW + 10)

    assert (progress.match, progress.next, progress.state) == before
    assert not progress.lost_data and lead.role is Role.LEADER


@pytest.mark.long
def test_tikv_994_acknowledged_entry_survives_power_loss() -> None:
    """TiKV#994 (2016): a follower acknowledged entry 10 before it was durable, and then lost power.
    It restarted with 9 entries and panicked when a heartbeat said that 10 was committed. The leader
    had counted it for an entry that it did not have. Here power fails at every 0.05 ms step after
    the entry is sent. R9 is checked at every message, and R10 at every commit."""
    for step in range(60):
        cluster = Scripted(3, seed=step)
        cluster.commits(b"before")
        cluster.run(2 * E)
        lead = cluster.leading()[-1]
        follower = cluster.node(cluster.numbers(lead.id)[0])
        cluster.propose(lead, b"entry")
        cluster.run(step * 0.0005)
        cluster.crash(follower)
        cluster.run(0.05)
        cluster.start(follower)
        cluster.agree((1, 2, 3), seconds=10 * E)
        assert any(e.data == b"entry" for e in follower.applied)


def test_camunda_60086_recovered_joint_config_commits_before_leave() -> None:
    """camunda#60086 (2026): a leader that found an uncommitted joint membership in its log appended
    the final membership at once. That takes effect when appended, so the new members decided alone.
    When 1 and 2 scaled down to 1, the removal of 2 was committed without 2."""
    joint = membership(1, outgoing=(1, 2))._replace(next_id=membership(1, 2).next_id)
    held = [*entries("1"), membership_entry(2, 1, joint)]
    log = log_of("1", at=membership(1, 2))
    log.append(held[1:])
    log.take_unsaved()
    log.on_persisted(*held[1].id)
    recovered = core(1, log=log, term=1)
    campaign(recovered)
    recovered.step(VoteReply(N2, N1, recovered.term, True), NOW + 10)
    done = effects(recovered)

    assert recovered.role is Role.LEADER and recovered.membership == joint
    assert not settled_by(done.entries) and recovered.commit == 0, "replica 2 has not replied yet"

    recovered.step(ack(2, recovered, recovered.log.last.index), NOW + 10)
    assert [m.voters for m in settled_by(effects(recovered).entries)] == [membership(1).voters]


def membership_entry(index: int, term: int, to: Membership) -> Entry:
    return Entry(Index(index), Term(term), EntryKind.MEMBERSHIP, encode_membership(to))


def settled_by(done: tuple[Entry, ...]) -> list[Membership]:
    found = [decode_membership(e.data) for e in done if e.kind is EntryKind.MEMBERSHIP]
    return [at for at in found if not at.outgoing]
