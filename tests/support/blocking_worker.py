"""A worker process that makes blocking calls and records each of them.

    python -m tests.support.blocking_worker DIRECTORY ROLE ENDPOINTS

The worker appends a `Call` to `DIRECTORY/ROLE.jsonl` for each call, until `DIRECTORY/stop` exists.
TLS settings and credentials come from the environment. An unexpected error ends the process with a
traceback and a nonzero status.
"""

import faulthandler
import itertools
import json
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from time import monotonic, sleep
from typing import Any, NamedTuple

import shardkv
from shardkv.client import loop_thread
from shardkv.settings.tls import TlsFiles
from shardkv.store.calling_thread import THREADS_MAX

PREFIX = "app/"
REGISTERS = 24
TTL_SECONDS = 3600
"""Long enough that no key expires during a test."""
CALLS_PER_CHILD = 150
ATOMIC_METHODS = ("txn", "batch", "transact")


class Call(NamedTuple):
    """One finished call. Times are from the monotonic clock, which all processes share."""

    client: int
    kind: str  # "get", "put", "append" or "delete"
    key: str
    value: str | None  # written or read
    if_version: int | None
    has_ttl: bool
    began: float
    ended: float
    outcome: str  # "ok", "mismatch", "failed", "unknown" or "interrupted"
    version: int  # written, read, or found by a mismatch
    used_loop: bool  # whether any work was handed to the event loop's thread
    method: str = ""  # "txn", "batch" or "transact" for each of two appends that are atomic


class Interrupt(BaseException):
    """Raised by a signal handler, as `KeyboardInterrupt` is."""


class Alarm(TimeoutError):
    """Raised by a signal handler. It is an `OSError`, so it could be mistaken for a socket's."""


class _HandOffs(threading.local):
    count = 0


_hand_offs = _HandOffs()


class Worker:
    """The store and the history file that all callers of a process share."""

    def __init__(self, directory: Path, role: str, endpoints: str) -> None:
        self.kv = shardkv.connect(endpoints, tls=_tls(), timeout=30)
        self._stop = directory / "stop"
        self._file = os.open(directory / f"{role}.jsonl", os.O_WRONLY | os.O_APPEND)
        self._callers = itertools.count()

    def is_running(self) -> bool:
        return not self._stop.exists()

    def record(self, call: Call) -> None:
        os.write(self._file, json.dumps(call).encode() + b"\n")

    def new_client(self) -> int:
        return os.getpid() * 100 + next(self._callers)


class Caller:
    """One sequence of random calls.

    Attributes:
        calls: The number of calls begun.
        is_interruptible: Whether a call is in progress that a signal handler may abort.
        interrupted_at: Where a handler raised an exception that has not arrived here yet.
    """

    def __init__(self, worker: Worker, methods: Sequence[str] = ATOMIC_METHODS) -> None:
        self._methods = methods
        self._worker, self._client = worker, worker.new_client()
        self._rng = Random(self._client)
        self._values = (f"{self._client}.{number} " for number in itertools.count())
        # A short timeout expires during a fault. The other callers retry until the fault ends.
        self._timeouts = [0.2, 30] if self._client % 4 == 1 else [30]
        self.calls = 0
        self.is_interruptible = False
        self.interrupted_at = ""

    def run(self, steps: int = sys.maxsize) -> None:
        for _ in range(steps):
            if not self._worker.is_running():
                return
            self.step()
            if self._rng.random() < 0.5:  # The other calls reuse a connection immediately.
                sleep(0.005)

    def step(self) -> None:
        rng = self._rng
        ttl = TTL_SECONDS if rng.random() < 0.25 else None
        if rng.random() < 0.15:
            key, other = (
                f"{PREFIX}list/{int(monotonic())}/{n}" for n in rng.sample(range(2, 10), 2)
            )
            method = rng.choice(self._methods)
            self._call("append", key, next(self._values), ttl=ttl, method=method, other=other)
            return
        if rng.random() < 0.5:
            # All workers move on to new lists together, which keeps the lists short.
            key = f"{PREFIX}list/{int(monotonic())}/{rng.randrange(4)}"
            if rng.random() < 0.8:
                self._call("append", key, next(self._values), ttl=ttl)
            else:
                self._call("get", key)
            return
        key = f"{PREFIX}register/{rng.randrange(REGISTERS)}"
        version = self._call("get", key) if rng.random() < 0.6 else None
        if rng.random() < 0.8:
            self._call("put", key, next(self._values), ttl=ttl, if_version=version)
        else:
            self._call("delete", key, if_version=version)

    def _call(
        self,
        kind: str,
        key: str,
        value: str | None = None,
        *,
        ttl: int | None = None,
        if_version: int | None = None,
        method: str = "",
        other: str = "",
    ) -> int | None:
        """Make and record one call. Return the key's version if the call succeeded.

        With a `method`, append to `key` and `other` atomically, and record a call for each.
        """
        kv, other_version = self._worker.kv, 0
        self.calls += 1
        timeout = self._rng.choice(self._timeouts)
        hand_offs, outcome, version, began = _hand_offs.count, "ok", 0, monotonic()
        try:
            try:
                self.is_interruptible = True
                if method:
                    appends = [shardkv.Append(each, value, ttl=ttl) for each in (key, other)]
                    version, other_version = _append_atomically(kv, method, appends, timeout)
                elif kind == "get":
                    found, version = kv.get_row(key, timeout=timeout)
                    value = None if found is None else found.decode()
                elif kind == "delete":
                    kv.delete(key, if_version=if_version, timeout=timeout)
                elif kind == "put":
                    version = kv.put(key, value, ttl=ttl, if_version=if_version, timeout=timeout)
                else:
                    version = kv.append(key, value, ttl=ttl, timeout=timeout)
            finally:
                self.is_interruptible = False
        except shardkv.VersionMismatch as error:
            outcome, version = "mismatch", error.version
        except shardkv.Unavailable:
            outcome = "failed"
        except shardkv.OutcomeUnknown:
            outcome = "unknown"
        except Interrupt, Alarm:
            outcome = "interrupted"
            self.interrupted_at = ""
        call = Call(
            self._client, kind, key, value, if_version, ttl is not None, began, monotonic(),
            outcome, version, _hand_offs.count > hand_offs, method,
        )  # fmt: skip
        assert not self.interrupted_at, f"a handler's exception was lost at {self.interrupted_at}"
        self._worker.record(call)
        if method:
            self._worker.record(call._replace(key=other, version=other_version))
        return version if outcome == "ok" else None


