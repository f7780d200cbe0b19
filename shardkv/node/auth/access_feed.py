"""How a node hears who may do what, and what holds there while the controller is silent.

Each change of the table raises the version of the controller's directory. So the watch that every
node holds wakes (`ConfigFeed`), and the node asks for the table. It keeps it on disk, and then all
doors go by it at once.

- *The controller has no majority*: the last table holds, also after a restart. Nobody can change
  rights then, so none was missed.
- *This node alone is cut off*: somebody who is no user any more may still come in here. `age` tells
  for how long that may have been so, and `rights_age_max_seconds` bounds it.
- *The node has yet to hear*, or its file is damaged: nobody but nodes is let in.
- *The cluster is being founded with `admin_password_file`*: the same, until it has its table.
- *The controller lost its last changes*, and goes on from a survivor: the newer table holds here.
  `shardkv ctl recover` gives it back to the controller.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final

from raft.host.background import cancel_and_wait, start_supervised_task
from shardctrler.client import ControllerClient
from shardctrler.errors import NotAllowed, ShardCtrlerError
from shardctrler.types import NO_ACCESS, Access
from shardkv.admin.auth_setup import NO_NODE
from shardkv.datadir import access_file, node_directory
from shardkv.errors import InvalidArgument
from shardkv.node.auth.authenticator import Authenticator
from shardkv.server.config_feed import ConfigFeed
from shardkv.util.backoff import Backoff

log = logging.getLogger("shardkv.access")

ANSWER_SECONDS: Final = 2.0
ASK_SECONDS: Final = 1.0
"""How often the controller is asked at most, because of somebody whom this node does not know."""
LOOK_SECONDS: Final = 0.25
"""How often it is looked whether the table is too old."""
CONFIRM_SECONDS: Final = 10.0
"""How often the file is told that the table still holds."""

Aside = Callable[[Callable[[], None]], Awaitable[None]]


class AccessFeed:
    """Keeps `keeper` by the controller's newest table. `start` it as soon as that can be asked.

    Args:
        directory: The node's.
        aside: Runs in a thread what waits for the disk.
        proves: Whether this node can prove to others that it is one. One that cannot is in no
            cluster that has users, so it need not wait to hear of them.
        age_max: After so many seconds without the controller nobody but nodes is let in; 0: never.
        born_protected: Whether a new cluster is to get its table before its first configuration.
    """

    def __init__(
        self,
        directory: Path,
        aside: Aside,
        *,
        proves: bool,
        age_max: float = 0.0,
        born_protected: bool = False,
    ) -> None:
        self._directory, self._aside, self._age_max = directory, aside, age_max
        self._kept = access_file.read(directory)
        self._access = NO_ACCESS if self._kept is None and not proves else self._kept
        users = None if self._access is None else access_file.users_of(self._access)
        new = (directory / node_directory.NEW_FILE).exists()
        self.keeper = Authenticator(users, self._ask, founding=new and not born_protected)
        self._born_protected = born_protected
        self.is_refused = False
        """Whether the controller has said last that this is no node."""
        self._loop = asyncio.get_running_loop()
        self._heard_at = self._loop.time() - (access_file.age(directory) if age_max else 0.0)
        self._asked_at = self._confirmed_at = float("-inf")
        self._news = asyncio.Event()
        self._is_behind = True  # whether there was news after which the table was not asked for
        self._one_at_a_time = asyncio.Lock()
        self._next: asyncio.Task[None] | None = None
        self._following: asyncio.Task[None] | None = None
        self._client: ControllerClient | None = None
        self._feed: ConfigFeed | None = None
        self._sign: Callable[[], Awaitable[None]] = _no_sign

    @property
    def age(self) -> float:
        """For how many seconds this node may have missed a change."""
        if self._feed is not None and not self._is_behind:  # the directory is as it was then
            self._heard_at = max(self._heard_at, self._feed.heard_at)
        return max(0.0, self._loop.time() - self._heard_at)

    @property
    def held(self) -> Access:
        """The newest table that was heard here, also if it is too old to let anybody in."""
        return self._access or NO_ACCESS

    def is_signed(self) -> None:
        """The directory says that there are users: what the file lacks was lost."""
        if self._access is not None and not self._access.version:
            log.error(
                "the file %s is missing; rejecting clients until the user table is received "
                "from the controller",
                access_file.FILE,
            )
            self._access = self._kept = None
            self.keeper.close()

    def start(
        self,
        client: ControllerClient,
        feed: ConfigFeed,
        rng: Random,
        sign: Callable[[], Awaitable[None]],
    ) -> None:
        """Follow the controller.

        Args:
            sign: Lets programs that know no users leave the directory alone.
        """
        self._client, self._feed, self._sign = client, feed, sign
        self._backoff = Backoff(rng)
        feed.listen(self._on_access_change)
        self._check_staleness()
        # some may have come before; and a node that is refused shall say why
        self._on_access_change()
        self._following = start_supervised_task(
            self._follow, "the watch for permission changes failed"
        )

    async def close(self) -> None:
        await cancel_and_wait(self._following, self._next)

    def _on_access_change(self) -> None:
        assert self._feed is not None
        if self._feed.number:
            self.keeper.end_bootstrap()
        self._is_behind = True
        self._news.set()

    async def _follow(self) -> None:
        if self._is_behind:  # After an error, such as a failed write, retry the interrupted update.
            self._news.set()
        while True:
            if self._news.is_set():
                self._news.clear()
                if await self._look():
                    self._backoff.reset()
                    self._is_behind = self._news.is_set()
                else:
                    self._news.set()
                    await asyncio.sleep(self._backoff.next())
            self._check_staleness()
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_SECONDS if self._age_max else None):
                    await self._news.wait()

    def _check_staleness(self) -> None:
        if not self._age_max or self._access is None or not self._access.version:
            return
        if self.age > self._age_max:
            if self.keeper.is_heard:
                log.error(
                    "the controller has been unreachable for longer than "
                    "rights_age_max_seconds; rejecting all clients"
                )
                self.keeper.close()
            return
        if not self.keeper.is_heard:
            self.keeper.replace(access_file.users_of(self._access))
        if self._loop.time() - self._confirmed_at > CONFIRM_SECONDS:
            self._confirmed_at = self._loop.time()
            access_file.confirm(self._directory)

    async def _ask(self) -> None:
        """Ask because of somebody who is not known here. Who comes later may have been made a user
        after this question was put: so it waits for the next one."""
        if self._next is None:
            self._next = self._loop.create_task(self._ask_in_turn())
        await asyncio.shield(self._next)

    async def _ask_in_turn(self) -> None:
        await asyncio.sleep(self._asked_at + ASK_SECONDS - self._loop.time())
        self._next, self._asked_at = None, self._loop.time()
        await self._look()

    async def _look(self) -> bool:
        """Ask for the newest table; whether there was an answer."""
        if self._client is None:
            return False
        async with self._one_at_a_time:
            known, asked_at = self._access or NO_ACCESS, self._loop.time()
            is_founded = self._feed is not None and self._feed.number > 0  # before it is asked
            try:
                newest = await self._client.access(known, timeout=ANSWER_SECONDS)
            except NotAllowed:
                if not self.is_refused:
                    log.error("the controller rejected this node: %s", NO_NODE)
                self.is_refused = True
                return False
            except ShardCtrlerError as error:
                log.debug("failed to fetch the user table from the controller: %s", error)
                return False
            self.is_refused = False
            if self._born_protected and self._access is None and not (newest.version or is_founded):
                return True  # the table is yet to come, and that will be news
            if newest.version < known.version:
                log.warning(
                    "the controller's user table is older than this node's; see `ctl recover`"
                )
            elif newest is not self._kept:
                await self._adopt(newest)
            self._heard_at = max(self._heard_at, asked_at)
            return True

    async def _adopt(self, newest: Access) -> None:
        try:
            users = access_file.users_of(newest)
        except InvalidArgument as error:
            log.error("cannot decode the user table; rejecting all clients: %s", error)
            self._access = None  # or `_check_staleness` would let the former users in again
            self.keeper.close()
            return
        if newest.version:
            await self._sign()
        await self._aside(lambda: access_file.write(self._directory, newest))
        self._access = self._kept = newest
        self.keeper.replace(users)
        log.info("loaded user table version %d", newest.version)


async def _no_sign() -> None:
    """What `sign` is until there is a directory to sign."""
