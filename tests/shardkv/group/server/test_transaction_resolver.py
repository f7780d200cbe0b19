"""Tests for when a leader resolves abandoned transactions, and for what it reports meanwhile.

The resolver talks to real state machines, without Raft or a network, so all times are exact.
"""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from shardkv.common.types import ABSENT, LOCKED, Answer, Code
from shardkv.errors import Unavailable
from shardkv.group.server.abandoned_transactions import (
    COMMIT_RECORD_SECONDS,
    CONCURRENCY_MAX,
    CONCURRENT_PIECES_MAX,
    PART_TIMEOUT_SECONDS,
    PIECE_TIMEOUT_SECONDS,
    REQUEST_SECONDS,
    SCAN_SECONDS,
    TransactionResolver,
)
from shardkv.protocol.commands import (
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    ExpireSessions,
    Finish,
    ForgetOutcomes,
    Op,
    Participant,
    Prepare,
    RaiseFeatureLevel,
    ResolveOutcome,
    TransactionId,
)
from shardkv.protocol.files import GUARD, chunk_key
from tests.support.one_node import in_virtual_time
from tests.support.stores import S0, S1, S2, S3, A, B, Group, configures, row

OWNERS = (A, A, B, B)
SEQ, FLOOR = 101, 100
READ = (Check(CheckKind.VERSION, b"read", 0),)
PART_DUE = SCAN_SECONDS + PART_TIMEOUT_SECONDS
PIECE_DUE = SCAN_SECONDS + PIECE_TIMEOUT_SECONDS
RECORD_DUE = SCAN_SECONDS + COMMIT_RECORD_SECONDS


class Leader:
    """The leader of group A. It acts as the resolver's replica and as its client."""

    def __init__(self):
        self.loop = asyncio.get_running_loop()
        self.started = self.loop.time()
        groups = {gid: Group(gid) for gid in (A, B)}
        for group in groups.values():
            group.entry(*configures(OWNERS), RaiseFeatureLevel(6))
        self.owners = [groups[gid] for gid in OWNERS]
        self.sent = []
        """The resolver's commands, each with the time at which it was sent."""
        self.dropped = set()
        """The commands that time out, by type and shard."""
        self.rejected = set()
        self.is_leader = True
        self.filter = SimpleNamespace(on_prepare=None)
        server = SimpleNamespace(
            gid=A, machine=groups[A].machine, rsm=self, proposal_filter=self.filter
        )
        self.resolver = TransactionResolver(server, lambda: self)

    def listen(self, on_role_change):
        self.on_role_change = on_role_change

    def set_leadership(self, is_leader):
        self.is_leader = is_leader
        self.on_role_change()

    async def run(self, pending, seconds):
        command, future = pending.command, pending.future
        self.sent.append((self.loop.time() - self.started, command))
        if (type(command), command.shard) in self.dropped:
            timer = self.loop.call_later(seconds, future.set_exception, Unavailable("no leader"))
            future.add_done_callback(lambda _: timer.cancel())
        elif (type(command), command.shard) in self.rejected:
            future.set_result(Answer(Code.BAD_COMMAND))
        else:
            future.set_result(self.owners[command.shard].apply(command))
        return await future

    def apply(self, command):
        assert self.owners[command.shard].apply(command).code is Code.OK

    def begin(self, *keys, shards=(S0,), home=S2, is_piece=False):
        """Prepare a transaction that writes `keys` in each of the shards, and return its ID."""
        id_ = TransactionId(home, self.owners[home].open(home), SEQ)
        writes = tuple(BatchWrite(Op.APPEND, key, b"x") for key in keys)
        for shard in shards:
            session = self.owners[shard].open(shard)
            self.apply(Prepare(shard, session, 1, 1, id_, FLOOR, READ, writes, is_piece))
        return id_

    def commit(self, id_, *participants):
        self.apply(Commit(*id_, FLOOR, (Participant(id_.home, READ, ()),), participants))

    def get(self, key, shard=S0):
        return self.owners[shard].get(key, shard)

    def times(self, kind):
        return [time for time, command in self.sent if isinstance(command, kind)]

    async def run_past(self, time):
        await asyncio.sleep(self.started + time + SCAN_SECONDS / 4 - self.loop.time())


