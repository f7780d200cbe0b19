"""Run an action between two lines of other code, as a signal handler or another thread could."""

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from types import FrameType
from typing import Any


def line_tracer(action: Callable[[], object]) -> Callable[..., Any]:
    """Return a trace function that calls `action` before every line. The action is not traced."""

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "line":
            action()
        return trace

    return trace


@contextmanager
def before_every_line(action: Callable[[], object]) -> Iterator[None]:
    """Call `action` before every line of the functions that this thread calls in the block."""
    previous = sys.gettrace()
    sys.settrace(line_tracer(action))
    try:
        yield
    finally:
        sys.settrace(previous)


def interleave(work: Callable[[], object], step: int, action: Callable[[], object]) -> Any:
    """Return the result of `work`, and call `action` before its line number `step`, from 0."""
    steps = count()
    return _run_traced(work, lambda: next(steps) == step and action())


def count_lines(work: Callable[[], object]) -> int:
    """Return the number of lines that `work` runs on this thread."""
    steps = count()
    _run_traced(work, lambda: next(steps))
    return next(steps)


def _run_traced(work: Callable[[], object], action: Callable[[], object]) -> Any:
    """Trace only `work`: a garbage collection would add the lines of unrelated finalizers."""
    previous, was_collecting = sys.gettrace(), gc.isenabled()
    gc.disable()
    sys.settrace(line_tracer(action))
    try:
        return work()
    finally:
        sys.settrace(previous)
        if was_collecting:
            gc.enable()
