"""Tests that the steps in docs/security.md secure the three nodes from docs/deployment.md."""

import os
import re
from pathlib import Path

import pytest

from shardkv.datadir import node_directory
from tests.support.console_blocks import Command
from tests.support.documented_procedures import Act, Reader, sections
from tests.support.processes import ROOT, Cluster

pytestmark = pytest.mark.long


def deployment() -> tuple[str, list[str]]:
    """Return the seeds that the page exports, and the command of each terminal."""
    page = (ROOT / "docs" / "deployment.md").read_text()
    (seeds,) = re.findall(r"(?m)^    export SHARDKV_SEEDS=(localhost\S+)$", page)
    return seeds, re.findall(r"(?m)^    (SHARDKV_NODE=\S+ .*shardkv auto .*)$", page)


@pytest.mark.timeout(240)
def test_the_security_page_works_on_the_nodes_of_the_deployment_page(tmp_path: Path) -> None:
    seeds, terminals = deployment()
    steps = sections()["Enabling authentication"]
    commands = [step for step in steps if isinstance(step, Command)]
    assert len(terminals) == 3 and "user add" in commands[0].line
    reader = Reader(tmp_path)
    try:
        reader.cluster = Cluster(tmp_path)  # not started: it reserves ports and cleans up
        reader.cluster.settings["SHARDKV_SEEDS"] = reader.exchanged(seeds)
        for terminal in terminals:
            reader.follow(Command(f"env {terminal} &", ()))
        reader.follow(Act(("soon",)))
        reader.follow(Command("shardkv ctl wait --timeout 50 > waited && echo ready", ("ready",)))

        for command in commands:
            reader.follow(command)
        reset = "echo 'another long password' | shardkv user password ops --as-node kv-0/node"
        reader.follow(Command(reset, ("ops authenticates with a password", "logged in as ops")))
    finally:
        reader.close()


def test_node_secret_is_copied_only_from_the_same_cluster_and_os_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, mark in (("another", b"a"), ("kv-0", b"b")):
        place = tmp_path / name / "node"
        node_directory.create(place, cluster=mark * 16, settings={"node": name}, secret=mark * 32)
    joining = tmp_path / "kv-1" / "node"

    assert node_directory.secret_from_sibling_node(joining, b"b" * 16) == b"b" * 32
    assert node_directory.secret_from_sibling_node(joining, b"c" * 16) == b""
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert node_directory.secret_from_sibling_node(joining, b"b" * 16) == b""
