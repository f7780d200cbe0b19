"""Tests that the backup commands tell an operator which data a backup has, and what to beware."""

import asyncio
import re
import shutil
from pathlib import Path

import pytest

from shardkv.cluster.backup import ancestry, retention
from simulator.node import CLUSTER
from tests.support.simulated_cli import SimulatedCli, simulated_cli

URL = "local://history"
LOST, NEW = CLUSTER.hex(), "ee" * 16
BOTH_KINDS = pytest.mark.parametrize("words", ["nightly --keep 7", URL])


@pytest.fixture
def cli(tmp_path: Path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    with simulated_cli(capsys) as cli:
        yield cli


def replace_with_empty_cluster(cli: SimulatedCli, monkeypatch) -> None:
    monkeypatch.setattr("tests.support.simulated_cli.CLUSTER", bytes.fromhex(NEW))
    cli.wait(cli.kv.delete_prefix("first"))
    cli.wait(asyncio.sleep(2))


@pytest.mark.long
@BOTH_KINDS
def test_a_backup_of_another_cluster_warns_and_counts_its_keys(cli, monkeypatch, words) -> None:
    first = cli.run(f"backup {words}")
    replace_with_empty_cluster(cli, monkeypatch)

    second = cli.run(f"backup {words}")

    assert "warning" not in first.err and " 12 keys" in first.out
    assert f"also holds cluster {LOST}" in second.err and " 0 keys" in second.out
    listing = cli.run(f"backup list {words.split()[0]}").out
    assert re.search(f"{LOST}.* 12 keys", listing) and re.search(f"{NEW}.* 0 keys", listing)


@pytest.mark.long
@BOTH_KINDS
def test_a_restored_cluster_is_backed_up_without_a_warning(cli, monkeypatch, words) -> None:
    cli.run(f"backup {words}")
    replace_with_empty_cluster(cli, monkeypatch)
    controller = cli.scene.cluster.nodes["n1"].host.replicas[0].store
    rows = controller.overlay()
    for parent in (LOST, "dd" * 16):
        ancestry.append(rows, ancestry.Ancestor(parent, ""))
    controller.commit(rows.writes(), controller.applied, None)

    assert "warning" not in cli.run(f"backup {words}").err


@pytest.mark.long
def test_every_reader_of_a_scheduled_backup_names_the_other_cluster(cli, monkeypatch) -> None:
    cli.run("backup nightly --keep 7")
    good = cli.json("backup nightly --keep 7")["backup"]
    replace_with_empty_cluster(cli, monkeypatch)
    empty = cli.json("backup nightly --keep 1")["backup"]
    Path("latest").symlink_to(empty)

    for line in (
        f"restore {empty} --data new",
        "backup verify latest",
        f"export a b --from {empty}",
    ):
        assert re.search(f"{LOST}.*{Path(good).name}.* 12 keys", cli.run(line).err), line

    assert cli.json(f"restore {good} --data good")["keys"] == 12
    shutil.copytree(good, "nightly/renamed")
    assert "warning" not in cli.run("backup verify nightly/renamed").err


def test_a_long_listing_does_not_hide_the_lost_cluster(cli, monkeypatch) -> None:
    monkeypatch.setattr(retention, "LISTED_MAX", 1)
    good = Path(cli.json("backup nightly --keep 7")["backup"])
    replace_with_empty_cluster(cli, monkeypatch)
    cli.run("backup nightly --keep 7")

    refusal = cli.run("restore nightly --data new", 1).err

    assert re.search(f"{good.name}.*{LOST}.* 12 keys", refusal)


def test_an_unreadable_backup_is_listed_and_does_not_stop_the_next(cli) -> None:
    Path(cli.json("backup nightly --keep 7")["backup"], "manifest").write_text("damaged")

    cli.run("backup nightly --keep 7")

    damaged, good = cli.json("backup list nightly", 1)["backups"]
    assert damaged["damage"] and (good["keys"], good["damage"]) == (12, None)


def test_the_choices_and_the_verification_of_a_history_count_keys(cli, monkeypatch) -> None:
    cli.run(f"backup {URL}")
    replace_with_empty_cluster(cli, monkeypatch)
    cli.run(f"backup {URL}")

    refusal = cli.run("backup extract history new", 1).err

    [command] = re.findall("shardkv (.*)  #.* 12 keys", refusal)
    assert cli.json(command)["keys"] == 12
    assert [one["keys"] for one in cli.json("backup verify history")["series"]] == [0, 12]


def test_a_command_word_is_not_taken_for_a_new_directory(cli) -> None:
    for word in ("list", "extract", "verify"):
        assert f"./{word}" in cli.run(f"backup {word}", 2).err
    assert not any(Path().iterdir())

    cli.run("backup ./list --keep 2")
    cli.run("backup list --keep 2")  # A scheduled job that already uses the name keeps working.
    cli.run("backup list", 2)
    assert len(cli.json("backup list list")["backups"]) == 2
