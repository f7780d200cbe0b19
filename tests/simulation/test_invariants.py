"""Tests that every printed invariant ID is defined and that the checkers detect violations."""

import ast
import json
import re
from collections import Counter
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

import simulator.bounds
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import Unhandled, run
from labs.__main__ import main
from raft.core.config import RaftConfig
from raft.host.replica import Replica
from raft.types import Member, Membership, NodeId, ReplicaId
from shardkv.client.engine.operation import Pending
from simulator.canonical import live_bytes, live_rows
from simulator.checkers import quorums_intersect
from simulator.cluster import SimCluster
from simulator.history import Kind, Operation
from simulator.invariants import INVARIANTS
from simulator.knobs import Knobs
from simulator.nemesis import FAULTS
from simulator.observer import REQUIRED_PROBES, InvariantBroken, Observer, missed_probes
from simulator.scenario import ScenarioConfig, broken_invariant, play

ROOT = Path(__file__).parents[2]
SOURCES = ("simulator", "labs", "tests/support")
ID = re.compile(r'"([RSCLHBXKWO][1-9][0-9]?)"')


BY_TESTS = {"K2", "K7", "X7"}
"""Checked by `test_ttl.py` and `test_backup_transactions.py`, and reported by no checker."""


def printed() -> set[str]:
    return {
        found
        for name in SOURCES
        for path in (ROOT / name).rglob("*.py")
        if path.name not in ("invariants.py", "buggy_rafts.py")  # the catalog, and bug IDs
        for found in ID.findall(path.read_text(encoding="utf-8"))
    }


@pytest.mark.long
def test_printed_and_defined_invariant_ids_match() -> None:
    assert len(printed()) > 45
    assert printed() | BY_TESTS == set(INVARIANTS)


def test_broken_invariant_error_includes_its_definition() -> None:
    broken = InvariantBroken("R2", "n1 voted twice")

    assert str(broken) == "R2: n1 voted twice"
    assert broken.__notes__ == [f"invariant R2: {INVARIANTS['R2']}"]


@pytest.mark.long
def test_a_module_that_lists_invariants_lists_all_that_it_prints() -> None:
    for path in (ROOT / "simulator").rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        listed = re.findall(
            r"\b[RSCLHBXKW][1-9][0-9]?\b", ast.get_docstring(ast.parse(source)) or ""
        )
        if listed:
            assert set(ID.findall(source)) <= set(listed), path


def test_every_required_probe_is_counted_somewhere() -> None:
    sources = [path for path in (ROOT / "simulator").rglob("*.py") if path.name != "observer.py"]
    text = "".join(path.read_text(encoding="utf-8") for path in sources)
    templates = {
        re.sub(r"\{[^}]*\}", "\0", found) for found in re.findall(r'"([a-z{][^"\n]*)"', text)
    }
    patterns = [
        re.compile(".+".join(map(re.escape, name.split("\0"))))
        for name in templates
        if len(name.replace("\0", "")) > len("failed")
    ]

    for probe in REQUIRED_PROBES:
        assert any(pattern.fullmatch(probe) for pattern in patterns), probe


def test_missing_required_probe_is_reported() -> None:
    visited = Counter(dict.fromkeys(REQUIRED_PROBES[1:], 1))

    assert missed_probes(visited) == [REQUIRED_PROBES[0]]


def members(*ids: int) -> tuple[Member, ...]:
    return tuple(Member(ReplicaId(id), NodeId(f"n{id}"), f"n{id}") for id in ids)


@pytest.mark.parametrize(
    ("before", "after", "meet"),
    [
        (Membership(members(1, 2, 3)), Membership(members(1, 2, 3, 4)), True),
        (Membership(members(1, 2, 3)), Membership(members(1, 2, 3, 4, 5)), False),
        (Membership(members(1)), Membership(members(2)), False),
        (
            Membership(members(1, 2, 3)),
            Membership(voters=members(3, 4, 5), outgoing=members(1, 2, 3)),
            True,
        ),
        (
            Membership(voters=members(3, 4, 5), outgoing=members(1, 2, 3)),
            Membership(members(3, 4, 5)),
            True,
        ),
        (Membership(members(*range(1, 10))), Membership(members(*range(1, 11))), True),
        (Membership(members(*range(1, 10))), Membership(members(*range(2, 11))), False),
    ],
)
def test_quorums_meet_detects_disjoint_quorums(
    before: Membership, after: Membership, meet: bool
) -> None:
    assert quorums_intersect(before, after) is meet


def test_stale_read_breaks_c2_and_false_write_outcome_c4() -> None:
    async def main(kind: Kind) -> None:
        cluster = SimCluster(RngStreams("teeth"), groups=1)
        oracle = cluster.oracle
        oracle.values_are_unique = True
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(cluster.gids[0])])
        write = Operation(0, Kind.PUT, b"k", b"v", 0.0)
        invocation = oracle.on_invoke(write)
        write.version = await clerk.put(b"k", b"v")
        write.happened = kind is Kind.GET
        oracle.on_complete(write, invocation, 10.0)
        read = Operation(0, Kind.GET, b"k", None, 1.0, happened=True)
        oracle.on_complete(read, oracle.on_invoke(read), 10.0)
        await clerk.close()
        await admin.close()
        oracle.observer.finish()

    for kind, invariant in ((Kind.GET, "C2"), (Kind.PUT, "C4")):
        with pytest.raises((Unhandled, InvariantBroken)) as failure:
            run(main(kind))
        assert broken_invariant(failure.value) == invariant


