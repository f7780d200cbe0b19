"""Exhaustive small-case tests for lock ownership and how long a holder can rely on it."""

from itertools import permutations, product

import pytest

from shardkv.common.routing import SlotRouting, pinned_shard
from shardkv.common.types import KeyVersion
from shardkv.errors import InvalidArgument
from shardkv.protocol.lists import ListEntry
from shardkv.recipes.lock_queue import (
    NAME_BYTES_MAX,
    ClaimValidity,
    claim_prefix,
    sort_claims,
)

TTL = 20.0


def test_claim_validity_is_measured_from_renewal_send_time() -> None:
    """Up to three renewals are acknowledged in any order, with validity checks in between."""
    times = (0, 6, 12, 18)
    for sent in product(times, repeat=3):
        for heard in product((6, 12, 17, 18, 24), repeat=3):
            if any(h < s for h, s in zip(heard, sent, strict=True)) or sorted(heard) != [*heard]:
                continue
            tenure, last, is_lost = ClaimValidity(TTL, 0), 0.0, False
            for now, at in zip(heard, sent, strict=True):
                is_lost = is_lost or now - last >= 0.9 * TTL
                last = last if is_lost else max(last, at)
                tenure.record_renewal(at, now)

            for now in (heard[-1], last + 15, last + 15.1, last + 17.9, last + 18, last + 30):
                if now < heard[-1]:
                    continue
                assert tenure.is_sure(now) == (not is_lost and now - last <= 15), (sent, heard)
                assert is_lost or tenure.remaining(now) == pytest.approx(last + 18 - now)
                is_lost = is_lost or now - last >= 18
                assert tenure.is_lost(now) == is_lost, (sent, heard, now)
            assert tenure.is_lost(0), "a lost claim stays lost, whatever the clock shows"


def test_lost_claim_is_not_revived_by_renewal() -> None:
    tenure = ClaimValidity(TTL, 5)
    tenure.mark_lost()
    tenure.record_renewal(6, 6)

    assert tenure.is_lost(6) and not tenure.is_sure(6)


def test_lock_queue_is_ordered_by_version_not_key() -> None:
    claims = [
        ListEntry(key, KeyVersion(version)) for key, version in ((b"a", 9), (b"b", 7), (b"c", 8))
    ]

    for some in permutations(claims):
        assert [claim.key for claim in sort_claims(some)] == [b"b", b"c", b"a"]


@pytest.mark.parametrize(
    ("name", "place"),
    [
        (b"a", b"{a}/lock/"),
        (b"{x}y", b"{x}y/lock/"),
        (b"y{x}", b"y{x}/lock/"),
        (b"{}y", b"{{}y}/lock/"),
        (b"a{b", b"{a{b}/lock/"),
        (b"a}b", b"{a}b}/lock/"),
        (b"n" * NAME_BYTES_MAX, b"{" + b"n" * NAME_BYTES_MAX + b"}/lock/"),
    ],
)
def test_all_claims_of_a_lock_share_a_shard(name: bytes, place: bytes) -> None:
    assert claim_prefix(name) == place

    routing = SlotRouting(1_024)
    assert {routing(place + b"%d" % number) for number in range(50)} == {
        pinned_shard(routing, place)
    }


@pytest.mark.parametrize("name", [b"", b"}", b"}a", b"n" * (NAME_BYTES_MAX + 1)])
def test_invalid_lock_name_is_rejected(name: bytes) -> None:
    with pytest.raises(InvalidArgument):
        claim_prefix(name)
