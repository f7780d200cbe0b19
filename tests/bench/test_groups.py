"""Tests that the idle-group benchmark excludes the CPU cost of scraping metrics."""

import argparse
from typing import cast

import pytest

from bench import groups
from bench.cluster import Running


class Nodes:
    """Two nodes that compute nothing but the answers to scrapes."""

    pids = (0, 1)

    def __init__(self) -> None:
        self.spent = [0.0, 0.0]

    def pid(self, number: int) -> int:
        return number

    def metric(self, number: int, _: str) -> float:
        self.spent[number] += 0.05
        return 0.0


def test_no_scrape_counts_as_the_groups_cpu_time(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = Nodes()
    monkeypatch.setattr(groups, "cpu_seconds", lambda pid: nodes.spent[pid])
    monkeypatch.setattr(groups, "memory_megabytes", lambda pid: 60.0)
    monkeypatch.setattr(groups.time, "sleep", lambda _: None)
    found = groups.idle(cast(Running, nodes), argparse.Namespace(seconds=10.0))
    assert [node["cpu_share"] for node in found] == [0.0, 0.0]
