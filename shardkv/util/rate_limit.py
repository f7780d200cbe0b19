"""Rate limiting for shard transfers and backups."""

import asyncio


class RateLimit:
    """A byte rate limit that concurrent transfers share."""

    def __init__(self, bytes_per_second: float) -> None:
        self._rate = bytes_per_second
        self.charged_bytes = 0  # total bytes charged
        self._free_at = 0.0  # the loop time at which the bytes charged so far are paid off

    def charge(self, size: int) -> float:
        """Charge `size` received bytes, and return how many seconds the caller must wait."""
        self.charged_bytes += size
        now = asyncio.get_running_loop().time()
        wait = self._free_at - now
        self._free_at = max(self._free_at, now) + size / self._rate
        return max(wait, 0.0)

    async def acquire(self, size: int) -> None:
        """Charge `size` received bytes, and wait as long as the rate limit requires."""
        if wait := self.charge(size):
            await asyncio.sleep(wait)
