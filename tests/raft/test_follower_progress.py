"""Tests of the leader's record of one follower, and of the appends that it leads to."""

from dataclasses import replace
from itertools import product

import pytest

from raft.core.messages import AppendEntries, AppendReply, Heartbeat
from raft.core.progress import InflightAppend, Progress, ProgressState
from raft.core.raft import Raft
from raft.core.replication import Replication
from tests.support.builders import ack, beat_reply, effects, id_of, membership, sent_messages
from tests.support.raft_roles import (
    ELECTED,
    EXACT,
    acknowledge,
    deliver,
    lose_data,
    new_leader,
    new_state,
    of_type,
    tick,
)


def pipelining() -> Progress:
    """Return a follower that matches up to 2, with 3-4 and 5-6 in flight since rounds 1 and 2."""
    progress = Progress(2, 3, 0.0)
    progress.maybe_update(2)
    progress.record_sent(InflightAppend(2, 4, size=10, round=1))
    progress.record_sent(InflightAppend(4, 6, size=20, round=2))
    return progress


def expected_rejections(progress: Progress) -> list[int]:
    return [prev for prev in range(10) if progress.expects_rejection(prev)]


def appends_to(follower: int, messages: list) -> list[tuple[int, int]]:
    """Return the previous index and the number of entries of each append to a follower."""
    appends = of_type(AppendEntries, messages)
    return [(each.prev.index, len(each.entries)) for each in appends if each.target == follower]


def next_round(leader: Raft) -> int:
    return of_type(Heartbeat, tick(leader, leader.deadline))[0].token


def test_acknowledgment_frees_exactly_the_appends_that_it_covers() -> None:
    for match in range(9):
        progress = pipelining()

        assert progress.maybe_update(match) == (match > 2)

        assert (progress.match, progress.next) == (max(2, match), max(7, match + 1))
        assert progress.inflight_bytes == 10 * (match < 4) + 20 * (match < 6)


def test_probing_ends_only_with_an_acknowledgment_of_the_probed_index() -> None:
    for match in range(8):
        progress = Progress(2, 5, 0.0)

        progress.maybe_update(match)

        state = ProgressState.REPLICATE if match >= 4 else ProgressState.PROBE
        assert (progress.state, progress.next) == (state, max(5, match + 1)), match


@pytest.mark.parametrize(
    ("transition", "state", "next_index"),
    [
        (lambda progress: progress.become_probe(5), ProgressState.PROBE, 5),
        (lambda progress: progress.become_replicate(), ProgressState.REPLICATE, 3),
        (lambda progress: progress.become_snapshot(), ProgressState.SNAPSHOT, 7),
    ],
    ids=["probe", "replicate", "snapshot"],
)
def test_transition_forgets_everything_in_flight(transition, state, next_index: int) -> None:
    progress = pipelining()
    progress.on_heartbeat_reply(3)
    progress.pause(3)
    progress.recheck_prev, progress.staged_round = 6, 3

    transition(progress)

    assert (progress.state, progress.match, progress.next) == (state, 2, next_index)
    assert (len(progress.inflight), progress.inflight_bytes) == (0, 0)
    assert (progress.recheck, progress.probe_sent, progress.staged_round) == (False, False, None)
    assert expected_rejections(progress) == []


def test_only_a_rejection_of_an_unanswered_append_is_expected() -> None:
    progress = pipelining()
    assert expected_rejections(progress) == [4]
    progress.recheck_prev = 6
    assert expected_rejections(progress) == [4, 6]

    progress.become_probe(6)
    progress.pause(1)
    assert expected_rejections(progress) == [5]


def test_follower_is_in_sync_only_if_nothing_is_pending() -> None:
    for field, value in {
        "match": 5,
        "state": ProgressState.PROBE,
        "removal_index": 6,
        "inflight": pipelining().inflight,
        "recheck": True,
        "lost_data": True,
    }.items():
        progress = pipelining()
        progress.maybe_update(6)
        assert progress.is_in_sync(6)

        setattr(progress, field, value)

        assert not progress.is_in_sync(6), field


