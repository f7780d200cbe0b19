"""Tests for the benchmark of one blocking client, and for its section of the performance page."""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import pytest

from bench import cluster, report, single_client
from bench.generators.single_client_worker import Shardkv, Workload, WrongResult
from bench.pages.single_client import sentence
from bench.pages.single_client import single_client as section
from bench.single_client import ROWS, Row, main, parse
from tests.support.platforms import needs_linux
from tests.support.ports import free_base_port

GROUPS: Final = (("bench/1", "bench/2"), ("bench/3", "bench/4"))


class FakeStore(Shardkv):
    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.transactions: set[tuple[str, ...]] = set()
        self.token = 0

    def put(self, key: bytes, value: bytes) -> None:
        self.values[key] = value

    def get(self, key: bytes) -> bytes | None:
        return self.values.get(key)

    def listing(self, prefix: bytes) -> list[tuple[bytes, bytes | None]]:
        return sorted(row for row in self.values.items() if row[0].startswith(prefix))

    def txn(self, keys: Sequence[bytes], value: bytes) -> None:
        self.transactions.add(tuple(sorted(key.decode() for key in keys)))
        self.values.update(dict.fromkeys(keys, value))

    def lock(self) -> int:
        self.token += 1
        return self.token

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        self.values.update(values)


@pytest.mark.parametrize("operation", ["list", "get", "lock"])
def test_a_wrong_value_or_token_ends_the_measurement(operation: str) -> None:
    store = FakeStore()
    workload = Workload(store, GROUPS, 16)
    assert len(workload.repeat(operation, 0, 3)["took_ms"]) == 3

    store.values = {key: value[::-1] for key, value in store.values.items()}
    store.token -= 1

    with pytest.raises(WrongResult):
        workload.repeat(operation, 0, 1)


@pytest.mark.parametrize("operation", ["put", "txn"])
def test_a_lost_write_is_detected(operation: str) -> None:
    store = FakeStore()
    workload = Workload(store, GROUPS, 16)
    before = dict(store.values)
    workload.repeat(operation, 0, 1)
    workload.verify()

    store.values = before

    with pytest.raises(WrongResult):
        workload.verify()


def test_each_transaction_stays_within_one_group() -> None:
    store = FakeStore()

    Workload(store, GROUPS, 16).repeat("txn", 0, 50)

    assert store.transactions == set(GROUPS)


def result() -> dict[str, Any]:
    figures = {"p50_ms": 1.0, "p99_ms": 2.0, "client_us": 30.0, "nodes_us": 400.0}
    columns = {
        ("default", 1): (100, 200, 900),
        ("compiled", 4): (1200, 300, 900),
        ("old", 1): (40, 10, 30),
        ("etcd", 1): (400, 100, 300),
    }
    rows = [
        {
            "operation": "put",
            "build": build,
            "groups": groups,
            "elections": 0,
            "rounds": [{**figures, "per_second": rate} for rate in rates],
        }
        for (build, groups), rates in columns.items()
    ]
    return {
        "etcd": "3.5",
        "about": {
            "version": "9.9.9",
            "options": {"rounds": 3, "seconds": 1},
            "cores": 2,
            "load_before": 0.0,
        },
        "builds": {"compiled": {"python": "3.99"}, "old": {"version": "0.7.0"}},
        "etcd_client": "aetcd",
        "rows": rows,
    }


def test_the_page_shows_the_median_of_the_ratios_within_rounds() -> None:
    text = "\n".join(section(result()))

    assert "| Operation | Default, 1 group | Compiled, 4 groups | etcd |\n" in text
    assert "| Put | 200 (2.00) | 900 (3.00) | 300 |\n" in text
    assert "Warning" not in text and "Not measured" not in text


def test_the_readme_describes_the_default_build_with_one_group() -> None:
    found = result()
    found["rows"].append({**found["rows"][1], "build": "default"})
    found["rows"] += [{**row, "operation": "get"} for row in found["rows"]]

    assert "2.0 times etcd's rate for puts, and 2.0 times for gets" in sentence(found)


def test_the_page_reports_an_unreliable_or_incomplete_run() -> None:
    found = result()
    found["rows"][-1]["elections"] = 1
    found["about"]["load_before"] = 5.0
    del found["builds"]["compiled"]

    text = "\n".join(section(found))

    assert text.count("**Warning:**") == 2 and "*Put* (etcd)" in text
    assert "Not measured" in text


@pytest.mark.parametrize("arguments", ["--rounds 9", "--rows put", "--no-etcd"])
def test_a_partial_run_cannot_be_published(arguments: str) -> None:
    assert not parse(arguments.split()).publish
    with pytest.raises(SystemExit):
        parse(["--publish", *arguments.split()])


@pytest.mark.release
def test_plain_sources_are_not_measured_as_compiled(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--no-etcd", "--compiled", sys.prefix]) == 2
    assert "is not compiled" in capsys.readouterr().err


@pytest.mark.release
@pytest.mark.retryable
@needs_linux("/proc")
def test_a_short_run_measures_every_row_without_publishing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "BASE_PORT", free_base_port(3))
    monkeypatch.setattr(single_client, "ROWS", dict.fromkeys(ROWS, Row("", warm_up_calls=1)))
    published = report.published()

    status = main(["--no-etcd", "--groups=2", "--rounds=1", "--seconds=0.01", f"--out={tmp_path}"])

    rows = json.loads((tmp_path / "single-client.json").read_text())["rows"]
    assert status == 0 and [row["operation"] for row in rows] == list(ROWS)
    assert all(figure > 0 for row in rows for figure in row["rounds"][0].values())
    assert report.published() == published
