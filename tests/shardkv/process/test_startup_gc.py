"""Tests that the CLI delays garbage collection only during startup."""

import subprocess
import sys

PROGRAM = """
import gc
from shardkv.process import startup

usual = gc.get_threshold()
startup.reduce_garbage_collection()
assert gc.get_threshold()[0] == startup.COLLECT_AFTER_OBJECTS
objects = [[] for _ in range(2 * startup.COLLECT_AFTER_OBJECTS)]
assert gc.get_threshold() == usual
"""


def test_a_long_running_command_gets_the_usual_threshold_back():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)
