"""Tests that an unusable data directory is rejected consistently, before anything is created."""

import os
import socket
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from raft.errors import DataUnusable
from shardkv.cli.main import run
from shardkv.datadir import location_check, node_directory
from tests.support.ports import free_base_port


def a_file(place: Path) -> str:
    place.write_text("kept")
    return "is a file, but a directory is required"


def below_a_file(place: Path) -> str:
    place.parent.write_text("kept")
    return f"{place.parent.absolute()} is a file"


def a_link_to_nothing(place: Path) -> str:
    place.symlink_to("nowhere")
    return "is a symbolic link to nowhere, which does not exist"


def a_name_that_is_too_long(_: Path) -> str:
    return "File name too long"


PLACES: list[tuple[str, Callable[[Path], str]]] = [
    ("file", a_file), ("file/n1", below_a_file), ("link", a_link_to_nothing),
    ("x" * 300, a_name_that_is_too_long),
]  # fmt: skip


@pytest.mark.parametrize("command", ["init", "auto", "up", "node"])
@pytest.mark.parametrize(("place", "make"), PLACES, ids=[place[:8] for place, _ in PLACES])
def test_every_command_reports_unusable_directory_the_same_way(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    command: str,
    place: str,
    make: Callable[[Path], str],
) -> None:
    """The status must always be 4. With status 1, the systemd unit would restart forever."""
    monkeypatch.chdir(tmp_path)
    why = make(Path(place))
    more = {
        "init": ["--node", "n1", "--join", "127.0.0.1:1"],
        "auto": ["--node", "n1", "--client", "127.0.0.1:1", "--seeds", "127.0.0.1:1"],
    }.get(command, [])

    status = run([command, "--data", place, *more])

    assert status == 4
    said = capsys.readouterr().err
    assert said.startswith(f"shardkv {command}: {place}: ") and why in said
    assert not [path for path in tmp_path.rglob("*") if path.name not in ("file", "link")]


def test_full_or_read_only_disk_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1000))
    with pytest.raises(DataUnusable, match="new: only 0 MiB of disk space are free"):
        location_check.check(tmp_path / "new", new=True)
    location_check.check(tmp_path, new=False)  # an existing node releases its ballast first

    monkeypatch.setattr("os.access", lambda *_, **__: False)
    with pytest.raises(DataUnusable, match="is not writable: permission denied"):
        location_check.check(tmp_path, new=False)
    monkeypatch.setattr("os.statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    with pytest.raises(DataUnusable, match="is not writable: the file system is mounted read-only"):
        location_check.check(tmp_path, new=False)


def test_os_error_during_create_raises_data_unusable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(node_directory, "replace_file", full)
    with pytest.raises(DataUnusable, match="n1: cannot be used as a data directory: No space left"):
        node_directory.create(tmp_path / "n1", cluster=bytes(16), settings={"node": "n1"})


def test_port_in_use_is_not_blamed_on_data_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The error is also an OSError, but `up` must not treat it as a directory error with status
    4."""
    port = str(free_base_port(1))
    with socket.create_server(("127.0.0.1", int(port))):
        status = run(["up", "--nodes", "1", "--base-port", port, "--data", str(tmp_path / "d")])

    assert status == 5
    assert f"cannot listen on 127.0.0.1:{port}: address already in use" in capsys.readouterr().err
