"""Keeps a node's user table in sync with the controller, and defines its behavior when it cannot.

Every change to the table increments the version of the controller's directory. That wakes the watch
that each node holds (`ConfigFeed`), and the node fetches the table. It persists the table and then
switches all endpoints to it at once.

- *The controller has no quorum.* The last table stays in effect, even after a restart. Permissions
  cannot change without a quorum, so no change is missed.
- *Only this node is partitioned.* A removed user may still be admitted here. `age` reports how long
  that may have been the case, and `rights_age_max_seconds` limits it.
- *The node has not received the table yet, or its file is damaged.* Only other nodes are admitted.
- *The node has an `admin_password_file`, and the cluster has no users yet.* Only other nodes are
  admitted until it has (`cluster/admin/auth_setup.py`).
- *The controller was recovered from a survivor and lost its latest changes.* This node keeps its
  newer table, and `shardkv ctl recover` restores that table to the controller.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Final

from labrpc.backoff import Backoff
from raft.host.background import (
    cancel_and_wait,
    start_supervised_task,
    wait_for_event,
    wait_shielded,
)
from shardctrler.client import ControllerClient
from shardctrler.errors import PermissionDenied, ShardCtrlerError
from shardctrler.types import NO_ACCESS, Access
from shardkv.cluster.admin.auth_setup import NODE_AUTH_REQUIRED
from shardkv.datadir import access_file, location_check, node_directory
from shardkv.errors import InvalidArgument
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.node.auth.authenticator import Authenticator, no_clock

log = logging.getLogger("shardkv.access")

RPC_SECONDS: Final = 2.0
REFRESH_SECONDS: Final = 1.0
"""Minimum interval between controller queries that are triggered by unknown credentials."""
STALENESS_CHECK_SECONDS: Final = 0.25
"""Interval between checks of whether the table is too old."""
CONFIRM_SECONDS: Final = 10.0
"""Interval at which the file's modification time is updated while the table is current."""

RunInThread = Callable[[Callable[[], None]], Awaitable[None]]


