"""Every command and query, in every state of ownership: only the owner serves a shard (S1, S4)."""

import pytest

from shardkv.common.types import ABSENT, LOCKED, Answer, Code
from shardkv.protocol import commands as c
from tests.support.recovered_machines import NEW
from tests.support.shard_states import (
    COMMITTED,
    NEXT_SEQ,
    NOT_SERVED,
    PREPARED,
    RECOVERED,
    SERVED,
    apply_all,
    group_with_shard,
    puts,
    timed,
)
from tests.support.stores import S0, S3, A, B, Group, in_memory_state, put, row

COMMANDS = (
    put(1, NEXT_SEQ, b"a", b"v"),
    c.Batch(S0, 1, NEXT_SEQ + 1, 1, puts(b"a")),
    c.DeleteRange(S0, 1, NEXT_SEQ + 2, 1, b"a", b"", None, 10),
    c.HintedWrite(S0, 1, NEXT_SEQ + 3, 1, b"h/a", b"v", None, c.NO_STAMP),
    c.Commit(S0, 1, NEXT_SEQ + 4, 1, (c.Participant(S0, (), puts(b"a")),)),
    c.Prepare(S0, 1, NEXT_SEQ + 5, 1, c.TransactionId(S3, 1, 2), 1, (), puts(b"b")),
    c.ResolveOutcome(S0, 1, NEXT_SEQ + 6, 1),
    c.Finish(S0, PREPARED, True),
    c.ForgetOutcomes(S0, (COMMITTED,)),
    c.TrackKeys(S0, (b"other/",)),
    c.ExpireKeys(S0, 2000, 0, 10),
    timed(c.RenewTtls(S0, ((b"k", 1),))),
    c.OpenSession(S0),
    c.OpenSessionFor(S0, "batch"),
    c.NoteIdleSessions(S0, ((2, 0, 0),)),
    c.ExpireSessions(S0, ((2, 0),)),
    c.AdvanceShardAge(S0, 1000),
)


def rejection(state):
    if state == "arriving":
        return Answer(Code.NOT_READY, (2, A))
    return Answer(Code.WRONG_GROUP, (1 if state == RECOVERED else 2,))


@pytest.mark.parametrize("state", NOT_SERVED)
def test_no_command_changes_a_shard_that_is_not_served(state):
    group = group_with_shard(state)
    rows, memory = dict(group.rows.map), in_memory_state(group.machine)

    for command in COMMANDS:
        assert group.apply(command) == rejection(state), command
        assert (group.rows.map, in_memory_state(group.machine)) == (rows, memory), command


@pytest.mark.parametrize("state", [*SERVED, RECOVERED])
def test_every_command_changes_a_served_shard(state):
    """A recovered group must apply the commands that the original group admitted."""
    group = group_with_shard(state)
    writes_before = group.machine.client_writes

    for command in COMMANDS:
        before = group.copy(S0)
        assert group.apply(command).code is Code.OK, command
        assert group.copy(S0) != before, command

    assert group.machine.client_writes - writes_before == 6


def before_and_after_a_reload(state):
    group = group_with_shard(state)
    yield group.machine, group.rows
    group.machine.reload(group.rows)
    yield group.machine, group.rows


@pytest.mark.parametrize("state", [*NOT_SERVED, RECOVERED])
def test_clients_cannot_read_a_shard_that_is_not_served(state):
    for machine, rows in before_and_after_a_reload(state):
        assert not machine.serves(S0)
        assert not machine.can_fast_admit(S0)
        assert machine.check_ownership(S0) == rejection(state)
        for key in (b"k", b"locked", b"absent"):
            assert machine.get(rows, S0, key) == rejection(state)
            assert machine.row_with_ttl(rows, S0, key) == rejection(state)
            assert machine.applied_row(rows, S0, key) is None
        assert machine.spans([S0, S0], [None, b"a"], b"") == [rejection(state)] * 2
        assert list(machine.scan_sessions(rows, S0)) == []
        assert machine.session_owner(rows, S0, 2) is None
        assert machine.idempotency_stats(rows, S0) is None


