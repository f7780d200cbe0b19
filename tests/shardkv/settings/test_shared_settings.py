"""Tests that nodes that share a settings file keep their node-specific values."""

import os
from pathlib import Path

import pytest

from shardkv.cli.main import run
from shardkv.cluster.admin.cluster_init import ClusterOptions, new_cluster_file
from shardkv.process.auto import load_own_settings
from shardkv.process.run import load_settings
from shardkv.process.up import Launcher
from shardkv.settings import sources
from shardkv.settings.shared import check_shareable
from shardkv.settings.table import ConfigError

ROOT = Path(__file__).parents[3]
EXAMPLE = (ROOT / "config.example.yaml").read_text()


@pytest.fixture
def own(tmp_path: Path) -> Path:
    """The `node.yaml` of a second node."""
    file = tmp_path / "node.yaml"
    values = {
        "node": "n2", "client": "127.0.0.1:9000", "peer": "127.0.0.1:9001", "http": "off",
        "seeds": ("127.0.0.1:8990", "127.0.0.1:9000"), "shards": 8, "heal": False,
    }  # fmt: skip
    file.write_text(sources.render(values, "for a test"))
    return file


@pytest.fixture
def shared(tmp_path: Path) -> Path:
    """The example, with one line of it edited."""
    file = tmp_path / "shared.yaml"
    file.write_text(EXAMPLE.replace("#heartbeat_ms: 100", "heartbeat_ms: 50"))
    return file


def test_shared_example_file_keeps_node_specific_addresses(own: Path, shared: Path) -> None:
    """The example has `node: n1` and no address, which must not override a node's name or
    address."""
    found = load_settings(own.parent, {}, shared).config

    assert (found.node, found.client, found.http) == ("n2", "127.0.0.1:9000", "off")
    assert (found.seeds, found.shards) == (("127.0.0.1:8990", "127.0.0.1:9000"), 8)
    assert (found.heartbeat_ms, found.heal) == (50, False), "both files apply"


def test_shared_file_and_environment_override_the_node_file(
    own: Path, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared.write_text(shared.read_text() + "client: 127.0.0.1:1\nheal: true\nseeds: ['h:1']\n")
    monkeypatch.setenv("SHARDKV_PEER", "127.0.0.1:2")

    found = load_settings(own.parent, {}, shared).config

    assert (found.client, found.peer, found.http) == ("127.0.0.1:1", "127.0.0.1:2", "off")
    assert found.heal
    assert load_own_settings({}, shared)[0]["client"] == "127.0.0.1:1"
    monkeypatch.setenv("SHARDKV_CLIENT", "127.0.0.1:9")
    assert load_own_settings({}, shared)[1].config.client == "127.0.0.1:9"


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("client: 127.0.0.1:7400", "client is a per-node setting, but `up` runs several"),
        ("seeds: ['h:1']", "seeds is a per-node setting"),
        ("tls_cert: /c", "remove it from the file and set SHARDKV_TLS_CERT"),
        ("heartbeat_ms: 5000", "at least 3 x heartbeat_ms"),
        ("hartbeat_ms: 5", "did you mean 'heartbeat_ms'?"),
    ],
)
def test_node_specific_setting_in_shared_file_is_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], line: str, expected: str
) -> None:
    file = tmp_path / "shared.yaml"
    file.write_text(f"node: n1\n{line}\n")

    assert run(["up", "--data", str(tmp_path / "d"), "--config", str(file)]) == 2
    assert expected in capsys.readouterr().err
    assert not (tmp_path / "d").exists()


def test_shared_file_sets_the_cluster_shard_count(shared: Path) -> None:
    assert check_shareable(shared) is None
    shared.write_text(shared.read_text() + "shards: 128\n")
    assert check_shareable(shared) == 128


def test_up_hands_the_file_to_its_nodes(
    tmp_path: Path, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command for restarting a node includes the file too."""
    started: list[list[str]] = []
    monkeypatch.setattr("subprocess.Popen", lambda words, **_: started.append(words))
    file = new_cluster_file(ClusterOptions(data=tmp_path, nodes=1), "")

    node = Launcher(file, shared, report=print, warn=print)._spawn_node("n1")

    assert node.command[-2:] == ["--config", str(shared)]
    assert started[0][-4:-1] == ["--config", str(shared), "--lifeline"]


def test_auto_takes_its_address_from_the_file(
    tmp_path: Path, shared: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    auto = ["auto", "--data", str(tmp_path / "d"), "--config", str(shared)]
    assert run(auto) == 2
    assert "SHARDKV_CLIENT (or --client) is required" in capsys.readouterr().err

    shared.write_text(shared.read_text() + "client: 127.0.0.1:1\n")
    assert run(auto) == 2
    assert "seeds must list" in capsys.readouterr().err


def test_node_without_own_file_uses_only_shared_settings(shared: Path) -> None:
    assert load_settings(shared.parent, {}, shared).config.heartbeat_ms == 50
    with pytest.raises(ConfigError, match="cannot be read"):
        load_settings(shared.parent, {}, shared.with_name("gone.yaml"))


def test_settings_may_come_through_a_pipe(own: Path) -> None:
    """`--config <(...)` gives a pipe, which can be read only once, but the settings are needed
    twice."""
    reading, writing = os.pipe()
    os.write(writing, b"heartbeat_ms: 50")
    os.close(writing)
    pipe = Path(f"/dev/fd/{reading}")

    load_settings(own.parent, {}, pipe)
    settings = sources.load(flags={"node": "n2"}, file=pipe).config

    assert settings.heartbeat_ms == 50
    with pytest.raises(ConfigError, match="must be a regular file"):
        check_shareable(pipe)
    os.close(reading)