class AccessFeed:
    """Keeps `authenticator` up to date with the controller's user table.

    Call `start` as soon as the controller can be queried.

    Args:
        directory: The node's directory.
        run_in_thread: Runs blocking disk I/O in a thread.
        proves: Whether this node can authenticate as a node. One that cannot is never in a cluster
            with users, so it does not wait for the table.
        age_max: Seconds without contact with the controller after which only nodes are admitted. 0
            means no limit.
        needs_users: Whether only nodes are admitted until the cluster has a user.
        wall_clock: Returns seconds since the epoch.
    """

    def __init__(
        self,
        directory: Path,
        run_in_thread: RunInThread,
        *,
        proves: bool,
        age_max: float = 0.0,
        needs_users: bool = False,
        wall_clock: Callable[[], float] = no_clock,
    ) -> None:
        self._directory = directory
        self._run_in_thread = run_in_thread
        self._age_max = age_max
        self._saved = access_file.read(directory)
        self._access = NO_ACCESS if self._saved is None and not proves else self._saved
        users = None if self._access is None else access_file.decode_users(self._access)
        self.awaits_users = needs_users and not (users and users.table.has_users)
        """Whether clients are held back because the cluster is not known to have a user."""
        new = location_check.is_present(directory / node_directory.NEW_FILE)
        self.authenticator = Authenticator(
            None if self.awaits_users else users,
            self._request_refresh,
            bootstrapping=new and not needs_users,
            wall_clock=wall_clock,
        )
        self.is_refused = False
        """Whether the controller's last response rejected this node's credentials."""
        self._loop = asyncio.get_running_loop()
        self._synced_at = self._loop.time() - (access_file.age(directory) if age_max else 0.0)
        self._requested_at = self._confirmed_at = float("-inf")
        self._changed = asyncio.Event()
        self._is_behind = True  # whether the directory changed since the table was fetched
        self._fetch_lock = asyncio.Lock()
        self._refresh_task: asyncio.Task[None] | None = None
        self._follow_task: asyncio.Task[None] | None = None
        self._client: ControllerClient | None = None
        self._feed: ConfigFeed | None = None
        self._write_marker: Callable[[], Awaitable[None]] = _no_marker

    @property
    def age(self) -> float:
        """The number of seconds for which this node may have missed a change."""
        # the directory was unchanged at that time
        if self._feed is not None and not self._is_behind:
            self._synced_at = max(self._synced_at, self._feed.last_response_at)
        return max(0.0, self._loop.time() - self._synced_at)

    @property
    def latest(self) -> Access:
        """The latest table received here, even if it is too old to admit clients."""
        return self._access or NO_ACCESS

    @property
    def lacks_users(self) -> bool:
        """Whether clients are held back, and the last table received has no user."""
        return self.awaits_users and self._access is not None

    def expect_user_table(self) -> None:
        """Treat a missing table as lost, because the directory is marked as having users."""
        if self._access is not None and not self._access.version:
            log.error(
                "the file %s is missing; rejecting clients until the user table is received "
                "from the controller",
                access_file.FILE,
            )
            self._access = self._saved = None
            self.authenticator.close()

    def start(
        self,
        client: ControllerClient,
        feed: ConfigFeed,
        rng: Random,
        write_marker: Callable[[], Awaitable[None]],
    ) -> None:
        """Start following the controller.

        Args:
            write_marker: Records that the cluster has users, so that a lost table is noticed.
        """
        self._client = client
        self._feed = feed
        self._write_marker = write_marker
        self._backoff = Backoff(rng)
        feed.listen(self._on_access_change)
        self._check_staleness()
        # Earlier changes may have been missed, and a rejected node should log the reason.
        self._on_access_change()
        self._follow_task = start_supervised_task(
            self._follow, "the watch for permission changes failed"
        )

    async def close(self) -> None:
        await cancel_and_wait(self._follow_task, self._refresh_task)

    def _on_access_change(self) -> None:
        assert self._feed is not None
        if self._feed.number:
            self.authenticator.end_bootstrap()
        self._is_behind = True
        self._changed.set()

    async def _follow(self) -> None:
        if self._is_behind:  # After an error, such as a failed write, retry the interrupted update.
            self._changed.set()
        while True:
            if self._changed.is_set():
                self._changed.clear()
                if await self._fetch_table():
                    self._backoff.reset()
                    self._is_behind = self._changed.is_set()
                else:
                    self._changed.set()
                    await asyncio.sleep(self._backoff.next())
            self._check_staleness()
            await wait_for_event(self._changed, STALENESS_CHECK_SECONDS if self._age_max else None)

    def _check_staleness(self) -> None:
        if not (self._age_max and self._access and self._access.version) or self.awaits_users:
            return
        if self.age > self._age_max:
            if self.authenticator.has_table:
                log.error(
                    "the controller has been unreachable for longer than "
                    "rights_age_max_seconds; rejecting all clients"
                )
                self.authenticator.close()
            return
        if not self.authenticator.has_table:
            self.authenticator.replace(access_file.decode_users(self._access))
        if self._loop.time() - self._confirmed_at > CONFIRM_SECONDS:
            self._confirmed_at = self._loop.time()
            access_file.confirm(self._directory)

    async def _request_refresh(self) -> None:
        """Refresh the table because of unknown credentials.

        A caller never joins a query that was already sent, because its user may have been created
        since. It waits for the next query instead.
        """
        if self._refresh_task is None:
            self._refresh_task = self._loop.create_task(self._throttled_refresh())
        await wait_shielded(self._refresh_task)

    async def _throttled_refresh(self) -> None:
        await asyncio.sleep(self._requested_at + REFRESH_SECONDS - self._loop.time())
        self._refresh_task, self._requested_at = None, self._loop.time()
        await self._fetch_table()

    async def _fetch_table(self) -> bool:
        """Fetch the latest table, and return whether the controller responded."""
        if self._client is None:
            return False
        async with self._fetch_lock:
            known, requested_at = self._access or NO_ACCESS, self._loop.time()
            try:
                newest = await self._client.access(known, timeout=RPC_SECONDS)
            except PermissionDenied:
                if not self.is_refused:
                    log.error("the controller rejected this node: %s", NODE_AUTH_REQUIRED)
                self.is_refused = True
                return False
            except ShardCtrlerError as error:
                log.debug("failed to fetch the user table from the controller: %s", error)
                return False
            self.is_refused = False
            if newest.version < known.version:
                log.warning(
                    "the controller's user table is older than this node's; see `ctl recover`"
                )
            elif newest is not self._saved:
                await self._apply_table(newest)
            self._synced_at = max(self._synced_at, requested_at)
            return True

    async def _apply_table(self, newest: Access) -> None:
        try:
            users = access_file.decode_users(newest)
        except InvalidArgument as error:
            log.error("cannot decode the user table; rejecting all clients: %s", error)
            self._access = None  # otherwise `_check_staleness` would restore the old users
            self.authenticator.close()
            return
        if newest.version:
            await self._write_marker()
        await self._run_in_thread(lambda: access_file.write(self._directory, newest))
        self._access = self._saved = newest
        self.awaits_users &= not users.table.has_users
        if not self.awaits_users:
            self.authenticator.replace(users)
        log.info("loaded user table version %d", newest.version)


async def _no_marker() -> None:
    """Do nothing. This is the value of `write_marker` until `start` provides one."""
