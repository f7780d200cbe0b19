"""An application that runs as the store's owner. It reads commands and writes results as JSON."""

import json
import logging
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

import shardkv
from tests.support.processes import ROOT, environment

TIMEOUT: Final = 5.0
SIZES: Final = {"small": 10, "large": 200_000, "batch": 4000}
"""The value sizes that are stored in LevelDB, in a file of their own, and in a batch file."""
BATCH_KEYS: Final = 300
LOAD_ROUNDS_MAX: Final = 100


def value_of(key: str) -> bytes:
    return key.encode().ljust(SIZES[key.partition("/")[0]], b".")


class Application:
    """Records each call: its duration, and the keys that it wrote or its error."""

    def __init__(self) -> None:
        self.calls: list[dict[str, Any]] = []
        self._stores: list[shardkv.Store] = []
        self._numbers = count()
        self._loader: threading.Thread | None = None
        self._must_stop = threading.Event()

    def _call(self, name: str, work: Callable[[], object], keys: list[str]) -> bool:
        started, error = time.monotonic(), ""
        try:
            work()
        except shardkv.ShardKVError as raised:
            error = f"{type(raised).__name__}: {raised}"
        call = {"name": name, "started": started, "seconds": time.monotonic() - started}
        self.calls.append({**call, "error": error, "keys": [] if error else keys})
        return not error

    def open(self, path: str, is_shared: bool, timeout: float = TIMEOUT) -> bool:
        opening = partial(shardkv.open, path, shards=1, shared=is_shared, timeout=timeout)
        return self._call("open", lambda: self._stores.append(opening()), [])

    def write(self, label: str = "new") -> bool:
        """Write values of each size through the newest handle, until a write fails."""
        for size in SIZES:
            number = next(self._numbers)
            length = BATCH_KEYS if size == "batch" else 1
            rows = {
                key: value_of(key)
                for key in (f"{size}/{label}/{number}/{index}" for index in range(length))
            }
            if not self._call("write", partial(self._stores[-1].put_many, rows), list(rows)):
                return False
        return True

    def compact(self) -> None:
        self._stores[-1].compact()

    def start_loading(self) -> None:
        def load() -> None:
            for _ in range(LOAD_ROUNDS_MAX):
                if not self.write() or self._must_stop.is_set():
                    return

        self._must_stop.clear()
        self._loader = threading.Thread(target=load)
        self._loader.start()

    def stop_loading(self) -> None:
        assert self._loader is not None
        self._must_stop.set()
        self._loader.join()

    def read(self) -> list[str]:
        """Return the keys that have the right value."""
        rows = self._stores[-1].list("", values=True)
        return [row.key.decode() for row in rows if row.value == value_of(row.key.decode())]

    def rescue(self, store: str, target: str) -> str:
        """Run `shardkv rescue`, and return why it failed, or ""."""
        from raft.errors import DataUnusable
        from shardkv.rescue.run import rescue

        try:
            rescue(Path(store), Path(target))
        except DataUnusable as error:
            return str(error)
        return ""

    def close(self) -> None:
        while self._stores:
            self._call("close", self._stores.pop().close, [])


class Program:
    """Runs an `Application` in another process, as `user` if that is not None."""

    def __init__(self, user: int | None) -> None:
        self.user = user
        self.calls: list[dict[str, Any]] = []
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__],
            cwd=ROOT,
            env=environment(PYTHONWARNINGS="default"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            user=user,
            group=user,
            extra_groups=None if user is None else [],
        )

    def ask(self, method: str, *arguments: object) -> Any:
        assert self._process.stdin is not None and self._process.stdout is not None
        print(json.dumps([method, *arguments], default=str), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, f"the program ended with status {self._process.wait()} during {method}"
        result, calls = json.loads(line)
        self.calls += calls
        return result

    def close(self) -> None:
        self._process.kill()
        with suppress(BrokenPipeError):  # It had crashed.
            self._process.communicate()


def main() -> None:
    logging.basicConfig(level=logging.WARNING)
    application, reported = Application(), 0
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        result = getattr(application, method)(*arguments)
        calls = application.calls[reported:]
        reported += len(calls)
        print(json.dumps([result, calls]), flush=True)


if __name__ == "__main__":
    main()
