"""Ends the work for a request whose client has left."""

import asyncio
from types import TracebackType
from typing import Final

from shardkv.http.limits import HALF_CLOSE_SECONDS
from shardkv.http.message import ClientGone, HalfClosed, Request

DOUBTFUL_SECONDS: Final = 0.5
"""How long a read may wait for admission if its client may have left at once."""


class CancelOnDisconnect:
    """A context manager that cancels its block when the client disconnects.

    It raises `ClientGone` then, or `HalfClosed` if a response can still be attempted. Blocks
    must not nest.

    Args:
        doubtful_seconds: For how long the block continues after an end of input that may be a
            half-close. By default, it runs to its end.
        half_close_seconds: An end of input later than this is not a half-close.
    """

    __slots__ = ("_doubtful_seconds", "_is_canceled", "_late_at", "_request", "_task", "_timer")

    def __init__(
        self,
        request: Request,
        doubtful_seconds: float | None = None,
        half_close_seconds: float = HALF_CLOSE_SECONDS,
    ) -> None:
        task = asyncio.current_task()
        assert task is not None, "a request runs in its connection's task"
        self._task = task
        self._request = request
        self._doubtful_seconds = doubtful_seconds
        self._late_at = task.get_loop().time() + half_close_seconds
        self._is_canceled = False
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> None:
        if self._request.is_closed:
            raise ClientGone
        self._request.on_disconnect = self._on_disconnect
        if self._request.is_half_closed:
            self._doubt()

    def __exit__(
        self, kind: type[BaseException] | None, error: object, traceback: TracebackType | None
    ) -> None:
        self._request.on_disconnect = None
        if self._timer is not None:
            self._timer.cancel()
        # A further cancellation means that the server is stopping.
        if self._is_canceled and not self._task.uncancel() and kind is asyncio.CancelledError:
            raise (ClientGone if self._request.is_closed else HalfClosed) from None

    def _on_disconnect(self) -> None:
        if self._request.is_closed or self._task.get_loop().time() >= self._late_at:
            self._cancel()
        else:
            self._doubt()

    def _doubt(self) -> None:
        if self._doubtful_seconds is not None:
            self._timer = self._task.get_loop().call_later(self._doubtful_seconds, self._cancel)

    def _cancel(self) -> None:
        if not self._is_canceled:
            self._is_canceled = True
            self._task.cancel()
