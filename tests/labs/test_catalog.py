"""Tests for the catalog that maps our tests to the official ones, and for selection by name."""

import re
from pathlib import Path

import pytest

from labs.cli import catalog
from labs.cli.official import BEYOND, OFFICIAL

ROOT = Path(__file__).resolve().parents[2]
RAFT = "tests/labs/raft/test_3b_log.py::"


def test_catalog_lists_all_official_tests() -> None:
    """The course has 108 tests in 2024 and 114 in 2025, with 173 distinct names."""
    by_edition = {
        edition: sum(official.edition in ("both", edition) for official in OFFICIAL)
        for edition in ("2024", "2025")
    }

    assert len(OFFICIAL) == len({(o.edition, o.lab, o.name) for o in OFFICIAL}) == 173
    assert by_edition == {"2024": 108, "2025": 114}


@pytest.mark.parametrize(
    ("nodeid", "edition", "official"),
    [
        (f"{RAFT}test_rpc_bytes_3b[2024]", "2024", ("3 raft", "TestRPCBytes3B")),
        ("tests/labs/raft/x.py::test_reelection_3a[2025]", "2025", ("3 raft", "TestReElection3A")),
        ("tests/labs/raft/x.py::test_persist1_3c[2025]", "2025", ("3 raft", "TestPersist13C")),
        ("tests/labs/kvraft/x.py::test_speed_4b", "2024", ("4 kvraft", "TestSpeed4B")),
        ("tests/labs/kvraft/x.py::test_speed_4b", "2025", ("4 kvraft1", "TestSpeed4B")),
        (
            "tests/labs/shardctrler/x.py::test_basic_leave_join_5a",
            None,
            ("5A shardctrler", "TestBasic/LeaveJoin"),
        ),
        (
            "tests/labs/shardkv/x.py::test_concurrent1_5b",
            None,
            ("5 shardkv", "TestConcurrent1_5B"),
        ),
        ("tests/labs/mapreduce/x.py::test_map_parallelism", None, ("1 mr", "map parallelism")),
        ("tests/labrpc/test_labnet.py::test_regression_1", None, ("labrpc", "TestRegression1")),
    ],
)
def test_a_test_is_recognised(nodeid: str, edition: str | None, official: tuple[str, str]) -> None:
    test = catalog.recognise(nodeid, edition)

    assert test is not None
    assert (test.official.lab, test.official.name) == official


@pytest.mark.parametrize(
    ("nodeid", "edition"),
    [
        ("tests/labs/raft/test_courier.py::test_a_lost_call", None),
        ("tests/labs/elsewhere/x.py::test_rpc_bytes_3b", None),
        ("tests/labs/kvraft/x.py::test_basic_4a", "2025"),
    ],
)
def test_unofficial_test_is_not_recognised(nodeid: str, edition: str | None) -> None:
    assert catalog.recognise(nodeid, edition) is None


@pytest.mark.parametrize("what", ["3B", "3b", "3", "raft", "RAFT", "all"])
@pytest.mark.parametrize("name", [None, "rpc_bytes", "RPCBytes", "test_rpc_bytes_3b"])
@pytest.mark.parametrize("edition", [None, "2024"])
def test_catalog_entry_matches_each_of_its_selectors(
    what: str, name: str | None, edition: str | None
) -> None:
    test = catalog.recognise(f"{RAFT}test_rpc_bytes_3b[2024]", "2024")

    assert test is not None
    assert catalog.matches(test, what, name, edition)
    assert test.official.where in catalog.places_of(what)


@pytest.mark.parametrize(
    ("what", "name", "edition"),
    [("3A", None, None), ("kvraft", None, None), ("3B", "count", None), ("3B", None, "2025")],
)
def test_other_selectors_do_not_match(what: str, name: str | None, edition: str | None) -> None:
    test = catalog.recognise(f"{RAFT}test_rpc_bytes_3b[2024]", "2024")

    assert test is not None
    assert not catalog.matches(test, what, name, edition)


def test_selector_maps_to_only_the_relevant_directories() -> None:
    assert catalog.places_of("3C") == ["tests/labs/raft"]
    assert catalog.places_of("mr") == catalog.places_of("1") == ["tests/labs/mapreduce"]
    assert catalog.places_of("5A") == [
        "tests/labs/shardctrler",
        "tests/labs/shardkv",
        "tests/labs/shardgrp",
    ]
    assert catalog.places_of("9") == []


def test_the_table_says_what_passed_what_failed_and_what_is_missing() -> None:
    ids = [f"{RAFT}test_count_3b[{edition}]" for edition in ("2024", "2025")]
    tests = [catalog.recognise(nodeid, nodeid[-5:-1]) for nodeid in ids]

    lines = catalog.table([test for test in tests if test is not None], ids[1:]).splitlines()

    assert f"| 2024 | 3 raft | TestCount3B | `{ids[0]}` | yes |" in lines
    assert f"| 2025 | 3 raft | TestCount3B | `{ids[1]}` | **no** |" in lines
    assert "| both | 3 raft | TestBackup3B |  | not implemented |" in lines


def test_the_table_puts_our_seconds_beside_those_of_the_official_suite() -> None:
    spent = {
        "3 raft": catalog.LabDurations(56, 12.34, 900.4),
        "labgob": catalog.LabDurations(3, 0.1, 0.0),
    }

    lines = catalog.table([], [], spent).splitlines()

    assert "| 3 raft | 56 | 12.3 | 900 | 360 |" in lines
    assert "| labgob | 3 | 0.1 | 0 |  |" in lines


def test_every_official_test_has_a_counterpart_here() -> None:
    """The documentation states that all official tests are ported."""
    places = {ROOT / official.where for official in OFFICIAL}
    files = {
        file for place in places for file in (place.glob("*.py") if place.is_dir() else [place])
    }
    found = {
        test.official
        for file in files
        for name in re.findall(r"(?m)^def (test_\w+)", file.read_text())
        for edition in ("2024", "2025")
        if (test := catalog.recognise(f"{file.relative_to(ROOT)}::{name}", edition))
    }

    assert found == set(OFFICIAL)


def test_extra_scenarios_are_selected_only_by_name() -> None:
    test = catalog.recognise("tests/labs/raft_plus/test_extra_scenarios.py::test_late_votes", None)

    assert test is not None and test.part == "raft+"
    assert catalog.matches(test, "raft+", "latevotes", None)
    for what in ("all", "raft", "3", "3A"):
        assert not catalog.matches(test, what, None, None)
    assert catalog.places_of("raft+") == ["tests/labs/raft_plus"]
    assert "tests/labs/raft_plus" not in catalog.places_of("all")


def test_every_extra_scenario_is_in_the_catalog() -> None:
    file = f"{BEYOND[0].where}/test_extra_scenarios.py"
    names = re.findall(r"(?m)^def (test_\w+)", (ROOT / file).read_text())
    found = [catalog.recognise(f"{file}::{name}", None) for name in names]

    assert [one.official for one in found if one is not None] == list(BEYOND)
