"""Tests for `cluster.yaml`: round trips and errors for invalid files."""

from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.datadir import cluster_file
from shardkv.datadir.cluster_file import ClusterFile, NodeEntry
from shardkv.settings.table import ConfigError


def place(port: int, node: str) -> NodeEntry:
    return NodeEntry(
        client=f"127.0.0.1:{port}",
        peer=f"127.0.0.1:{port + 1}",
        http=f"127.0.0.1:{port + 2}",
        data=f"/data/{node}",
        log=f"/data/{node}/node.log",
    )


WRITTEN = ClusterFile(
    cluster="00ff" * 8,
    shards=64,
    nodes={"n1": place(7400, "n1"), "n2": place(7410, "n2")},
    controller=("n1", "n2"),
    groups={1: ("n2", "n1"), 2: ("n1",)},
)


def test_cluster_file_round_trips(tmp_path: Path) -> None:
    WRITTEN.write(tmp_path)

    assert cluster_file.read(tmp_path / "cluster.yaml") == WRITTEN
    assert WRITTEN.endpoints == ("127.0.0.1:7400", "127.0.0.1:7410")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["cluster.yaml"]


def test_manually_added_endpoint_is_used_and_preserved(tmp_path: Path) -> None:
    """If all bootstrap nodes have been replaced, clients depend on these endpoints."""
    text = WRITTEN.render().replace("endpoints:\n", "endpoints:\n- 127.0.0.1:7430\n")
    (tmp_path / "cluster.yaml").write_text(text)

    read = cluster_file.read(tmp_path / "cluster.yaml")

    assert read.endpoints == ("127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7430")
    moved = replace(read, nodes={"n1": place(7500, "n1")})
    moved.write(tmp_path)
    assert cluster_file.read(tmp_path / "cluster.yaml").endpoints == (
        "127.0.0.1:7500",
        "127.0.0.1:7430",
    )


@pytest.mark.parametrize(
    ("nodes", "controller", "copies", "asked"),
    [
        pytest.param("n1 n2 n3", "n1 n2 n3", 5, 5, id="it is written there"),
        pytest.param("n1 n2 n3", "n1 n2 n3", 0, 3, id="three"),
        pytest.param("n1 n2 n3", "n1", 0, 1, id="one, though there were three nodes"),
        pytest.param("n1", "n1", 0, 3, id="there was but one node"),
        pytest.param("n1 n2 n3 n4 n5", "n1 n2 n3 n4 n5", 0, 5, id="five"),
    ],
)
def test_requested_replicas_is_derived_from_cluster_file(
    tmp_path: Path, nodes: str, controller: str, copies: int, asked: int
) -> None:
    places = {name: place(7400 + 10 * at, name) for at, name in enumerate(nodes.split())}
    file = replace(
        WRITTEN, nodes=places, controller=tuple(controller.split()), replication_factor=copies
    )
    file.write(tmp_path)

    assert cluster_file.read(tmp_path / "cluster.yaml").requested_replicas == asked


def test_keys_are_rendered_in_documented_order() -> None:
    keys = [line.split(":")[0] for line in WRITTEN.render().splitlines() if line[0].isalpha()]

    assert keys == ["format", "cluster", "shards", "endpoints", "nodes", "controller", "groups"]


def test_failed_write_keeps_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    WRITTEN.write(tmp_path)

    def dies(handle: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("os.fsync", dies)
    with pytest.raises(OSError, match="No space left"):
        replace(WRITTEN, shards=12).write(tmp_path)

    assert cluster_file.read(tmp_path / "cluster.yaml") == WRITTEN


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("format: 1", "format: 2", " line 1: format '2' must be 1"),
        ("shards: 64", "shards: 0", " line 3: shards '0' must be from 1 to 1024"),
        ("client: 127.0.0.1:7400", "client: nowhere", " line 9: nodes.n1.client 'nowhere' must be"),
        ("cluster: ", "clusters: ", ": is missing the key cluster"),
        ("  n2:", "  N 2:", " line 14: nodes.N 2 'N 2' must be 1 to 63 characters from a-z"),
        ("    http: 127.0.0.1:7402\n", "", " line 8: nodes.n1 is missing the key http"),
        ("  n2:", "  n1:", "key 'n1' is set twice, on lines 8 and 14"),
        ("controller:\n- n1\n- n2", "controller: n1", " line 20: controller must be a list"),
        ("nodes:", "nodes: [", " line 9: invalid YAML"),
        ("nodes:", "nodes: {{ nodes }}", " invalid YAML"),
        ("00ff", "zzzz", " line 2: cluster 'zzzz00ff"),
        ("endpoints:\n- 127", "endpoints:\n- n1:no\n- 127", " line 5: endpoints 'n1:no' must be"),
    ],
)
def test_a_damaged_file_is_refused(tmp_path: Path, old: str, new: str, said: str) -> None:
    text = WRITTEN.render()
    assert old in text
    (tmp_path / "cluster.yaml").write_text(text.replace(old, new, 1))

    with pytest.raises(ConfigError) as caught:
        cluster_file.read(tmp_path / "cluster.yaml")

    assert str(caught.value).startswith(str(tmp_path / "cluster.yaml"))
    assert said in str(caught.value)


@pytest.mark.long
def test_truncated_file_never_parses_as_a_different_cluster(tmp_path: Path) -> None:
    """A truncated file is rejected or, if cut within the last list, lacks only nodes of the last
    group."""
    text = WRITTEN.render()
    for length in range(len(text)):
        (tmp_path / "cluster.yaml").write_text(text[:length])
        try:
            cut = cluster_file.read(tmp_path / "cluster.yaml")
        except ConfigError:
            continue
        assert replace(cut, groups={}) == replace(WRITTEN, groups={})
