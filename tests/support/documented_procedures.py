"""Runs the procedures in the documentation as a reader would type them."""

import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from shardkv.cli.server import PORT_OFFSETS
from tests.support.console_blocks import Command, commands_of, matches
from tests.support.ports import free_base_port_with
from tests.support.processes import PROGRAM, ROOT, Cluster, environment

PAGES = (
    "first-steps.md",
    "cli.md",
    "operations.md",
    "disaster-recovery.md",
    "monitoring.md",
    "security.md",
    "python.md",
    "embedded.md",
    "views.md",
    "records.md",
    "queues.md",
    "example-service.md",
    "data-model.md",
    "transactions.md",
    "ttl.md",
    "watches.md",
    "locks.md",
    "files.md",
    "hinted-handoff.md",
    "redis.md",
)
PORT = re.compile(r"(127\.0\.0\.\d:|localhost:|--base-port |--port )74(\d\d)")
COMMAND_SECONDS_MAX = 60.0
CLUSTER_ID = "--cluster ID"
FIND_CLUSTER_ID = "shardkv status 2>/dev/null | head -1 | grep -oE '[0-9a-f]{32}'"
PYTHON_PROGRAMS = {"shardkv": "-m shardkv", "uvicorn": "-m uvicorn", "python": ""}


class Act(NamedTuple):
    """A step that is not a shell command."""

    words: tuple[str, ...]


class Program(NamedTuple):
    """A Python program, or a shell script that the page tells the reader to save."""

    text: str


Step = Command | Act | Program
CONTINUES = Act(("goes", "on"))


def sections() -> dict[str, list[Step]]:
    """Return the procedures that each run on their own cluster, keyed by their first heading."""
    found: dict[str, list[Step]] = {}
    for page in PAGES:
        heading = ""
        for section in re.split(r"(?m)^(?=## )", (ROOT / "docs" / page).read_text()):
            steps = list(steps_of(section))
            if CONTINUES in steps:
                found[heading] += steps
            elif any(isinstance(step, Act) for step in steps):
                heading = section.partition("\n")[0].lstrip("# ")
                found[heading] = steps
    return found


def steps_of(section: str) -> Iterator[Step]:
    for block in re.finditer(r"(?ms)^```(\w*)\n(.*?)^```$|<!-- tried: (.+?) -->", section):
        language, text, remark = block.groups()
        if remark:
            yield Act(tuple(remark.split()))
        elif language == "console":
            yield from commands_of(text)
        elif language in {"python", "sh"}:
            yield Program(text)


class Reader:
    """Follows a section's steps on a cluster."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cluster: Cluster | None = None
        self.patient = False
        self.background: list[subprocess.Popen[bytes]] = []
        self.exported: dict[str, str] = {}
        self.next_file: Path | None = None
        self.bin = directory / "bin"
        self.bin.mkdir()
        for name, arguments in PYTHON_PROGRAMS.items():
            program = self.bin / name
            program.write_text(f'#!/bin/sh\nexec {PROGRAM[0]} {arguments} "$@"\n')
            program.chmod(0o755)

    def follow(self, step: Step) -> None:
        match step:
            case Act(("cluster", *flags)):
                named = dict(flag.split("=") for flag in flags)
                self.need(named.pop("needs", "sh"))
                settings = {key: named.pop(key) for key in list(named) if key.isupper()}
                self.cluster = Cluster(self.directory, settings=settings)
                words = [word for key, value in named.items() for word in (f"--{key}", value)]
                self.cluster.start(*words, "--base-port", str(self.cluster.base_port))
            case Act(("directory", flag)):
                self.need(flag.removeprefix("needs="))
                self.cluster = Cluster(self.directory)
                self.cluster.base_port = free_base_port_with(PORT_OFFSETS.values())
            case Act(("example", name)):
                shutil.copy(ROOT / "docs/examples" / name, self.directory)
            case Act(("lose", name)):
                assert self.cluster is not None
                self.cluster.kill(name)
                place = self.cluster.nodes.pop(name).data
                place.rename(self.directory / f"{name}.lost")
            case Act(("growth", "off")):
                assert self.cluster is not None
                self.cluster.disable_rebalancing()
            case Act(("run", *words)):
                self.run(" ".join(words), () if words[-1] == "&" else ("...",))
            case Act(("soon",)):
                self.patient = True
            case Act(("goes", "on")):
                assert self.cluster is not None
            case Act(("file", name)):
                self.next_file = self.directory / name
            case Act(("interrupt", name)):
                (process,) = (one for one in self.background if name in str(one.args))
                os.killpg(process.pid, signal.SIGINT)
                assert process.wait(COMMAND_SECONDS_MAX) == 0
            case Act(words):
                raise AssertionError(f"no such remark: {words}")
            case Command(line, ()) if line.startswith("export "):
                words = self.exchanged(line).split()[1:]
                self.exported.update(word.split("=", 1) for word in words)
            case Program(text) if self.next_file is not None:
                self.next_file.write_text(self.exchanged(text))
                self.next_file = None
            case Command(line, prints):
                if CLUSTER_ID in line:
                    line = line.replace(CLUSTER_ID, f"--cluster $({FIND_CLUSTER_ID})")
                self.run(self.exchanged(line), tuple(map(self.exchanged, prints)))
                self.patient = False
            case Program(text):
                self.run_program(self.exchanged(text))

    def need(self, program: str) -> None:
        """Skip the section unless this program is available."""
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not here")

    def exchanged(self, text: str) -> str:
        assert self.cluster is not None
        base = self.cluster.base_port
        return PORT.sub(lambda port: f"{port[1]}{base + int(port[2])}", text)

    def run_program(self, text: str) -> None:
        """Run a program from a file, because the processes that it spawns must read it too."""
        program = self.directory / "program.py"
        program.write_text(text)
        done = subprocess.run(
            [PROGRAM[0], program],
            cwd=self.directory,
            env=environment() | self.exported,
            capture_output=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
            text=True,
        )
        assert done.returncode == 0, f"{text}\nended with\n{done.stdout}{done.stderr}"

    def run(self, line: str, prints: tuple[str, ...]) -> None:
        path = f"{self.bin}:{os.environ['PATH']}"
        env = environment(PATH=path, COLUMNS="160", XDG_CONFIG_HOME=str(self.directory / "config"))
        env |= self.cluster.settings if self.cluster is not None else {}
        env |= self.exported
        if line.endswith("&"):
            assert not prints, f"the output of a background command cannot be checked: {line}"
            words = ["/bin/sh", "-c", f"exec {line.rstrip('& ')}"]
            self.background.append(
                subprocess.Popen(
                    words,
                    cwd=self.directory,
                    env=env,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    process_group=0,  # as a shell's job, so that its workers can be stopped too
                )
            )
            return
        deadline = time.monotonic() + COMMAND_SECONDS_MAX
        while True:  # a page may say "once it is up", so the output may take a moment
            done = subprocess.run(
                ["/bin/sh", "-c", line],
                cwd=self.directory,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                timeout=COMMAND_SECONDS_MAX,
                check=False,
                text=True,
            )
            said = done.stdout.splitlines()
            for process in self.background:
                process.poll()  # reap it, so that the page's shell sees no zombie
            if matches(prints, said):
                return
            output = done.stdout
            early = re.search("no node|unknown node|not responding|may still be starting", output)
            assert (early or self.patient) and time.monotonic() < deadline, (
                f"$ {line}\nprinted\n{output}and the page says\n" + "\n".join(prints)
            )
            time.sleep(0.2)

    def close(self) -> None:
        for process in self.background:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        if self.cluster is not None:
            self.cluster.close()
