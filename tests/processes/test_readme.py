"""Tests that run every command and code block in README.md as a new user would.

Only the ports are substituted. When you add a command to the README, add its expected result here.
`tests/test_promises.py` lists the tests that cover the README's other claims.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from labs.cli.official import OFFICIAL
from tests.support.makefiles import makefile_text
from tests.support.ports import free_base_port
from tests.support.processes import PROGRAM, ROOT, SOON, Cluster, environment, wait_for

COMMAND_SECONDS_MAX = 60.0

Outcome = tuple[int, str]
"""The expected exit status, and a pattern that must appear on either output stream."""
TROUBLE = re.compile(r"(?im)^.*\b(?:error|warning|traceback|exited|refused|timed out|failed)\b.*$")
"""Matches the lines that a successful command must not print."""

START: dict[str, Outcome] = {
    ".venv/bin/shardkv put greeting hello": (0, r"\Aversion 1\n?\Z"),
    ".venv/bin/shardkv get greeting": (0, r"\Ahello\n?\Z"),
    "curl localhost:7412/kv/greeting": (0, r'\A\{"key":"greeting","value":"hello","version":1\}'),
}
FOR_LONG: dict[str, Outcome] = {
    "shardkv ctl replace n2 n7 --dry-run": (0, "n7"),
    "shardkv ctl plan": (0, ""),
    "shardkv ctl explain s12": (0, r"^shard 12: serving$"),
    "shardkv backup ./backup-1": (0, r"^backup backup-1: cluster "),
    "shardkv ctl recover plan 1": (0, "^group 1: has a quorum or a leader"),
    "shardkv bench --clients 100": (0, r"100 in flight +[\d,]+/s"),
}

LABS: dict[str, Outcome] = {
    "python -m labs list": (0, r"^both +3B +3 raft +TestBasicAgree3B|^2024 +3B +3 raft +TestBasic"),
    "python -m labs run 3A": (0, r"^6 passed, 0 failed"),
    "python -m labs run 3A --impl docs/examples/compact_raft.py:CompactRaft": (
        0, r"^6 passed, 0 failed"
    ),
    "python -m labs simulate --seed 4711": (0, r"^seed 4711: passed\."),
    "python -m labs.mapreduce --help": (0, r"^usage: "),
}  # fmt: skip


def section(heading: str, page: str = "README.md") -> str:
    """The text below a heading."""
    text = (ROOT / page).read_text()
    return re.split(r"(?m)^## ", text.split(f"\n## {heading}\n", 1)[1])[0]


def commands(text: str) -> Iterator[tuple[str, str]]:
    """Return each line of the indented blocks as a command and its trailing comment."""
    shell = re.sub(r"(?ms)^```.*?^```$", "", text)
    for line in re.findall(r"(?m)^    (\S.*)$", shell):
        command, _, remark = line.partition("  # ") if "  # " in line else (line, "", "")
        if not command.startswith("#"):
            yield command.rstrip(), remark.strip()


class Newcomer:
    """A new user at a shell, in the directory that contains `./data`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cluster = Cluster(directory, groups=2, shards=64)
        programs = directory / "bin"
        programs.mkdir()
        for name, words in {"shardkv": PROGRAM, "python": PROGRAM[:1]}.items():
            program = programs / name
            program.write_text(f'#!/bin/sh\nexec {" ".join(words)} "$@"\n')
            program.chmod(0o755)
        self.environment = environment(PATH=f"{programs}:{os.environ['PATH']}", COLUMNS="160")

    def exchanged(self, text: str) -> str:
        """Substitute our ports, our files and n2's PID into a command."""
        base = self.cluster.base_port
        text = re.sub(r"\b74(\d\d)\b", lambda port: str(base + int(port[1])), text)
        return text.replace(".venv/bin/", "")

    def types(self, line: str, expected: Outcome, *, where: Path | None = None) -> None:
        """Run a command, and check its status and output."""
        done = subprocess.run(
            ["/bin/bash", "-c", self.exchanged(line)],
            cwd=where or self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
            text=True,
        )
        status, pattern = expected
        assert done.returncode == status, f"$ {line}\n{done.stdout}"
        assert re.search(pattern, done.stdout, re.MULTILINE), f"$ {line}\n{done.stdout}"
        if "labs" not in line:  # A simulation reports the failures that it has injected.
            assert TROUBLE.findall(done.stdout) == [], f"$ {line}"


@pytest.fixture(scope="module")
def newcomer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Newcomer]:
    person = Newcomer(tmp_path_factory.mktemp("readme"))
    try:
        person.cluster.start("--base-port", str(person.cluster.base_port))
        yield person
    except BaseException:
        sys.stderr.write(person.cluster.logs() + "\n")
        raise
    finally:
        person.cluster.close()


