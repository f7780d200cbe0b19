"""Tests for the replicated state machine, using a fake replica whose log the test controls."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import accumulate, chain, pairwise

import pytest

from labrpc.sim.loop import run
from raft.errors import NotLeader, OutcomeUnknown, Overloaded, ReplicaStopped, StopReplica
from raft.host.batcher import Batcher
from raft.host.group_commit import HOLD_SECONDS
from raft.host.rsm import (
    APPLY_SECONDS_MAX,
    HOLD_COMMANDS,
    YIELD_COMMANDS,
    ReplicatedStateMachine,
    decode_entry,
    encode_entry,
)
from raft.ports import Reader, Rows, Write
from raft.types import Entry, EntryKind, Index, Member, NodeId, ReplicaId, Term
from tests.support.fake_replica import FakeReplica
from tests.support.memory_rows import MemoryRows

OTHER = Member(ReplicaId(2), NodeId("n2"), "n2")


class Appender:
    """Appends each command to one row, and returns the row's new value."""

    def __init__(self) -> None:
        self.indexes: list[Index] = []

    def apply(self, index: Index, command: bytes, rows: Rows) -> object:
        if command == b"newer":
            raise StopReplica("command version 2")
        self.indexes.append(index)
        value = (rows.get(b"row") or b"") + command
        rows.put(b"row", value)
        return value

    def reload(self, rows: Reader) -> None:
        self.indexes.clear()

    def find_garbage(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        return ()


Scene = tuple[ReplicatedStateMachine, FakeReplica]


def in_loop(test: Callable[[Scene], Awaitable[None]]) -> Callable[[], None]:
    """Run a test on its own event loop, and check that no command is pending at the end."""

    async def scene() -> None:
        batcher = Batcher(concurrency_min=2)
        rsm = ReplicatedStateMachine(Appender(), entry_bytes_max=10, batcher=batcher)
        await test((rsm, FakeReplica(rsm, MemoryRows())))
        assert rsm.pending == 0

    def in_virtual_time() -> None:
        run(scene())  # virtual time detects a hang at once

    return in_virtual_time


async def turn() -> None:
    await asyncio.sleep(0)


@in_loop
async def test_concurrent_commands_share_an_entry_and_apply_in_order(
    scene: Scene,
) -> None:
    """Scorecard H07: two appends to one key in one entry are two appends."""
    rsm, replica = scene
    answers = [rsm.submit(command) for command in (b"a", b"b", b"c")]
    await turn()

    replica.commit()

    assert [await answer for answer in answers] == [b"a", b"ab", b"abc"]
    assert [decode_entry(entry) for entry in replica.log] == [[b"a", b"b", b"c"]]


@in_loop
async def test_bulk_commands_share_one_entry_behind_earlier_commands(scene: Scene) -> None:
    rsm, replica = scene
    bulk = [b"b" * 8, b"c" * 8]  # together they exceed the entry limit
    earlier, outcomes = rsm.submit(b"a"), rsm.submit_entry(bulk, [b"B", b"C"])
    await turn()

    replica.commit()

    assert [decode_entry(entry) for entry in replica.log] == [[b"a"], bulk]
    assert (await earlier, await outcomes) == (b"a", [b"aB", b"aBC"])
    replica.is_leader = False
    assert [type(outcome) for outcome in await rsm.submit_entry(bulk, bulk)] == [NotLeader] * 2


@in_loop
async def test_a_lone_client_never_waits_for_a_batch(scene: Scene) -> None:
    rsm, replica = scene
    for count in range(1, 4):
        answer = rsm.submit(b"a")
        await turn()

        assert len(replica.log) == count
        replica.commit()
        assert await answer == b"a" * count


@in_loop
async def test_commands_that_arrive_during_a_round_share_the_next_entry(scene: Scene) -> None:
    rsm, replica = scene
    answers = []
    for command in (b"a", b"b", b"c", b"d"):
        answers.append(rsm.submit(command))
        await turn()
    assert len(replica.log) == 1

    replica.commit()
    await turn()

    assert [decode_entry(entry) for entry in replica.log] == [[b"a"], [b"b", b"c", b"d"]]
    replica.commit()
    assert [await answer for answer in answers] == [b"a", b"ab", b"abc", b"abcd"]


@pytest.mark.parametrize(
    ("commands", "urgent"),
    [([b"123456789"], False), ([b""] * (HOLD_COMMANDS - 1), False), ([b"u"], True)],
    ids=["enough bytes", "enough commands", "an urgent command"],
)
def test_a_full_or_urgent_batch_does_not_wait_for_the_round(commands, urgent):
    @in_loop
    async def scenario(scene):
        rsm, replica = scene
        rsm.submit(b"a")
        await turn()
        rsm.submit(b"b")
        await turn()

        rsm.submit_frame(commands, urgent=urgent)
        await turn()

        proposed = chain.from_iterable(map(decode_entry, replica.log))
        assert sorted(proposed) == sorted([b"a", b"b", *commands])
        replica.commit()

    scenario()


@in_loop
async def test_a_slow_round_holds_commands_for_a_bounded_time(scene: Scene) -> None:
    rsm, replica = scene
    rsm.submit(b"a")
    await turn()
    for entries in range(1, 4):
        rsm.submit(b"b")
        await asyncio.sleep(0.8 * HOLD_SECONDS)
        assert len(replica.log) == entries
        await asyncio.sleep(0.21 * HOLD_SECONDS)
        assert len(replica.log) == entries + 1
    replica.commit()


@in_loop
async def test_a_command_is_not_held_behind_an_old_proposal(scene: Scene) -> None:
    rsm, replica = scene
    rsm.submit(b"a")
    await asyncio.sleep(HOLD_SECONDS)

    rsm.submit(b"b")
    await turn()

    assert len(replica.log) == 2
    replica.commit()


@in_loop
async def test_a_held_command_fails_definitely_when_leadership_is_lost(scene: Scene) -> None:
    rsm, replica = scene
    proposed = rsm.submit(b"a")
    await turn()
    held = rsm.submit(b"b")
    await turn()

    replica.is_leader = False
    rsm.on_leadership_change(False)
    await turn()

    assert isinstance(proposed.exception(), OutcomeUnknown)
    assert isinstance(held.exception(), NotLeader)
    assert [decode_entry(entry) for entry in replica.log] == [[b"a"]]


@in_loop
async def test_entry_respects_size_limit_but_holds_one_command(scene: Scene) -> None:
    rsm, replica = scene
    commands = [b"12345", b"67890", b"x", b"longer than ten", b"y"]
    answers = [rsm.submit(command) for command in commands]
    await turn()

    replica.commit()

    assert [decode_entry(entry) for entry in replica.log] == [
        [b"12345", b"67890"],
        [b"x"],
        [b"longer than ten"],
        [b"y"],
    ]
    assert await answers[-1] == b"".join(commands)


@in_loop
async def test_a_frame_is_answered_together_across_entries(scene: Scene) -> None:
    rsm, replica = scene
    answer = rsm.submit_frame([b"12345", b"67890", b"x"])
    await turn()

    replica.commit()

    assert len(replica.log) == 2
    assert await answer == [b"12345", b"1234567890", b"1234567890x"]
    assert await rsm.submit_frame([]) == []


@in_loop
async def test_a_weight_counts_toward_the_size_of_an_entry(scene: Scene) -> None:
    rsm, replica = scene
    rsm.submit_frame([b"a", b"b", b"c"], weights=[4, 4, 0])
    rsm.submit_frame([b"d"], weights=[100])
    rsm.submit(b"e")
    await turn()

    assert [*map(decode_entry, replica.log)] == [[b"a", b"b"], [b"c"], [b"d"], [b"e"]]
    replica.commit()


@pytest.mark.parametrize(("share", "applied"), [(0.0, 4), (0.6, 2), (5.0, 1)])
def test_a_batch_ends_with_the_entry_that_exceeds_its_time(share: float, applied: int) -> None:
    async def main() -> None:
        machine = Appender()
        rsm = ReplicatedStateMachine(
            machine, clock=lambda: len(machine.indexes) * share * APPLY_SECONDS_MAX
        )
        replica = FakeReplica(rsm, MemoryRows())
        entries = [replica.append(EntryKind.COMMAND, encode_entry([b"x"])) for _ in range(4)]

        assert rsm.apply(entries, replica.rows) == applied
        assert machine.indexes == [entry.index for entry in entries[:applied]]

    run(main())


@in_loop
async def test_follower_yields_during_apply_but_leader_does_not(_: Scene) -> None:
    seen: list[int] = []
    machine = Appender()
    rsm = ReplicatedStateMachine(machine, yield_cpu=lambda: seen.append(len(machine.indexes)))
    replica = FakeReplica(rsm, MemoryRows())
    commands = [b"%d" % n for n in range(2 * YIELD_COMMANDS + 1)]
    many = Entry(Index(1), Term(1), EntryKind.COMMAND, encode_entry(commands))

    rsm.on_leadership_change(True)
    rsm.apply([many], MemoryRows())
    assert seen == []

    machine.indexes.clear()
    rsm.on_leadership_change(False)
    rsm.apply([many], replica.rows)
    assert seen == [YIELD_COMMANDS, 2 * YIELD_COMMANDS, len(commands)]
    assert replica.rows.get(b"row") == b"".join(commands)

    seen.clear()
    rsm.apply([many._replace(data=encode_entry([b"small", bytes(60_000)]))], replica.rows)
    assert seen == [], "a chunk of a bulk load must not cost a time slice"


@in_loop
async def test_frame_reports_an_outcome_per_command(scene: Scene) -> None:
    rsm, replica = scene
    answer = rsm.submit_frame([b"12345", b"67890", b"x"])
    await turn()
    replica.rsm.apply(replica.log[:1], replica.rows)

    rsm.on_leadership_change(False)

    first, second, third = await answer
    assert (first, second) == (b"12345", b"1234567890")
    assert isinstance(third, OutcomeUnknown)


@in_loop
async def test_follower_rejects_command_with_leader_hint(scene: Scene) -> None:
    rsm, replica = scene
    replica.is_leader, replica.leader = False, OTHER

    with pytest.raises(NotLeader) as refused:
        await rsm.submit(b"a")

    assert refused.value.leader == OTHER
    assert replica.log == []


@in_loop
async def test_overloaded_replica_rejects_commands(scene: Scene) -> None:
    rsm, replica = scene
    replica.overloaded = True

    with pytest.raises(Overloaded, match="4 MiB"):
        await rsm.submit(b"a")


@in_loop
async def test_urgent_commands_get_their_own_entry_ahead_of_queued_ones(scene: Scene) -> None:
    rsm, replica = scene
    ordinary = rsm.submit(b"a")
    urgent = rsm.submit_frame([b"b", b"c"], urgent=True)
    assert rsm.pending == 3
    await turn()

    replica.commit()

    assert (await ordinary, await urgent) == (b"bca", [b"b", b"bc"])
    assert len(replica.log) == 2


@in_loop
async def test_the_oldest_wait_ignores_abandoned_commands(scene: Scene) -> None:
    rsm, _ = scene
    lost = rsm.submit(b"a")
    await asyncio.sleep(2)
    assert rsm.oldest_wait == pytest.approx(2)

    rsm.on_leadership_change(False)

    assert rsm.oldest_wait == 0
    with pytest.raises(OutcomeUnknown):
        await lost


@in_loop
async def test_command_fails_once_other_term_entry_applies_at_its_index(
    scene: Scene,
) -> None:
    """Scorecard B22: a result belongs to an (index, term), not to an index."""
    rsm, replica = scene
    ours = rsm.submit(b"ours")
    await turn()
    replica.truncate(0)
    replica.term = Term(2)
    replica.append(EntryKind.COMMAND, encode_entry([b"theirs"]))
    await turn()
    assert not ours.done(), "an uncommitted entry may be replaced again (figure 8)"

    replica.commit()

    with pytest.raises(NotLeader):
        await ours
    assert replica.rows.get(b"row") == b"theirs"


@in_loop
async def test_command_fails_when_no_op_entry_replaces_it(scene: Scene) -> None:
    rsm, replica = scene
    ours = rsm.submit(b"ours")
    await turn()
    replica.truncate(0)
    replica.term = Term(2)
    replica.append(EntryKind.EMPTY)

    replica.commit()

    with pytest.raises(NotLeader):
        await ours


@in_loop
async def test_step_down_gives_outcome_unknown_and_command_may_apply(
    scene: Scene,
) -> None:
    rsm, replica = scene
    rsm.on_leadership_change(True)
    ours = rsm.submit(b"ours")
    await turn()

    rsm.on_leadership_change(False)

    with pytest.raises(OutcomeUnknown):
        await ours
    assert not rsm.is_leader
    replica.commit()
    assert replica.rows.get(b"row") == b"ours"


@in_loop
async def test_unnoticed_term_change_gives_outcome_unknown(scene: Scene) -> None:
    rsm, replica = scene
    old = rsm.submit(b"old")
    await asyncio.sleep(HOLD_SECONDS)
    replica.truncate(0)
    replica.term = Term(3)
    new = rsm.submit(b"new")
    await turn()

    replica.commit()

    with pytest.raises(OutcomeUnknown):
        await old
    assert await new == b"new"


@in_loop
async def test_snapshot_gives_outcome_unknown_only_to_covered_commands(scene: Scene) -> None:
    rsm, replica = scene
    covered = rsm.submit(b"a")
    await asyncio.sleep(HOLD_SECONDS)
    later = rsm.submit(b"b")
    await turn()

    rsm.on_snapshot_installed(Index(1))

    with pytest.raises(OutcomeUnknown):
        await covered
    assert not later.done()
    replica.commit()
    assert await later == b"ab"


@in_loop
async def test_stop_fails_all_pending_commands(scene: Scene) -> None:
    rsm, _ = scene
    proposed = rsm.submit(b"a")
    await turn()
    queued = rsm.submit(b"b")

    rsm.on_stop()

    with pytest.raises(OutcomeUnknown):
        await proposed
    with pytest.raises(ReplicaStopped):
        await queued
    with pytest.raises(ReplicaStopped):
        await rsm.submit(b"c")


@in_loop
async def test_cancelled_caller_does_not_affect_other_commands(scene: Scene) -> None:
    """A command that has been proposed is applied even if its caller is cancelled."""
    rsm, replica = scene

    async def caller(command: bytes) -> object:
        return await rsm.submit(command)

    impatient, patient = asyncio.ensure_future(caller(b"a")), asyncio.ensure_future(caller(b"b"))
    await turn()
    await turn()
    impatient.cancel()
    await turn()

    replica.commit()

    assert await patient == b"ab"
    assert impatient.cancelled()


@in_loop
async def test_cancelled_frame_is_still_applied(scene: Scene) -> None:
    rsm, replica = scene
    frame = rsm.submit_frame([b"a", b"b"])
    await turn()
    frame.cancel()

    replica.commit()

    assert replica.rows.get(b"row") == b"ab"


@in_loop
async def test_non_command_entries_skip_the_state_machine(scene: Scene) -> None:
    rsm, replica = scene
    replica.append(EntryKind.EMPTY)
    replica.append(EntryKind.MEMBERSHIP, b"members")
    answer = rsm.submit(b"a")
    await turn()

    replica.commit()

    assert await answer == b"a"
    assert isinstance(rsm.machine, Appender)
    assert rsm.machine.indexes == [3]


@in_loop
async def test_follower_applies_entries_without_waiters(scene: Scene) -> None:
    _, replica = scene
    replica.append(EntryKind.COMMAND, encode_entry([b"a", b"b"]))

    replica.commit()

    assert replica.rows.get(b"row") == b"ab"


@in_loop
async def test_a_format_or_command_of_a_newer_version_stops_the_replica(scene: Scene) -> None:
    rsm, replica = scene
    newer = replica.append(EntryKind.COMMAND, b"\x92\x02\x90")

    with pytest.raises(StopReplica, match="format"):
        rsm.apply([newer], replica.rows)
    with pytest.raises(StopReplica, match="version 2"):
        rsm.apply([newer._replace(data=encode_entry([b"newer"]))], replica.rows)


@in_loop
async def test_read_waits_for_read_barrier(scene: Scene) -> None:
    rsm, replica = scene
    await rsm.read()
    replica.is_leader = False

    with pytest.raises(NotLeader):
        await rsm.read()


@in_loop
async def test_read_fails_if_replica_stops_as_barrier_completes(
    scene: Scene,
) -> None:
    """The reader resumes in a later iteration, when the cached state may reflect half an entry."""
    rsm, replica = scene
    barrier: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    replica.read_barrier = lambda: barrier  # type: ignore[method-assign]
    reading = asyncio.ensure_future(rsm.read())
    await asyncio.sleep(0)

    barrier.set_result(None)
    rsm.on_stop()

    with pytest.raises(ReplicaStopped):
        await reading


@in_loop
async def test_reload_is_forwarded_to_state_machine(scene: Scene) -> None:
    rsm, replica = scene
    replica.append(EntryKind.COMMAND, encode_entry([b"a"]))
    replica.commit()

    rsm.reload(replica.rows)

    assert isinstance(rsm.machine, Appender)
    assert rsm.machine.indexes == []


@in_loop
async def test_outcomes_match_commands_when_frames_span_entries(
    scene: Scene,
) -> None:
    rsm, replica = scene
    frames = [
        [b"aaaa", b"bbbb", b"cccc", b"dddd", b"eeee"],
        [b"f", b"g"],
        [b"h"],
        [b"iiiiiiiii", b"j"],
        [b"k"],
    ]
    one, two = rsm.submit_frame(frames[0]), rsm.submit_frame(frames[1])
    three, four, five = rsm.submit(b"h"), rsm.submit_frame(frames[3]), rsm.submit(b"k")
    await turn()

    replica.commit()

    outcomes = [*await one, *await two, await three, *await four, await five]
    assert outcomes == list(accumulate(chain.from_iterable(frames)))
    entries = [decode_entry(entry) for entry in replica.log]
    for entry, following in pairwise(entries):
        size = sum(map(len, entry))
        assert size <= 10 < size + len(following[0]), "the entry must be full but within the limit"


@in_loop
async def test_state_machine_receives_predecoded_commands(
    scene: Scene,
) -> None:
    """This holds however frames are split into entries, and with undecoded commands between
    them."""
    rsm, replica = scene
    one = rsm.submit_frame([b"aaaa", b"bbbb", b"cccc", b"dddd"], [b"A", b"B", b"C", b"D"])
    two, three = rsm.submit(b"e"), rsm.submit_frame([b"f", b"gggggggggg"], [b"F", b"G"])
    await turn()

    replica.commit()

    assert [*await one, await two, *await three] == list(
        accumulate(map(bytes, [b"A", b"B", b"C", b"D", b"e", b"F", b"G"]))
    )
    assert (
        b"".join(chain.from_iterable(map(decode_entry, replica.log)))
        == b"aaaabbbbccccddddefgggggggggg"
    )


@in_loop
async def test_predecoded_commands_are_not_used_for_replaced_entry(scene: Scene) -> None:
    """Another leader's entry replaced ours, so the commands must be decoded from its bytes."""
    rsm, replica = scene
    ours = rsm.submit_frame([b"a"], [b"A"])
    await turn()
    replica.truncate(0)
    replica.term = Term(2)
    replica.append(EntryKind.COMMAND, encode_entry([b"x", b"y"]))

    replica.commit()

    assert replica.rows.get(b"row") == b"xy"
    assert [type(outcome) for outcome in await ours] == [NotLeader]


@in_loop
async def test_each_rejected_command_is_counted_and_gets_its_own_error(
    scene: Scene,
) -> None:
    rsm, replica = scene
    replica.overloaded = True
    counts: list[int] = []
    rsm.on_load_shed = counts.append  # type: ignore[method-assign]

    frame, single = rsm.submit_frame([b"a", b"b", b"c"]), rsm.submit(b"d")
    await turn()

    errors = [*await frame, single.exception()]
    assert all(isinstance(error, Overloaded) for error in errors)
    assert len({id(error) for error in errors}) == sum(counts) == 4


@in_loop
async def test_a_replica_that_stopped_does_not_lead(scene: Scene) -> None:
    rsm, _ = scene
    rsm.on_leadership_change(True)

    rsm.on_stop()

    assert not rsm.is_leader
