"""Tests for the JavaScript client in docs/examples, run as its header comment describes."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.processes import ROOT, Cluster

pytestmark = pytest.mark.long

PACKAGES = ("@grpc/grpc-js", "@grpc/proto-loader")


@pytest.mark.skipif(shutil.which("npm") is None, reason="no npm here")
def test_a_client_in_javascript(tmp_path: Path) -> None:
    install = ["npm", "install", "--silent", "--no-fund", "--no-audit", *PACKAGES]
    if subprocess.run(install, cwd=tmp_path, timeout=120, check=False).returncode != 0:
        pytest.skip("npm reaches no registry")
    for file in ("labrpc/grpc/kv.proto", "docs/examples/client.mjs"):
        shutil.copy(ROOT / file, tmp_path)
    cluster = Cluster(tmp_path)
    cluster.start()
    try:
        done = subprocess.run(
            ["node", "client.mjs", cluster.endpoints[1]],
            cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False,
        )  # fmt: skip
    finally:
        cluster.close()

    assert done.stdout.splitlines() == [
        "hello at version 1",
        "FAILED_PRECONDITION: the key is at version 1",
    ], done.stderr
