"""Tests for TTLs through a group's log: transactions, renewal, expiry and shard migration."""

from shardkv.common.types import Answer, Code, KeyVersion, SessionId
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    Addition,
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    ExpireKeys,
    Freeze,
    Install,
    Op,
    Participant,
    RaiseFeatureLevel,
    RenewTtls,
    WithShardTimes,
)
from tests.support.stores import S0, S1, Group, configures, delete, ok, put, row


def serving(gid: int = 1, *, level: int = 3) -> Group:
    group = Group(gid)
    for command in configures((1, 1, 1, 1), (2, 1, 1, 1)):
        group.apply(command)
        if level > 1:
            group.apply(RaiseFeatureLevel(level))
        if gid == 1:
            break
    return group


def at(time: int, command: Commit | RenewTtls, *shards: int) -> WithShardTimes:
    return WithShardTimes(tuple((shard, time) for shard in shards or (S0,)), 0, encode(command))  # type: ignore[misc]


def write(session: int, seq: int, key: bytes, value: bytes, ttl: int | None) -> Commit:
    one = BatchWrite(Op.PUT, key, value, None, ttl)
    return Commit(S0, SessionId(session), seq, 1, (Participant(S0, (), (one,)),))


def expire(group: Group, time: int, *keys: bytes, most: int = 256) -> int:
    answer = group.apply(ExpireKeys(S0, time, 0, most, keys))
    assert answer.code is Code.OK
    return answer.details[0]


def test_expire_command_deletes_a_key_once_it_is_due() -> None:
    group = serving()
    session = group.open()
    assert group.apply(at(5_000, write(session, 1, b"k", b"v", 10_000))) == ok(1)

    assert expire(group, 14_999) == 0
    assert group.get(b"k") == row(b"v", 1)
    assert expire(group, 15_000) == 1
    assert group.get(b"k") == row(None, 0)  # type: ignore[arg-type]

    again = Commit(S0, session, 2, 1, (Participant(S0, (), (BatchWrite(Op.APPEND, b"k", b"w"),)),))
    assert group.apply(again) == ok(2), "the version must exceed all of the key's earlier ones"


def test_each_write_replaces_the_ttl() -> None:
    group = serving()
    session = group.open()
    for key in (b"put", b"append", b"deleted", b"longer"):
        group.apply(at(0, write(session, group.index, key, b"v", 1_000)))
    seq = group.index
    group.apply(put(session, seq, b"put", b"w"))
    plain = BatchWrite(Op.APPEND, b"append", b"w")
    group.apply(Commit(S0, session, seq + 1, 1, (Participant(S0, (), (plain,)),)))
    group.apply(delete(session, seq + 2, b"deleted"))
    group.apply(put(session, seq + 3, b"deleted", b"again"))
    group.apply(at(500, write(session, seq + 4, b"longer", b"w", 9_000)))

    assert expire(group, 9_499) == 0
    assert expire(group, 9_500) == 1
    assert [key[1:] for key in group.copy(S0) if key[:1] == b"d"] == [b"append", b"deleted", b"put"]
    assert not [key for key in group.copy(S0) if key[:1] in (b"l", b"x")], "no TTL rows may remain"


def test_renewal_keeps_the_version_and_reports_mismatched_keys() -> None:
    group = serving()
    session = group.open()
    for seq, key in enumerate((b"a", b"b", b"c"), 1):
        group.apply(at(0, write(session, seq, key, b"v", 1_000)))
    group.apply(put(session, 4, b"b", b"of somebody else"))
    renewal = RenewTtls(
        S0, tuple((key, KeyVersion(at + 1)) for at, key in enumerate((b"a", b"b", b"z")))
    )

    assert group.apply(at(900, renewal)) == ok(1, 2)
    assert expire(group, 1_899) == 1, "only c expires"
    assert group.get(b"a") == row(b"v", 1)
    assert expire(group, 1_900) == 1


def renew_ttls(session: int, seq: int, *keys: tuple[bytes, int, int | None]) -> RenewTtls:
    return RenewTtls(
        S0,
        tuple((key, KeyVersion(version)) for key, version, _ in keys),
        tuple(ttl for _, _, ttl in keys),
        SessionId(session),
        seq,
        1,
    )


def test_setting_a_ttl_keeps_value_and_version() -> None:
    group = serving()
    session = group.open()
    group.apply(put(session, 1, b"plain", b"v"))
    for seq, key in enumerate((b"shorter", b"longer", b"stays", b"renewed"), 2):
        group.apply(at(0, write(session, seq, key, b"v", 5_000)))
    given = renew_ttls(
        session, 6, (b"plain", 1, 2_000), (b"shorter", 2, 1_000), (b"longer", 3, 9_000),
        (b"stays", 0, 0), (b"renewed", 0, None), (b"absent", 0, 0), (b"plain", 7, 0),
    )  # fmt: skip

    assert group.apply(at(1_000, given)) == ok(5, 6)
    ends = {}
    for time in range(1_000, 20_000, 1_000):
        before = {key for key in group.copy(S0) if key[:1] == b"d"}
        expire(group, time)
        for key in before - set(group.copy(S0)):
            ends[key[1:]] = time
    assert ends == {b"shorter": 2_000, b"plain": 3_000, b"renewed": 6_000, b"longer": 10_000}
    assert group.get(b"stays") == row(b"v", 4)
    assert not [key for key in group.copy(S0) if key[:1] in (b"l", b"x")], "no TTL rows may remain"


