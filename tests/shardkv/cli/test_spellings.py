"""Tests for the alternative spellings that the CLI accepts and its hints for invalid ones."""

import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from shardkv.cli.main import COMMANDS, CTL_COMMANDS, run, shardkv
from shardkv.cli.spellings import normalized


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep commands away from the cluster that the quick start leaves in the checkout."""
    monkeypatch.chdir(tmp_path)


def parsed(line: str) -> tuple[str, dict[str, object]]:
    """Parse a command line without running it. Returns the command and its parameters."""
    context = click.Context(shardkv, info_name="shardkv", **shardkv.context_settings)
    words = normalized(context, shlex.split(line))
    while isinstance(context.command, click.Group):
        name = words.pop(0)
        command = context.command.get_command(context, name)
        assert command is not None, line
        if isinstance(command, click.Group):
            context = click.Context(command, context, name)
        else:
            context = command.make_context(name, words, context)
    return context.command_path, context.params


def error_of(capsys: pytest.CaptureFixture[str], line: str) -> str:
    assert run(shlex.split(line)) == 2
    return capsys.readouterr().err


def commands(group: click.Group = shardkv) -> Iterator[tuple[list[str], click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from (([name, *path], inner) for path, inner in commands(command))
        else:
            yield [name], command


@pytest.mark.long
def test_every_long_option_works_with_one_dash_before_and_after_its_command() -> None:
    context = click.Context(shardkv, info_name="shardkv", **shardkv.context_settings)
    for path, command in commands():
        for option in command.params:
            for name in (one for one in option.opts if one.startswith("--")):
                assert isinstance(option, click.Option)
                values = [] if option.is_flag else ["1"] * option.nargs
                expected = [*path, name, *values]
                assert normalized(context, [*path, name[1:], *values]) == expected
                assert normalized(context, [name[1:], *values, *path]) == expected


@pytest.mark.parametrize(
    ("line", "same"),
    [
        ("get k -timeout=3s", "get k --timeout 3"),
        ("-timeout=3s get k -consistency=ONE", "get k --timeout 3 --consistency one"),
        ("-ttl KEEP put k v", "put k v --ttl keep"),
        ("-after get list", "list --after get"),
        ("-json ctl recover plan 1", "ctl recover plan 1 --json"),
        ("ctl -dry-run leave 1", "ctl leave 1 --dry-run"),
        ("add stock -5 -ttl=1m", "add --ttl 60 -- stock -5"),
        ("lock name -ttl=9s -- ls -json", "lock --ttl 9 name -- ls -json"),
        ("get k -json=True", "get k --json"),
        ("get k --json --json=false", "get k"),
        ("redis -tls-client-auth=no", "redis --no-tls-client-auth"),
        ("node --data d --heal --log-level x", "node --data d --heal true --log-level x"),
        ("node -no-heal -data d", "node --data d --heal false"),
        ("probe READY", "probe ready"),
        ("ctl growth OFF", "ctl growth off"),
        ("ctl growth on", "ctl growth auto"),
    ],
)
def test_equivalent_spellings_parse_the_same(line: str, same: str) -> None:
    assert parsed(line) == parsed(same)


def test_keys_and_values_are_never_rewritten() -> None:
    assert parsed("txn --put -json -timeout=3")[1]["put"] == ((b"-json", "-timeout=3"),)
    assert parsed("txn -put=k -json")[1]["put"] == ((b"k", "-json"),)
    assert parsed("put -- -json --json=false")[1]["value"] == "--json=false"
    assert parsed("server -node-id -address")[1]["node_id"] == "-address"


@pytest.mark.parametrize("line", ["-help", "get -help", "ctl -help", "-version"])
def test_help_with_one_dash(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(line.split()) == 0
    assert capsys.readouterr().out.startswith(("Usage: shardkv", "shardkv "))


def test_errors_follow_the_json_switch(capsys: pytest.CaptureFixture[str]) -> None:
    assert json.loads(error_of(capsys, "get -json"))["code"] == "UsageError"
    assert error_of(capsys, "put -- --json").startswith("shardkv put:")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        *(
            (
                f"delete {option} user/",
                "delete --prefix PREFIX",
            )
            for option in ("--recursive", "-r", "-rf", "--all")
        ),
        ("files rm -r video/", "exact keys"),
        ("get --prefix user/", "list PREFIX --values"),
        ("get k -o out", "get KEY > FILE"),
        ("put k --file photo.jpg", "put KEY - < FILE"),
        ("list --prefix user/", "`shardkv list [PREFIX]`"),
        ("list --from a", "--after KEY"),
        ("ctl forget --node n2", "`shardkv ctl forget NODE`"),
        ("redis --port 6380", "--listen HOST:PORT"),
        ("restore --dir backup", "--data is the destination"),
        ("get k -tiemout=3", "'--timeout'"),
        ("node --log_level info", "'--log-level'"),
        ("decr visits", "'add KEY -1'"),
        ("pexpire k 500", "500ms"),
        ("insert k v", "--if-version 0"),
        ("auth secret", "'login'"),
        ("revoke web", "replaces"),
        ("user grant web", "replaces"),
        ("remove n2", "'ctl drain' for a node"),
        ("files delete a", "'rm'"),
        ("GET k", "'get'"),
    ],
)
def test_error_suggests_the_intended_spelling(
    capsys: pytest.CaptureFixture[str], line: str, expected: str
) -> None:
    assert expected in error_of(capsys, line)


@pytest.mark.parametrize(
    "line",
    [
        *(
            "unlock a",
            "release a",
            "restart",
            "reset",
            "expireat k 1",
            "unwatch a",
            "delete-prefix",
        ),
        *("ctl unforget", "ctl restore", "access no", "access of", "user rename"),
        *("user add a --read-only", "user set a --no-read", "user set a --no-operate"),
        *("get k --ex 5", "expire --prefix a", "persist --prefix a"),
        *("delete --force a", "delete --value v", "add --typo 5", "up -d", "get k --listen a:1"),
        *("auto --nodes 3", "node --log-file a.log", "node --no-listen-host"),
    ],
)
def test_error_makes_no_misleading_suggestion(
    capsys: pytest.CaptureFixture[str], line: str
) -> None:
    message = error_of(capsys, line).lower()
    assert not any(hint in message for hint in ("you mean", "without a name", "put -- before"))


@pytest.mark.parametrize("verb", sorted(CTL_COMMANDS.keys() - COMMANDS.keys()))
def test_a_ctl_command_is_found_without_ctl(capsys: pytest.CaptureFixture[str], verb: str) -> None:
    assert f"'ctl {verb}'" in error_of(capsys, verb)
