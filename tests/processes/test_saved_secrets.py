"""Tests for password and node secret files from Windows editors, including upgrades from 0.3.0."""

import subprocess
from base64 import b64encode
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

import shardkv
from shardkv.errors import InvalidCredentials
from tests.support.processes import Cluster, environment
from tests.support.versions import RELEASE_0_3, version_of

pytestmark = pytest.mark.release
PASSWORD = "correct horse battery"
WITH_BOM = f"\ufeff{PASSWORD}\r\n"


def http_status(cluster: Cluster, name: str, password: str) -> int:
    basic = b64encode(f"{name}:{password}".encode()).decode()
    url = f"http://127.0.0.1:{cluster.base_port + 2}/whoami"
    with urlopen(Request(url, headers={"Authorization": f"Basic {basic}"}), timeout=30) as answer:
        return int(answer.status)


def test_a_password_file_with_a_bom_logs_in_whichever_version_stored_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = version_of(RELEASE_0_3, tmp_path / "old")
    (file := tmp_path / "password").write_text(WITH_BOM, newline="")
    settings = {"SHARDKV_ADMIN_PASSWORD_FILE": str(file)}
    cluster = Cluster(tmp_path, nodes=1, replicas=1, settings=settings)
    try:
        cluster.start()
        endpoints = ",".join(cluster.endpoints)
        subprocess.run(
            [*old, "user", "add", "early", "--operate", "--password", "--endpoints", endpoints],
            input=WITH_BOM.encode(), check=True, timeout=60,
            env=environment(SHARDKV_USER="admin", SHARDKV_PASSWORD=PASSWORD),
        )  # fmt: skip

        for name, is_legacy in (("admin", False), ("early", True)):
            ended = cluster.cli("login", name, stdin=WITH_BOM.encode())
            assert ended.status == 0, ended
            assert (f"`shardkv user password {name}`" in ended.err) == is_legacy
            ended = cluster.cli("whoami", SHARDKV_USER=name, SHARDKV_PASSWORD=WITH_BOM[:-1])
            assert ended.out.startswith(name.encode()), ended
            with shardkv.connect(endpoints, user=name, password=WITH_BOM) as kv:
                kv.put(name, "here")
            assert ("byte order mark" in caplog.text) == is_legacy
            assert http_status(cluster, name, WITH_BOM[:-1]) == 200
        with pytest.raises(InvalidCredentials):
            shardkv.connect(endpoints, user="early", password="\ufeffanother long password")
        assert cluster.cli("login", "early", stdin=PASSWORD.encode()).status == 1

        # The remedy that the warning names, with the same file.
        assert cluster.cli("user", "password", "early", stdin=WITH_BOM.encode()).status == 0
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            ended = cluster.cli("login", "early", stdin=f"{PASSWORD}\r\n".encode(encoding))
            assert (ended.status, ended.err) == (0, "")
    finally:
        cluster.close()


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
