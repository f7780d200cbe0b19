"""Tests for CLI usage, errors and exit statuses without a cluster. None may print a traceback."""

import io
import json
import os
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

from labrpc.errors import AddressInUse, CannotListen
from shardctrler.errors import OutcomeUnknown as ChangeUnknown
from shardkv.cli.failures import Exit, report_for
from shardkv.cli.main import COMMANDS, run, shardkv
from shardkv.cli.nodes import default_address
from shardkv.cli.server import quorum_notes
from shardkv.cluster.admin.cluster_init import ClusterOptions, new_cluster_file
from shardkv.common.version import __version__
from shardkv.errors import Unavailable, Unfinished, no_node_reachable_error
from shardkv.settings.table import ConfigError
from tests.support.platforms import needs_linux
from tests.support.ports import free_base_port, free_port

ROOT = Path(__file__).parents[3]
# These ports are reserved, so nothing listens on them. They vary, so keep them out of test IDs.
DEAD, ALSO_DEAD = (f"127.0.0.1:{free_port()}" for _ in range(2))


@pytest.fixture(autouse=True)
def somewhere_without_a_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in list(os.environ):
        if name.startswith("SHARDKV_"):
            monkeypatch.delenv(name)


def run_cli(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    status = run(arguments)
    captured = capsys.readouterr()
    assert "Traceback" not in captured.err
    return status, captured.out, captured.err


@pytest.mark.parametrize("arguments", [["help"], ["--help"], ["-h"]])
def test_help_is_usage_on_stdout(capsys: pytest.CaptureFixture[str], arguments: list[str]) -> None:
    status, out, err = run_cli(capsys, *arguments)

    assert (status, err) == (0, "")
    assert out.startswith("Usage: shardkv")
    assert all(name in out for name in COMMANDS)


def test_cli_docs_list_every_command() -> None:
    table = (ROOT / "docs/cli.md").read_text().partition("| Task | Commands |")[2].split("\n\n")[0]

    assert sorted(table.split("`")[1::2]) == sorted(COMMANDS)


@pytest.mark.parametrize("command", [name for name in COMMANDS if name != "help"])
def test_every_command_has_help_with_an_example(
    capsys: pytest.CaptureFixture[str], command: str
) -> None:
    status, out, _ = run_cli(capsys, command, "--help")

    assert status == 0
    assert out.startswith(f"Usage: shardkv {command}")
    assert run_cli(capsys, "help", command)[1] == out
    assert "Example" in out


def leaves(
    command: click.Command, words: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield every leaf command with the words that invoke it."""
    if not isinstance(command, click.Group):
        yield words, command
        return
    context = click.Context(command)
    for name in command.list_commands(context):
        found = command.get_command(context, name)
        assert found is not None, (words, name)
        yield from leaves(found, (*words, name))


CTL = {words[1:]: command for words, command in leaves(shardkv) if words[0] == "ctl"}
CHANGES_NOTHING = [
    ("query",),
    ("plan",),
    ("verify",),
    ("compact",),
    ("explain",),
    ("wait",),
    ("recover", "plan"),
]
"""`compact` rewrites files, but changes no key and no configuration."""


def test_every_mutating_ctl_command_has_dry_run() -> None:
    options = {
        words: {name for parameter in command.params for name in parameter.opts}
        for words, command in CTL.items()
    }

    assert [words for words, known in options.items() if "--dry-run" not in known] == (
        CHANGES_NOTHING
    )


def examples(command: click.Command) -> list[list[str]]:
    """Return the `shardkv` command lines in a command's help, split into words."""
    lines = (command.epilog or "").replace("\b\n", "").splitlines()
    found = []
    for line in lines:
        words = shlex.split(line.removeprefix("Example:"), comments=True)
        while "shardkv" in words:
            words = words[words.index("shardkv") + 1 :]
            ends = [at for at, word in enumerate(words) if word in ("|", "&&", "<", ">")]
            found.append(words[: min(ends, default=len(words))])
            words = words[len(found[-1]) :]
    return found


@pytest.mark.parametrize(
    ("words", "command"), [pytest.param(*leaf, id=" ".join(leaf[0])) for leaf in leaves(shardkv)]
)
def test_every_help_example_parses(words: tuple[str, ...], command: click.Command) -> None:
    """Users copy the examples, so their options must exist and their values must be in range."""
    shown = examples(command)

    for example in shown:
        parse(shardkv, "shardkv", example)
    ours = [example for example in shown if tuple(example[: len(words)]) == words]
    assert ours or words in WITHOUT_EXAMPLES, "no example shows this command"


def test_drain_help_waits_for_the_node_to_exit_before_forget(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Right after `kill`, the node still responds, so `ctl forget` would be rejected."""
    _, out, _ = run_cli(capsys, "ctl", "drain", "--help")

    assert "&& kill $(cat data/n4/LOCK)\n" in out
    assert "flock data/n4/LOCK true && shardkv ctl forget n4" in out


@pytest.mark.parametrize("age", ["0", "7200", "86400"])
def test_max_age_accepts_the_same_range_as_the_api(age: str) -> None:
    """Python and HTTP accept 0 to 86,400 seconds, which differs from the range of timeouts."""
    parse(shardkv, "shardkv", ["get", "k", "--consistency", "stale", "--max-age", age])


WITHOUT_EXAMPLES = [("version",), ("help",)]


def parse(
    command: click.Command, name: str, words: list[str], parent: click.Context | None = None
) -> None:
    """Parse a command line as if to run it. Raises UsageError."""
    context = command.make_context(name, list(words), parent=parent)
    if isinstance(command, click.Group):
        rest = [*context._protected_args, *context.args]
        found, sub, rest = command.resolve_command(context, rest)
        assert sub is not None and found is not None
        parse(sub, found, rest, context)


@pytest.mark.parametrize("words", list(CTL), ids=" ".join)
def test_every_ctl_command_has_help_with_an_example(
    capsys: pytest.CaptureFixture[str], words: tuple[str, ...]
) -> None:
    status, out, _ = run_cli(capsys, "ctl", *words, "--help")

    assert status == 0
    assert "Example" in out


def test_no_arguments_is_usage_on_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    status, out, err = run_cli(capsys)

    assert (status, out) == (2, "")
    assert "Usage: shardkv" in err


@pytest.mark.parametrize("arguments", [["--version"], ["version"]])
def test_version_is_printed(capsys: pytest.CaptureFixture[str], arguments: list[str]) -> None:
    assert run_cli(capsys, *arguments)[:2] == (0, f"shardkv {__version__}\n")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        pytest.param(["gett", "k"], "unknown command 'gett'; did you mean 'get'?", id="a typo"),
        pytest.param(["nosuch"], "unknown command 'nosuch' (see", id="no word is near"),
        pytest.param(["ctl", "lev", "1"], "unknown command 'lev'; did you mean 'leave'?", id="ctl"),
        pytest.param(["zzz\x1b[31m"], "unknown command 'zzz\\x1b[31m'", id="an escape sequence"),
        pytest.param(["put", "k"], "Missing argument 'VALUE'", id="put without a value"),
        pytest.param(["get"], "Missing argument 'KEY'", id="get without a key"),
        pytest.param(["get", "k", "--tiemout", "1"], "No such option", id="an unknown option"),
        pytest.param(["put", "n", "-5"], "starts with a dash: `shardkv put -- KEY VALUE`",
                     id="a value below 0"),
        pytest.param(["put", "greeting", "hello", "world"], "quote a value that contains spaces",
                     id="a value of two words"),
        pytest.param(["probe"], "Choose from: live, ready", id="a message of several lines"),
        pytest.param(["ctl", "join", "3=n1"], "shardkv ctl join: no cluster", id="a verb is named"),
        *(
            pytest.param([word], f"did you mean '{meant}'?", id=f"{word} elsewhere")
            for word, meant in [("set", "put"), ("ls", "list"), ("rm", "delete"),
                                ("start", "up"), ("leave", "ctl leave")]
        ),
        pytest.param(["stop"], "unknown command 'stop' (see", id="stop is not top"),
        pytest.param(["join", "--addr", DEAD], "'init --join' for a node, or 'ctl join' for a",
                     id="a node that joins"),
        pytest.param(["export", "--out", "x"], "without a name: `shardkv export PREFIX DIR",
                     id="an argument with a name"),
        *(
            pytest.param([*command, "1"], f"did you mean '{meant}'?", id=" ".join(command))
            for *command, meant in [
                ("up", "--port", "--base-port"), ("node", "--port", "--client"),
                ("status", "--port", "--endpoints"), ("init", "--addr", "--client"),
                ("get", "k", "--host", "--endpoints"), ("up", "--dir", "--data"),
                ("auto", "--name", "--node"), ("put", "k", "v", "--ex", "--ttl"),
            ]
        ),
        *(
            pytest.param([*command, option, "1", option, "1"], f"{option} was given 2 times",
                         id=f"{command[0]} {option} twice")
            for command, option in [
                (["put", "k", "v"], "--if-version"), (["put", "k", "v"], "--idempotency-key"),
                (["append", "k", "v"], "--idempotency-key"), (["delete", "k"], "--if-version"),
                (["delete", "k"], "--idempotency-key"), (["import", "."], "--prefix"),
                (["bench"], "--prefix"),
            ]
        ),
        pytest.param(["batch", "k", "v", "--if-version", "k", "1", "--if-version", "k", "2"],
                     "--if-version was given twice for 'k'", id="a batch's condition twice"),
        pytest.param(["delete", "a", "b", "--if-version", "1"],
                     "--if-version requires a single key",
                     id="one version for two keys"),
        pytest.param(["put", "k", "v", "--ttl", "2w"], "such as 500ms, 5m, 12h or 7d",
                     id="a ttl in weeks"),
        pytest.param(["txn", "--put", "k"], "see `shardkv txn --help`", id="a put without value"),
        pytest.param(["get", "--escaped", "a\\q"], "contains an invalid escape sequence",
                     id="an escape that `list` never prints"),
        *(
            pytest.param(["get", "k", "--timeout", text], "must be a number of seconds above 0",
                         id=f"timeout {text!r}")
            for text in ["0", "-1", "1e3", "NaN", "inf", "", " 5 ", "+5", "5_000", "\uff15",
                         "3601", "9" * 400, "1.2.3"]
        ),
        *(
            pytest.param(["put", "k", "v", "--if-version", text], "", id=f"if-version {text!r}")
            for text in ["-1", "1e3", "+5", " 5 ", "5_000", "NaN", str(2**64), "x"]
        ),
        pytest.param(["put", "k", "v", "--if-version", str(2**63)],
                     f"{2**63} must be from 0 to {2**63 - 1}", id="if-version above all"),
        pytest.param(["put", "k", "v", "--if-version", "9" * 400],
                     "of at most 19 digits", id="if-version of 400 digits"),
        *(
            pytest.param([*command, ""], "must be a path of 1 to 4096", id=f"{command[0]} nowhere")
            for command in [["up", "--data"], ["node", "--data"],
                            ["node", "--data", "d", "--config"],
                            ["init", "--node", "n4", "--join", DEAD, "--data"]]
        ),
        *(
            pytest.param(["ctl", "join", f"{gid}=n1"], f"ID from 1 to {2**31 - 1}", id=f"gid {gid}")
            for gid in [0, 2**31]
        ),
        *(
            pytest.param(["up", "--base-port", text], "", id=f"port {text!r}")
            for text in ["0", "-1", "65536", "abc", "0x50", "\uff18\uff10", "80"]
        ),
        *(
            pytest.param(["get", "k", "--endpoints", text], "--endpoints: ", id=f"at {text!r}")
            for text in ["", "host", "host:", ":7000", "::1:7000", "http://h:1", "a:1,,b:2",
                         "h" * 300 + ":1", "h:1\x00", "h:1\nx"]
        ),
        *(
            pytest.param(["ctl", *verb, "--", *text], "must be", id=f"ctl {verb[-1]} {text[0]!r}")
            for verb, text in [
                (["move"], ["-1", "1"]), (["move"], ["17", "0x2"]), (["leave"], ["-1"]),
                (["join"], ["-1=n1"]), (["query"], ["-1"]), (["transfer"], ["-1", "n1"]),
                (["add-replica"], ["1e3", "n1"]), (["remove-replica"], ["\uff11", "n1"]),
                (["replace"], ["x:n2", "n3"]), (["replace"], ["-1:n2", "n3"]),
                (["recover", "plan"], ["-1"]), (["abandon", "--cluster", "0"], ["0"]),
            ]
        ),
        pytest.param(["ctl", "join", "n4,n5"], "must be GID=NODE,NODE,...", id="no gid"),
        pytest.param(["ctl", "join", "3=n4,,n5"], "an empty node name", id="no node"),
        pytest.param(["ctl", "join", "-3=n4"], "No such option", id="a negative gid"),
        pytest.param(["ctl", "leave", "x"], "must be a decimal integer", id="leave of no number"),
        pytest.param(["ctl", "move", "1", str(2**31)], "must be from 0 to", id="gid too large"),
        pytest.param(["ctl", "replace", "n1"], "Missing argument 'NEW'", id="replace by whom"),
        pytest.param(["ctl", "replace", "x:n1", "n2"], "'x:n1': the group", id="of no group"),
        pytest.param(["ctl", "replace", "-1:n1", "n2"], "No such option", id="of group -1"),
        pytest.param(["ctl", "transfer", str(2**31), "n1"], "must be from 0 to", id="no such gid"),
        pytest.param(["ctl", "add-replica", "one", "n1"], "must be a decimal integer", id="a word"),
        pytest.param(["import", "absent"], "no such directory", id="import from nowhere"),
        *(
            pytest.param(["list", "--limit", text], "", id=f"list of {text!r}")
            for text in ["0", "-1", "1e3", "", "x", str(2**64)]
        ),
        pytest.param(["get", "k", "--consistency", "strong"], "is not one of", id="no consistency"),
        pytest.param(["get", "k", "--max-age", "2"], "requires --consistency stale",
                     id="not stale"),
        *(
            pytest.param(["get", "k", "--consistency", "stale", "--max-age", text],
                         "must be a number of seconds", id=f"an age of {text!r}")
            for text in ["-1", "NaN", "inf", "", "1e3", "86401"]
        ),
        pytest.param(["get", "k", "--consistency", "quorum", "--max-age", "2"],
                     "requires --consistency stale", id="a quorum is not stale"),
        pytest.param(["put", "k", "v", "--consistency", "stale"], "is not one of", id="stale put"),
        pytest.param(["batch"], "nothing to do", id="a batch of nothing"),
        pytest.param(["batch", "k", "v", "l"], "the last key, 'l', has no value", id="half a pair"),
        pytest.param(["batch", "k", "v", "--if-version", "k", "x"], "must be a decimal integer",
                     id="a batch if x"),
        pytest.param(["batch", "k", "v", "--if-version", "l", "1"], "the batch does not write",
                     id="a condition of another key"),
        pytest.param(["batch", "k", "-", "l", "-"], "only one value can be read", id="stdin twice"),
        pytest.param(["backup", "verify"], "backup verify DIR", id="verify what"),
        pytest.param(["backup", "verify", ""], "expected exactly one DIR",
                     id="verify an unset variable"),
        pytest.param(["top", "--interval", "0"], "must be a number of seconds", id="top at once"),
        pytest.param(["top"], "no cluster found: pass --endpoints", id="top of none"),
        pytest.param(["export", "", ""], "must be a path", id="export to nowhere"),
        pytest.param(["export", "p"], "Missing argument", id="export of no place"),
        pytest.param(["get", "k"], "no cluster found: pass --endpoints, set SHARDKV_ENDPOINTS",
                     id="none"),
        pytest.param(["up", "--nodes", "2", "--replicas", "3", "--data", "d"],
                     "--replicas 3 requires at least 3 nodes, but the cluster has 2",
                     id="too few nodes"),
        pytest.param(["init", "--data", "d", "--node", "N 1", "--join", DEAD],
                     "--client is required", id="a name without a number"),
        pytest.param(["init", "--data", "d", "--node", "n\x1b", "--client", "h:1", "--join", DEAD],
                     "--node: 'n\\x1b' must be 1 to 63", id="no name"),
        pytest.param(["init", "--data", "d", "--node", "n1", "--client", "0.0.0.0:1", "--join",
                      DEAD], "without TLS", id="public without TLS"),
        pytest.param(["init", "--data", "d", "--node", "n1", "--peer", "127.0.0.1:7400", "--join",
                      DEAD], "three different addresses", id="client and peer at one port"),
    ],
)  # fmt: skip
def test_usage_error_prints_one_line_and_exits_2(
    capsys: pytest.CaptureFixture[str], arguments: list[str], message: str
) -> None:
    status, out, err = run_cli(capsys, *arguments)

    assert (status, out) == (2, "")
    assert message in err
    assert err.startswith("shardkv")
    assert err.count("\n") == 1
    assert err.rstrip("\n").isprintable()
    assert not Path("d").exists()


@pytest.mark.parametrize(
    "command",
    [
        ["get", "k"],
        ["put", "k", "v"],
        ["batch", "k", "v"],
        ["top"],
        ["append", "k", "v"],
        ["delete", "k"],
        ["list"],
        ["get", "k", "--consistency", "stale"],
        ["export", "k", "d"],
        ["status"],
        ["ctl", "query"],
        ["ctl", "leave", "1"],
        ["ctl", "replace", "n1", "n2"],
        ["ctl", "remove-replica", "1", "n1"],
        ["ctl", "wait"],
        ["init", "--data", "d", "--node", "n9", "--client", "127.0.0.1:1234", "--join"],
    ],
    ids=lambda command: " ".join(command),
)
def test_unreachable_cluster_exits_3_and_lists_each_endpoint(
    capsys: pytest.CaptureFixture[str], command: list[str]
) -> None:
    endpoints = f"{DEAD},{ALSO_DEAD}"
    at = [endpoints] if command[0] == "init" else ["--endpoints", endpoints]
    status, out, err = run_cli(capsys, *command, *at, "--timeout", "1")

    assert (status, out) == (3, "")
    assert "no node is reachable" in err
    assert DEAD in err
    assert ALSO_DEAD in err
    waits = command == ["ctl", "wait"]  # it also prints what it is waiting for
    assert err.count("\n") == 1 + waits
    assert not Path("d").exists()


@pytest.mark.parametrize(
    "arguments",
    [
        ["get", "k", "--server", DEAD, "--timeout", "500ms"],
        ["--server", DEAD, "--timeout", "0.5s", "get", "k"],
        ["-server", DEAD, "-timeout=0.5s", "-consistency", "quorum", "put", "k", "v"],
        ["-server", DEAD, "-timeout=0.5s", "-consistency=one", "status"],
        ["--endpoints", DEAD, "ctl", "--timeout", "0.5", "query"],
        ["get", "k", "--server", "localhost:1", "--timeout", "9", "--server", DEAD, "--timeout=1"],
    ],
    ids=lambda arguments: " ".join(arguments).replace(DEAD, "DEAD"),
)
def test_option_aliases_and_options_before_the_command_work(
    capsys: pytest.CaptureFixture[str], arguments: list[str]
) -> None:
    """If a repeated option does not affect what is written, the last value wins."""
    status, _, err = run_cli(capsys, *arguments)

    assert status == 3
    assert DEAD in err and "localhost" not in err


def test_options_without_a_command_are_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_cli(capsys, "--json")[0] == 2
    assert run_cli(capsys, "--server", DEAD, "--help") == run_cli(capsys, "--help")


def test_unknown_outcome_is_not_reported_as_a_rejection() -> None:
    """A user who retries a supposedly rejected change would apply it twice."""
    failure = report_for(ChangeUnknown("no answer in time"))

    assert failure.status == Exit.UNKNOWN and "outcome unknown" in failure.message


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "status", "lines"),
    [
        ("version >&-", 0, 1),  # the line that names the LevelDB binding
        ("version 2>&-", 0, 0),
        ("nosuch 2>&-", 2, 0),
        ("version > /dev/full", 1, 1),
        ("help > /dev/full", 1, 1),
    ],
)
@needs_linux("/dev/full")
def test_unwritable_output_does_not_change_the_exit_status(
    command: str, status: int, lines: int
) -> None:
    """A script that retries a supposedly failed command would run it twice. Python's own status for
    unwritable output is 120."""
    environment = {k: v for k, v in os.environ.items() if k != "PYTHONUNBUFFERED"}
    ended = subprocess.run(
        ["sh", "-c", f'"$0" -m shardkv {command}', sys.executable],
        env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, check=False,
    )  # fmt: skip
    assert (ended.returncode, ended.stderr.count("\n")) == (status, lines), ended.stderr


def test_node_joining_remote_peers_needs_an_explicit_address() -> None:
    """The address derived from its number would be a loopback address, which its peers cannot
    reach."""
    known = {f"n{at}": f"10.0.0.{at}:7400" for at in (1, 2, 3)}

    with pytest.raises(ConfigError, match=r"--client is required.* 10\.0\.0\.1:7400"):
        default_address("n4", known)
    assert (
        default_address("n4", {"n1": "127.0.0.1:7400", "n2": "127.0.0.1:7410"}) == "127.0.0.1:7430"
    )
    assert default_address("n4", {"first": "127.0.0.1:7400"}) is None


def test_json_mode_has_errors_in_json(capsys: pytest.CaptureFixture[str]) -> None:
    status, out, err = run_cli(capsys, "get", "k", "--endpoints", DEAD, "--json", "--timeout", "1")

    assert (status, out) == (3, "")
    error = json.loads(err)
    assert error["code"] == "Unavailable"
    assert "no node is reachable" in error["error"]
    assert error["hint"]


def test_endpoints_variable_takes_precedence_over_the_cluster_file(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHARDKV_ENDPOINTS", "nonsense")
    status, _, err = run_cli(capsys, "get", "k")

    assert status == 2
    assert "SHARDKV_ENDPOINTS: 'nonsense' must be HOST:PORT" in err


def test_seeds_variable_is_used_when_there_is_no_cluster_file(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """For backward compatibility, a cluster file from `up` takes precedence over the variable."""
    monkeypatch.setenv("SHARDKV_SEEDS", f"{DEAD},nonsense")
    assert "SHARDKV_SEEDS: 'nonsense' must be HOST:PORT" in run_cli(capsys, "get", "k")[2]
    monkeypatch.setenv("SHARDKV_SEEDS", DEAD)
    status, _, err = run_cli(capsys, "get", "k", "--timeout", "1")
    assert status == 3
    assert DEAD in err

    made = new_cluster_file(
        ClusterOptions(data=Path("data").absolute(), base_port=free_base_port(3)), cluster="0" * 32
    )
    Path("data").mkdir()
    made.write(Path("data"))
    assert "none of the 3 nodes is responding" in run_cli(capsys, "get", "k", "--timeout", "1")[2]


def test_endpoints_are_discovered_from_local_data_directories(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """`shardkv server -data-dir=./data1` creates such directories, but no cluster file."""
    for number, address in enumerate((DEAD, ALSO_DEAD), 1):
        Path(f"data{number}").mkdir()
        Path(f"data{number}/node.yaml").write_text(f"node: n{number}\nclient: {address}\n")

    status, _, err = run_cli(capsys, "get", "k")

    assert status == 3
    assert DEAD in err
    assert ALSO_DEAD in err


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        ("-write-quorum=4", "exceeds the replication factor of 3"),
        ("--read-quorum 4 -replicas 5", "3 of 5 replicas are enough"),
        ("-address=:8080", "must be HOST:PORT"),
        ("-address=0.0.0.0:8080", "set SHARDKV_LISTEN_HOST=0.0.0.0"),
        ("-address=localhost:45536", "requires SHARDKV_HTTP to be set"),
        ("-seed-nodes=localhost", "must be HOST:PORT"),
    ],
)
def test_server_explains_unsupported_compatibility_flags(
    capsys: pytest.CaptureFixture[str], flags: str, why: str
) -> None:
    status, _, err = run_cli(capsys, "server", "-node-id=n1", *flags.split())

    assert status == 2
    assert why in err
    assert not Path("data").exists()


@pytest.mark.parametrize(
    ("copies", "read", "write", "has_note"),
    [(3, None, None, False), (3, 2, 2, False), (3, 1, 1, True), (5, 3, 2, True), (1, 1, 1, True)],
)
def test_quorum_flags_below_a_majority_produce_a_note(
    copies: int, read: int | None, write: int | None, has_note: bool
) -> None:
    assert bool(quorum_notes(copies, read, write)) is has_note


def test_corrupt_cluster_file_exits_2(capsys: pytest.CaptureFixture[str]) -> None:
    Path("data").mkdir()
    Path("data/cluster.yaml").write_text("format: 1\nnodes: [\n")
    status, _, err = run_cli(capsys, "get", "k")

    assert status == 2
    assert "data/cluster.yaml line 2: invalid YAML" in err


def test_a_value_that_is_too_long_is_refused_before_anything_is_sent(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    stdin = SimpleNamespace(buffer=io.BytesIO(b"x" * (1024 * 1024 + 1)))
    monkeypatch.setattr(sys, "stdin", stdin)
    status, _, err = run_cli(capsys, "put", "k", "-", "--endpoints", DEAD)

    assert status == 1
    assert "value must be at most 1048576 bytes" in err


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_a_completion_script_for_each_shell(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, shell: str
) -> None:
    monkeypatch.setenv("_SHARDKV_COMPLETE", f"{shell}_source")
    with pytest.raises(SystemExit) as ended:
        run([])

    assert ended.value.code == 0
    assert "shardkv" in capsys.readouterr().out


def test_completion_knows_commands(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("_SHARDKV_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", "shardkv st")
    monkeypatch.setenv("COMP_CWORD", "1")
    with pytest.raises(SystemExit):
        run([])

    assert capsys.readouterr().out.strip() == "plain,status"


def test_port_in_use_error_suggests_base_port(
    capsys: pytest.CaptureFixture[str],
) -> None:
    # `up` reports the first busy port, so the base port must be free. The neighbour of an ephemeral
    # port may belong to any outgoing connection on this machine.
    port = free_base_port(3) + 1
    with socket.create_server(("127.0.0.1", port)):
        status, _, err = run_cli(capsys, "up", "--base-port", str(port - 1))

    assert status == Exit.IN_USE
    assert f"cannot listen on 127.0.0.1:{port}" in err
    assert "choose another port with --base-port" in err


def test_non_local_address_is_not_reported_as_port_in_use() -> None:
    """For a cloud's public address, the hint must not send users looking for a process."""
    taken = report_for(AddressInUse("127.0.0.1:7400"))
    elsewhere = report_for(CannotListen("203.0.113.7:7400", "Cannot assign requested address"))

    assert "stop the process that uses the port" in taken.hint
    assert "stop" not in elsewhere.hint and "listen_host" in elsewhere.hint
    assert taken.status == elsewhere.status == Exit.IN_USE


def test_probe_reports_that_http_is_off(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`off` is a valid setting for a node, so the probe must not report it as an invalid
    address."""
    monkeypatch.setenv("SHARDKV_HTTP", "off")

    assert run(["probe", "ready"]) == Exit.USAGE
    assert "SHARDKV_HTTP is off" in capsys.readouterr().err


def test_wait_timeout_omits_the_cluster_down_hint() -> None:
    """If only n4 is unresponsive, `ctl wait` must not cast doubt on the cluster or its
    addresses."""
    waited = report_for(Unfinished("not complete in time: n4 does not answer"))
    silent = report_for(
        no_node_reachable_error({"127.0.0.1:1": "cannot be reached: Connection refused"})
    )
    late = report_for(Unavailable("no answer in time"))

    assert (waited.message, waited.hint) == ("not complete in time: n4 does not answer", "")
    assert "check that the cluster is running" in silent.hint
    assert late.hint == "", "the nodes did respond"
    assert (waited.status, waited.code) == (silent.status, silent.code)


@pytest.mark.long
@pytest.mark.parametrize("here", [".", "data"])
def test_stopped_local_cluster_error_suggests_shardkv_up(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    here: str,
) -> None:
    """This works both next to the data directory and inside it. The hint must not question the
    ports."""
    data = tmp_path / "data"
    data.mkdir()
    new_cluster_file(
        ClusterOptions(data=data, base_port=free_base_port(3)), cluster="ab" * 16
    ).write(data)
    monkeypatch.chdir(tmp_path / here)

    assert run(["get", "k", "--timeout", "2"]) == Exit.UNKNOWN

    near = "./data" if here == "." else "."
    stderr = capsys.readouterr().err
    assert stderr.endswith(
        f"none of the 3 nodes is responding: start them (shardkv up --data {near})\n"
    ), stderr


def test_help_accepts_nested_subcommands(capsys: pytest.CaptureFixture[str]) -> None:
    """`help ctl join` must work, because operators look up such commands during incidents."""
    assert run_cli(capsys, "help", "ctl", "recover", "plan") == run_cli(
        capsys, "ctl", "recover", "plan", "--help"
    )
    assert "has no subcommands" in run_cli(capsys, "help", "put", "greeting")[2]


def test_node_help_shows_setting_defaults(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Addresses have no default to show, because each node has its own."""
    out = " ".join(run_cli(capsys, "node", "--help")[1].split())

    assert "between Raft leader heartbeats. [default: 100 ms]" in out
    assert "--heal true|false" in out
    assert "Address for client connections. --peer" in out


@pytest.mark.long
def test_key_commands_import_grpc_lazily() -> None:
    """This halves the time that help and usage errors take."""
    program = "import shardkv.cli.keys, sys; sys.exit('grpc' in sys.modules)"

    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@pytest.mark.parametrize(
    "line",
    [
        "import PATH",
        "import PATH.csv",
        "files put PATH key",
        "backup verify PATH",
        "backup list PATH",
        "backup extract PATH new",
        "restore PATH --data new",
        "ctl salvage PATH",
        "node --data PATH",
    ],
)
def test_an_error_names_the_last_component_of_a_long_path(
    capsys: pytest.CaptureFixture[str], line: str
) -> None:
    path = "directory/" * 40 + "missing"

    status, _, err = run_cli(capsys, *line.replace("PATH", path).split())

    assert status != 0
    assert "directory/missing" in err
