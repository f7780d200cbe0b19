"""A client process. Each input line is a JSON array of a method of `Worker` and its arguments.

Only the public API is used, because `shardkv` may be an earlier release.
"""

import asyncio
import json
import os
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Event
from typing import Any

import shardkv
from tests.combined.flood import Flood
from tests.combined.loader import Loader


class Worker:
    """Runs one load at a time in the background, and answers questions meanwhile."""

    _kv: shardkv.Store
    _load: Future[dict[str, Any]]

    def __init__(self, name: str) -> None:
        self._name = name
        self._loader, self._flood = Loader(name), Flood(name)
        self._thread = ThreadPoolExecutor(1)
        self._stop = Event()

    def version(self) -> str:
        return shardkv.__version__

    def open(self, directory: str) -> None:
        self._kv = shardkv.open(directory, shared=True)

    def connect(self, variables: dict[str, str], timeout: float = 10) -> None:
        os.environ.update(variables)
        self._kv = shardkv.connect(timeout=timeout)

    def close(self) -> None:
        self._kv.close()

    def start_load(self, size: int) -> None:
        self._stop.clear()
        self._load = self._thread.submit(self._loader.load, self._kv, size, self._stop)

    def start_flood(self, per_second: float, timeout: float) -> None:
        self._stop.clear()
        flood = self._flood.run(per_second, timeout, self._stop)
        self._load = self._thread.submit(asyncio.run, flood)

    def progress(self) -> dict[str, int]:
        if self._load.done():
            self._load.result()  # Report a failure at once.
        return {"rounds": self._loader.rounds, **self._flood.counts}

    def finish(self) -> dict[str, Any]:
        self._stop.set()
        return self._load.result()

    def rewind(self, earliest: float, latest: float) -> None:
        self._loader.rewind(self._kv, earliest, latest)

    def verify(self) -> dict[str, int]:
        self._flood.verify(self._kv)
        return self._loader.verify(self._kv)

    def unexpired_keys(self) -> int:
        return self._kv.count(f"{self._name}/expiring/")

    def locked_increments(self) -> int:
        return int(self._kv.get("rounds"))

    def serve(self) -> None:
        try:
            for line in sys.stdin:
                method, *arguments = json.loads(line)
                print(json.dumps(getattr(self, method)(*arguments)), flush=True)
        finally:
            self._stop.set()


if __name__ == "__main__":
    Worker(sys.argv[1]).serve()
