"""A real subprocess for code that runs in the simulator, whose event loop cannot wait for pipes."""

import asyncio
import subprocess
from typing import Any


class BlockingProcess:
    """Stands in for `asyncio.subprocess.Process` and its pipes. Its I/O takes no virtual time."""

    def __init__(self, process: "subprocess.Popen[bytes]") -> None:
        self._process = process
        self.stdin = self.stdout = self
        self.stderr = asyncio.StreamReader()
        self.stderr.feed_eof()
        self.write, self.kill, self.close = process.stdin.write, process.kill, process.stdin.close

    @classmethod
    async def create(cls, *command: str, **options: Any) -> "BlockingProcess":
        """Replace `asyncio.create_subprocess_exec`."""
        options.pop("limit", None)
        options.pop("stderr", None)  # The test's own captures it.
        return cls(subprocess.Popen(command, **options))  # noqa: ASYNC220

    @property
    def returncode(self) -> int | None:
        return self._process.poll()

    async def drain(self) -> None:
        self._process.stdin.flush()

    async def readexactly(self, size: int) -> bytes:
        if len(data := self._process.stdout.read(size)) < size:
            raise asyncio.IncompleteReadError(data, size)
        return data

    async def wait(self) -> int:
        self._process.stdout.close()
        return self._process.wait()