def test_only_a_reply_to_a_later_round_suggests_that_an_append_was_lost() -> None:
    for token in range(4):
        pipelined, probed, unprobed = pipelining(), Progress(2, 5, 0.0), Progress(2, 5, 0.0)
        probed.pause(1)

        for progress in (pipelined, probed, unprobed):
            progress.on_heartbeat_reply(token)

        assert pipelined.recheck == probed.empty_probe == (token > 1)
        assert probed.probe_sent == (token <= 1)
        assert not unprobed.empty_probe


def test_probe_after_a_rejection_carries_entries_even_if_the_last_one_was_empty() -> None:
    leader = new_leader("1 1 1", settled=False)
    retry = deliver(leader, beat_reply(2, leader, next_round(leader), 1), ELECTED)
    assert appends_to(2, retry) == [(3, 0)]

    sent = deliver(leader, AppendReply(2, 1, 2, rejected=3, hint=id_of(1, 1)), ELECTED)

    assert appends_to(2, sent) == [(1, 3)]


def test_next_probe_follows_the_hint_between_the_match_and_the_rejected_index() -> None:
    for match, hint in product(range(4), range(6)):
        leader = new_leader("1 1 1 1", settled=False)
        deliver(leader, ack(2, leader, match), ELECTED)

        sent = deliver(leader, AppendReply(2, 1, 2, rejected=4, hint=id_of(hint, 1)), ELECTED)

        prev = max(match, min(hint, 3))
        assert appends_to(2, sent) == [(prev, 5 - prev)], (match, hint)


def test_rejection_of_a_pipelined_append_resumes_at_the_match_index() -> None:
    leader = new_leader()
    for _ in range(3):
        leader.propose(b"x")
        effects(leader)

    sent = deliver(leader, AppendReply(2, 1, 1, rejected=3, hint=id_of(2, 1)), ELECTED)

    assert appends_to(2, sent) == [(1, 3)]


@pytest.mark.parametrize("limit", [{"inflight_bytes_max": 8}, {"inflight_messages_max": 2}])
def test_one_ready_fills_the_window_exactly(limit: dict[str, int]) -> None:
    leader = new_leader(config=replace(EXACT, append_bytes_max=1, **limit))
    for _ in range(3):
        leader.propose(b"1234")

    assert appends_to(2, leader.ready().early_messages) == [(1, 1), (2, 1)]
    assert appends_to(2, deliver(leader, ack(2, leader, 2), ELECTED)) == [(3, 1)]


def test_resent_append_includes_the_entries_proposed_since() -> None:
    leader = new_leader(config=replace(EXACT, inflight_messages_max=1))
    leader.propose(b"lost")
    effects(leader)
    leader.propose(b"later")
    check = deliver(leader, beat_reply(2, leader, next_round(leader), 1), ELECTED)
    assert appends_to(2, check) == [(2, 0)]

    sent = deliver(leader, AppendReply(2, 1, 1, rejected=2, hint=id_of(1, 1)), ELECTED)

    assert appends_to(2, sent) == [(1, 2)]


def leader_after_compaction() -> Raft:
    """Return a leader whose log is (4, 5]. Replica 3 matches up to 1 and has entry 2 in flight."""
    leader = new_leader(config=replace(EXACT, inflight_messages_max=1))
    for _ in range(4):
        leader.propose(b"x")
        acknowledge(leader, 2)
    leader.compact(4)
    return leader


def leader_sending_a_snapshot() -> Raft:
    leader = leader_after_compaction()
    leader.step(ack(3, leader, 2), ELECTED)
    done = effects(leader)
    assert (done.send_snapshot, done.early_messages) == ((3,), ())
    return leader


def test_check_for_a_lost_append_that_is_compacted_sends_only_a_snapshot() -> None:
    leader = leader_after_compaction()

    leader.step(beat_reply(3, leader, next_round(leader), 1), ELECTED)

    done = effects(leader)
    assert (done.send_snapshot, done.early_messages) == ((3,), ())


def test_replication_resumes_once_the_follower_reaches_the_start_of_the_log() -> None:
    for match in range(5):
        leader = leader_sending_a_snapshot()

        leader.step(ack(3, leader, match), ELECTED)

        done = effects(leader)
        assert appends_to(3, done.early_messages) == ([(4, 1)] if match == 4 else [])
        assert (leader.progress[3].match, done.send_snapshot) == (max(2, match), ())


