"""Tests for read sessions: the guarantees of causal tokens and the rejection of invalid ones."""

import pytest

from shardctrler.types import ShardId
from shardkv.client.engine.read_session import ReadSession, seal_token, unseal_token
from shardkv.common.limits import SLOTS
from shardkv.errors import InvalidArgument
from shardkv.protocol.causal_tokens import NO_POSITION, ShardPosition

S1, S2 = ShardId(1), ShardId(2)
CLUSTER = b"c" * 16


@pytest.mark.parametrize(
    ("epoch", "applied", "covered"),
    [
        pytest.param(4, 100, True, id="the very state"),
        pytest.param(4, 101, True, id="further in the same log"),
        pytest.param(4, 99, False, id="not so far in the same log"),
        pytest.param(5, 1, True, id="taken over later: at least the install, whatever the index"),
        pytest.param(3, 10**6, False, id="an earlier owner, however long its log"),
        pytest.param(0, 10**6, False, id="a group that never had the shard"),
    ],
)
def test_mark_coverage_compares_epoch_and_applied_index(
    epoch: int, applied: int, covered: bool
) -> None:
    assert ShardPosition(4, 100).is_covered_by(epoch, applied) is covered
    assert NO_POSITION.is_covered_by(epoch, applied), "an empty mark accepts any replica state"


def test_read_session_marks_are_monotonic() -> None:
    session = ReadSession(CLUSTER)
    session.note(S1, 4, 100)
    session.note(S1, 4, 90)
    session.note(S1, 3, 10**6)
    assert session.position(S1) == ShardPosition(4, 100)

    session.note(S1, 5, 7)

    assert (session.position(S1), session.position(S2)) == (ShardPosition(5, 7), NO_POSITION)


def test_read_session_round_trips_through_token() -> None:
    session = ReadSession(CLUSTER)
    session.note(S1, 4, 100)
    session.note(S2, 5, 2**62)

    again = ReadSession(CLUSTER, str(session))

    assert (again.position(S1), again.position(S2)) == (
        ShardPosition(4, 100),
        ShardPosition(5, 2**62),
    )
    assert str(again) == str(session)
    assert ReadSession(CLUSTER, str(ReadSession(CLUSTER))).position(S1) == NO_POSITION


def test_token_with_marks_for_every_shard_is_accepted() -> None:
    session = ReadSession(CLUSTER)
    for shard in range(SLOTS):
        session.note(ShardId(shard), 2**62, 2**62)

    assert ReadSession(CLUSTER, str(session)).position(ShardId(SLOTS - 1)) == ShardPosition(
        2**62, 2**62
    )


def test_modified_or_truncated_token_is_rejected() -> None:
    session = ReadSession(CLUSTER)
    session.note(S1, 4, 100)
    token = str(session)

    for at in range(len(token)):
        other = "A" if token[at] != "A" else "B"
        with pytest.raises(InvalidArgument, match="truncated or modified"):
            ReadSession(CLUSTER, token[:at] + other + token[at + 1 :])
        with pytest.raises(InvalidArgument, match="truncated or modified"):
            ReadSession(CLUSTER, token[:at])


@pytest.mark.parametrize(
    "token",
    ["", "x", "=", "AAAA", "\u0661", "a b", "../..", "A" * (1024 * 1024 + 1), None, 7, b"AAAA"],
    ids=lambda token: repr(token)[:12],
)
def test_malformed_token_is_rejected(token: object) -> None:
    with pytest.raises(InvalidArgument):
        unseal_token(token, "session token")


def test_a_token_of_another_cluster_is_refused() -> None:
    token = str(ReadSession(b"d" * 16))

    with pytest.raises(InvalidArgument, match="another cluster"):
        ReadSession(CLUSTER, token)


@pytest.mark.parametrize(
    "body",
    [b"\xc0", b"\x93\x02\xc4\x00\x90", b"\x93\x01\xc4\x00\x91\x93\x01\xff\x01", b"\xc1", b"\x90"],
    ids=["no array", "another format", "a number below 0", "no msgpack", "no fields"],
)
def test_token_with_unsupported_format_is_rejected(body: bytes) -> None:
    with pytest.raises(InvalidArgument, match="unsupported format version"):
        ReadSession(b"", seal_token(body))
