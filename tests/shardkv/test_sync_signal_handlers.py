"""Tests for a signal handler that calls the store while the main thread is blocked in a call."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.long, pytest.mark.retryable]

SCRIPT = """
import signal, sys, time
import shardkv

with shardkv.open(sys.argv[1]) as kv:
    kv.put("k", "v")
    heard, busy = 0, False

    def handler(*_):
        global heard, busy
        if not busy:
            busy = True
            heard += kv.get("k") == b"v"
            busy = False

    signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, 0.002, 0.0017)
    end = time.monotonic() + float(sys.argv[2])
    while time.monotonic() < end:
        assert kv.get("k") == b"v"
    signal.setitimer(signal.ITIMER_REAL, 0)
    print(heard)
"""


def test_signal_handler_may_call_the_store_at_any_time(tmp_path: Path) -> None:
    """`Future.result` briefly holds the future's lock before it waits, and the event loop's thread
    needs that lock. A handler that calls the loop at that moment would deadlock."""
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, str(tmp_path / "store"), "3"],
        capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip
    assert int(done.stdout) > 100
