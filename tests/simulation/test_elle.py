"""Tests that the transaction history in Elle's format is sufficient for an external checker."""

import re
from collections.abc import Sequence
from math import inf
from pathlib import Path

import pytest

from labs.__main__ import parser
from simulator import cli
from simulator.elle import RecordedTransaction, edn_lines
from simulator.serializability import Step, find_anomaly

EVENT = re.compile(
    r"\{:index (\d+), :time (\d+), :type :(\w+), :process (\d+), :f :txn, :value \[(.*)\]\}"
)
APPEND = re.compile(r"\[:append (\d+) (\d+)\]")
READ = re.compile(r"\[:r (\d+) \[([\d ]*)\]\]")


def test_history_is_exported_as_elle_events() -> None:
    a, b = b"a", b"b"
    transactions = [
        RecordedTransaction(0, 1.0, 3.0, True, "0.1", (a, b)),
        RecordedTransaction(1, 2.0, 4.0, None, "1.1", (b,)),
        RecordedTransaction(1, 5.0, 6.0, False, "1.2", (a,)),
        RecordedTransaction(0, 4.0, 5.0, True, read={b: b"0.1 1.1 ", a: b"0.1 "}),
        RecordedTransaction(2, 7.0, 8.0, True, read={b"c": b""}),
    ]

    assert [line[1:-1] for line in edn_lines(transactions)] == [
        ":index 0, :time 1000000000, :type :invoke, :process 0, :f :txn, "
        ":value [[:append 0 0] [:append 1 0]]",
        ":index 1, :time 2000000000, :type :invoke, :process 1, :f :txn, :value [[:append 1 1]]",
        ":index 2, :time 3000000000, :type :ok, :process 0, :f :txn, "
        ":value [[:append 0 0] [:append 1 0]]",
        # It began at the instant the other ended, so the two count as concurrent.
        ":index 3, :time 4000000000, :type :invoke, :process 0, :f :txn, "
        ":value [[:r 1 nil] [:r 0 nil]]",
        ":index 4, :time 4000000000, :type :info, :process 1, :f :txn, :value [[:append 1 1]]",
        # Its client continues as a new process, because its last transaction may still commit.
        ":index 5, :time 5000000000, :type :invoke, :process 2, :f :txn, :value [[:append 0 2]]",
        ":index 6, :time 5000000000, :type :ok, :process 0, :f :txn, "
        ":value [[:r 1 [0 1]] [:r 0 [0]]]",
        ":index 7, :time 6000000000, :type :fail, :process 2, :f :txn, :value [[:append 0 2]]",
        ":index 8, :time 7000000000, :type :invoke, :process 3, :f :txn, :value [[:r 2 nil]]",
        ":index 9, :time 8000000000, :type :ok, :process 3, :f :txn, :value [[:r 2 []]]",
    ]


def verdict(text: Sequence[str]) -> str:
    """Return the X8 checker's verdict, based only on the exported file."""
    open_: dict[str, int] = {}
    steps: list[Step] = []
    last: dict[bytes, list[str]] = {}
    for at, line in enumerate(text):
        event = EVENT.fullmatch(line)
        assert event is not None and int(event[1]) == at, line
        _, _, kind, process, value = event.groups()
        if kind == "invoke":
            assert process not in open_, "a process must have only one operation in flight"
            open_[process] = at
            continue
        began = open_[process]
        if kind != "info":  # a process with an unknown outcome is never reused
            del open_[process]
        if kind == "fail":
            continue
        appended = APPEND.findall(value)
        read = [(key.encode(), elements.split()) for key, elements in READ.findall(value)]
        for key, elements in read:
            last[key] = max(elements, last.get(key, []), key=len)  # the longer read is the later
        steps.append(
            Step(
                appended[0][1] if appended else f"read {at}", began,
                at if kind == "ok" else inf,
                tuple(key.encode() for key, _ in appended),
                tuple((key, len(elements)) for key, elements in read),
            )
        )  # fmt: skip
    assert any(step.read for step in steps) and any(len(step.appended) > 1 for step in steps)
    # The file has no final read, so elements appended after a list's last read go at its end.
    for key in dict.fromkeys(key for step in steps for key in step.appended):
        reads = [step.began for step in steps if key in dict(step.read) and step.ended < inf]
        seen = {name for elements in last.values() for name in elements}
        for step in sorted(steps, key=lambda step: step.ended):
            is_late = key in step.appended and step.ended > max(reads, default=-1)
            is_done = step.ended < inf or step.name in seen
            if is_late and is_done and step.name not in last.setdefault(key, []):
                last[key].append(step.name)
    return find_anomaly(steps, last)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_independent_checker_accepts_history_and_finds_lost_write(
    seed: int, tmp_path: Path
) -> None:
    """A correct history passes, and fails once an acknowledged append is removed from all reads."""
    file = tmp_path / "transactions.edn"

    flags = ["simulate", "--seed", str(seed), "--transactions", str(file)]
    assert cli.simulate(parser().parse_args(flags)) == 0

    text = file.read_text().splitlines()
    assert verdict(text) == ""
    done = next(line for line in text if ":type :ok" in line and ":append" in line)
    key, element = APPEND.findall(done)[0]
    lost = [re.sub(rf"(:r {key} \[[^]]*)\b{element}\b ?", r"\1", line) for line in text]
    assert f"{element} committed but is missing" in verdict(lost)