def _append_atomically(
    kv: shardkv.Store, method: str, appends: list[shardkv.Append], timeout: float
) -> Sequence[int]:
    """Return the new versions, or zeros for `transact`, which does not report them."""
    if method == "txn":
        return kv.txn([], appends, timeout=timeout).versions
    if method == "batch":
        return kv.batch(appends, timeout=timeout)

    def extend(transaction: Any) -> None:
        for key, value, _, ttl in appends:
            transaction.put(key, transaction.get(key, b"") + value.encode(), ttl=ttl)

    kv.transact(extend, timeout=timeout)
    return [0] * len(appends)


def single(worker: Worker) -> None:
    """Make one call at a time."""
    Caller(worker).run()


def threads(worker: Worker) -> None:
    """Share the client between four threads."""
    _beside_threads(worker, 3, Caller(worker).run)


def crowd(worker: Worker) -> None:
    """Share the client between so many threads that it batches their calls on the event loop."""
    _beside_threads(worker, THREADS_MAX + 3, Caller(worker).run)


def signals(worker: Worker) -> None:
    """Take a signal every millisecond. Some handlers raise, and some call the client.

    Only certain calls are disturbed, so that their share does not depend on the machine's speed.
    """
    # A nested `transact` could wait for keys on which the interrupted one has its turn.
    caller, nested, rng = Caller(worker), Caller(worker, ("txn", "batch")), Random(os.getpid())
    is_handling, nested_in = False, 0

    def handle(_: int, frame: Any) -> None:
        nonlocal is_handling, nested_in
        if is_handling or not caller.is_interruptible:
            return
        draw = rng.random()
        if caller.calls % 16 == 0 and draw < 0.5:
            caller.is_interruptible = False
            caller.interrupted_at = repr(frame)
            # asyncio ignores any OSError while it wakes its loop.
            raise Interrupt if draw < 0.25 or frame.f_code.co_name == "_write_to_self" else Alarm
        if caller.calls % 16 == 8 and nested_in != caller.calls and draw < 0.5:
            is_handling, nested_in = True, caller.calls
            with shardkv.outside():  # The call would join an interrupted transaction function.
                nested.step()
            is_handling = False

    def unraisable(lost: Any) -> None:
        """Python itself discards an exception that a handler raises inside a finalizer.

        The socket that the finalizer would have closed is then closed with a `ResourceWarning`.
        """
        if isinstance(lost.exc_value, Interrupt | Alarm):
            caller.interrupted_at = ""
        elif not isinstance(lost.exc_value, ResourceWarning):
            _die(lost.exc_value)

    sys.unraisablehook = unraisable
    signal.signal(signal.SIGALRM, handle)
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
    try:
        _beside_threads(worker, 1, caller.run)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def forks(worker: Worker) -> None:
    """Fork repeatedly while two threads make calls. Each child uses the inherited client."""

    def fork_children() -> None:
        parent = Caller(worker)
        while worker.is_running():
            parent.run(20)
            if (child := os.fork()) == 0:
                try:
                    Caller(worker).run(CALLS_PER_CHILD)
                    worker.kv.close()
                except BaseException as error:
                    _die(error)
                os._exit(0)
            status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            assert status == 0, f"a forked child ended with status {status}"

    _beside_threads(worker, 2, fork_children)


ROLES = {role.__name__: role for role in (single, threads, crowd, signals, forks)}


def _beside_threads(worker: Worker, count: int, work: Callable[[], None]) -> None:
    others = [threading.Thread(target=Caller(worker).run, daemon=True) for _ in range(count)]
    for thread in others:
        thread.start()
    work()
    for thread in others:
        thread.join()


def _tls() -> TlsFiles | None:
    if "SHARDKV_TLS_CA" not in os.environ:
        return None
    ca, certificate, key = (Path(os.environ[f"SHARDKV_TLS_{x}"]) for x in ("CA", "CERT", "KEY"))
    return TlsFiles(ca=ca, certificate=certificate, key=key)


def _die(error: BaseException | None) -> None:
    traceback.print_exception(error)
    os._exit(1)


def _count_hand_offs() -> None:
    """Count the locks on which callers wait for the event loop, as `thread_handoffs.py` does."""
    taken = loop_thread._acquired_lock

    def counting() -> Any:
        _hand_offs.count += 1
        return taken()

    loop_thread._acquired_lock = counting


def main(directory: str, role: str, endpoints: str) -> None:
    faulthandler.enable()
    threading.excepthook = lambda failure: _die(failure.exc_value)
    _count_hand_offs()
    worker = Worker(Path(directory), role, endpoints)
    with worker.kv:
        ROLES[role](worker)


if __name__ == "__main__":
    main(*sys.argv[1:])