def test_retried_ttl_change_does_not_undo_a_newer_one() -> None:
    group = serving()
    session = group.open()
    group.apply(put(session, 1, b"k", b"v"))
    ends = renew_ttls(session, 2, (b"k", 1, 1_000))

    assert group.apply(at(0, ends)) == ok()
    assert group.apply(at(0, renew_ttls(session, 3, (b"k", 1, 0)))) == ok()
    assert group.apply(at(0, ends)) == ok()
    assert expire(group, 5_000) == 0
    assert group.get(b"k") == row(b"v", 1)


def test_rejected_transaction_sets_no_ttl() -> None:
    group = serving()
    session = group.open()
    parts = (
        Participant(S1, (), (BatchWrite(Op.PUT, b"k", b"v", None, 1_000),)),
        Participant(
            S0, (), (Addition(b"n", 1, None, 1_000), BatchWrite(Op.PUT, b"x", b"", KeyVersion(7)))
        ),
    )
    refused = group.apply(at(0, Commit(S1, group.open(S1), 1, 1, parts), S0, S1))

    assert refused == Answer(Code.VERSION_MISMATCH, (0, 2))
    assert not [key for key in group.copy(S0) if key[:1] in (b"l", b"x")]
    checked = Participant(
        S0, (Check(CheckKind.VERSION, b"n", 0),), (Addition(b"n", 5, None, 1_000),)
    )
    assert group.apply(at(0, Commit(S0, session, 1, 1, (checked,)))) == ok(1, 5, 0)
    assert expire(group, 1_000) == 1


def test_retry_returns_the_original_result_after_the_key_expired() -> None:
    group = serving()
    command = write(group.open(), 1, b"k", b"v", 1_000)
    first = group.apply(at(0, command))
    assert expire(group, 1_000) == 1

    assert group.apply(at(1_000, command)) == first
    assert group.get(b"k").version == 0  # type: ignore[union-attr]


def test_ttls_and_shard_clock_migrate_with_the_shard() -> None:
    source, target = serving(), Group(2)
    session = source.open()
    source.apply(at(7_000, write(session, 1, b"old", b"v", 1_000)))
    for group in (source, target):
        for command in configures((1, 1, 1, 1), (2, 1, 1, 1)):
            group.apply(command)
        group.apply(RaiseFeatureLevel(3))
    rows = source.pulled(S0, 2)
    assert rows.chunk is not None
    target.apply(rows.chunk)
    source.apply(at(7_500, write(session, 2, b"new", b"v", 1_000)))
    assert expire(source, 8_000) == 1
    source.apply(Freeze(S0, rows.chunk.number, rows.chunk.transfer_id))

    assert source.apply(ExpireKeys(S0, 9_000, 0, 256)).code is Code.WRONG_GROUP
    assert source.apply(at(9_000, write(session, 3, b"late", b"v", 1_000))).code is Code.WRONG_GROUP
    last = source.pulled(S0, 2, rows.chunk.next_cursor, transfer_id=rows.chunk.transfer_id)
    assert last.chunk is not None and last.end is not None
    target.machine.clocks_loaded.clear()
    target.entry(last.chunk, Install(S0, rows.chunk.number, rows.chunk.transfer_id, last.end))

    assert list(target.machine.clocks_loaded) == [S0], (
        "the shard's clock must resume from the time in the log"
    )
    ttls = target.machine.ttl_table(S0)
    assert ttls is not None and (ttls.time, ttls.next_check) == (8_000, 8_500)
    assert expire(target, 8_499) == 0
    assert expire(target, 8_500) == 1


def test_ttl_commands_are_rejected_below_their_feature_level() -> None:
    group = serving(level=2)
    session = group.open()
    early = Answer(Code.FEATURE_LEVEL_TOO_LOW, (2,))

    assert group.apply(at(0, write(session, 1, b"k", b"v", 1_000))) == early
    assert group.apply(ExpireKeys(S0, 0, 0, 1)) == early
    assert group.apply(RenewTtls(S0, ((b"k", KeyVersion(1)),))) == early
    assert not [key for key in group.copy(S0) if key[:1] in (b"e", b"l", b"x")]


def test_at_command_wraps_only_commands_that_need_the_time() -> None:
    group = serving()
    inner = at(0, write(group.open(), 1, b"k", b"v", 1_000))
    for command in (encode(inner), encode(put(1, 1, b"k", b"v")), b"no command"):
        answer = group.apply(WithShardTimes(((S0, 5),), 0, command))
        assert answer.code is Code.BAD_COMMAND
    assert group.get(b"k").version == 0  # type: ignore[union-attr]


def test_every_replica_expires_the_same_keys() -> None:
    """One replica caches the start of the expiry index, and the other reloads before each check."""
    groups = serving(), serving()
    sessions = [group.open() for group in groups]
    ended = 0
    for seq in range(1, 60):
        command = write(sessions[0], seq, b"%d" % (seq % 20), b"v", 1_000 + seq * 37 % 100)
        for group in groups:
            group.apply(at(seq, command))
    for time in range(1_000, 1_200, 20):
        groups[1].machine.reload(groups[1].rows)
        found = [expire(group, time, most=3) for group in groups]
        assert found[0] == found[1]
        ended += found[0]

    assert ended == 17, "the others are due later"
    assert groups[0].rows.map == groups[1].rows.map
