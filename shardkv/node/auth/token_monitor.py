"""Applies token expiry to open connections, and keeps track of when each token was last used.

Endpoints cache the outcome of authentication until the user table changes, so that a request pays
for neither feature. The monitor calls `Authenticator.reauthenticate`, which the endpoints treat
like a new table:

- *when a token expires*, which disconnects its holder exactly as a revocation does;
- *every `USAGE_SECONDS`*, so that a token that is in use passes through the authenticator again,
  which records the time. A connection or watch that stays open therefore counts as use.

The times are local to the node and are never replicated. `access.callers` reports them, and the
caller takes the latest time across all nodes.
"""

import asyncio
import logging
from bisect import bisect_right
from functools import partial
from pathlib import Path
from typing import Final

from raft.host.background import cancel_and_wait, start_supervised_task
from shardkv.datadir import token_usage_file
from shardkv.node.auth.access_feed import RunInThread
from shardkv.node.auth.authenticator import Authenticator

log = logging.getLogger("shardkv.access")

CLOCK_SECONDS: Final = 1.0
"""Maximum interval between readings of the wall clock, which may be stepped at any time."""
USAGE_SECONDS: Final = 60.0
"""The resolution of last-use times, and the interval at which changed times are saved."""


class TokenMonitor:
    """The background tasks that expire tokens and persist their last-use times.

    Args:
        directory: The node's directory.
        run_in_thread: Runs blocking disk I/O in a thread.
    """

    def __init__(
        self, authenticator: Authenticator, directory: Path, run_in_thread: RunInThread
    ) -> None:
        self._authenticator = authenticator
        self._directory = directory
        self._run_in_thread = run_in_thread
        self._saved = token_usage_file.read(directory)
        authenticator.last_used.update(self._saved)
        self._checked_at = authenticator.wall_clock()
        self._saving = asyncio.Lock()
        self._tasks: tuple[asyncio.Task[None], ...] = ()

    def start(self) -> None:
        # The tasks are separate so that a slow disk cannot delay an expiry.
        self._tasks = (
            start_supervised_task(self._expire_tokens, "the check for expired tokens failed"),
            start_supervised_task(self._track_usage, "the tracking of token usage failed"),
        )

    async def close(self) -> None:
        """Stop the tasks and save the latest times."""
        async with self._saving:  # Canceling a save would leave its thread writing the file.
            await cancel_and_wait(*self._tasks)
        if self._tasks:
            self._authenticator.reauthenticate()
            await self._save()

    async def _expire_tokens(self) -> None:
        while True:
            users = self._authenticator.current
            now = self._authenticator.wall_clock()
            expiries = () if users is None else users.expiries
            passed = bisect_right(expiries, now)
            if passed != bisect_right(expiries, self._checked_at):
                self._authenticator.reauthenticate()
            self._checked_at = now
            left = expiries[passed] - now if passed < len(expiries) else CLOCK_SECONDS
            await asyncio.sleep(min(left, CLOCK_SECONDS))

    async def _track_usage(self) -> None:
        while True:
            await asyncio.sleep(USAGE_SECONDS)
            users = self._authenticator.current
            if users is not None and users.token_ids:
                self._authenticator.reauthenticate()
            await self._save()

    def _forget_revoked(self) -> None:
        users, last_used = self._authenticator.current, self._authenticator.last_used
        if users is not None and users.version:  # Otherwise the table may be yet to arrive.
            for token in last_used.keys() - users.token_ids:
                del last_used[token]

    async def _save(self) -> None:
        async with self._saving:
            self._forget_revoked()
            last_used = dict(self._authenticator.last_used)
            if last_used == self._saved:
                return
            try:
                await self._run_in_thread(
                    partial(token_usage_file.write, self._directory, last_used)
                )
            except OSError as error:
                log.warning("failed to save the last-use times of tokens: %s", error)
            else:
                self._saved = last_used
