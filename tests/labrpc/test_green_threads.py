"""Tests that the library that patched the process is used, whichever others are imported."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

PROGRAM = """
import _thread
native = _thread.start_new_thread
import eventlet, gevent.monkey
from labrpc.grpc import green_threads
assert not green_threads.is_monkey_patched()
{patch}
assert _thread.start_new_thread is not native
print(green_threads.is_monkey_patched())
print(green_threads._original("_thread", "start_new_thread").__module__)
"""


@pytest.mark.parametrize("patch", ["eventlet.monkey_patch()", "gevent.monkey.patch_all()"])
def test_patching_is_detected_when_both_libraries_are_imported(patch: str) -> None:
    command = [sys.executable, "-c", PROGRAM.format(patch=patch)]

    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert done.stdout.split() == ["True", "_thread"], done.stderr
