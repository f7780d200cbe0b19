"""Tests that undo a prefix delete on real clusters, with the backups of every release."""

import json
import subprocess
from pathlib import Path
from random import Random

import pytest
import redis

import shardkv
from tests.support.processes import Cluster, environment, free_base_port, wait_for
from tests.support.redis_gateways import gateway
from tests.support.versions import RELEASES, version_of

pytestmark = pytest.mark.long
VIDEO = Random(1).randbytes(1_500_000)


def bring_back(cluster: Cluster, backup: Path, prefix: str, *flags: str) -> dict[str, int]:
    exported = cluster.cli("export", prefix, "-", "--from", str(backup), *flags)
    assert exported.status == 0, exported
    imported = cluster.cli("import", "-", "--if-absent", "--json", stdin=exported.out)
    assert imported.status == 0, imported
    return json.loads(imported.out)


def test_a_prefix_delete_is_undone_on_a_live_cluster(cluster: Cluster, tmp_path: Path) -> None:
    members = {f"member-{number:05}" * 9: str(number) for number in range(3000)}
    with (
        shardkv.connect(cluster.endpoints) as kv,
        gateway(cluster) as url,
        redis.Redis.from_url(url, decode_responses=True) as client,
    ):
        kv.put_many({"undo/plain": "old", "undo/rewritten": "old", "undone": "old"})
        kv.put("undo/session", "old", ttl=3600)
        with kv.files.open("undo/video", "wb") as file:
            file.write(VIDEO)
        client.hset("undo/hash", mapping=members)
        assert cluster.cli("backup", str(tmp_path / "backup")).status == 0
        kv.delete_prefix("undo")
        kv.put("undo/rewritten", "new")

        first = bring_back(cluster, tmp_path / "backup", "undo/", "--no-keep-ttl")
        assert kv.get("undo/session") is None
        second = bring_back(cluster, tmp_path / "backup", "undo/")

        assert (first["existing_left_out"], second["existing_left_out"]) == (1, 4)
        assert second["files"] == 1
        found = kv.get_many(["undo/plain", "undo/rewritten", "undone"])
        assert list(found.values()) == [b"old", b"new", None]
        assert 3000 < kv.remaining("undo/session") <= 3600
        with kv.files.open("undo/video") as file:
            assert file.read() == VIDEO
        assert client.hgetall("undo/hash") == members


@pytest.mark.parametrize("version", RELEASES)
def test_a_backup_of_each_release_can_be_exported(version, cluster: Cluster, tmp_path: Path):
    old, port = version_of(RELEASES[version], tmp_path / "old"), free_base_port(1)
    # The old `up` starts its nodes with `python -m shardkv`, which must be the old version too.
    env = environment(SHARDKV_ENDPOINTS=f"127.0.0.1:{port}", PYTHONPATH=old[-1])
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "name").write_text("Ada")
    has_files = version != "0.1.0"
    if has_files:
        (tmp_path / "site" / "video").write_bytes(VIDEO)

    def run_old(*words: str) -> bool:
        done = subprocess.run([*old, *words], env=env, cwd=tmp_path, timeout=60, check=False)
        return done.returncode == 0

    up = ["up", "--nodes", "1", "--replicas", "1", "--data", "data", "--base-port", str(port)]
    with subprocess.Popen([*old, *up], env=env, cwd=tmp_path) as process:
        try:
            wait_for(lambda: run_old("put", "other", "key"), "the old cluster", 60)
            assert run_old("import", "site", "--prefix", f"{version}/")
            assert run_old("backup", "backup")
        finally:
            process.terminate()

    assert bring_back(cluster, tmp_path / "backup", f"{version}/")["files"] == 1 + has_files

    with shardkv.connect(cluster.endpoints) as kv:
        assert kv.get(f"{version}/name") == b"Ada"
        if has_files:
            with kv.files.open(f"{version}/video") as file:
                assert file.read() == VIDEO


def test_unusable_sources_and_options_are_refused(cluster: Cluster, tmp_path: Path) -> None:
    no_backup = cluster.cli("export", "", "-", "--from", str(tmp_path))
    directory = cluster.cli("import", str(tmp_path), "--if-absent")

    assert (no_backup.status, no_backup.out) == (1, b"")
    assert "no manifest found" in no_backup.err
    assert directory.status == 2
    assert "accepts only --prefix" in directory.err
