"""Tests for how `up` creates, resumes or rejects a cluster directory, without processes."""

import shutil
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from labrpc.errors import AddressInUse
from raft.errors import DataInUse, DataUnusable
from shardkv.cluster.admin import cluster_init as admin_founding
from shardkv.cluster.admin.cluster_init import (
    ClusterOptions,
    DirectoryLock,
    group_specs,
    new_cluster_file,
    prepare_cluster,
)
from shardkv.datadir import cluster_file, node_directory, node_secret
from shardkv.settings.table import ConfigError
from tests.support.ports import free_base_port

PORT = free_base_port(3)


def files(directory: Path) -> dict[str, bytes]:
    """Return the contents of all files under a directory, to check that it is unchanged."""
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in sorted(directory.rglob("*"))
        if path.is_file()
    }


def plan(data: Path, **flags: int) -> ClusterOptions:
    given = {"nodes": 2, "replicas": 1, "shards": 4, "groups": 1, "base_port": PORT} | flags
    return ClusterOptions(data=data, **given)


def resumed(data: Path, **flags: int) -> ClusterOptions:
    return ClusterOptions(data=data, **flags)


def test_the_default_cluster() -> None:
    file = new_cluster_file(ClusterOptions(data=Path("/data")), "ab" * 16)

    assert file.shards == 64
    assert list(file.nodes) == ["n1", "n2", "n3"]
    assert [place.client for place in file.nodes.values()] == [
        "127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"
    ]  # fmt: skip
    assert file.nodes["n3"].peer == "127.0.0.1:7421"
    assert file.nodes["n3"].http == "127.0.0.1:7422"
    assert [spec.gid for spec in group_specs(file)] == [0, 1]
    assert [spec.nodes for spec in group_specs(file)] == [("n1", "n2", "n3")] * 2
    assert len(new_cluster_file(ClusterOptions(data=Path("/data"), nodes=6), "ab" * 16).groups) == 2


def test_copied_cluster_directory_uses_its_own_data(tmp_path: Path) -> None:
    """The copy must not use the data in the original directory."""
    first, copied = tmp_path / "data", tmp_path / "before"
    first.mkdir()
    prepare_cluster(plan(first))
    shutil.copytree(first, copied)
    untouched = files(first)

    found = prepare_cluster(resumed(copied))

    assert [place.data for place in found.nodes.values()] == [
        str(copied / "n1"),
        str(copied / "n2"),
    ]
    assert [place.log for place in found.nodes.values()] == [
        str(copied / name / "node.log") for name in ("n1", "n2")
    ]
    assert cluster_file.read(copied / "cluster.yaml") == found
    assert files(first) == untouched


def test_cluster_file_follows_address_edited_in_node_settings(tmp_path: Path) -> None:
    """Users may edit `node.yaml`, for example to free a port that another program needs."""
    place, client = prepare_cluster(plan(tmp_path)).nodes["n2"], f"127.0.0.1:{PORT + 50}"
    settings = Path(place.data) / "node.yaml"
    changed = settings.read_text().replace(place.client, client, 1)
    settings.write_text(changed.replace(f'"{place.http}"', "off"))

    found = prepare_cluster(resumed(tmp_path))

    assert found.nodes["n2"] == replace(place, client=client)
    assert cluster_file.read(tmp_path / cluster_file.NAME) == found, (
        "clients read the new address from this file"
    )
    settings.write_text("client: nowhere\n")
    assert prepare_cluster(resumed(tmp_path)) == found, "the node itself reports invalid settings"


