"""`ThreadPoolExecutor` in the simulation. Each process runs its jobs in its own copy of a pool."""

import copy
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from simulator.applications.processes import Process

_init: Final = ThreadPoolExecutor.__init__
_submit: Final = ThreadPoolExecutor.submit
_shutdown: Final = ThreadPoolExecutor.shutdown


class _Copies:
    """The copies of one pool in one run."""

    def __init__(self) -> None:
        self.by_process: dict[Process, ThreadPoolExecutor] = {}
        self.creator: Process | None = None  # None if the pool is older than the run
        self.is_shut_down = False


def create(process: Process, pool: ThreadPoolExecutor, /, *arguments: Any, **kwargs: Any) -> None:
    _init(pool, *arguments, **kwargs)
    _copies(process, pool).creator = process.leader


def submit(process: Process, pool: ThreadPoolExecutor, /, *arguments: Any, **kwargs: Any) -> object:
    return _submit(_own_pool(process, pool), *arguments, **kwargs)


def shutdown(
    process: Process,
    pool: ThreadPoolExecutor,
    /,
    wait: bool = True,
    *,
    cancel_futures: bool = False,
) -> None:
    """Shut down every copy if the caller is the test or created the pool, or else only its own.

    A pool that is older than the run stays open for later seeds and tests.
    """
    own, copies = _own_pool(process, pool), _copies(process, pool)
    affected = [own]
    if process.leader in (copies.creator, process.world.processes[0]):
        copies.is_shut_down = True
        affected = [one for owner, one in copies.by_process.items() if not owner.has_ended]
    if process.leader is copies.creator:
        affected.append(pool)
    for one in affected:
        _shutdown(one, wait=False, cancel_futures=cancel_futures)
    if wait:
        for one in affected:
            _shutdown(one)


def shut_down_all(process: Process) -> None:
    """Wait for the jobs of a process that exits."""
    for pool in process.owned(ThreadPoolExecutor):
        _shutdown(pool)


def _copies(process: Process, pool: ThreadPoolExecutor) -> _Copies:
    return process.world.processes[0].own((_Copies, pool), _Copies)


def _own_pool(process: Process, pool: ThreadPoolExecutor) -> ThreadPoolExecutor:
    """Return the process's copy of a pool. A global pool's own workers may be real threads."""
    owner, copies = process.owner_of_threads(), _copies(process, pool)

    def make() -> ThreadPoolExecutor:
        own = copies.by_process[owner] = copy.copy(pool)
        vars(own).update(_work_queue=queue.SimpleQueue(), _idle_semaphore=threading.Semaphore(0))
        vars(own).update(_threads=set(), _shutdown_lock=threading.Lock())
        if copies.is_shut_down:
            _shutdown(own)
        return own

    return owner.own(pool, make)
