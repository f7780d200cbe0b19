"""Tests that `shardkv server` requires authentication if its configuration file says so."""

import subprocess
from pathlib import Path

import pytest

from tests.support.ports import free_base_port
from tests.support.processes import PROGRAM, environment, run_program, wait_for

pytestmark = pytest.mark.long


def test_server_applies_the_admin_password_from_shardkv_config(tmp_path: Path) -> None:
    port, secret, config = free_base_port(1), tmp_path / "secret", tmp_path / "config.yaml"
    client, peer, http = (f"127.0.0.1:{port + offset}" for offset in range(3))
    secret.touch(0o600)
    secret.write_text("0123456789abcdef" * 4)
    config.write_text(
        f"admin_password_file: {secret}\nnode_secret_file: {secret}\n"
        f"peer: {peer}\nhttp: {http}\nballast_bytes: 0\n"
    )
    words = ["server", "-node-id=a", f"-address={client}", f"-data-dir={tmp_path / 'node'}"]

    with subprocess.Popen([*PROGRAM, *words], env=environment(SHARDKV_CONFIG=str(config))) as node:
        try:
            wait_for(lambda: run_program("probe", "ready", "--http", http).status == 0, "ready")
            put = run_program("put", "key", "value", "--endpoints", client)
        finally:
            node.kill()

    assert put.status == 1 and "shardkv login" in put.err, put
