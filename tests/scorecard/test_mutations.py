"""Tests of the mutation tool. A fault in it would make the suite look stronger than it is."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from tests.scorecard import mistakes
from tests.scorecard.block_instrumentation import ROOT
from tests.scorecard.mutations import mutants
from tests.scorecard.safety_core import core_modules, equivalent_mutants

SOURCE = """
LIMIT = 1 + 2

def clamp(values):
    assert len(values) > 0
    log.debug("clamping %d values", len(values) - 1)
    clamped = []
    for value in values:
        if value > 0 and value != 2:
            clamped.append(min(value, LIMIT))
    return clamped
"""


def mutants_of(source, tmp_path):
    path = tmp_path / "module.py"
    path.write_text(source)
    return list(mutants(path))


def test_each_mutant_makes_the_one_mistake_that_its_name_states(tmp_path):
    found = mutants_of(f"import logging as log\nlog = log.getLogger(){SOURCE}", tmp_path)
    before, results = ast.dump(found[0].module), {}

    for mutant in found:
        namespace = {}
        exec(mutant.compile(), namespace)
        results[mutant.name] = namespace["clamp"]([1, -1, 0, 2, 5])

    assert results == {
        "clamp: one iteration of for value in values": [1],
        "clamp: value > 0 -> True": [1, -1, 0, 3],
        "clamp: value > 0 -> value >= 0": [1, 0, 3],
        "clamp: 1 for 0 in value > 0": [3],
        "clamp: ignore if value > 0 and value != 2": [1, -1, 0, 2, 3],
        "clamp: value != 2 -> True": [1, 2, 3],
        "clamp: value != 2 -> value == 2": [2],
        "clamp: omit clamped.append(min(value, LIMIT))": [],
        "clamp: min(value, LIMIT) -> max(value, LIMIT)": [3, 5],
    }
    assert ast.dump(found[0].module) == before


def test_a_default_of_0_is_not_replaced_with_false_which_equals_it(tmp_path):
    found = mutants_of("def count(n):\n    return n or 0\n", tmp_path)

    assert {mutant.name for mutant in found} == {"count: n -> False", "count: 1 for 0 in n or 0"}


def test_names_are_unique_and_do_not_depend_on_line_numbers(tmp_path):
    source = "class Log:\n    def sync(self):\n        flush()\n        flush()\n"

    for text in (source, "\n\n" + source):
        names = [mutant.name for mutant in mutants_of(text, tmp_path)]
        assert names == ["Log.sync: omit flush()", "Log.sync: omit flush() #2"]


@pytest.mark.long
def test_every_equivalent_mutant_exists_and_has_a_reason():
    existing = {(path, mutant.name) for path in core_modules() for mutant in mutants(ROOT / path)}
    reviewed = equivalent_mutants()

    assert reviewed.keys() - existing == set()
    assert all(reason.endswith(".") for reason in reviewed.values())


TOOL = """
import sys
from pathlib import Path
from tests.scorecard import block_coverage, block_instrumentation, detection, mistakes

cache = Path(sys.argv.pop(1))
block_coverage.CACHE_DIR, detection.RESULTS_DIR = cache / "coverage", cache / "results"
block_instrumentation.PACKAGES = ("raft",)
sys.exit(mistakes.main())
"""


@pytest.mark.long
def test_the_tool_fails_until_the_tests_detect_every_mutant(tmp_path):
    target = Path("raft/core/quorum.py")
    lines = [mutant.change.line for mutant in mutants(ROOT / target) if mutant.function == "tally"]
    total, selection = len(lines), f"--lines={min(lines)}-{max(lines)}"

    def run(*arguments):
        command = [sys.executable, "-c", TOOL, tmp_path, target, *arguments, selection]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        return done.returncode, (done.stdout + done.stderr).splitlines()[-1]

    unrelated, direct = "tests/raft/test_wait_shielded.py", "tests/raft/test_quorum.py"
    assert run(unrelated) == (1, f"0 of {total} mutants were detected")
    assert run(direct, "--some", "3") == (0, "3 of 3 mutants were detected")
    assert run(unrelated, "--survivors") == (1, f"0 of {total - 3} mutants were detected")


def test_only_the_core_files_that_changed_are_mutated(tmp_path, monkeypatch, capsys):
    changed, unchanged = Path("raft/core/quorum.py"), Path("raft/core/log.py")
    outside_the_core = Path("raft/core/status.py")
    source = "def is_less(a, b):\n    return a < b\n"
    monkeypatch.chdir(tmp_path)
    changed.parent.mkdir(parents=True)
    for path in (changed, unchanged, outside_the_core):
        path.write_text(source)
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.com")
    for command in ("init", "add raft", "commit --no-gpg-sign --message first"):
        subprocess.run(["git", *identity, *command.split()], check=True)
    monkeypatch.setattr("sys.argv", ["mistakes", "--changed-since", "HEAD"])
    monkeypatch.setattr(mistakes, "with_collected_tests", lambda *arguments: 1)

    outside_the_core.write_text(source + "\n")
    assert mistakes.main() == 0
    assert capsys.readouterr().out == "None of the files to mutate has changed since HEAD.\n"

    changed.write_text(source + "\n")
    assert mistakes.main() == 1
    assert capsys.readouterr().out == f"Changed since HEAD: {changed}\n"

    with pytest.raises(SystemExit, match="cannot compare the working tree with absent"):
        mistakes.changed_since("absent")


DEADLOCK = """
import threading

def test_blocked():
    threading.Event().wait()

def test_next():
    pass
"""
FORKED = """
import sys
from tests.scorecard import forked

def run(session):
    results = forked.run_tests(session.items, usual_seconds=lambda item: blocked.get(item.name, 60))
    print([result.passed for result in results])

blocked, forked.BLOCKED_SECONDS_MAX = {"test_blocked": 0}, 0.1
forked.with_collected_tests(sys.argv[1:], run, "--capture=no")
"""


@pytest.mark.long
def test_a_deadlocked_test_fails_and_the_next_one_runs(tmp_path):
    (file := tmp_path / "test_deadlock.py").write_text(DEADLOCK)

    output = subprocess.check_output([sys.executable, "-c", FORKED, file], cwd=ROOT, text=True)

    assert output == "[False, True]\n"
