"""Compare a follower with Raft's rules for every pair of short follower and leader logs."""

from collections.abc import Iterator
from itertools import combinations_with_replacement, product

import pytest

from raft.core.messages import AppendEntries, AppendReply, Heartbeat, InstallSnapshot, ReadReply
from raft.core.raft import Raft
from raft.core.ready import ReadState
from raft.types import ZERO, Entry, EntryId, SnapshotMeta
from tests.support.builders import NOW, core, effects, entries, id_of, membership, snapshot
from tests.support.raft_roles import deliver

Entries = tuple[Entry, ...]

TERM = 3
THREE = membership(1, 2, 3)
LOGS = [
    entries(" ".join(terms))
    for length in range(4)
    for terms in combinations_with_replacement("12", length)
]


def log_pairs() -> Iterator[tuple[Entries, Entries, int]]:
    """Yield a follower's log, a leader's log and the length of their common prefix."""
    for own, leaders in product(LOGS, LOGS):
        common = len(set(own) & set(leaders))
        if own[:common] == leaders[:common]:  # Log Matching rules out the other pairs.
            yield own, leaders, common


def follower_with(log: Entries, commit: int = 0) -> Raft:
    return core(2, " ".join(str(entry.term) for entry in log), term=TERM - 1, applied=commit)


def id_in(log: Entries, index: int) -> EntryId:
    return log[index - 1].id if index else ZERO


def contents(replica: Raft) -> Entries:
    log = replica.log
    return log.slice(log.first, log.last.index + 1, 10**6) if log.last.index >= log.first else ()


def complete_read(follower: Raft, index: int, piggybacked: bool = False) -> None:
    follower.read_index(b"read", piggybacked=piggybacked)
    if piggybacked:
        follower.step(Heartbeat(1, 2, TERM, read_context=b"read", read_index=index), NOW)
    else:
        follower.step(ReadReply(1, 2, TERM, b"read", index), NOW)


def test_append_changes_only_conflicting_entries_and_commits_only_matching_ones() -> None:
    for own, leaders, common in log_pairs():
        ranges = combinations_with_replacement(range(len(leaders) + 1), 2)
        for (prev, end), commit in product(ranges, range(common + 1)):
            follower = follower_with(own, commit)
            leader_commit = max(len(leaders) - 1, 0)
            append = AppendEntries(
                1, 2, TERM, id_in(leaders, prev), leaders[prev:end], leader_commit
            )
            if prev <= common:
                reply = AppendReply(2, 1, TERM, max(end, commit))
                log = own if end <= common else leaders[:end]
                expected = [reply], log, max(commit, min(end, leader_commit))
            else:
                possible = [entry.id for entry in own[:prev] if entry.term <= append.prev.term]
                reply = AppendReply(2, 1, TERM, rejected=prev, hint=max(possible, default=ZERO))
                expected = [reply], own, commit

            replies = deliver(follower, append)

            assert (replies, contents(follower), follower.commit) == expected, (own, commit, append)


def test_append_that_ends_in_a_conflict_at_the_commit_index_stops_the_replica() -> None:
    follower = follower_with(entries("1 1"), commit=2)

    with pytest.raises(AssertionError, match="conflict with a committed entry"):
        follower.step(AppendEntries(1, 2, TERM, ZERO, entries("1 2")), NOW)


@pytest.mark.parametrize("compacted", [0, 2])
def test_rejection_never_hints_below_the_commit_index(compacted: int) -> None:
    follower = follower_with(entries("1 2 2 2"), commit=3)
    follower.compact(compacted)

    replies = deliver(follower, AppendEntries(1, 2, TERM, id_of(4, 1)))

    assert replies == [AppendReply(2, 1, TERM, rejected=4, hint=id_of(3, 2))]


def test_snapshot_is_installed_only_if_the_log_lacks_its_last_entry() -> None:
    for own, leaders, common in log_pairs():
        for last, commit in product(leaders, range(common + 1)):
            follower = follower_with(own, commit)
            meta = SnapshotMeta(last.id, THREE)
            match = max(commit, last.index)
            case = own, commit, last

            follower.step(InstallSnapshot(1, 2, TERM, meta), NOW)
            done = effects(follower)

            expected = (None, own, own[commit:match]) if last in own else (meta, (), ())
            assert (done.snapshot, contents(follower), done.committed) == expected, case
            assert done.messages == (AppendReply(2, 1, TERM, match),), case
            assert (follower.commit, follower.applied, follower.leader) == (match, match, 1), case


@pytest.mark.parametrize("piggybacked", [False, True])
def test_read_commits_only_what_the_current_leader_has_matched(piggybacked: bool) -> None:
    """An earlier leader matches a prefix, and this one then sends up to two appends."""
    log = entries("1 1 1")
    histories = [history for length in range(3) for history in product((1, 2), repeat=length)]
    for earlier_match, matches, read_index in product(range(4), histories, range(1, 5)):
        follower = follower_with(log)
        deliver(follower, AppendEntries(3, 2, TERM - 1, id_in(log, earlier_match)))
        deliver(follower, Heartbeat(1, 2, TERM))
        deliver(follower, AppendEntries(1, 2, TERM, id_of(3, TERM)))  # The follower rejects this.
        for match in matches:
            deliver(follower, AppendEntries(1, 2, TERM, id_in(log, match)))

        complete_read(follower, read_index, piggybacked)

        done = effects(follower)
        expected = log[: min(read_index, max(matches, default=0))]
        assert done.committed == expected, (earlier_match, matches, read_index)
        assert done.reads == (ReadState(b"read", read_index),)


def test_match_with_the_same_leader_in_an_earlier_term_commits_nothing() -> None:
    follower = follower_with(entries("1 1 1"))
    deliver(follower, AppendEntries(1, 2, TERM - 1, id_of(3, 1)))
    deliver(follower, Heartbeat(1, 2, TERM))

    complete_read(follower, 3)

    assert follower.commit == 0


def test_follower_ignores_the_leaders_log_until_its_snapshot_is_durable() -> None:
    follower = follower_with(())
    follower.step(AppendEntries(1, 2, TERM, ZERO, entries("1")), NOW)
    follower.ready()
    follower.step(InstallSnapshot(1, 2, TERM, snapshot(5, 2, THREE)), NOW)
    follower.ready()
    follower.on_persisted(1, 1)  # This is the save from before the snapshot.

    for message in (
        InstallSnapshot(1, 2, TERM, snapshot(9, 2, THREE)),
        AppendEntries(1, 2, TERM, id_of(5, 2), entries("3", after=5)),
        Heartbeat(1, 2, TERM),
    ):
        follower.step(message, NOW)
        assert not follower.ready(), message
    assert (follower.log.last, follower.applied) == (id_of(5, 2), 0)

    follower.on_persisted(5, 2)
    assert follower.applied == 5


def test_snapshot_below_the_commit_index_is_stale_even_if_it_is_not_yet_applied() -> None:
    follower = follower_with(entries("1 1 1"))
    follower.step(Heartbeat(1, 2, TERM, commit=2), NOW)

    replies = deliver(follower, InstallSnapshot(1, 2, TERM, snapshot(1, 1, THREE)))

    assert replies[-1] == AppendReply(2, 1, TERM, match=2)
