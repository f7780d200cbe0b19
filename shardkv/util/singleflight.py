"""Calls that are alike and wait at the same time: one is made, and all get its answer."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class SingleFlight(Generic[K, V]):
    """Only for calls whose answer is right for whoever makes the same call before it comes."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._others: dict[K, list[asyncio.Future[tuple[V] | None]]] = {}
        """Of each call that is under way: who waits for it, beside the one who makes it."""

    async def call(self, key: K, make: Callable[[], Awaitable[V]]) -> V:
        """The answer of a call that is alike, or what `make` returns or raises.

        Whoever makes the call does it in its own task. If that is cancelled the next one makes it.
        """
        while (others := self._others.get(key)) is not None:
            answered: asyncio.Future[tuple[V] | None] = self._loop.create_future()
            others.append(answered)
            answer = await answered
            if answer is not None:
                return answer[0]
        others = self._others[key] = []
        told: tuple[V] | Exception | None = None
        try:
            told = (await make(),)
        except Exception as error:
            told = error
            raise
        finally:
            del self._others[key]
            for other in others:
                if other.done():
                    continue  # it was cancelled
                if isinstance(told, Exception):
                    other.set_exception(told)
                else:
                    other.set_result(told)
        return told[0]
