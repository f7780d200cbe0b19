"""A client process that a benchmark controls with lines of JSON."""

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from bench.builds import ROOT, BenchmarkError

_START_WORKER: Final = """
import importlib, sys
sys.path.insert(0, sys.argv[1])
import bench
sys.path[:1] = sys.argv[3:]
importlib.import_module(sys.argv[2]).main()
"""
"""Takes `bench` from the first checkout, and the client library from the second, if given."""


class Worker:
    """The handle of a process that runs `main` of a module such as `overload/worker.py`."""

    def __init__(
        self,
        module: str,
        settings: Mapping[str, Any],
        checkout: Path | None = None,
        python: Sequence[str] = (sys.executable, "-P"),
    ) -> None:
        command = [*python, "-c", _START_WORKER, str(ROOT), module]
        command += [] if checkout is None else [str(checkout)]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.pid = self._process.pid
        self._write(settings)

    def _write(self, message: object) -> None:
        print(json.dumps(message), file=self._process.stdin, flush=True)

    def start(self, method: str, *arguments: object) -> None:
        self._write([method, *arguments])

    def result(self) -> Any:
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise BenchmarkError("a client process failed; its error is printed above")
        return json.loads(line)

    def call(self, method: str, *arguments: object) -> Any:
        self.start(method, *arguments)
        return self.result()

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()