@pytest.mark.parametrize("state", SERVED)
def test_clients_can_read_a_served_shard_except_for_its_locked_keys(state):
    for machine, rows in before_and_after_a_reload(state):
        assert machine.serves(S0)
        assert machine.check_ownership(S0) is None
        assert machine.get(rows, S0, b"k") == machine.applied_row(rows, S0, b"k") == row(b"v", 1)
        found, ttl = machine.row_with_ttl(rows, S0, b"k")
        assert found == row(b"v", 1) and ttl is not None
        assert machine.row_with_ttl(rows, S0, b"absent") == (ABSENT, None)
        assert machine.get(rows, S0, b"locked") == LOCKED
        assert machine.row_with_ttl(rows, S0, b"locked") == LOCKED
        assert machine.applied_row(rows, S0, b"locked") == ABSENT
        assert list(machine.scan_sessions(rows, S0)) == [(1, NEXT_SEQ - 1), (2, 0)]
        assert list(machine.scan_sessions(rows, S0, after=1, seen=1)) == [(2, 0)]
        assert [machine.session_owner(rows, S0, each) for each in (1, 2, 3)] == ["", "web", ""]
        assert machine.idempotency_stats(rows, S0) is not None


@pytest.mark.parametrize("state", [*SERVED, *NOT_SERVED])
def test_the_leader_finds_background_work_only_in_served_shards(state):
    is_served = state in SERVED
    for machine, _ in before_and_after_a_reload(state):
        assert list(machine.prepared_parts()) == [(S0, PREPARED, 1)] * is_served
        assert list(machine.commit_records()) == [(COMMITTED, (S3,))] * is_served
        assert (machine.ttl_table(S0) is not None) == is_served
        untracked = dict(machine.untracked_prefixes([b"h/", b"other/"]))
        assert untracked.get(S0) == ([b"other/"] if is_served else None)


@pytest.mark.parametrize("state", [*SERVED, *NOT_SERVED, RECOVERED])
def test_admission_skips_its_checks_only_for_a_settled_shard_without_locks(state):
    group = group_with_shard(state)
    assert not group.machine.can_fast_admit(S0)

    group.apply(c.Finish(S0, PREPARED, False))

    assert group.machine.can_fast_admit(S0) == (state in ("serving", "installed", "returned"))
    assert group.get(b"k") == (row(b"v", 1) if state in SERVED else rejection(state))


@pytest.mark.parametrize(("state", "holder"), [("frozen", B), ("dropped", B), ("parked", A)])
def test_a_redirect_names_the_last_owner(state, holder):
    machine = group_with_shard(state).machine

    assert machine.with_owner_hint(rejection(state), S0) == Answer(Code.WRONG_GROUP, (2, holder))
    assert machine.with_owner_hint(LOCKED, S0) == LOCKED


def test_a_group_without_a_configuration_names_no_owner():
    machine = Group(A).machine

    assert machine.with_owner_hint(machine.check_ownership(S0), S0) == (Code.WRONG_GROUP, (0,))


def test_a_group_without_a_configuration_rejects_writes():
    assert Group(A).apply(COMMANDS[0]) == Answer(Code.WRONG_GROUP, (0,))


def test_a_recovered_group_closes_the_fast_paths_of_all_its_shards():
    group = group_with_shard(RECOVERED)

    for shard in range(4):
        assert group.get(b"k", shard) == rejection(RECOVERED)
        assert not group.machine.can_fast_admit(shard)


def test_a_recovered_group_does_not_serve_a_shard_that_a_restarted_transfer_installs():
    group = group_with_shard("arriving")
    group.machine.set_uuid(NEW)

    apply_all(group, c.Chunk(S0, 2, 99, b"", c.ROWS_DONE, ()), c.Install(S0, 2, 99, 0))

    assert group.get(b"k") == Answer(Code.WRONG_GROUP, (2,))
    assert not group.machine.can_fast_admit(S0)