@pytest.mark.long
def test_make_test_and_make_demo_targets_exist() -> None:
    words = [command.split() for command, _ in commands(section("Run the tests"))]

    assert words == [["make", "test"], ["make", "demo"]]
    lines = makefile_text().splitlines()
    assert not [line for line in lines if "$(MAKE)" in line], "a dry run would execute these lines"
    for command in words:
        subprocess.run(
            [*command, "--dry-run"], cwd=ROOT, check=True, stdout=subprocess.DEVNULL, timeout=SOON
        )


def test_quick_start_commands_work(newcomer: Newcomer) -> None:
    lines = list(commands(section("Quick start")))
    assert [line for line, _ in lines[:2]] == ["make", ".venv/bin/shardkv up"]

    for line, remark in lines[2:]:
        if not line.startswith("curl") or shutil.which("curl"):
            newcomer.types(line.replace("curl ", "curl -sS ", 1), START[line])
        assert re.search(START[line][1], remark), "the comment must match the output"
    assert len(lines) == len(START) + 2


@pytest.mark.long
def test_a_new_and_a_resumed_cluster_are_healthy_and_print_no_error(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path)) as cluster:
        for _ in ("new", "resumed"):
            cluster.start("--base-port", str(cluster.base_port))
            status = cluster.cli("status")

            assert status.status == 0, status
            assert cluster.interrupt() == 0
            first_words = [line.split()[0] for line in cluster.lines()]
            assert first_words == ["n1", "n2", "n3", "page", "ready"]
            without_progress = re.sub(r"shardkv up: waiting for .*\n", "", cluster.up_stderr())
            assert without_progress == "starting 3 nodes in ./data ...\n"


@pytest.mark.long
@pytest.mark.timing
@pytest.mark.timeout(900)
def test_the_demo_succeeds_and_prints_no_error() -> None:
    """The demo needs every core, so no other test may run beside it."""
    done = subprocess.run(
        [*PROGRAM, "demo", f"--base-port={free_base_port(6)}"],
        env=environment(),
        capture_output=True,
        check=False,
        text=True,
    )

    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert TROUBLE.findall(done.stdout) == []
    assert done.stdout.endswith("nothing lost, nothing duplicated\n")


@pytest.mark.long
def test_the_install_command_is_the_one_that_is_tested() -> None:
    installed = next(commands(section("Use it in your project")))[0]

    assert installed == 'pip install "git+file://$PWD"', "`.ci/install` installs a clone"


def example(call: str) -> str:
    """Return the README's program that makes a call."""
    blocks = re.findall(r"(?ms)^```python\n(.*?)^```", (ROOT / "README.md").read_text())
    [program] = [block for block in blocks if call in block]
    return program


@pytest.mark.long
def test_the_examples_differ_only_in_how_they_get_the_store() -> None:
    embedded, cluster = (
        re.sub(r"  # .*|shardkv\.\w+\(.*?\)", "", example(call))
        for call in ("shardkv.open(", "shardkv.connect(")
    )

    assert embedded == cluster


@pytest.mark.long
@pytest.mark.parametrize("call", ["shardkv.open(", "shardkv.connect("])
def test_python_example_runs(newcomer: Newcomer, call: str) -> None:
    done = subprocess.run(
        ["python", "-c", newcomer.exchanged(example(call))],
        cwd=newcomer.directory,
        env=newcomer.environment,
        capture_output=True,
        timeout=COMMAND_SECONDS_MAX,
        check=False,
    )

    assert (done.returncode, done.stdout, done.stderr) == (0, b"b'Ada'\n", b"")


@pytest.mark.long
@pytest.mark.timeout(240)
def test_common_operations_commands_work(newcomer: Newcomer) -> None:
    """n7 is a node that has already joined, as on the page about replacing a node."""
    cluster = newcomer.cluster
    cluster.disable_rebalancing()
    newcomer.types(
        "shardkv init --data ./data/n7 --node n7 --client 127.0.0.1:7450 "
        f"--join {cluster.endpoints[0]}",
        (0, ""),
    )
    n7 = cluster.start_node(cluster.data / "n7")
    wait_for(lambda: b"n7" in cluster.cli("status").out, "n7 to be known")

    lines = [line for line, _ in commands(section("Common commands", "docs/operations.md"))]
    for line in lines:
        newcomer.types(line, FOR_LONG[line])

    assert len(lines) == len(FOR_LONG)
    n7.send_signal(signal.SIGTERM)
    assert n7.wait(SOON) == 0


@pytest.mark.long
@pytest.mark.timeout(240)
def test_lab_commands_run(newcomer: Newcomer) -> None:
    lines = [line for line, _ in commands(section("Run the tests", "docs/labs.md"))]
    for line in lines:
        newcomer.types(line, LABS[line], where=ROOT)

    assert len(lines) == len(LABS)
    page = " ".join((ROOT / "docs/labs.md").read_text().split())
    assert re.search(rf"\b{len(OFFICIAL)}\b", page), "the page gives the number of official tests"
