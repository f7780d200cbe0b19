"""Tests that a duration of any size is accepted or rejected with one of shardkv's own errors."""

import pytest

import shardkv
from shardkv.http.problems import BadRequest
from shardkv.http.requests import json_ttl
from tests.support.durations import EXTREMES, foreign_errors


@pytest.mark.long_except("inf")
@pytest.mark.parametrize("size", [*EXTREMES][3:] + [*EXTREMES][:3])
def test_no_call_raises_a_foreign_error(size):
    with shardkv.open(":memory:") as kv:
        assert foreign_errors(kv, EXTREMES[size]) == {}


def test_huge_timeout_is_capped_and_other_huge_durations_are_rejected():
    huge = 10**400
    with shardkv.open(":memory:", timeout=huge) as kv:
        kv.put("k", "v", timeout=huge)
        assert [row.key for row in kv.list("k", timeout=huge)] == [b"k"]

        with pytest.raises(shardkv.TtlOutOfRange, match=r"not more than 1e\+308"):
            kv.put("k", "v", ttl=huge)
        with pytest.raises(shardkv.InvalidArgument, match="max_age must be 0 to"):
            kv.get("k", consistency="stale", max_age=huge)
        with pytest.raises(shardkv.InvalidArgument, match="wait is out of range"):
            kv.lock("k", wait=huge)
        with pytest.raises(shardkv.InvalidArgument, match="timeout is out of range: less than"):
            kv.get("k", timeout=-huge)


def test_huge_ttl_in_json_is_a_bad_request():
    with pytest.raises(BadRequest):
        json_ttl(10**400, "ttl")
