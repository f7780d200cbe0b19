"""Warns that `admin_password_file` has no effect on a cluster that is already bootstrapped."""

import logging
from collections.abc import Callable, Sized
from typing import Protocol

from shardkv.cluster.admin.auth_setup import ADMIN

log = logging.getLogger("shardkv.node")


class Configurations(Protocol):
    """The configurations that a node learns of. See `ConfigFeed`."""

    @property
    def view(self) -> object | None: ...

    @property
    def number(self) -> int: ...

    def listen(self, listener: Callable[[], None], /) -> None: ...

    def unlisten(self, listener: Callable[[], None], /) -> None: ...


def warn_if_bootstrapped(feed: Configurations, replicas: Sized) -> None:
    """Log a warning if the cluster was bootstrapped before this node started.

    The first response of the controller cannot settle that alone, because a whole bootstrap may fit
    between two attempts to reach it. A bootstrap creates its replicas before the first
    configuration, so a node that has received its first replica by then took part in it.

    Args:
        replicas: The node's replicas, which the host keeps up to date.
    """
    started_empty = not replicas

    def on_first_view() -> None:
        feed.unlisten(on_first_view)
        if feed.number and not (started_empty and replicas):
            log.warning(
                "admin_password_file is ignored after the bootstrap; use `shardkv user "
                "password %s` to change the password",
                ADMIN,
            )

    feed.listen(on_first_view)
    if feed.view is not None:
        on_first_view()
