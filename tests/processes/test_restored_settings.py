"""Tests that a cluster that `shardkv up` restores from a backup behaves like the original."""

import json
import tarfile
from pathlib import Path

import pytest

from shardkv.cluster.backup.replication import PLAN_FILE
from tests.support.processes import ROOT, Cluster, free_base_port, run_program

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("release", "prefixes"), [("0.3.0", None), ("0.4.0", ["cart/", "draft/"])])
def test_a_golden_backup_serves_with_its_settings(
    release: str, prefixes: list[str] | None, tmp_path: Path
) -> None:
    with tarfile.open(ROOT / "tests" / "formats" / f"backup-{release}.tar.gz") as tar:
        tar.extractall(tmp_path)
    new = Cluster(tmp_path, shards=4)
    flags = ("--data", str(new.data), "--base-port", str(free_base_port(3)), "--names", "n1,n2,n3")
    assert run_program("restore", str(tmp_path / "backup"), *flags).status == 0
    try:
        new.start("--nodes", "3")

        assert new.cli("get", "greeting").out.strip() == b"hello"
        assert b"5" in new.cli("ctl", "copies").out
        assert b"auto" in new.cli("ctl", "growth", "--json").out
        again = json.loads(new.cli("backup", str(tmp_path / "again"), "--json").out)
        assert again["settings"].get("keep_writes") == prefixes
        assert not (new.data / "n1" / PLAN_FILE).exists()
    finally:
        new.close()
