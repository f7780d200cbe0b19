"""Tests that a command refuses to start if one source of settings would defeat another."""

import os
from pathlib import Path

import pytest

from shardkv.cli.main import run
from shardkv.process.run import load_settings


@pytest.fixture(autouse=True)
def isolated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("SHARDKV_")]:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("key", "value"),
    [("http_actions", "off"), ("write_quorum", "3"), ("heal", "false"), ("log_files", "9")],
)
def test_a_shared_file_does_not_drop_a_setting_of_a_node(
    key: str, value: str, tmp_path: Path
) -> None:
    own, shared = tmp_path / "node.yaml", tmp_path / "shared.yaml"
    own.write_text(f"node: n1\n{key}: {value}\nlog_level: info\nshards: 8\n")
    shared.write_text("node: n1\n")

    assert load_settings(tmp_path, {}, shared).config == load_settings(tmp_path, {}, None).config
    assert load_settings(tmp_path, {}, shared).origins[key] == "file"


@pytest.mark.parametrize("command", [["up"], ["auto", "--data=data", "--client=127.0.0.1:29000"]])
def test_a_password_without_its_file_starts_no_open_cluster(
    command: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SHARDKV_ADMIN_PASSWORD", "hunter2-hunter2")
    monkeypatch.setenv("SHARDKV_LOG_FILES", "0")  # Without the check, this ends the command.

    assert run(command) == 2
    printed = capsys.readouterr().err
    assert "did you mean SHARDKV_ADMIN_PASSWORD_FILE" in printed and "hunter2" not in printed
    assert not Path("data").exists()


@pytest.mark.parametrize(
    ("line", "flag"),
    [("shards: 16", "--shards=8"), ("keep_writes: '*'", "--hinted-handoff-prefixes=cart/")],
)
def test_up_refuses_a_flag_that_the_file_would_override(
    line: str, flag: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("shared.yaml").write_text(line)

    assert run(["up", "--config=shared.yaml", flag]) == 2
    assert "conflicts with the value in the flag" in capsys.readouterr().err
    assert not Path("data").exists()


def test_server_does_not_abandon_its_node_for_an_empty_directory(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("data").mkdir()
    Path("data/node.yaml").write_text("node: n1\n")
    monkeypatch.setenv("SHARDKV_DATA", "elsewhere")

    assert run(["server", "--node-id=n1"]) == 2
    assert "choose the directory with --data-dir" in capsys.readouterr().err


def test_the_gateway_refuses_client_certificates_without_tls(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(["redis", "--tls-client-auth"]) == 2
    assert "--tls-client-auth requires --listen-tls" in capsys.readouterr().err
