"""Offers more writes than a cluster can serve, and remembers the outcome of each."""

import time
from collections import Counter
from collections.abc import Iterator
from threading import Event
from typing import Any, Final

import shardkv
from bench.overload.load import OpenLoop, Phase
from bench.overload.worker import Holder
from shardkv import aio
from tests.combined.loader import GET_KEYS, value_of

SIZES: Final = (100, 4_000, 100, 16_000)
ACKNOWLEDGED: Final = "acknowledged"


class Flood:
    """Writes each key once, so that a rejected write must leave its key absent."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._outcomes: dict[int, str] = {}
        self._longest = 0.0
        self.counts = Counter[str]()

    async def run(self, per_second: float, timeout: float, stop: Event) -> dict[str, Any]:
        """Write until `stop` is set, while the same client holds a lock and a lease."""
        async with aio.connect() as kv:

            async def attempt(number: int, timeout: float) -> None:
                began, outcome = time.monotonic(), ACKNOWLEDGED
                try:
                    await kv.put(self._key(number), self._value(number), timeout=timeout)
                except (shardkv.Overloaded, shardkv.Unavailable, shardkv.OutcomeUnknown) as error:
                    outcome = type(error).__name__
                self._outcomes[number] = outcome
                self.counts[outcome] += 1
                self._longest = max(self._longest, time.monotonic() - began)

            def phases() -> Iterator[Phase]:
                while not stop.is_set():
                    yield Phase(per_second, 1)

            holder = Holder(kv, f"{self._name}/")
            await holder.wait_until_held()
            await OpenLoop(attempt, timeout, tries=1).run(phases())
            lost = await holder.release()
        return {"outcomes": self.counts, "lost": lost, "longest": round(self._longest, 2)}

    def _key(self, number: int) -> str:
        return f"{self._name}/flood/{number:09}"

    def _value(self, number: int) -> bytes:
        return value_of(self._key(number), 0, SIZES[number % len(SIZES)])

    def verify(self, kv: shardkv.Store) -> None:
        listed = set()
        for row in kv.list(f"{self._name}/flood/", values=True):
            number = int(row.key.rpartition(b"/")[2])
            outcome = self._outcomes[number]
            assert outcome in (ACKNOWLEDGED, "OutcomeUnknown"), f"{row.key} exists after {outcome}"
            assert row.value == self._value(number), row.key
            listed.add(number)
        written = [number for number, outcome in self._outcomes.items() if outcome == ACKNOWLEDGED]
        assert listed.issuperset(written), "the listing lacks acknowledged writes"
        for first in range(0, len(written), GET_KEYS):
            numbers = written[first : first + GET_KEYS]
            expected = {self._key(number): self._value(number) for number in numbers}
            assert kv.get_many(expected) == expected
