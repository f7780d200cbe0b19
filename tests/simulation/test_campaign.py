"""Tests that a simulation campaign reports every run that it executed."""

import multiprocessing
import re
import shlex
import time
from collections import Counter
from collections.abc import Callable
from itertools import count
from multiprocessing.pool import ThreadPool
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest

from labs.__main__ import parser
from simulator import cli
from simulator.history import History
from simulator.observer import InvariantBroken
from simulator.outcome import Outcome
from simulator.scenario import RunFailed, ScenarioConfig, replay_command


def right(seed: int, config: ScenarioConfig) -> cli.Result:
    outcome = Outcome(0, 0, 0, 0, 0, 0, 0.0, (), "T0", f"trace {seed}", Counter(), 1)
    return cli.Result(seed, config, outcome, "", "", (), 0.0)


def wrong(seed: int, config: ScenarioConfig) -> cli.Result:
    return cli.Result(seed, config, None, "C1: stale", "C1", (), 0.0)


def campaign(
    monkeypatch: pytest.MonkeyPatch,
    flags: str,
    fake_run: Callable[[int, ScenarioConfig], cli.Result],
) -> int:
    """Return a campaign's exit status, running `fake_run` on threads instead of processes."""
    monkeypatch.setattr(cli, "run_seed", fake_run)
    monkeypatch.setattr(multiprocessing, "get_context", lambda method: Threads)
    return cli.simulate(parser().parse_args(["simulate", *flags.split()]))


class Threads:
    Pool = ThreadPool


@pytest.mark.long
def test_failure_is_reported_when_budget_ends_during_earlier_seed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    now, first_has_begun, others_are_over = [0.0], Event(), Event()
    monkeypatch.setattr(time, "perf_counter", lambda: now[0])

    def fake_run(seed: int, config: ScenarioConfig) -> cli.Result:
        if seed == 1:
            first_has_begun.set()
            assert others_are_over.wait(60)
        if seed < 3:
            return right(seed, config)
        assert first_has_begun.wait(60)
        now[0] = 11.0
        others_are_over.set()
        return wrong(seed, config)

    status = campaign(monkeypatch, "--seeds 1..9 --jobs 2 --budget 10 --shrink-seconds 0", fake_run)

    output = capsys.readouterr().out
    assert status == 1
    assert "seed 3: FAILED C1: stale" in output
    assert "3 seeds in 11.0 s" in output


@pytest.mark.long
@pytest.mark.parametrize("jobs", [1, 2])
def test_failed_corpus_seed_is_replayed_with_its_own_flags(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path, jobs: int
) -> None:
    """The same seed runs again later with other flags, which the replay must not use."""
    corpus = tmp_path / "corpus.txt"
    corpus.write_text("5 --topology T1 --faults ruin,crash # L1: why\n")
    tried = []

    def fake_run(seed: int, config: ScenarioConfig, **_: Any) -> cli.Result:
        tried.append(config)
        return (wrong if config.faults == ("ruin", "crash") else right)(seed, config)

    flags = f"--corpus {corpus} --seeds 1..9 --jobs {jobs}"
    campaign(monkeypatch, flags, fake_run)

    output = capsys.readouterr().out
    assert "replay: python -m labs simulate --seed 5 --topology T1 --faults ruin,crash\n" in output
    assert "10 seeds in" in output
    assert {config.topology for config in tried[10:]} == {"T1"}, "the wrong run was shrunk"


@pytest.mark.long
def test_failure_with_string_seed_is_shrunk(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fake_run(seed: int | str, config: ScenarioConfig, **_: Any) -> tuple[Outcome, History]:
        if config.topology != "T0" or "loss" in (config.faults or ()):
            run: Any = SimpleNamespace(observer=SimpleNamespace(last=[]), history=History())
            raise RunFailed(InvariantBroken("C1", "stale"), run)
        outcome = right(1, config).outcome
        assert outcome is not None
        return outcome, History()

    monkeypatch.setattr(cli, "play", fake_run)
    flags = "simulate --seed word --faults loss,crash --seconds 2 --clients 1"

    assert cli.simulate(parser().parse_args(flags.split())) == 1

    output = capsys.readouterr().out
    shrunk = "--seed word --seconds 2 --topology T0 --clients 1 --faults loss"
    assert f"attempts: python -m labs simulate {shrunk}\n" in output


@pytest.mark.long
def test_replay_of_nondeterministic_seed_runs_it_twice(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A single run would pass, because nondeterminism shows only when two runs are compared."""
    scenarios = count()

    def fake_run(seed: int, config: ScenarioConfig) -> tuple[Outcome, History]:
        outcome = right(next(scenarios), config).outcome
        assert outcome is not None
        return outcome, History()

    monkeypatch.setattr(cli, "play", fake_run)

    def failure_output(command: str) -> str:
        assert cli.simulate(parser().parse_args(command.split())) == 1
        return capsys.readouterr().out

    first = failure_output("simulate --seeds 40..41 --topology T0 --shrink-seconds 0")
    again = re.search("replay: python -m labs (.*)", first)
    assert again is not None
    assert "FAILED H2" in failure_output(f"{again.group(1)} --shrink-seconds 0")


@pytest.mark.parametrize(
    "flags",
    [
        ["--seed", "two words"],
        ["--seed", "it's; $HOME"],
        ["--seed", "7", "--seconds", "12.3456789"],
        ["--seed", "7", "--minutes", "0.03"],
        ["--seed", "7", "--nodes", "4", "--groups", "2", "--clients", "3"],
        ["--seed", "7", "--topology", "T2", "--faults", "none", "--also", "death"],
    ],
)
def test_printed_replay_command_reproduces_the_config(
    monkeypatch: pytest.MonkeyPatch, flags: list[str]
) -> None:
    started: list[tuple[int | str, ScenarioConfig]] = []

    def fake_run(seed: int | str, config: ScenarioConfig, **_: Any) -> tuple[Outcome, History]:
        started.append((seed, config))
        outcome = right(1, config).outcome
        assert outcome is not None
        return outcome, History()

    monkeypatch.setattr(cli, "play", fake_run)
    cli.simulate(parser().parse_args(["simulate", *flags]))
    cli.simulate(parser().parse_args(shlex.split(replay_command(*started[0]))[3:]))

    assert started[0] == started[1]


@pytest.mark.parametrize(
    "flags",
    ["--clients 0", "--seconds nan", "--minutes -1", "--seeds 1..2 --jobs 0", "--budget soon"],
)
def test_invalid_numeric_flags_are_rejected(capsys: pytest.CaptureFixture[str], flags: str) -> None:
    """A run without clients, for example, must be a usage error rather than a cluster failure."""
    with pytest.raises(SystemExit) as refused:
        parser().parse_args(["simulate", *flags.split()])

    assert refused.value.code == 2
    assert f"argument {flags.split()[-2]}: expected a number" in capsys.readouterr().err


@pytest.mark.parametrize("flag", ["--trace", "--history", "--transactions"])
def test_unwritable_output_file_is_reported_before_the_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path, flag: str
) -> None:
    monkeypatch.delattr(cli, "play")
    path = tmp_path / "nowhere" / "file"

    assert cli.simulate(parser().parse_args(["simulate", flag, str(path)])) == 2

    err = capsys.readouterr().err
    assert (err.count("\n"), str(path) in err) == (1, True)
