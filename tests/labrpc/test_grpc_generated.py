"""Tests that the committed code generated from the .proto files is up to date."""

import subprocess
import sys
from pathlib import Path

import pytest

from labrpc.grpc import generate

GENERATOR_PYTHON = Path(sys.prefix) / "proto" / "bin" / "python"
GENERATE = """
import sys
from importlib import metadata
from labrpc.grpc import generate
assert metadata.version("grpcio-tools") == generate.GENERATOR
generate.generate(sys.argv[1])
"""


@pytest.mark.long
def test_generated_code_is_up_to_date(tmp_path: Path) -> None:
    """`make proto` regenerates the code, and `make long-tools` installs the generator."""
    subprocess.run([GENERATOR_PYTHON, "-c", GENERATE, tmp_path], cwd=generate.ROOT, check=True)

    for proto in generate.PROTOS:
        for suffix in ("_pb2.py", "_pb2.pyi"):
            name = proto.removesuffix(".proto") + suffix
            fresh = (tmp_path / "labrpc" / "grpc" / name).read_text()
            assert (generate.HERE / name).read_text() == fresh, name


def test_every_proto_file_is_generated() -> None:
    assert sorted(path.name for path in generate.HERE.glob("*.proto")) == list(generate.PROTOS)
