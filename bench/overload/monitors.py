"""Watch servers from the outside during a load: their probes, their memory and their machine."""

import contextlib
import http.client
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final
from urllib.parse import urlsplit

from bench.builds import BenchmarkError
from bench.measuring import memory_megabytes

PROBE_TIMEOUT_SECONDS: Final = 1.0
"""The default of Kubernetes."""
PROBE_INTERVAL_SECONDS: Final = 1.0
MEMORY_INTERVAL_SECONDS: Final = 0.2
SPEED_INTERVAL_SECONDS: Final = 0.2
SPEED_ITEMS: Final = 10_000


def probe(url: str, tls: ssl.SSLContext | None = None, source: str | None = None) -> str | None:
    """Request a URL on a new connection, and return the kind of failure or None."""
    parts, timeout, began = urlsplit(url), PROBE_TIMEOUT_SECONDS, time.monotonic()
    address = (source, 0) if source else None
    connection = (
        http.client.HTTPSConnection(
            parts.netloc, timeout=timeout, source_address=address, context=tls
        )
        if parts.scheme == "https"
        else http.client.HTTPConnection(parts.netloc, timeout=timeout, source_address=address)
    )
    try:
        with contextlib.closing(connection):
            connection.request("GET", parts.path, headers={"Connection": "close"})
            with connection.getresponse() as response:
                response.read()
    except (OSError, http.client.HTTPException) as error:
        return type(error).__name__
    if time.monotonic() - began > timeout:  # The socket's timeout applies to each step alone.
        return TimeoutError.__name__
    return None if response.status == http.client.OK else f"HTTP {response.status}"


@contextlib.contextmanager
def probing(
    probes: Sequence[tuple[str, str]], ca: str | None, source: str | None = None
) -> Iterator[list[str | None]]:
    """Probe each server's URLs, and yield the growing list of outcomes. None is a success."""
    outcomes: list[str | None] = []
    tls = ssl.create_default_context(cafile=ca) if ca else None

    def record(server: str, url: str) -> None:
        failure = probe(url, tls, source)
        outcomes.append(failure and f"{server} {urlsplit(url).path} {failure}")

    with repeating([partial(record, *each) for each in probes], PROBE_INTERVAL_SECONDS):
        yield outcomes


@contextlib.contextmanager
def peak_memory(pids: Mapping[str, int]) -> Iterator[dict[str, float]]:
    """Yield a dict that tracks the peak of each process's anonymous memory, in MB."""
    peaks = dict.fromkeys(pids, 0.0)

    def sample() -> None:
        for name, pid in pids.items():
            try:
                peaks[name] = max(peaks[name], memory_megabytes(pid))
            except (FileNotFoundError, ProcessLookupError, KeyError) as error:
                raise BenchmarkError(f"{name} exited during the measurement") from error

    with repeating([sample], MEMORY_INTERVAL_SECONDS):
        yield peaks


@contextlib.contextmanager
def machine_timings() -> Iterator[list[float]]:
    """Yield a growing list of the CPU times of a fixed task, which vary on a shared host."""
    timings: list[float] = []

    def sample() -> None:
        began = time.thread_time()
        dict.fromkeys(map(str, range(SPEED_ITEMS)))
        timings.append(time.thread_time() - began)

    with repeating([sample], SPEED_INTERVAL_SECONDS):
        yield timings


@contextlib.contextmanager
def repeating(actions: Sequence[Callable[[], None]], seconds: float) -> Iterator[None]:
    """Repeat each action in a thread of its own, and raise its exception after the block."""
    stop = threading.Event()

    def repeat(action: Callable[[], None]) -> None:
        while True:
            due = time.monotonic() + seconds
            action()
            if stop.wait(due - time.monotonic()):
                return

    with ThreadPoolExecutor(len(actions)) as threads:
        futures = [threads.submit(repeat, action) for action in actions]
        try:
            yield
        finally:
            stop.set()
    for future in futures:
        future.result()