def test_acknowledgment_during_a_snapshot_counts_toward_the_commit_index() -> None:
    leader = leader_sending_a_snapshot()
    proposed = leader.propose(b"x")

    acknowledge(leader, 3)

    assert leader.commit == proposed.index


@pytest.mark.parametrize(("last", "probes"), [(0, []), (4, [(4, 1)]), (5, [(5, 0)]), (9, [(5, 0)])])
def test_heartbeat_reply_after_a_snapshot_probes_the_end_of_the_log(last: int, probes) -> None:
    leader = leader_sending_a_snapshot()
    earlier = next_round(leader)
    deliver(leader, beat_reply(3, leader, earlier, 2), ELECTED)
    leader.report_snapshot(3, ok=True)
    leader.step(beat_reply(3, leader, earlier, 2), ELECTED)
    assert not effects(leader)

    leader.step(beat_reply(3, leader, next_round(leader), last), ELECTED)

    done = effects(leader)
    assert appends_to(3, done.early_messages) == probes
    assert done.send_snapshot == (() if probes else (3,))


def test_late_report_of_a_failed_snapshot_does_not_pause_replication() -> None:
    leader = new_leader()

    leader.report_snapshot(2, ok=False)
    leader.propose(b"x")

    assert appends_to(2, sent_messages(leader)) == [(1, 1)]


def test_data_loss_is_inferred_only_from_a_round_after_the_acknowledgment() -> None:
    for token, last in product(range(3), range(3)):
        leader = new_leader()
        deliver(leader, beat_reply(2, leader, next_round(leader), 1), ELECTED)
        next_round(leader)

        deliver(leader, beat_reply(2, leader, token, last), ELECTED)

        assert leader.lost_replicas == ((2,) if (token, last) == (2, 0) else ()), (token, last)
        assert leader.progress[2].acked_round == max(1, token)


def test_heartbeats_never_commit_an_entry_that_only_a_minority_has() -> None:
    leader = new_leader(voters=membership(1, 2, 3, 4, 5))
    leader.propose(b"committed")
    acknowledge(leader, 2, 3, 4)
    leader.propose(b"uncommitted")
    acknowledge(leader, 2)
    commits = {2: 2, 3: 2, 4: 2, 5: 1}

    for token in (1, 2):
        now = leader.deadline
        assert tick(leader, now) == [Heartbeat(1, to, 1, commits[to], token) for to in commits]
        for follower in (2, 3):
            deliver(leader, beat_reply(follower, leader, token, 3), now)


def test_membership_change_keeps_what_the_leader_knows_about_its_followers() -> None:
    leader = new_leader()
    lose_data(leader, 3)

    leader.change_members(add=[("n4", "n4:1")])

    assert (leader.progress[2].match, leader.lost_replicas) == (1, (3,))
    acknowledge(leader, 3)
    assert leader.commit == 1


def test_recording_an_acknowledgment_does_not_by_itself_end_a_snapshot() -> None:
    progress = pipelining()
    progress.become_snapshot()

    progress.maybe_update(6)

    assert progress.state is ProgressState.SNAPSHOT


def test_replication_reports_each_advance_once_and_counts_untracked_voters_as_behind() -> None:
    state = new_state()
    replication = Replication(state)
    progress = replication.followers[2] = pipelining()
    progress.become_snapshot()
    assert replication.match(3) == replication.acked_round(3) == 0

    assert not replication.handle_append_reply(progress, AppendReply(2, 1, 1, match=2))

    assert [replication.maybe_commit(), replication.maybe_commit()] == [True, False]
    assert state.commit == 2


def test_follower_that_was_sent_nothing_has_nothing_in_flight() -> None:
    progress = Progress(2, 1, 0.0)
    assert progress.inflight_bytes == 0

    progress.become_replicate()

    assert expected_rejections(progress) == []


def test_rejection_is_not_reported_as_an_advance() -> None:
    rejection = AppendReply(2, 1, 1, rejected=4, hint=id_of(2, 1))

    assert not Replication(new_state()).handle_append_reply(pipelining(), rejection)
