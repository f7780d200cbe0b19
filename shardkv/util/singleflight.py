"""Request coalescing (singleflight): concurrent identical calls share one execution."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable


class SingleFlight[K: Hashable, V]:
    """A group of in-flight calls, deduplicated by key.

    Use it only if a call's result is also valid for callers that join while the call is in flight.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiters: dict[K, list[asyncio.Future[tuple[V] | None]]] = {}
        """The additional callers that are waiting for each in-flight call."""

    async def call(self, key: K, make: Callable[[], Awaitable[V]]) -> V:
        """Return the result of the in-flight call for `key`, or call `make` if there is none.

        Exceptions are shared like results. The first caller runs `make` in its own task. If that
        task is canceled, the next waiting caller takes over.
        """
        while (waiters := self._waiters.get(key)) is not None:
            future: asyncio.Future[tuple[V] | None] = self._loop.create_future()
            waiters.append(future)
            shared = await future
            if shared is not None:
                return shared[0]
        waiters = self._waiters[key] = []
        outcome: tuple[V] | Exception | None = None
        try:
            outcome = (await make(),)
        except Exception as error:
            outcome = error
            raise
        finally:
            del self._waiters[key]
            for waiter in waiters:
                if waiter.done():
                    continue  # that caller was canceled
                if isinstance(outcome, Exception):
                    waiter.set_exception(outcome)
                else:
                    waiter.set_result(outcome)
        return outcome[0]
