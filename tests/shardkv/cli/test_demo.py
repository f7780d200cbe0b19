"""Tests that the demo's checks detect lost, duplicated and reordered writes."""

import asyncio
from pathlib import Path

import pytest

from shardkv.cli.demo import DemoFailed, Files, Probes, check_counter, check_files, run
from shardkv.common.types import KeyVersion, Row

LOG = b"0 1\n1 1\n0 2\n1 2\n"


def test_a_log_with_every_append_once_and_in_order_passes() -> None:
    assert check_counter(LOG, [2, 2], set()) == 4


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        pytest.param(b"0 1\n1 1\n1 2\n", "client 0: append 2 .* missing", id="lost"),
        pytest.param(
            b"0 1\n0 1\n1 1\n0 2\n1 2\n", "client 0: append 2 .* is 1, not 2", id="doubled"
        ),
        pytest.param(b"0 2\n0 1\n1 1\n1 2\n", "client 0: append 1 .* is 2, not 1", id="disordered"),
        pytest.param(LOG + b"0 3\n", "client 0: append 3 .* is 3, not absent", id="from nowhere"),
        pytest.param(b"", "client 0: append 1 .* missing", id="all lost"),
    ],
)
def test_counter_check_rejects_incorrect_log(log: bytes, expected: str) -> None:
    with pytest.raises(DemoFailed, match=expected):
        check_counter(log, [2, 2], set())


def test_append_with_unknown_outcome_may_appear_at_most_once() -> None:
    assert check_counter(b"0 1\n", [2], {(0, 2)}) == 1
    assert check_counter(b"0 1\n0 2\n", [2], {(0, 2)}) == 2
    with pytest.raises(DemoFailed):
        check_counter(b"0 1\n0 2\n0 2\n", [2], {(0, 2)})


class Held:
    """A store that holds one row under every key."""

    def __init__(self, value: bytes | None, version: int) -> None:
        self._row = Row(value, KeyVersion(version))

    async def get_row(self, key: bytes) -> Row:
        return self._row


@pytest.mark.parametrize(
    ("value", "version", "expected"),
    [
        (b"data", 3, None),
        (b"data", 4, None),  # the write with an unknown outcome was applied
        (b"data", 2, "is at version 2, but its last write returned version 3"),
        (b"dat", 3, "does not contain the bytes"),
        (None, 0, "does not contain the bytes"),
    ],
)
def test_file_check_compares_each_file(
    value: bytes | None, version: int, expected: str | None
) -> None:
    files = Files({b"lib/a": b"data"}, {b"lib/a": 3}, unknown={b"lib/a"})
    check = check_files(Held(value, version), files, iter(files.contents.items()))
    if expected is None:
        asyncio.run(check)
    else:
        with pytest.raises(DemoFailed, match=expected):
            asyncio.run(check)


def test_duplicated_write_is_detected() -> None:
    files = Files({b"lib/a": b"data"}, {b"lib/a": 3})

    with pytest.raises(DemoFailed, match="is at version 4, but its last write returned version 3"):
        asyncio.run(check_files(Held(b"data", 4), files, iter(files.contents.items())))


def test_demo_rejects_a_non_empty_directory(tmp_path: Path) -> None:
    (tmp_path / "cluster.yaml").touch()
    reported: list[str] = []

    assert run(base_port=7900, keep=tmp_path, report=reported.append) == 1
    assert "is not empty" in reported[0]


def test_longest_wait_is_measured_from_the_event() -> None:
    probes = Probes([(1, 0.0, 2.0), (2, 5.0, 8.0), (3, 9.0, 9.5)])

    assert probes.longest(4.0) == 3.0
    assert probes.longest(6.0) == 2.0
    assert probes.longest(4.0, frozenset({3})) == 0.5
    assert probes.longest(10.0) == 0.0
