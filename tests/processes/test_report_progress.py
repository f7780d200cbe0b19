"""Tests that long commands show their progress on a terminal, and nowhere else."""

import sys

import click
import pytest

import shardkv
from shardkv.cli import terminal
from shardkv.cli.keys import delete
from shardkv.cli.listing import count
from shardkv.cli.usage import du
from shardkv.cli.verify import verify
from tests.support.processes import Cluster

pytestmark = pytest.mark.long


@pytest.mark.parametrize("is_terminal", [True, False])
@pytest.mark.parametrize(
    ("command", "argument", "progress"),
    [
        (count, "shown/", "counted 3 keys"),
        (du, "shown/", "scanned 3 keys"),
        (verify, "1", ": read "),
        (delete, "--prefix=shown/", "100% of 3 keys"),
    ],
    ids=["count", "du", "verify", "delete"],
)
def test_only_a_terminal_gets_progress(
    cluster: Cluster,
    command: click.Command,
    argument: str,
    progress: str,
    is_terminal: bool,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put_many({f"shown/{number}": "v" for number in range(3)})
    monkeypatch.setattr(terminal, "INTERVAL_SECONDS", 0)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)

    command.main([argument, "--endpoints", cluster.endpoints[0]], standalone_mode=False)

    out, err = capsys.readouterr()
    assert out and progress not in out
    assert progress in err if is_terminal else not err