@asynccontextmanager
async def leading():
    leader = Leader()
    try:
        yield leader
    finally:
        await leader.resolver.close()


@in_virtual_time
async def test_each_abandoned_part_gets_its_own_outcome_when_its_timeout_ends():
    async with leading() as leader:
        leader.commit(leader.begin(b"committed", shards=(S0, S1)), S0, S1)
        leader.begin(b"undecided")
        expired = leader.begin(b"expired")
        leader.apply(ExpireSessions(S2, ((expired.session, 0),)))
        leader.commit(leader.begin(b"large", is_piece=True), S0)

        await leader.run_past(2 * PIECE_DUE)

        assert leader.times(ResolveOutcome) == leader.times(Finish) == [PART_DUE] * 4 + [PIECE_DUE]
        assert {each.floor for _, each in leader.sent if type(each) is ResolveOutcome} == {FLOOR}
        assert leader.get(b"committed") == leader.get(b"committed", S1) == row(b"x", 1)
        assert leader.get(b"large") == row(b"x", 1)
        assert leader.get(b"undecided") == leader.get(b"expired") == ABSENT
        assert leader.resolver.resolved == 5


@pytest.mark.parametrize("level", [8, 9])
@in_virtual_time
async def test_a_part_whose_outcome_is_lost_keeps_its_guards_from_level_9(level):
    async with leading() as leader:
        leader.owners[S0].apply(RaiseFeatureLevel(level))
        plain, guarded = leader.begin(b"a"), leader.begin(b"b", GUARD + b"0000", shards=(S1,))
        leader.apply(ExpireSessions(S2, ((plain.session, 0), (guarded.session, 0))))

        await leader.run_past(PART_DUE)

        kept = {each.id: each.keeps_guards for _, each in leader.sent if type(each) is Finish}
        assert kept == {plain: False, guarded: level == 9}


@in_virtual_time
async def test_a_keepalive_restarts_the_timeout_of_its_transaction_in_every_shard():
    async with leading() as leader:
        alive, dead = leader.begin(shards=(S0, S1)), leader.begin()
        await leader.run_past(1)

        leader.filter.on_prepare(alive)

        await leader.run_past(2 * PART_DUE)
        finished = [(time, each.id) for time, each in leader.sent if isinstance(each, Finish)]
        assert finished == [(PART_DUE, dead), (1 + PART_DUE, alive), (1 + PART_DUE, alive)]


@in_virtual_time
async def test_a_prepare_of_an_unknown_transaction_takes_no_memory():
    """A follower never scans, so nothing would remove the entry."""
    async with leading() as leader:
        leader.set_leadership(False)

        leader.filter.on_prepare(TransactionId(S2, 1, SEQ))

        assert not leader.resolver._active


@in_virtual_time
async def test_a_commit_record_is_deleted_after_every_participant_has_finished():
    async with leading() as leader:
        ids = [leader.begin(key, shards=(S2, S3), home=S0) for key in (b"a", b"b")]
        for id_ in ids:
            leader.commit(id_, S2, S3)

        await leader.run_past(2 * RECORD_DUE)

        assert leader.sent == [
            (RECORD_DUE, command)
            for id_ in ids
            for command in (
                Finish(S2, id_, True),
                Finish(S3, id_, True),
                ForgetOutcomes(S0, (id_,)),
            )
        ]
        assert leader.resolver.resolved == 2


@pytest.mark.parametrize("failure", ["dropped", "rejected"])
@in_virtual_time
async def test_nothing_is_finished_or_forgotten_without_a_definite_reply(failure):
    async with leading() as leader:
        failing = getattr(leader, failure)
        failing.update({(ResolveOutcome, S2), (Finish, S3)})
        leader.commit(leader.begin(b"k"), S0)
        leader.commit(leader.begin(b"k", shards=(S2, S3), home=S1), S2, S3)

        await leader.run_past(RECORD_DUE + REQUEST_SECONDS)
        assert (leader.get(b"k"), leader.times(ForgetOutcomes)) == (LOCKED, [])
        assert leader.resolver.resolved == 0

        failing.clear()
        await leader.run_past(RECORD_DUE + 3 * REQUEST_SECONDS)
        assert leader.get(b"k") == leader.get(b"k", S3) == row(b"x", 1)
        assert (leader.resolver.resolved, leader.resolver.problems()) == (2, ())
        assert not leader.resolver._attempted_at, "resolved transactions must not take memory"


