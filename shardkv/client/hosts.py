"""Detect a host program in which the blocking client's background thread cannot work."""

import logging
from types import ModuleType
from typing import Final

from shardkv.errors import InvalidArgument

log = logging.getLogger("shardkv.operations")

UWSGI_ADVICE: Final = "start uWSGI with --enable-threads, or set `enable-threads = true`"


def check_uwsgi(uwsgi: ModuleType) -> None:
    """Raise `InvalidArgument` if starting a thread would make the host's workers hang.

    Without `enable-threads`, which is off by default before version 2.0.27, uWSGI keeps the GIL
    while it runs its own code. A worker that is forked while a thread waits for the GIL then tries
    to hand it to that thread, which it does not have. A thread that starts after the fork is safe,
    but runs only during requests.
    """
    if getattr(uwsgi, "has_threads", True):
        return
    will_fork = uwsgi.worker_id() == 0 and (uwsgi.masterpid() != 0 or uwsgi.numproc > 1)
    if will_fork:
        raise InvalidArgument(
            "cannot open a store before uWSGI forks its workers, because threads are disabled and "
            f"the workers would hang; {UWSGI_ADVICE}"
        )
    log.warning(
        "uWSGI has threads disabled, so locks, leases and watches are not maintained between "
        "requests; %s",
        UWSGI_ADVICE,
    )