@pytest.mark.long
def test_a_trace_is_the_same_twice_and_shows_messages_and_faults() -> None:
    config = ScenarioConfig(seconds=2.0, faults=("crash", "loss"))
    traces: list[list[str]] = [[], []]

    for trace in traces:
        play(7, config, sink=trace.append)

    assert traces[0] == traces[1]
    for wanted in ("AppendEntries", "nemesis", "starts life=", "op client", "leads term="):
        assert any(wanted in line for line in traces[0]), wanted
    untraced, _ = play(7, config)
    assert untraced.seconds > 2.0


def test_a_history_line_is_as_documented() -> None:
    get = Operation(3, Kind.GET, b"k", b"v", 12.5, 12.9, happened=True)
    lost = Operation(1, Kind.PUT, b"k", b"v", 1.0)

    assert get.to_json() == (
        '{"client":3,"call":12.5,"return":12.9,"kind":"get","key":"k","value":null,'
        '"outcome":"ok","result":"v"}'
    )
    assert lost.to_json() == (
        '{"client":1,"call":1.0,"return":null,"kind":"put","key":"k","value":"v",'
        '"outcome":"unknown","result":null}'
    )


@pytest.mark.long
def test_history_has_one_line_per_batch_write() -> None:
    """A checker that knows nothing of batches can then still check the history key by key."""
    _, history = play(11, ScenarioConfig(seconds=2.0, faults=()))

    lines = [json.loads(operation.to_json()) for operation in history.operations]
    together: dict[tuple[int, float], list[Any]] = {}
    for line in lines:
        together.setdefault((line["client"], line["call"]), []).append(line)
    batches = [lines for lines in together.values() if len(lines) > 1]

    assert batches
    assert {line["kind"] for batch in batches for line in batch} == {"put", "append", "delete"}
    for batch in batches:
        assert len({(line["return"], line["outcome"]) for line in batch}) == 1
        pairs = {re.sub("(left|right|log)$", "", line["key"]) for line in batch}
        assert len(pairs) == 1, "one pair and its list"
    assert all(lines[0].keys() == line.keys() for line in lines)


OF_THE_LABS = {"mode", "empty_entry_at_start"}
"""Fields of `RaftConfig` that the store never sets."""


def test_random_knobs_vary_every_raft_limit() -> None:
    """A limit that no run reaches would leave the behavior at that limit untested."""
    drawn = [Knobs.draw(RngStreams(seed).rng("knobs")).raft for seed in range(60)]

    for field in fields(RaftConfig):
        if field.name not in OF_THE_LABS:
            values = {getattr(config, field.name) for config in drawn}
            assert len(values) > 1, f"{field.name} is never drawn"


def test_knobs_come_from_the_seed_alone_and_differ() -> None:
    drawn = [Knobs.draw(RngStreams(seed).rng("knobs")) for seed in range(12)]

    assert drawn == [Knobs.draw(RngStreams(seed).rng("knobs")) for seed in range(12)]
    assert len({knobs.compaction for knobs in drawn}) > 3


def test_the_observer_keeps_the_last_events_and_a_hash_of_all() -> None:
    async def main() -> tuple[str, int, str]:
        observer = Observer()
        for number in range(100):
            observer.trace(f"event {number}")
        return observer.last[-1], len(observer.last), observer.trace_hash

    last, kept, body = run(main())

    assert last == "0.000000 event 99"
    assert kept == 40
    assert body == run(main())[2]


@pytest.mark.long
def test_failure_report_has_replay_command_and_shrunk_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The injected bug treats an acknowledged write as one that failed."""
    monkeypatch.setattr(Pending, "maybe_applied", property(lambda pending: False))
    words = "simulate --seed 6 --seconds 4 --faults loss,isolate,deadlines --shrink-seconds 8"
    monkeypatch.setattr("sys.argv", ["labs", *words.split()])

    status = main()

    said = capsys.readouterr().out
    assert status == 1
    assert re.search(r"seed 6: FAILED C[14]:", said), (
        "expected a linearizability violation (C1) or a false response (C4)"
    )
    assert "commit " in said
    assert "last events:" in said
    again = "replay: python -m labs simulate --seed 6 --seconds 4 --faults loss,isolate,deadlines\n"
    assert again in said
    shrunk = re.search(r"shrunk after \d+ attempts: python -m labs simulate (.*)", said)
    assert shrunk is not None
    assert len(shrunk[1]) < len(words) + 10


@pytest.mark.long
def test_a_campaign_prints_its_figures(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    words = "simulate --seeds 3..4 --seconds 2 --faults loss"
    monkeypatch.setattr("sys.argv", ["labs", *words.split()])

    assert main() == 0

    said = capsys.readouterr().out
    assert "2 seeds in " in said
    for figure in ("seeds/s", "events per CPU second", "seconds per CPU second", "all passed"):
        assert figure in said


@pytest.mark.long
def test_the_faults_of_a_run_can_be_named() -> None:
    outcome, _ = play(5, ScenarioConfig(seconds=2.0, faults=()))

    assert outcome.faults == ()
    assert outcome.crashes == 0
    assert len(set(FAULTS)) == len(FAULTS)


@pytest.mark.long
def test_live_bytes_equals_size_of_live_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """During migrations, dropped generations are stored next to live ones and must not count."""
    weighed: list[int] = []

    def both(replica: Replica) -> int:
        rows = sum(len(key) + len(row) for key, row in live_rows(replica))
        assert live_bytes(replica) == rows
        weighed.append(rows)
        return rows

    monkeypatch.setattr(simulator.bounds, "live_bytes", both)
    outcome, _ = play(3, ScenarioConfig(seconds=6.0, topology="T1", faults=("changes", "isolate")))

    assert outcome.handoffs > 0 and len(set(weighed)) > 30
