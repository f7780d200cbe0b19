"""A fixed-window rate limiter that is shared by all servers.

    limiter = Limiter(shardkv.connect("127.0.0.1:7400,127.0.0.1:7410"), requests=100, seconds=60)
    app.before_request(limiter.check)

`check` is a Flask hook; with other frameworks, call `wait` directly. Each window has its own
counter key with a TTL, so a client is blocked for at most the rest of the window, and old counters
need no cleanup. Limiters share their counters only if they have the same limit and window.
"""

import time
from collections.abc import Callable

from flask import Response, request

import shardkv


class Limiter:
    """A limit of `requests` requests per client in each window of `seconds` seconds."""

    def __init__(
        self,
        kv: shardkv.Store,
        *,
        requests: int,
        seconds: int,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.kv, self.requests, self.seconds, self._clock = kv, requests, seconds, clock

    def wait(self, who: str) -> int:
        """Count a request and return the seconds that the client must wait, or 0 if allowed."""
        span, passed = divmod(int(self._clock()), self.seconds)
        key = f"requests/{self.requests}-per-{self.seconds}/{who}/{span}"
        count = self.kv.add(key, 1, ttl=2 * self.seconds)
        if self._clock() >= (span + 2) * self.seconds:
            return 1  # The request stalled, so the counter may have expired and started again.
        return 0 if count <= self.requests else self.seconds - passed

    def check(self) -> Response | None:
        """Return a 429 response if the client has exceeded the limit, or None otherwise."""
        seconds = self.wait(request.remote_addr or "")
        if seconds == 0:
            return None
        return Response("Too many requests\n", 429, {"Retry-After": str(seconds)})
