"""Tests for client commands on a serving shard: rows, versions, sessions and rejections."""

import msgpack
import pytest

from raft.errors import StopReplica
from raft.types import GroupId
from shardctrler.codec import encode_config
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.types import ABSENT, Answer, Code, SessionId, TransferId
from shardkv.group.statemachine.epochs import CONFIG_SPAN, EPOCH_SIZE
from shardkv.group.statemachine.rows import RowDamaged, encode_versions, record_key
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import (
    Command,
    Configure,
    Drop,
    ExpireSessions,
    Freeze,
    Install,
    Mutation,
    Op,
    OpenSession,
)
from tests.support.stores import (
    S0,
    S1,
    S3,
    A,
    B,
    Group,
    append,
    configures,
    delete,
    ok,
    put,
    row,
    served,
)

MIB = 2**20


@pytest.fixture
def group() -> Group:
    return served()


# Rows and versions


def test_a_put_is_read_with_its_version(group: Group) -> None:
    assert group.get(b"k") == ABSENT

    assert group.apply(put(1, 1, b"k", b"one")) == ok(1)
    assert group.apply(put(1, 2, b"k", b"two")) == ok(2)

    assert group.get(b"k") == row(b"two", 2)


@pytest.mark.parametrize("restart", [False, True], ids=["in one life", "over a restart"])
def test_put_takes_the_next_shard_version_without_reading_the_key(
    group: Group, restart: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With millions of keys, a lookup costs as much as the rest of a put."""
    group.entry(put(1, 1, b"k", b"v"), put(1, 2, b"k", b"v"), put(1, 3, b"l", b"v", if_version=0))
    group.apply(append(1, 4, b"k", b"w"))  # conditional puts and appends use the key's own version
    if restart:
        group.restart()
    looked: list[bytes] = []
    get = group.rows.get
    monkeypatch.setattr(group.rows, "get", lambda key: looked.append(key) or get(key))

    assert group.apply(put(1, 5, b"l", b"x")) == ok(4)
    assert group.apply(put(1, 6, b"k", b"x")) == ok(5)

    assert not [key for key in looked if key.endswith((b"dk", b"dl"))]
    assert group.get(b"l") == row(b"x", 4)


def test_append_creates_or_extends_a_key(group: Group) -> None:
    assert group.apply(append(1, 1, b"k", b"x")) == ok(1)
    assert group.apply(append(1, 2, b"k", b"y")) == ok(2)

    assert group.get(b"k") == row(b"xy", 2)


def test_two_appends_of_one_key_in_one_entry_see_each_other(group: Group) -> None:
    """Safeguard H07."""
    answers = group.entry(
        append(1, 1, b"k", b"x"), append(1, 2, b"k", b"y"), append(1, 1, b"k", b"x")
    )

    assert answers == [ok(1), ok(2), ok(1)]
    assert group.get(b"k") == row(b"xy", 2)


@pytest.mark.parametrize("figure", [EPOCH_SIZE - 1, 2 * CONFIG_SPAN - 1])
def test_exhausting_an_epochs_versions_is_consistent_after_restart(
    group: Group, figure: int
) -> None:
    """This takes a year of writes. A replica that then restarts must answer like the others."""
    group.apply(put(1, 1, b"cold", b""))
    key = next(key for key in group.rows.map if key[-1:] == b"v" and len(key) == 12)
    group.rows.put(key, encode_versions(figure, 0, 0))
    group.machine.reload(group.rows)

    assert group.apply(put(1, 2, b"k", b"v")) == ok(figure + 1)
    group.restart()
    assert group.apply(append(1, 3, b"cold", b"x")) == ok(2)


def test_a_shard_whose_highest_version_is_lost_stops_the_replica(group: Group) -> None:
    group.apply(put(1, 1, b"k", b"v"))
    key = next(key for key in group.rows.map if key[-1:] == b"v" and len(key) == 12)
    group.rows.write([(key, None)])

    with pytest.raises(RowDamaged):
        StoreMachine(A, 4).reload(group.rows)


def test_empty_value_is_distinct_from_absent(group: Group) -> None:
    assert group.apply(put(1, 1, b"k", b"")) == ok(1)

    assert group.get(b"k") == row(b"", 1)


def test_delete_removes_the_key_and_is_idempotent(group: Group) -> None:
    group.apply(put(1, 1, b"k", b"v"))

    assert group.apply(delete(1, 2, b"k")) == ok(0)
    assert group.get(b"k") == ABSENT
    assert group.apply(delete(1, 3, b"k")) == ok(0)
    assert group.apply(delete(1, 4, b"never")) == ok(0)


@pytest.mark.parametrize("restart", [False, True], ids=["in one life", "over a restart"])
def test_recreated_key_starts_above_all_deleted_versions(group: Group, restart: bool) -> None:
    """Safeguard H08: otherwise `if_version` could mistake a new value for the one that was read."""
    for seq in (1, 2, 3):
        group.apply(put(1, seq, b"k", b"v"))
    group.apply(delete(1, 4, b"k"))
    group.apply(put(1, 5, b"low", b"v"))  # also above, as the floor is per shard
    group.apply(delete(1, 6, b"low"))
    if restart:
        group.restart()

    assert group.apply(put(1, 7, b"k", b"again", if_version=3)) == Answer(
        Code.VERSION_MISMATCH, (0,)
    )
    assert group.apply(put(1, 8, b"k", b"again", if_version=0)) == ok(5)
    assert group.apply(append(1, 9, b"other", b"x")) == ok(5)


def test_deleting_a_lower_version_keeps_the_version_floor(group: Group) -> None:
    group.entry(put(1, 1, b"a", b""), put(1, 2, b"b", b""), put(1, 3, b"c", b""))

    group.entry(delete(1, 4, b"b"), delete(1, 5, b"a"))

    assert group.apply(put(1, 6, b"b", b"", if_version=0)) == ok(3)


@pytest.mark.parametrize(
    ("if_version", "answer", "value"),
    [
        pytest.param(0, Answer(Code.VERSION_MISMATCH, (2,)), b"old", id="absent, but it is there"),
        pytest.param(1, Answer(Code.VERSION_MISMATCH, (2,)), b"old", id="an old version"),
        pytest.param(2, ok(3), b"new", id="the version it has"),
        pytest.param(3, Answer(Code.VERSION_MISMATCH, (2,)), b"old", id="a version to come"),
        pytest.param(2**63 - 1, Answer(Code.VERSION_MISMATCH, (2,)), b"old", id="the highest"),
    ],
)
def test_conditional_put_requires_the_expected_version(
    group: Group, if_version: int, answer: Answer, value: bytes
) -> None:
    group.entry(put(1, 1, b"k", b"old"), put(1, 2, b"k", b"old"))

    assert group.apply(put(1, 3, b"k", b"new", if_version=if_version)) == answer

    assert group.get(b"k") == row(value, 3 if value == b"new" else 2)


@pytest.mark.parametrize("op", [Op.APPEND, Op.DELETE])
def test_if_version_applies_to_appends_and_deletes(group: Group, op: Op) -> None:
    group.apply(put(1, 1, b"k", b"v"))
    command = put(1, 2, b"k", b"", if_version=7)._replace(op=op)

    assert group.apply(command) == Answer(Code.VERSION_MISMATCH, (1,))
    assert group.get(b"k") == row(b"v", 1)


@pytest.mark.parametrize("more", [-1, 0, 1])
def test_append_is_accepted_up_to_the_value_limit(group: Group, more: int) -> None:
    """The append is rejected at apply time, identically on all replicas, and the old value
    stays."""
    group.apply(put(1, 1, b"k", b"v" * (MIB - 10)))

    answer = group.apply(append(1, 2, b"k", b"x" * (10 + more)))

    kept = group.get(b"k")
    assert not isinstance(kept, Answer) and kept.value is not None
    if more <= 0:
        assert answer == ok(2)
        assert len(kept.value) == MIB + more
    else:
        assert answer == Answer(Code.VALUE_TOO_LONG, (MIB + 1,))
        assert kept == row(b"v" * (MIB - 10), 1)


def test_the_second_of_two_appends_in_one_entry_meets_the_limit(group: Group) -> None:
    group.apply(put(1, 1, b"k", b"v" * (MIB - 1)))

    answers = group.entry(append(1, 2, b"k", b"x"), append(1, 3, b"k", b"y"))

    assert answers == [ok(2), Answer(Code.VALUE_TOO_LONG, (MIB + 1,))]


@pytest.mark.parametrize(
    "key", [b"\x00", b"\xff" * 10, b"..", b"/", b"%2e", b"\n", b"c", b"r\x00\x00", b"s", b"t", b"v"]
)
def test_user_keys_never_collide_with_internal_rows(group: Group, key: bytes) -> None:
    """User keys that look like internal keys are stored with the other user keys."""
    before = dict(group.rows.map)

    group.apply(put(1, 1, key, b"v"))

    assert group.get(key) == row(b"v", 1)
    assert group.get(key + b"\x00") == ABSENT
    sessions = [k for k in before if group.rows.map[k] != before[k]]
    assert len(sessions) == 1 and len(group.rows.map) == len(before) + 2, (
        "only the key's row and the versions row may be added"
    )
    group.apply(delete(1, 2, key))
    group.restart()


def test_shards_do_not_share_keys(group: Group) -> None:
    group.open(S1)
    group.entry(put(1, 1, b"k", b"zero"), put(1, 1, b"k", b"one", shard=S1))

    assert group.get(b"k", S0) == row(b"zero", 1)
    assert group.get(b"k", S1) == row(b"one", 1)


# Sessions


def test_retry_returns_the_original_result_without_effect(group: Group) -> None:
    """C3, C5: this holds whatever happened in between, even if the first result was a rejection."""
    put_once, refused = put(1, 1, b"k", b"a"), put(1, 2, b"k", b"b", if_version=7)
    first = group.entry(put_once, refused)
    group.apply(put(1, 3, b"k", b"c"))
    group.restart()

    assert group.entry(put_once, refused) == first == [ok(1), Answer(Code.VERSION_MISMATCH, (1,))]
    assert group.get(b"k") == row(b"c", 2)


def test_retry_of_an_oversized_append_stays_rejected_after_shrinking(group: Group) -> None:
    """Safeguard H06: a rejection is recorded. Otherwise a late duplicate would be applied."""
    group.apply(put(1, 1, b"k", b"v" * MIB))
    late = append(1, 2, b"k", b"x")
    refused = group.apply(late)
    group.apply(put(1, 3, b"k", b""))

    assert group.apply(late) == refused == Answer(Code.VALUE_TOO_LONG, (MIB + 1,))
    assert group.get(b"k") == row(b"", 2)


def test_sequence_below_the_session_floor_is_stale(group: Group) -> None:
    group.entry(append(1, 1, b"k", b"a"), append(1, 2, b"k", b"b", floor=2))

    assert group.apply(append(1, 1, b"k", b"a", floor=1)) == Answer(Code.SEQUENCE_STALE)
    assert group.get(b"k") == row(b"ab", 2)


def test_retry_can_raise_the_session_floor(group: Group) -> None:
    group.entry(append(1, 1, b"k", b"a"), append(1, 2, b"k", b"b"))

    assert group.apply(append(1, 2, b"k", b"b", floor=2)) == ok(2)

    assert group.apply(append(1, 1, b"k", b"a")) == Answer(Code.SEQUENCE_STALE)


def test_reusing_a_sequence_number_is_rejected(group: Group) -> None:
    """A different command with the same request ID must not be applied."""
    group.apply(put(1, 1, b"k", b"a"))

    assert group.apply(put(1, 1, b"k", b"b")) == Answer(Code.SEQUENCE_REUSED)
    assert group.get(b"k") == row(b"a", 1)


def test_sequence_beyond_the_window_is_rejected_but_retryable(group: Group) -> None:
    beyond = put(1, 65, b"k", b"v")

    assert group.apply(beyond) == Answer(Code.SEQUENCE_OVER_WINDOW, (64,))
    assert group.apply(put(1, 64, b"k", b"v")) == ok(1)
    assert group.apply(beyond._replace(floor=2)) == ok(2)


def test_a_session_that_was_never_opened_is_expired(group: Group) -> None:
    assert group.apply(put(2, 1, b"k", b"v")) == Answer(Code.SESSION_EXPIRED)
    assert group.get(b"k") == ABSENT


def test_idle_session_expires_permanently_and_active_one_survives(group: Group) -> None:
    assert group.open() == 2
    group.apply(put(1, 1, b"k", b"v"))
    seen = tuple(
        (SessionId(session), last) for session, last in group.machine.scan_sessions(group.rows, S0)
    )
    group.apply(put(1, 2, b"k", b"v"))

    assert group.apply(ExpireSessions(S0, seen)) == ok(1)

    assert group.apply(put(2, 1, b"k", b"v")) == Answer(Code.SESSION_EXPIRED)
    assert group.apply(put(1, 3, b"k", b"v")) == ok(3)
    assert group.open() == 3  # ID 2 is never reused


def test_full_session_table_rejects_open_session() -> None:
    group = Group(A, sessions_max=2)
    group.apply(configures([A, A, A, A])[0])
    group.open(), group.open()
    before = dict(group.rows.map)

    assert group.apply(OpenSession(S0)) == Answer(Code.SESSIONS_FULL, (2,))

    assert group.rows.map == before
    assert group.open(S1) == 1


# Shards that the group does not serve


def test_a_shard_of_another_group_is_refused_and_nothing_is_touched(group: Group) -> None:
    """S9 at apply time: the proposal filter may have admitted it before the configuration was
    known."""
    before = dict(group.rows.map)
    wrong = Answer(Code.WRONG_GROUP, (1,))

    assert (
        group.entry(
            put(1, 1, b"k", b"v", shard=S3),
            append(1, 1, b"k", b"v", shard=S3),
            delete(1, 1, b"k", shard=S3),
            OpenSession(S3),
            ExpireSessions(S3, ((SessionId(1), 0),)),
        )
        == [wrong] * 5
    )

    assert group.get(b"k", S3) == wrong
    assert list(group.machine.scan_sessions(group.rows, S3)) == []
    assert group.rows.map == before


def test_before_the_first_configuration_nothing_is_served() -> None:
    assert Group(A).get(b"k") == Answer(Code.WRONG_GROUP, (0,))


# Commands that no leader of this version proposes


NO_SHARD = ShardId(4)


@pytest.mark.parametrize(
    "command",
    [
        b"",
        b"\xc1",
        msgpack.packb([1, 0]),
        msgpack.packb([1, 9, 1]),
        put(1, 1, b"k", b"v", shard=NO_SHARD),
        OpenSession(NO_SHARD),
        Install(NO_SHARD, ConfigNumber(1), TransferId(1), 0),
        Freeze(NO_SHARD, ConfigNumber(1), TransferId(1)),
        Drop(NO_SHARD, ConfigNumber(1)),
        Mutation(Op.PUT, S0, SessionId(1), 1, 1, b""),
        put(1, 1, b"k", b"v" * (MIB + 1)),
        configures([A] * 5, [A] * 5)[1],
    ],
)
def test_invalid_command_is_rejected_without_changes(
    group: Group, command: Command | bytes
) -> None:
    before = dict(group.rows.map)

    assert group.apply(command) == Answer(Code.BAD_COMMAND)

    assert group.rows.map == before


@pytest.mark.parametrize(
    "command",
    [
        msgpack.packb([2, 1, 0]),
        msgpack.packb([1, 99]),
        Configure(b"\x01"),
        Configure(msgpack.packb([2, 1])),
    ],
    ids=["a newer command", "a newer kind", "no configuration", "a newer configuration"],
)
def test_unsupported_command_stops_the_replica(group: Group, command: Command | bytes) -> None:
    with pytest.raises(StopReplica):
        group.apply(command)


def test_config_with_another_shard_count_stops_the_replica() -> None:
    """If it rejected each configuration and kept running, it would serve nothing and diverge from
    the other replicas permanently."""
    group = Group(A)

    with pytest.raises(StopReplica, match="has 5 shards, but this node expects 4"):
        group.apply(configures([A] * 5)[0])


def test_rows_for_another_number_of_shards_stop_the_replica(group: Group) -> None:
    with pytest.raises(StopReplica, match="has 4 shards, but this node expects 5"):
        StoreMachine(A, 5).reload(group.rows)


def test_damaged_rows_stop_the_replica(group: Group) -> None:
    group.apply(put(1, 1, b"k", b"v"))
    key = next(key for key in group.rows.map if key.endswith(b"dk"))
    good = group.rows.map[key]
    for bad in (b"", b"\x02" + good[1:], good[:8]):
        group.rows.put(key, bad)
        with pytest.raises(RowDamaged):
            group.get(b"k")
        with pytest.raises(RowDamaged):
            group.apply(append(1, 2, b"k", b"v"))


@pytest.mark.parametrize(
    "record",
    [
        b"",
        b"\xc1",
        msgpack.packb([1, 2, 1, 1, 1, 0, 0, b"", False]),
        msgpack.packb([3, 2, 1, 1, 1, 0, 0, b"", 0]),
        msgpack.packb([2, 6, 1, 1, 1, 0, 0, b"", 0]),
        msgpack.packb([2, 2, -1, 1, 1, 0, 0, b"", 0]),
        msgpack.packb([2, 2, 1, 1, 1, 0, 0, "", 0]),
        msgpack.packb([2, 2, 1, 1, 1, 0, 0, b"", False]),
    ],
)
def test_damaged_records_stop_the_load(group: Group, record: bytes) -> None:
    group.rows.put(record_key(S0), record)

    with pytest.raises(RowDamaged):
        StoreMachine(A, 4).reload(group.rows)


@pytest.mark.parametrize(
    ("gid", "nshards", "why"),
    [(0, 4, "controller"), (1, 0, "not 0"), (1, 16385, "not 16385")],
)
def test_constructor_rejects_invalid_gid_or_shard_count(gid: int, nshards: int, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        StoreMachine(GroupId(gid), nshards)


def test_a_configuration_of_another_history_is_refused(group: Group) -> None:
    """It claims that a shard stored here never had an owner, so a second group would re-create
    it."""
    (_, stranger) = configures([B, B, B, B], [B, B, B, B])

    assert group.apply(stranger) == Answer(Code.BAD_COMMAND)
    assert group.machine.config_number == 1
    assert group.machine.config is not None
    assert encode_config(group.machine.config) == configures([A, A, A, B])[0].config