def test_one_node_is_a_cluster_of_single_voters() -> None:
    file = new_cluster_file(ClusterOptions(data=Path("/data"), nodes=1), "ab" * 16)
    assert file.replication_factor == 3, "the other replicas are added when nodes join"
    assert (
        new_cluster_file(
            ClusterOptions(data=Path("/data"), replicas=1), "ab" * 16
        ).replication_factor
        == 1
    )

    assert [spec.nodes for spec in group_specs(file)] == [("n1",)] * 2


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (
            {"nodes": 2, "replicas": 3},
            "--replicas 3 requires at least 3 nodes, but the cluster has 2",
        ),
        ({"nodes": 64, "base_port": 65000}, "too high: the ports of 64 nodes"),
    ],
)
def test_conflicting_flags_are_rejected(flags: dict[str, int], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        new_cluster_file(ClusterOptions(data=Path("/data"), **flags), "")


def test_an_empty_directory_gets_a_cluster_and_the_same_one_is_resumed(tmp_path: Path) -> None:
    made = prepare_cluster(plan(tmp_path))

    assert node_directory.exists(tmp_path / "n1")
    assert node_directory.exists(tmp_path / "n2")
    assert node_directory.identity(tmp_path / "n2").cluster.hex() == made.cluster
    assert cluster_file.read(tmp_path / "cluster.yaml") == made
    before = files(tmp_path)
    assert prepare_cluster(plan(tmp_path)) == made
    assert prepare_cluster(resumed(tmp_path)) == made
    assert files(tmp_path) == before


@pytest.mark.long_except("14")
@pytest.mark.parametrize("step", [1, 2, 7, 8, 13, 14])
def test_init_resumes_after_crash_at_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    """Crash at the `step`-th rename: of `founding.yaml`, a node's files, its directory, and so
    on."""
    renames = 0
    real = Path.rename

    class Died(Exception):
        pass

    def dying(path: Path, target: Path) -> Path:
        nonlocal renames
        renames += 1
        if renames == step:
            raise Died
        return real(path, target)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", dying)
        patch.setattr(Path, "replace", dying)
        with pytest.raises(Died):
            prepare_cluster(plan(tmp_path))

    begun = tmp_path / admin_founding.BOOTSTRAP_FILE
    cluster = cluster_file.read(begun).cluster if begun.exists() else None
    made = prepare_cluster(plan(tmp_path))
    assert cluster in (None, made.cluster)
    assert [node_directory.identity(tmp_path / node).node for node in made.nodes] == ["n1", "n2"]
    assert len({node_secret.read(tmp_path / node) for node in made.nodes}) == 1
    assert not begun.exists()
    assert [path.name for path in tmp_path.iterdir() if path.suffix == ".new"] == []


@pytest.mark.long_except("base_port-7400")
@pytest.mark.parametrize(
    ("flag", "value"),
    [("nodes", 3), ("groups", 2), ("replicas", 2), ("shards", 5), ("base_port", 7400)],
)
def test_a_flag_that_contradicts_the_cluster_is_refused(
    tmp_path: Path, flag: str, value: int
) -> None:
    prepare_cluster(plan(tmp_path))
    before = files(tmp_path)

    with pytest.raises(ConfigError, match=f"--{flag.replace('_', '-')} {value} conflicts with"):
        prepare_cluster(resumed(tmp_path, **{flag: value}))

    assert files(tmp_path) == before


def test_unrelated_non_empty_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "letters").mkdir()

    with pytest.raises(DataUnusable, match="not empty \\(found 'letters'\\) and not a cluster"):
        prepare_cluster(plan(tmp_path))

    assert [path.name for path in tmp_path.iterdir()] == ["letters"]


def test_missing_node_directory_is_not_recreated(tmp_path: Path) -> None:
    prepare_cluster(plan(tmp_path))
    (tmp_path / "n2").rename(tmp_path / "elsewhere")

    with pytest.raises(DataUnusable, match="the data of node n2 is missing"):
        prepare_cluster(resumed(tmp_path))

    assert not (tmp_path / "n2").exists()


@pytest.fixture
def taken() -> Iterator[int]:
    """The peer port of n1, with a listener on it. The rest of its reserved block is free."""
    with socket.create_server(("127.0.0.1", PORT + 1)):
        yield PORT + 1


def test_a_port_in_use_is_found_before_anything_is_made(tmp_path: Path, taken: int) -> None:
    with pytest.raises(AddressInUse, match=f"127.0.0.1:{taken}: address already in use"):
        prepare_cluster(plan(tmp_path, base_port=taken - 1))

    assert list(tmp_path.iterdir()) == []


def test_nodes_share_a_secret_that_only_they_may_read(tmp_path: Path) -> None:
    prepare_cluster(plan(tmp_path))
    file = tmp_path / "n1" / node_secret.FILE
    secret = node_secret.read(tmp_path / "n2")

    assert len(secret) >= 32
    assert file.stat().st_mode & 0o777 == 0o600
    file.unlink()  # as in a directory of an older version
    prepare_cluster(resumed(tmp_path))
    assert node_secret.read(tmp_path / "n1") == secret

    file.write_text("secret")
    with pytest.raises(ConfigError, match="6 characters is too short"):
        node_secret.read(tmp_path / "n1")
    with pytest.raises(ConfigError, match="absent: cannot be read: No such file"):
        node_secret.read(tmp_path / "n1", tmp_path / "absent")


def test_cluster_directory_lock_is_exclusive(tmp_path: Path) -> None:
    lock = DirectoryLock(tmp_path)
    with pytest.raises(DataInUse, match="`shardkv up` is already running there"):
        DirectoryLock(tmp_path)
    lock.release()

    DirectoryLock(tmp_path).release()
