"""Resolve a host name and connect to the first of its addresses that responds."""

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Executor, Future
from ipaddress import ip_address
from typing import Any, Final

from labrpc.grpc import green_threads

OpenSocket = Callable[[int], Coroutine[Any, Any, socket.socket]]
"""Returns a connected, non-blocking socket in place of dialing an address, or raises `OSError`.

Its argument is the port of an offered direct connection, or 0 for the gRPC port.
"""

NEXT_ADDRESS_SECONDS: Final = 0.25
"""How long an attempt runs alone before the next address is tried too (RFC 8305, section 5)."""


async def resolve(host: str) -> list[str]:
    """Return a host's IP addresses in the system's order of preference, or raise `OSError`."""
    try:
        return [str(ip_address(host))]
    except ValueError:
        pass  # It is a name.
    if green_threads.is_monkey_patched():
        found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    else:
        lookup = DaemonExecutor().submit(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM)
        found = await asyncio.wrap_future(lookup)
    return list(dict.fromkeys(str(address[0]) for *_, address in found))


class DaemonExecutor(Executor):
    """Runs each call in its own daemon thread.

    In the loop's executor, a hanging call would delay `asyncio.run` and process exit beyond the
    caller's timeout. That executor also takes no work from `atexit` handlers.
    """

    def submit(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        result: Future[Any] = Future()
        result.set_running_or_notify_cancel()

        def run() -> None:
            try:
                result.set_result(call(*args, **kwargs))
            except Exception as error:
                result.set_exception(error)

        try:
            threading.Thread(target=run, name="shardkv-call", daemon=True).start()
        except RuntimeError:  # Python starts no threads late in interpreter shutdown.
            run()
        return result


async def first_to_connect[T](
    addresses: Sequence[str],
    connect: Callable[[str], Coroutine[Any, Any, T]],
    discard: Callable[[T], None],
) -> T:
    """Try the addresses in order, with overlapping attempts, and return the first connection.

    Args:
        connect: Connects to one address, and cleans up if it is canceled.
        discard: Closes a connection that was established but is not returned.

    Raises:
        Exception: Every attempt failed; this is the error for the first address.
    """
    untried = list(addresses)
    attempts: list[asyncio.Task[T]] = []
    running: set[asyncio.Task[T]] = set()
    winner = None
    try:
        while winner is None and (untried or running):
            if untried:
                attempts.append(asyncio.create_task(connect(untried.pop(0))))
                running.add(attempts[-1])
            done, running = await asyncio.wait(
                running,
                timeout=NEXT_ADDRESS_SECONDS if untried else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            winner = next((task for task in done if task.exception() is None), None)
        return (winner or attempts[0]).result()
    finally:
        for task in attempts:
            if not task.done():
                task.cancel()
            elif task is not winner and not task.cancelled() and task.exception() is None:
                discard(task.result())
