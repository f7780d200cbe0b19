"""Tests that an export and import, by any interface, copies a store whole or fails."""

import json
import stat
from contextlib import ExitStack
from pathlib import Path

import pytest

import shardkv
from tests.support.one_of_everything import KINDS, RECORDS, assert_is_copy, filled
from tests.support.simulated_cli import simulated_cli

NOT_IN_TABLES = {"record", "model", "file", "expiring-file"}
UNFIT = {
    "shardkv": set(),
    "csv": NOT_IN_TABLES,
    "jsonl": NOT_IN_TABLES,
    "json": NOT_IN_TABLES | {"binary", "ttl", "lease", "redis-small", "redis-large"},
}
"""The kinds of data that each format cannot hold."""


class Python:
    def __init__(self, cli):
        self.cli = cli

    def export(self, prefix, path, kind, **options):
        self.cli.wait(self.cli.kv.export_file(path, prefix, format=kind, **options))
        return path

    def refuse(self, prefix, path, kind):
        with pytest.raises(shardkv.InvalidArgument, match=r'cannot hold.*format="shardkv"'):
            self.export(prefix, path, kind)

    def import_(self, path):
        self.cli.wait(self.cli.kv.import_file(path))


class Command(Python):
    def export(self, prefix, path, kind, values_only=False):
        self.cli.run(f"export '{prefix}' {path} --format {kind}" + " --values-only" * values_only)
        return path

    def refuse(self, prefix, path, kind):
        said = self.cli.run(f"export '{prefix}' {path} --format {kind}", status=1).err
        assert "cannot hold" in said and "--format shardkv" in said

    def import_(self, path):
        self.cli.run(f"import {path}")


class CommandWithoutOptions(Command):
    def export(self, prefix, path, kind):
        path = path.with_suffix("" if kind == "shardkv" else f".{kind}")
        self.cli.run(f"export '{prefix}' {path}")
        return path / "keys.jsonl" if kind == "shardkv" else path


def hold(cli, stack: ExitStack, kinds) -> None:
    """Fill the store, and hold its lease and its lock until the stack is closed."""
    block = filled(cli.kv, kinds)
    cli.wait(block.__aenter__())
    stack.callback(lambda: cli.wait(block.__aexit__(None, None, None)))


def copies(interface, kind):
    is_quick = (interface, kind) == (CommandWithoutOptions, "shardkv")
    return pytest.param(interface, kind, marks=[] if is_quick else [pytest.mark.long])


@pytest.mark.parametrize(
    ("interface", "kind"),
    [copies(each, kind) for each in (Python, Command, CommandWithoutOptions) for kind in UNFIT],
)
def test_a_copy_behaves_like_the_original(interface, kind, tmp_path: Path, capsys):
    kinds = set(KINDS) - UNFIT[kind]
    with simulated_cli(capsys) as cli, ExitStack() as stack:
        hold(cli, stack, kinds)
        path = interface(cli).export("", tmp_path / "copy", kind)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600

    with simulated_cli(capsys) as cli:
        interface(cli).import_(path)
        cli.wait(assert_is_copy(cli.kv, kinds, has_lock=False))


@pytest.mark.long
@pytest.mark.parametrize("interface", [Python, Command])
@pytest.mark.parametrize("kind", UNFIT)
def test_a_prefix_is_copied_whole_or_the_export_fails(interface, kind, tmp_path: Path, capsys):
    with simulated_cli(capsys) as cli, ExitStack() as stack:
        hold(cli, stack, KINDS)
        for each in UNFIT[kind]:
            interface(cli).refuse(f"{each}/", tmp_path / each, kind)
        assert [*tmp_path.iterdir()] == []
        kinds = set(KINDS) - UNFIT[kind]
        paths = [
            interface(cli).export(f"{each}/", tmp_path / f"{each}.{kind}", kind) for each in kinds
        ]

    with simulated_cli(capsys) as cli:
        for path in paths:
            interface(cli).import_(path)
        cli.wait(assert_is_copy(cli.kv, kinds, has_lock=False))


@pytest.mark.long
@pytest.mark.parametrize("interface", [Python, Command])
def test_only_an_option_leaves_out_indexes_files_and_collections(interface, tmp_path: Path, capsys):
    with simulated_cli(capsys) as cli, ExitStack() as stack:
        hold(cli, stack, {"record", "file", "redis-large"})
        path = interface(cli).export("", tmp_path / "values", "json", values_only=True)

    keys = [key for key in json.loads(path.read_text()) if "/" in key]
    assert keys == ["record/ada", "record/bob"]


@pytest.mark.long
@pytest.mark.parametrize("source", ["store", "backup"])
def test_some_records_take_their_indexes_to_a_new_prefix(source, tmp_path: Path, capsys):
    with simulated_cli(capsys) as cli, ExitStack() as stack:
        hold(cli, stack, {"record", "model"})
        cli.run(f"backup {tmp_path}/backup")
        origin = f"--from {tmp_path}/backup" if source == "backup" else ""
        cli.run(f"export record/a {tmp_path}/some {origin}")
        for _ in range(2):
            cli.run(f"import {tmp_path}/some --prefix copy/")

        indexes = [
            (each["prefix"], each["unique"]) for each in cli.json("indexes copy/")["indexes"]
        ]
        assert sorted(indexes) == [("copy/record/", False), ("copy/record/", True)]
        with pytest.raises(shardkv.UniqueViolation):
            cli.wait(cli.kv.view("copy/record/").put("eve", RECORDS["ada"]))


def test_an_import_writes_no_row_if_the_target_cannot_have_its_index(tmp_path: Path, capsys):
    with simulated_cli(capsys) as cli, ExitStack() as stack:
        hold(cli, stack, {"record"})
        cli.run(f"export record/ {tmp_path}/all")
        twins = cli.kv.view("copy/record/")
        cli.wait(twins.put_many({key: {"email": "same"} for key in "xy"}))

        assert "same email" in cli.run(f"import {tmp_path}/all --prefix copy/", status=1).err
        assert cli.wait(twins.count()) == 2
