"""Tests for password and node secret files from Windows editors."""

from base64 import b64encode
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

import shardkv
from shardkv.errors import InvalidCredentials
from tests.support.processes import Cluster, running

pytestmark = pytest.mark.long
PASSWORD = "correct horse battery"
WITH_BOM = f"\ufeff{PASSWORD}\r\n"


def http_status(cluster: Cluster, name: str, password: str) -> int:
    basic = b64encode(f"{name}:{password}".encode()).decode()
    url = f"http://127.0.0.1:{cluster.base_port + 2}/whoami"
    with urlopen(Request(url, headers={"Authorization": f"Basic {basic}"}), timeout=30) as answer:
        return int(answer.status)


def test_a_password_file_with_a_bom_logs_in_on_every_interface(tmp_path: Path) -> None:
    (file := tmp_path / "password").write_text(WITH_BOM, newline="")
    settings = {"SHARDKV_ADMIN_PASSWORD_FILE": str(file)}
    with running(tmp_path, nodes=1, replicas=1, settings=settings) as cluster:
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            ended = cluster.cli("login", "admin", stdin=f"{PASSWORD}\r\n".encode(encoding))
            assert (ended.status, ended.err) == (0, "")
        ended = cluster.cli("whoami", SHARDKV_USER="admin", SHARDKV_PASSWORD=WITH_BOM[:-1])
        assert ended.out.startswith(b"admin"), ended
        with shardkv.connect(cluster.endpoints, user="admin", password=WITH_BOM) as kv:
            kv.put("key", "value")
        assert http_status(cluster, "admin", WITH_BOM[:-1]) == 200
        with pytest.raises(InvalidCredentials):
            shardkv.connect(cluster.endpoints, user="admin", password="\ufeffanother long password")


def test_a_node_secret_with_a_bom_equals_its_clean_file(tmp_path: Path) -> None:
    marked, clean, other = (tmp_path / name for name in ("marked", "clean", "other"))
    marked.write_text("ab" * 32 + "\r\n", encoding="utf-8-sig")
    clean.write_text("ab" * 32)
    other.write_text("cd" * 32)
    (password := tmp_path / "password").write_text(PASSWORD)
    variable = "SHARDKV_NODE_SECRET_FILE"
    settings = {"SHARDKV_ADMIN_PASSWORD_FILE": str(password), variable: str(marked)}
    cluster = Cluster(tmp_path, nodes=1, replicas=1, settings=settings)
    try:
        cluster.start()
        statuses = [
            cluster.cli("user", "list", **{variable: str(file)}).status
            for file in (marked, clean, other)
        ]
        assert statuses == [0, 0, 1]
    finally:
        cluster.close()