@in_virtual_time
async def test_an_unresponsive_home_shard_does_not_occupy_every_slot_forever():
    async with leading() as leader:
        leader.dropped = {(ResolveOutcome, S2)}
        for _ in range(CONCURRENCY_MAX):
            leader.begin()
        leader.begin(b"k", home=S3)

        await leader.run_past(PART_DUE + SCAN_SECONDS)
        assert leader.times(ResolveOutcome) == [PART_DUE] * CONCURRENCY_MAX

        await leader.run_past(PART_DUE + REQUEST_SECONDS + SCAN_SECONDS)
        assert leader.get(b"k") == ABSENT


@pytest.mark.parametrize(
    ("is_piece", "due", "count"),
    [(False, PART_DUE, CONCURRENT_PIECES_MAX + 1), (True, PIECE_DUE, CONCURRENT_PIECES_MAX)],
)
@in_virtual_time
async def test_a_part_has_one_finish_in_flight_and_only_pieces_take_turns(is_piece, due, count):
    async with leading() as leader:
        leader.dropped = {(Finish, S0)}
        for _ in range(CONCURRENT_PIECES_MAX + 1):
            leader.begin(is_piece=is_piece)

        await leader.run_past(due + 2 * SCAN_SECONDS)

        assert leader.times(Finish) == [due] * count


@pytest.mark.parametrize(
    ("keys", "shown"),
    [
        (b"", "keys"),
        (b"c b a", "'a', 'b', 'c'"),
        (b"e d c b a", "'a', 'b', 'c' and 2 other keys"),
        pytest.param(b"a %b61/1 %b61/2" % (GUARD, GUARD), "'a', an index of 'a'", id="index"),
        pytest.param(chunk_key("0" * 32, 0), "a stored file", id="file"),
    ],
)
@in_virtual_time
async def test_each_shard_that_waits_for_a_home_shard_has_one_warning(keys, shown):
    async with leading() as leader:
        leader.dropped = {(ResolveOutcome, S2)}
        leader.begin(*keys.split(), shards=(S0, S1))
        leader.begin()

        await leader.run_past(PART_DUE + REQUEST_SECONDS + SCAN_SECONDS)

        for list_keys, text in ((True, shown), (False, f"{len(keys.split())} keys")):
            warnings = leader.resolver.problems(list_keys=list_keys)
            for shard, warning in zip((S0, S1), warnings, strict=True):
                assert f"write {text} in shard {shard}:" in warning
                assert "shard 2" in warning and "(no leader)" in warning


@in_virtual_time
async def test_a_deposed_leader_drops_its_work_and_starts_over_when_it_leads_again():
    async with leading() as leader:
        leader.dropped = {(ResolveOutcome, S2)}
        leader.begin(shards=(S0, S1))
        await leader.run_past(PART_DUE + REQUEST_SECONDS + SCAN_SECONDS)
        assert leader.resolver.problems()
        leader.sent.clear()

        leader.set_leadership(False)
        await asyncio.sleep(2 * REQUEST_SECONDS)
        assert (leader.sent, leader.resolver.problems()) == ([], ())

        leader.started = leader.loop.time()
        leader.set_leadership(True)
        await leader.run_past(PART_DUE)
        assert leader.times(ResolveOutcome) == [PART_DUE] * 2


@in_virtual_time
async def test_closing_waits_for_every_task():
    before = asyncio.all_tasks()
    for steps_down in (False, True):
        async with leading() as leader:
            leader.dropped = {(ResolveOutcome, S2)}
            leader.begin(shards=(S0, S1))
            await leader.run_past(PART_DUE)
            leader.set_leadership(not steps_down)

        assert asyncio.all_tasks() == before
