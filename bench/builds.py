"""The virtualenv under test, and the matching one for etcd's Python client."""

import hashlib
import json
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bench.measuring import commit_of

ROOT: Final = Path(__file__).parents[1]
ETCD_CLIENT: Final = ("etcd3==0.12.0", "protobuf<3.21")
"""python-etcd3 needs an older protobuf than shardkv allows, so it gets its own virtualenv."""
_DESCRIBE: Final = """
import json, os, platform, sys, raft.core.raft, shardkv.version
print(json.dumps({
    "version": shardkv.version.__version__, "python": platform.python_version(),
    "compiled": not raft.core.raft.__file__.endswith(".py"),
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
    """Version, commit, Python version and whether it is compiled, for the result file."""

    @classmethod
    def of(cls, venv: Path) -> "Build":
        python = venv.absolute() / "bin/python"
        if not python.exists():
            raise BenchmarkError(f"{venv} is not a virtualenv: it has no bin/python")
        done = subprocess.run(
            [python, "-P", "-c", _DESCRIBE], capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise BenchmarkError(f"cannot import shardkv in {venv}; install it:\n{done.stderr}")
        about = json.loads(done.stdout)
        source, interpreter = Path(about.pop("source")), about.pop("interpreter")
        about["commit"] = "" if "site-packages" in source.parts else commit_of(source)
        return cls(python, interpreter, about)

    @property
    def program(self) -> tuple[str, ...]:
        """The `shardkv` command. `-P` keeps sources in the current directory from shadowing it."""
        return str(self.python), "-P", "-m", "shardkv"

    def etcd_python(self) -> Path:
        """Return a Python with python-etcd3 on this build's interpreter; install it if needed."""
        digest = hashlib.sha256(repr((self.interpreter, ETCD_CLIENT)).encode()).hexdigest()
        venv = ROOT / ".venv" / f"etcd3-{digest[:8]}"
        python, stamp = venv / "bin/python", venv / ".installed"
        if not stamp.exists():
            print(f"installing python-etcd3 into {os.path.relpath(venv)}", flush=True)
            pip = (str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
            for command in ((self.interpreter, "-m", "venv", str(venv)), (*pip, *ETCD_CLIENT)):
                if subprocess.run(command, check=False).returncode:
                    raise BenchmarkError(
                        "could not install python-etcd3; fix the error above, or pass --no-etcd"
                    )
            stamp.touch()
        return python
