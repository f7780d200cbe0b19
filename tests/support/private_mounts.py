"""Small tmpfs volumes that only one thread and the processes that it starts can see."""

import ctypes
import functools
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

CLONE_NEWNS = 0x20000


def in_mount_namespace(test):
    """Run a test in a thread with its own mounts, which vanish with it however the test ends."""

    def isolated(arguments):
        try:
            if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
                raise OSError(os.strerror(ctypes.get_errno()))
            subprocess.run(["mount", "--make-rprivate", "/"], check=True, capture_output=True)
        except (AttributeError, OSError, subprocess.CalledProcessError) as error:
            pytest.skip(f"cannot create a private mount namespace: {error}")
        test(**arguments)

    @functools.wraps(test)
    def wrapper(**arguments):
        with ThreadPoolExecutor(1) as thread:
            thread.submit(isolated, arguments).result()

    return wrapper


def mount_volume(path: Path, mib: int) -> None:
    """Mount a volume at `path`, and move the directory's contents onto it."""
    aside = path.with_name(f"{path.name}.aside")
    path.mkdir(exist_ok=True)
    path.rename(aside)
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mib}m", "none", path], check=True)
    shutil.copytree(aside, path, dirs_exist_ok=True)
    shutil.rmtree(aside)
