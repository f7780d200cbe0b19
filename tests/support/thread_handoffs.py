"""Counts the work that blocking calls hand to the event loop's thread."""

from collections.abc import Callable

import pytest

from shardkv.client import loop_thread


def hand_offs(call: Callable[[], object]) -> int:
    """Return how often a call hands work to the event loop's thread."""
    waiters: list[object] = []
    real = loop_thread._acquired_lock

    def counting() -> object:
        waiters.append(real())
        return waiters[-1]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop_thread, "_acquired_lock", counting)
        call()
    return len(waiters)
