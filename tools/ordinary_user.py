"""Runs commands as a user who has no privileges, no compiler and none of this project's pins."""

import os
import pwd
import shlex
import shutil
import subprocess
import time
from pathlib import Path
from typing import Final

from tools.build_dist import COMMAND_SECONDS_MAX, DistError, environment, run

PROGRAMS: Final = ("sh", "make", "git", "curl", "echo", "find", "getconf", "sed", "touch", "uname")
"""The only programs on the user's PATH, apart from Python. `make` and the README need them."""
HIDDEN_VARIABLES: Final = (
    *("PIP_CONSTRAINT", "PIP_BUILD_CONSTRAINT", "UV_CONSTRAINT", "PIP_CACHE_DIR", "UV_CACHE_DIR"),
    *("XDG_", "MAKE", "VIRTUAL_ENV", "RETRY_LOG"),
)
"""Prefixes of the variables that carry pins, options of make, or paths of the calling user."""


class OrdinaryUser:
    """The current user, or `nobody` instead of root, with a new home directory.

    Args:
        home: An existing directory. The user becomes the owner of everything in it.
        python: The interpreter that the user gets as `python3`.
    """

    def __init__(self, home: Path, python: str) -> None:
        self.home = home
        self._account = pwd.getpwnam("nobody") if os.geteuid() == 0 else None
        self._environment = {
            name: value
            for name, value in environment().items()
            if not name.startswith(HIDDEN_VARIABLES)
        }
        programs = home / "bin"
        programs.mkdir()
        # Python can know its compiler by an absolute path, which CC and CXX override.
        self._environment.update(
            HOME=str(home), PATH=str(programs), CC="no-compiler", CXX="no-compiler"
        )
        for name in PROGRAMS:
            program = shutil.which(name)
            if program is None:
                raise DistError(f"{name} is not installed")
            (programs / name).symlink_to(program)
        # With a symbolic link, the environments of a copied Python would not find its library.
        executable = shlex.quote(str(self._accessible_python(python)))
        (programs / "python3").write_text(f'#!/bin/sh\nexec {executable} "$@"\n')
        (programs / "python3").chmod(0o755)
        if self._account is not None:
            run("chown", "-RhP", f"{self._account.pw_uid}:{self._account.pw_gid}", home, cwd=home)

    def _accessible_python(self, python: str) -> Path:
        """Return the interpreter, or a copy if it is in a directory that only root can enter."""
        found = run(python, "-c", "import sys; print(sys._base_executable)", cwd=self.home)
        executable = Path(found.strip()).resolve()
        is_public = all(parent.stat().st_mode & 0o001 for parent in executable.parents)
        if self._account is None or is_public:
            return executable
        copy = self.home / "python"
        shutil.copytree(executable.parents[1], copy, symlinks=True)
        # pyenv's builds find their shared library by an absolute path.
        libraries = self.home / "lib"
        libraries.mkdir()
        for library in copy.glob("lib/libpython*"):
            (libraries / library.name).symlink_to(library)
        self._environment["LD_LIBRARY_PATH"] = str(libraries)
        return copy / "bin" / executable.name

    def shell(self, command: str, *, cwd: Path, expect: str = "") -> None:
        """Run a shell command. Raises DistError unless it succeeds and prints `expect`."""
        print(f"$ {command}", flush=True)
        account, start = self._account, time.monotonic()
        done = subprocess.run(
            ["/bin/sh", "-c", command],
            cwd=cwd,
            env=self._environment,
            user=account.pw_uid if account else None,
            group=account.pw_gid if account else None,
            extra_groups=[] if account else None,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )
        if done.returncode:
            raise DistError(f"{done.stdout}\nThe command exited with status {done.returncode}.")
        if expect not in done.stdout:
            raise DistError(f"{done.stdout}\nThe command did not print {expect!r}.")
        last_line = done.stdout.strip().rpartition("\n")[2]
        print(f"  [{time.monotonic() - start:.0f} s] {last_line}", flush=True)
