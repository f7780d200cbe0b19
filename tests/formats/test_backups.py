"""Tests that the golden backups can still be restored.

Each of the two backups was created by the release in its name, from nodes kv-0 to kv-2 of `shardkv
auto`, with a replication factor of 5 and the settings in `SETTINGS`. Only 0.4.0 records settings.
"""

import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.cluster.backup import manifest
from shardkv.cluster.backup.files import read_manifest
from shardkv.cluster.backup.replication import PLAN_FILE, RestorePlan, pending_plan
from shardkv.cluster.backup.restore import RestoreOptions, restore_to
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.process.run import load_settings
from shardkv.settings import sources
from shardkv.settings.backup_settings import BackupSettings, merge_settings, settings_for_backup
from shardkv.settings.table import ConfigError, NodeConfig

HERE = Path(__file__).parent
NODES = ["kv-0", "kv-1", "kv-2"]
SETTINGS = {
    "keep_writes": ("cart/", "draft/"),
    "heal_grace_seconds": ("77",),
    "http_actions": ("off",),
}


def golden(release: str, directory: Path) -> Path:
    with tarfile.open(HERE / f"backup-{release}.tar.gz") as tar:
        tar.extractall(directory)
    return directory / "backup"


def with_settings(settings: BackupSettings, directory: Path) -> Path:
    backup = golden("0.4.0", directory)
    changed = replace(read_manifest(backup), settings=settings)
    (backup / manifest.NAME).write_bytes(manifest.encode(changed))
    return backup


def settings_of(node: Path) -> NodeConfig:
    return sources.load(file=node / "node.yaml").config


@pytest.mark.parametrize(("release", "settings"), [("0.3.0", {}), ("0.4.0", SETTINGS)])
def test_a_backup_restores_with_its_names_replication_factor_and_settings(
    release: str, settings: BackupSettings, tmp_path: Path
) -> None:
    backup, new, said = golden(release, tmp_path), tmp_path / "new", []

    file = restore_to(backup, new, RestoreOptions(), said.append)

    assert list(file.nodes) == NODES
    assert [settings_for_backup(settings_of(new / node)) for node in NODES] == [settings] * 3
    assert any("does not record the nodes' settings" in line for line in said) == (not settings)
    assert (new / "kv-0" / PLAN_FILE).read_text() == (HERE / "restore-plan-1.json").read_text()
    groups = ((0, tuple(NODES)), (1, tuple(NODES)))
    assert pending_plan(new / "kv-0") == RestorePlan(groups, replication_factor=5, grows=True)
    assert manifest.encode(read_manifest(backup)) == (backup / manifest.NAME).read_bytes()


@pytest.mark.parametrize(
    ("shape", "names", "voters"),
    [
        (RestoreOptions(nodes=2), NODES[:2], 2),
        (RestoreOptions(nodes=6), [f"n{number}" for number in range(1, 7)], 5),
        (RestoreOptions(names=("a", "b"), replicas=1), ["a", "b"], 1),
    ],
)
def test_flags_choose_another_layout(
    shape: RestoreOptions, names: list[str], voters: int, tmp_path: Path
) -> None:
    file = restore_to(golden("0.4.0", tmp_path), tmp_path / "new", shape, print)

    assert [settings_of(tmp_path / "new" / name).node for name in file.nodes] == names
    assert (len(file.controller), len(file.groups[1])) == (voters, voters)


@pytest.mark.parametrize(
    "shape",
    [
        RestoreOptions(names=("a", "a")),
        RestoreOptions(names=("",)),
        RestoreOptions(names=("../a",)),
        RestoreOptions(names=("growing",)),
        RestoreOptions(names=("a", "b"), nodes=3),
    ],
)
def test_unusable_names_are_refused_before_anything_is_written(
    shape: RestoreOptions, tmp_path: Path
) -> None:
    backup = golden("0.4.0", tmp_path)

    with pytest.raises(ConfigError, match="--names"):
        restore_to(backup, tmp_path / "new", shape, print)

    assert list(tmp_path.iterdir()) == [backup]


@pytest.mark.parametrize("prefixes", [("",), ("a,b", 'ü "x": #')])
def test_any_prefixes_are_restored_and_survive_a_shared_settings_file(
    prefixes: tuple[str, ...], tmp_path: Path
) -> None:
    old = NodeConfig(
        node="kv-0", hinted_handoff_prefixes=prefixes, heal=False, heal_grace_seconds=77
    )
    shared = tmp_path / "config.yaml"
    shared.write_text("node: kv-0\nheal_grace_seconds: 88\n")

    restore_to(
        with_settings(settings_for_backup(old), tmp_path),
        tmp_path / "new",
        RestoreOptions(nodes=1),
        print,
    )

    loaded = load_settings(tmp_path / "new" / "kv-0", {}, shared)
    assert settings_for_backup(loaded.config) == settings_for_backup(
        replace(old, heal_grace_seconds=88)
    )


def test_a_setting_that_this_version_does_not_restore_is_reported(tmp_path: Path) -> None:
    backup, said = with_settings({"insecure_listen": ("true",)}, tmp_path), []

    restore_to(backup, tmp_path / "new", RestoreOptions(nodes=1), said.append)

    assert not settings_of(tmp_path / "new" / "kv-0").insecure_listen
    assert any("NOT restored" in line and "insecure_listen" in line for line in said)


@pytest.mark.parametrize("settings", [{"heal": ("maybe",)}, {"heartbeat_ms": ("9000",)}])
def test_invalid_settings_are_refused(settings: BackupSettings, tmp_path: Path) -> None:
    with pytest.raises(BackupDamaged, match=next(iter(settings))):
        restore_to(with_settings(settings, tmp_path), tmp_path / "new", RestoreOptions(), print)


def test_merged_settings_keep_all_prefixes_strictest_age_and_common_values() -> None:
    nodes: list[BackupSettings] = [
        {"keep_writes": ("b/",), "heal": ("false",), "rights_age_max_seconds": ("100",)},
        {"keep_writes": ("a/",), "heartbeat_ms": ("50",), "rights_age_max_seconds": ("20",)},
        {"heartbeat_ms": ("50",)},
    ]

    assert merge_settings(nodes) == {
        "keep_writes": ("a/", "b/"),
        "rights_age_max_seconds": ("20",),
        "heartbeat_ms": ("50",),
    }
