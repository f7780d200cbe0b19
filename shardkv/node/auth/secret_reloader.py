"""Reloads the node secret and its `.accepted` file, so that a rotation needs no restart.

These rules keep a mistake in the files from disconnecting a running node:

- Files that startup would reject, or that look partly written, never replace a working secret. A
  node that has a secret never runs without one.
- A node accepts a new secret as soon as it has loaded it. It *presents* the secret only once a
  peer responds, and none rejects it while accepting the previous one.
- After that switch, the previous secret is accepted for at least `OVERLAP_SECONDS`, in which the
  peers switch too. From then on, only the secrets in the files are accepted.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from shardkv.settings.values import ConfigError

log = logging.getLogger("shardkv.node_secret")

CHECK_SECONDS: Final = 1.0
SETTLE_SECONDS: Final = 0.25
"""How long changed files must stay the same before they are used, since `cp` is not atomic."""
OVERLAP_SECONDS: Final = 5.0


class SecretReloader:
    """The secret that a node presents, and the others that it accepts.

    Args:
        read: Returns the secret in the main file, or b"" if there is none. It raises `ConfigError`.
        read_accepted: The same for the `.accepted` file.
        rejecting_peers: Returns the names of the running nodes that reject a secret, or None if
            there are peers but none responds.
        on_change: Called after `current` or `accepted` has changed.

    Raises:
        ConfigError: The initial files are unusable.
    """

    def __init__(
        self,
        read: Callable[[], bytes],
        read_accepted: Callable[[], bytes],
        rejecting_peers: Callable[[bytes], Awaitable[Collection[str] | None]],
        on_change: Callable[[], None],
    ) -> None:
        self._read = read
        self._read_accepted = read_accepted
        self._rejecting_peers = rejecting_peers
        self._on_change = on_change
        # The last usable contents of the two files.
        self._main = read()
        self._second = read_accepted()
        self._seen = {self._main, self._second}  # for recognizing truncated copies
        self._file_problems: tuple[str, ...] = ()
        self._previous = b""
        self._overlap_ends = 0.0
        self._lock = asyncio.Lock()
        self.current = self._main
        """The secret that the node presents, or b"" if it has none."""
        self.accepted = self._others()
        """The other secrets that callers may present."""
        self.problems: tuple[str, ...] = ()
        """The reasons that the files are not in effect."""

    async def reload(self) -> None:
        """Return once the files are in effect, or `problems` says why they are not."""
        await self.check()
        while self._previous not in (b"", self._main, self._second):
            await asyncio.sleep(SETTLE_SECONDS)
            await self.check()

    async def check(self) -> None:
        """Apply any change of the files. The owner calls this every `CHECK_SECONDS`."""
        async with self._lock:
            found = self._read_files()
            if found != (self._main, self._second, self._file_problems):
                await asyncio.sleep(SETTLE_SECONDS)
                if self._read_files() == found:
                    self._main, self._second, self._file_problems = found
                    self._seen |= {self._main, self._second}
            if asyncio.get_running_loop().time() >= self._overlap_ends:
                self._previous = b""
            self._use(self.current)
            problems = self._file_problems
            if self._main != self.current and (reason := await self._try_switch()):
                problems += (reason,)
            for problem in problems:
                if problem not in self.problems:
                    log.warning("%s", problem)
            self.problems = problems

    def _read_files(self) -> tuple[bytes, bytes, tuple[str, ...]]:
        """Return both secrets and any problems. An unusable file keeps its last usable secret.

        The files are independent, so that a damaged main file cannot prevent a revocation.
        """
        main = self._main
        second = self._second
        errors = []
        try:
            found = self._if_complete(self._read(), "the secret file")
            if main and not found:
                raise ConfigError("the file node.secret is missing")
            main = found
        except ConfigError as error:
            errors.append(str(error))
        try:
            second = self._if_complete(self._read_accepted(), "the .accepted file")
        except ConfigError as error:
            errors.append(str(error))
        problems = tuple(
            f"the node secret was not reloaded, so copy its file from another node: {error}"
            for error in errors
        )
        return main, second, problems

    def _if_complete(self, secret: bytes, file: str) -> bytes:
        """Return `secret`, or raise `ConfigError` if an interrupted write seems to have left it."""
        if not secret or secret in self._seen:
            return secret
        start = secret.rstrip(b"\0")
        # Only first lines count, so that removing a stray second line is not taken for damage.
        wholes = [one.partition(b"\n")[0].rstrip() for one in self._seen]
        if not start or any(whole != start and whole.startswith(start) for whole in wholes):
            raise ConfigError(f"{file} is truncated")
        return secret

    async def _try_switch(self) -> str:
        """Start presenting the main file's secret, or return why that would disconnect peers."""
        rejecting = await self._rejecting_peers(self._main) if self.current else ()
        if rejecting is None:
            return "the previous node secret stays in use until a peer can confirm the new one"
        lost = set(rejecting)
        if lost:
            lost -= set(await self._rejecting_peers(self.current) or ())
        if lost:
            return (
                f"the new node secret is rejected by {', '.join(sorted(lost))}, so the previous "
                "one stays in use; give the new secret to every node, or restore this node's file"
            )
        self._previous = self.current
        self._overlap_ends = asyncio.get_running_loop().time() + OVERLAP_SECONDS
        self._use(self._main)
        return ""

    def _use(self, secret: bytes) -> None:
        before = self.current, self.accepted
        self.current = secret
        self.accepted = self._others()
        if (self.current, self.accepted) != before:
            log.info("reloaded the node secret", extra={"other_secrets": len(self.accepted)})
            self._on_change()

    def _others(self) -> frozenset[bytes]:
        if not self.current:
            return frozenset()
        return frozenset((self._main, self._second, self._previous)) - {b"", self.current}
