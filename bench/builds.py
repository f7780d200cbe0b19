"""The virtualenv under test, and the etcd binary and client that it is compared with."""

import hashlib
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parents[1]
ETCD_PROGRAM: Final = os.environ.get("BENCH_ETCD") or "etcd"
ETCD_CLIENT: Final = "aetcd==1.0.0"
"""Supplies etcd's generated gRPC stubs. It is no dependency of shardkv, so it has a virtualenv."""
_DESCRIBE_ETCD_CLIENT: Final = """
from importlib.metadata import version
versions = map(version, ("aetcd", "grpcio", "protobuf"))
print("aetcd {} on grpcio {} and protobuf {}".format(*versions))
"""
_DESCRIBE: Final = """
import json, os, platform, sys, shardkv.common.version
print(json.dumps({
    "version": shardkv.common.version.__version__, "python": platform.python_version(),
    "source": os.path.dirname(shardkv.__file__),
    "interpreter": os.path.realpath(sys._base_executable),
}))
"""


class BenchmarkError(Exception):
    """The benchmark cannot run or continue. The message is meant for the user."""


@dataclass(frozen=True, slots=True)
class Build:
    """A virtualenv in which shardkv is installed."""

    python: Path
    interpreter: str
    """The Python executable from which the virtualenv was created."""
    about: dict[str, Any]
    """The version, the commit and the Python version, for the result file."""
    etcd: str = ETCD_PROGRAM
    """The etcd binary to compare with: a path, or a name on the PATH."""
    checkout: Path | None = None
    """A source tree that `program` runs instead of the installed shardkv."""

    @classmethod
    def of(cls, venv: Path, etcd: str = ETCD_PROGRAM, checkout: Path | None = None) -> "Build":
        python = venv.absolute() / "bin/python"
        if not python.exists():
            raise BenchmarkError(f"{venv} is not a virtualenv: it has no bin/python")
        command = [*_python_command(python, checkout), "-c", _DESCRIBE]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise BenchmarkError(f"cannot import shardkv in {venv}; install it:\n{done.stderr}")
        from bench.measuring import commit_of  # It needs shardkv, which etcd's workers lack.

        about = json.loads(done.stdout)
        source, interpreter = Path(about.pop("source")), about.pop("interpreter")
        about["commit"] = "" if "site-packages" in source.parts else commit_of(source)
        return cls(python, interpreter, about, etcd, checkout)

    @classmethod
    def at(cls, path: Path) -> "Build":
        """Return the build of a virtualenv, or of a source tree that runs in this virtualenv."""
        if (path / "shardkv/__init__.py").exists():
            return cls.of(Path(sys.prefix), checkout=path)
        return cls.of(path)

    @property
    def python_command(self) -> tuple[str, ...]:
        """This build's Python. `-P` keeps sources in the current directory from shadowing it."""
        return _python_command(self.python, self.checkout)

    @property
    def program(self) -> tuple[str, ...]:
        """The `shardkv` command."""
        return *self.python_command, "-m", "shardkv"

    def etcd_python(self) -> Path:
        """Return a Python with etcd's client on this build's interpreter; install it if needed."""
        probe = [str(self.python), "-P", "-c", "import aetcd"]
        if subprocess.run(probe, capture_output=True, check=False).returncode == 0:
            return self.python
        digest = hashlib.sha256(repr((self.interpreter, ETCD_CLIENT)).encode()).hexdigest()
        venv = ROOT / "build" / f"etcd-client-{digest[:8]}"
        python, stamp = venv / "bin/python", venv / ".installed"
        if not stamp.exists():
            print(f"installing {ETCD_CLIENT} into {os.path.relpath(venv)}", flush=True)
            pip = (str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
            for command in ((self.interpreter, "-m", "venv", str(venv)), (*pip, ETCD_CLIENT)):
                if subprocess.run(command, check=False).returncode:
                    raise BenchmarkError(
                        f"could not install {ETCD_CLIENT}; fix the error above, or pass --no-etcd"
                    )
            stamp.touch()
        return python

    def etcd_client(self) -> str:
        """Name etcd's Python client and the versions of its libraries, for the result file."""
        command = [str(self.etcd_python()), "-P", "-c", _DESCRIBE_ETCD_CLIENT]
        return subprocess.check_output(command, text=True).strip()


def _python_command(python: Path, checkout: Path | None) -> tuple[str, ...]:
    environment = ("env", f"PYTHONPATH={checkout.absolute()}") if checkout else ()
    return *environment, str(python), "-P"
