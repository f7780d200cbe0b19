"""Counts the work that blocking calls hand to the event loop's thread."""

from collections.abc import Callable
from typing import Any

import pytest

from shardkv.client import loop_thread


def hand_offs(call: Callable[[], object]) -> int:
    """Return how often a call hands work to the event loop's thread."""
    answers: list[object] = []
    real = loop_thread.Answer

    def counting(*arguments: Any) -> object:
        answers.append(arguments)
        return real(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop_thread, "Answer", counting)
        call()
    return len(answers)
