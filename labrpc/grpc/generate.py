"""Generate Python code from this directory's .proto files: `python -m labrpc.grpc.generate`.

This requires grpcio-tools 1.75.1, the oldest supported version, because generated code rejects a
runtime that is older than its generator. That version pins protobuf below 7, so use a separate
environment:

    python -m venv /tmp/proto && /tmp/proto/bin/pip install grpcio-tools==1.75.1
    /tmp/proto/bin/python -m labrpc.grpc.generate
"""

import subprocess
import sys
from pathlib import Path
from typing import Final

GENERATOR: Final = "1.75.1"
HERE: Final = Path(__file__).parent
ROOT: Final = HERE.parents[1]
PROTOS: Final = ("kv.proto", "wire.proto")


def generate(target: Path) -> None:
    """Write `*_pb2.py` and `*_pb2.pyi`, with their package directories, under `target`.

    Raises:
        subprocess.CalledProcessError: protoc failed, and has printed the error.
    """
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{ROOT}"]
    command += [f"--python_out={target}", f"--pyi_out={target}"]
    command += [str((HERE / name).relative_to(ROOT)) for name in PROTOS]
    subprocess.run(command, check=True, cwd=ROOT)  # noqa: S603 - a fixed command


if __name__ == "__main__":
    generate(ROOT)
