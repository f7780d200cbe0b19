"""Tests that a report which lacks a node's part does not exit with status 0."""

import pytest

from tests.support.processes import running

pytestmark = pytest.mark.long


def test_hot_fails_if_a_node_does_not_report_its_traffic(tmp_path):
    with running(tmp_path, groups=1) as cluster:
        assert cluster.cli("hot").status == 0
        cluster.kill("n3")

        ended = cluster.cli("hot")

        assert ended.status == 3 and "partial result: n3" in ended.err, ended
