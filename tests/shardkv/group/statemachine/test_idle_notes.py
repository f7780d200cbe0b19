"""Tests for the notes in which leaders record since when sessions have been idle."""

import json

import pytest

from shardkv.common.types import DONE, Answer, Code
from shardkv.group.statemachine import idle_notes
from shardkv.group.statemachine.rows import RowDamaged
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol import commands as c
from tests.formats.make_logs import GID, LOGS, NSHARDS
from tests.support.memory_rows import MemoryRows
from tests.support.stores import S0, put, served


def idle_since(machine, rows):
    return idle_notes.idle_since(machine.shards[S0], [*machine.scan_sessions(rows, S0)], rows)


@pytest.fixture
def group():
    group = served()
    group.apply(c.RaiseFeatureLevel(c.IDLE_NOTE_FORMAT))
    group.apply(put(1, 1, b"k", b"v"))
    return group


def stored_note(group, session=1):
    return group.rows.get(idle_notes.note_key(group.machine.shards[S0].prefix, session))


@pytest.mark.parametrize(
    ("log", "ages"),
    [
        ("an idle note that is a session at level 8", {}),
        ("an idle note at level 9", {1: 60_000}),
    ],
)
def test_a_golden_note_counts_until_its_session_is_used(log, ages):
    golden = json.loads(LOGS.read_text())[log]["rows"]
    rows = MemoryRows({bytes.fromhex(key): bytes.fromhex(row) for key, row in golden.items()})
    machine = StoreMachine(GID, NSHARDS)
    machine.reload(rows)
    assert idle_since(machine, rows) == ages

    assert machine.apply(100, put(1, 6, b"k", b"v"), rows).code is Code.OK

    assert 1 not in idle_since(machine, rows)


def test_a_session_that_is_gone_or_was_used_meanwhile_gets_no_note(group):
    assert group.apply(c.NoteIdleSessions(S0, ((1, 0, 7), (2, 0, 7)))) == DONE

    assert stored_note(group, 1) is stored_note(group, 2) is None


def test_a_note_is_deleted_with_its_session(group):
    group.apply(c.NoteIdleSessions(S0, ((1, 1, -7),)))
    assert idle_since(group.machine, group.rows) == {1: -7}

    assert group.apply(c.ExpireSessions(S0, ((1, 1),))) == Answer(Code.OK, (1,))

    assert stored_note(group) is None


def test_no_note_is_stored_while_a_replica_may_not_read_it():
    group = served()
    group.apply(c.RaiseFeatureLevel(8))

    answer = group.apply(c.NoteIdleSessions(S0, ((1, 0, 7),)))

    assert answer == Answer(Code.FEATURE_LEVEL_TOO_LOW, (8,)) and stored_note(group) is None


@pytest.mark.parametrize("row", [b"\1", b"\2" + bytes(16)])
def test_a_note_of_another_format_is_damaged(group, row):
    rows = MemoryRows(dict(group.rows.range(b"", b"\xff")))
    rows.put(idle_notes.note_key(group.machine.shards[S0].prefix, 1), row)

    with pytest.raises(RowDamaged):
        idle_since(group.machine, rows)
