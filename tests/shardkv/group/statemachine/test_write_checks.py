"""The checks that every kind of client write passes: its session, locks and feature level."""

import pytest

from shardkv.common.limits import SESSION_WINDOW
from shardkv.common.types import LOCKED, Answer, Code
from shardkv.group.statemachine.store_machine import LAZY_DIGEST_BYTES_MAX
from shardkv.protocol import commands as c
from tests.support.shard_states import PREPARED, apply_all, puts, sole_owner
from tests.support.stores import S0, ok, put

WRITES = {
    "put": lambda key: put(1, 1, key, b"v"),
    "large put": lambda key: put(1, 1, key, b"v" * LAZY_DIGEST_BYTES_MAX),
    "batch": lambda key: c.Batch(S0, 1, 1, 1, puts(b"first", key)),
    "hinted write": lambda key: c.HintedWrite(S0, 1, 1, 1, key, b"v", None, c.NO_STAMP),
    "range delete": lambda key: c.DeleteRange(S0, 1, 1, 1, key, b"", None, 10),
}
"""The first command of session 1, which changes the given key."""
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
LOCK = c.Prepare(S0, 2, 9, 1, PREPARED, 1, (), puts(b"k"))


@pytest.fixture
def group():
    """A group in which session 2 has written the key `k`."""
    group, _ = sole_owner(idempotency_keys_max=1)
    apply_all(group, c.OpenSession(S0), put(2, 1, b"k", b"old"))
    return group


def apply_without_effect(group, command):
    before = dict(group.rows.map)
    answer = group.apply(command)
    assert group.rows.map == before, command
    return answer


@each_write
def test_a_retry_gets_its_result_although_the_key_is_now_locked(group, write):
    first = group.apply(write(b"k"))
    assert first.code is Code.OK
    apply_all(group, put(2, 2, b"k", b"newer"), LOCK)

    assert apply_without_effect(group, write(b"k")) == first
    group.restart()
    assert apply_without_effect(group, write(b"k")) == first


@each_write
def test_a_write_that_its_session_rejects_has_no_effect(group, write):
    apply_all(group, write(b"other")._replace(seq=2, floor=2))

    for fields, code in (
        ({"seq": 1}, Code.SEQUENCE_STALE),
        ({"seq": 2}, Code.SEQUENCE_REUSED),
        ({"seq": 2 + SESSION_WINDOW}, Code.SEQUENCE_OVER_WINDOW),
        ({"session": 3}, Code.SESSION_EXPIRED),
    ):
        assert apply_without_effect(group, write(b"k")._replace(**fields)).code is code


@each_write
def test_a_retry_raises_the_floor_so_that_an_abandoned_write_is_never_applied(group, write):
    second = write(b"other")._replace(seq=2)
    apply_all(group, second, second._replace(floor=2))

    assert apply_without_effect(group, write(b"k")).code is Code.SEQUENCE_STALE


@each_write
def test_a_write_to_a_locked_key_succeeds_when_it_is_retried_later(group, write):
    apply_all(group, LOCK)
    assert apply_without_effect(group, write(b"k")) == LOCKED

    apply_all(group, c.Finish(S0, PREPARED, False), write(b"k"))

    assert group.get(b"k").value != b"old"


@pytest.mark.parametrize("kind", ["put", "batch"])
def test_a_full_idempotency_table_does_not_use_up_the_sequence_number(group, kind):
    apply_all(group, put(2, 2, b"a", b"v")._replace(idempotency_key=c.IdempotencyKey.named(b"1")))
    command = WRITES[kind](b"k")._replace(idempotency_key=c.IdempotencyKey.named(b"2"))

    assert apply_without_effect(group, command).code is Code.TOO_MANY_IDEMPOTENCY_KEYS


@each_write
def test_a_write_to_a_shard_beyond_the_last_is_rejected(group, write):
    assert apply_without_effect(group, write(b"k")._replace(shard=4)).code is Code.BAD_COMMAND


@pytest.mark.parametrize(
    ("command", "level"),
    [
        (WRITES["hinted write"](b"k"), 5),
        (c.TrackKeys(S0, (b"h/",)), 5),
        (WRITES["range delete"](b"k"), 6),
        (WRITES["range delete"](b"k")._replace(defers=True), 7),
    ],
)
def test_a_command_is_accepted_from_its_feature_level_on(command, level):
    group, _ = sole_owner(level - 1)

    assert apply_without_effect(group, command) == Answer(Code.FEATURE_LEVEL_TOO_LOW, (level - 1,))
    apply_all(group, c.RaiseFeatureLevel(level), command)


def test_expiring_sessions_removes_all_rows_of_each_idle_one(group):
    rows_before = group.copy(S0).keys()
    for session in (3, 4):
        apply_all(group, c.OpenSessionFor(S0, "web"), c.Batch(S0, session, 1, 1, puts(b"k")))

    assert group.apply(c.ExpireSessions(S0, ((2, 0), (3, 1), (4, 1), (5, 0)))) == ok(2)

    assert group.copy(S0).keys() == rows_before


def test_a_session_that_is_refused_leaves_the_owners_of_the_others_unchanged():
    group, _ = sole_owner(sessions_max=2)
    apply_all(group, c.OpenSessionFor(S0, "web"))
    before = group.copy(S0)

    assert group.apply(c.OpenSessionFor(S0, "batch")).code is Code.SESSIONS_FULL
    assert group.copy(S0) == before
