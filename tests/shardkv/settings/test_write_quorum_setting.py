"""Tests how `write_quorum` is derived from a flag, kept in a backup and compared between nodes."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv.cli import server
from shardkv.cli.main import run
from shardkv.diagnosis.write_quorum import write_quorum_mismatches
from shardkv.protocol.backup import NodeSettings
from shardkv.settings.backup_settings import merge_settings, settings_for_backup, validate_settings
from shardkv.settings.table import NodeConfig

NODES = {
    name: settings_for_backup(NodeConfig(node=name, write_quorum=quorum))
    for name, quorum in {"n1": 2, "n2": 3, "n3": 0}.items()
}


def test_server_flag_sets_a_write_quorum_above_the_majority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = []
    monkeypatch.setattr(server, "run_auto", lambda _, flags, *__, **___: started.append(flags))
    monkeypatch.setattr(server, "make_streams_nonblocking", lambda: None)
    for quorum in (3, 4, 5):
        flags = [f"--data-dir={tmp_path}/n1", "--replicas=5", f"--write-quorum={quorum}"]
        assert run(["server", "--node-id=n1", *flags]) == 0
    assert [flags.get("write_quorum") for flags in started] == [None, "4", "5"]


def test_backup_keeps_the_strictest_write_quorum() -> None:
    assert validate_settings(merge_settings([NODES["n1"], NODES["n2"]])) == {"write_quorum": "3"}
    assert validate_settings(merge_settings([*NODES.values()])) == {}


def test_nodes_with_a_lower_write_quorum_are_reported() -> None:
    survey = SimpleNamespace(
        seen={name: SimpleNamespace(client=name, replicas=()) for name in NODES}
    )
    settings = {name: NodeSettings(tuple(each.items())) for name, each in NODES.items()}
    (only,) = write_quorum_mismatches(survey, settings)
    assert "is 2 on n1, but another node requires 3" in only
