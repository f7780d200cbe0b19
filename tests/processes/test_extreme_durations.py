"""Tests extreme durations on a connected client, whose blocking calls take their own path."""

import pytest

import shardkv
from tests.support.durations import EXTREMES, foreign_errors
from tests.support.processes import running

pytestmark = pytest.mark.long


def test_no_call_raises_a_foreign_error(tmp_path):
    with running(tmp_path / "cluster", nodes=1, replicas=1) as cluster:
        for size, duration in EXTREMES.items():
            with shardkv.connect(",".join(cluster.endpoints)) as kv:
                assert foreign_errors(kv, duration) == {}, size
