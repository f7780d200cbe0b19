"""Tests that output paths are written the same way as by `cp`, `curl -o` and `>`."""

import os
import struct
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from shardkv.util.output_files import descriptor_of, is_stream, open_output

NEW = b"new" * 30_000


def write(path: Path, data: bytes = NEW) -> None:
    with open_output(path) as out:
        out.write(data)


def test_a_file_is_replaced_and_keeps_its_mode(tmp_path: Path) -> None:
    path = tmp_path / "f"
    path.write_bytes(b"old")
    path.chmod(0o640)

    write(path)

    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (NEW, 0o640)
    assert os.listdir(tmp_path) == ["f"]


def test_write_preserves_symlinks_and_hard_links(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"old" * 90_000)
    (tmp_path / "also").hardlink_to(tmp_path / "f")
    (tmp_path / "link").symlink_to("f")
    (tmp_path / "far").symlink_to(tmp_path / "link")

    write(tmp_path / "far")

    assert (tmp_path / "also").read_bytes() == NEW
    assert (tmp_path / "far").is_symlink() and (tmp_path / "link").is_symlink()
    assert len(os.listdir(tmp_path)) == 4


def test_dangling_symlink_creates_its_target(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("f")

    write(tmp_path / "link")

    assert (tmp_path / "f").read_bytes() == NEW


def other_names(path: Path) -> None:
    path.with_name("also").hardlink_to(path)


@pytest.mark.parametrize("prepare", [lambda _: None, other_names])
def test_failed_write_keeps_the_old_file(tmp_path: Path, prepare: Callable[[Path], None]) -> None:
    path = tmp_path / "f"
    path.write_bytes(b"old")
    prepare(path)
    names = sorted(os.listdir(tmp_path))

    with pytest.raises(RuntimeError), open_output(path) as out:
        out.write(NEW)
        raise RuntimeError

    assert path.read_bytes() == b"old"
    assert sorted(os.listdir(tmp_path)) == names


def test_devices_and_pipes_are_written_in_place(tmp_path: Path) -> None:
    """The test uses a terminal, which even a faulty implementation cannot replace with a file."""
    read: list[bytes] = []
    pipe, link = tmp_path / "pipe", tmp_path / "link"
    os.mkfifo(pipe)
    ours, terminal = os.openpty()
    link.symlink_to(os.ttyname(terminal))
    reader = threading.Thread(target=lambda: read.append(pipe.read_bytes()))
    reader.start()

    write(pipe)
    write(link, b"shown")

    reader.join()
    assert read == [NEW] and pipe.is_fifo()
    assert os.read(ours, 100) == b"shown" and link.is_symlink()
    os.close(ours)
    os.close(terminal)


def test_open_descriptor_is_written_at_its_current_offset(tmp_path: Path) -> None:
    with (tmp_path / "f").open("w+b", buffering=0) as file:
        file.write(b"before,")
        write(Path(f"/dev/fd/{file.fileno()}"), b"then,")
        file.write(b"after")

    assert (tmp_path / "f").read_bytes() == b"before,then,after"


def test_write_to_unread_pipe_can_be_cancelled(tmp_path: Path) -> None:
    """Otherwise Ctrl-C would wait for its reader."""
    os.mkfifo(tmp_path / "pipe")
    out, ended = open_output(tmp_path / "pipe"), []

    def finish() -> None:
        with pytest.raises(BrokenPipeError):
            out.finish()
        ended.append(True)

    thread = threading.Thread(target=finish)
    thread.start()
    out.discard()
    thread.join(30)

    assert ended


def test_a_dash_is_standard_output_and_a_directory_is_no_stream(tmp_path: Path) -> None:
    assert descriptor_of("-") == descriptor_of("/dev/stdout") == 1
    assert descriptor_of(tmp_path / "-") is None
    assert is_stream("-") and not is_stream(tmp_path)


def other_group() -> int:
    """Return a group, other than its own, that this process may assign to a file."""
    groups = {os.getegid() + 1} if os.geteuid() == 0 else set(os.getgroups()) - {os.getegid()}
    if not groups:
        pytest.skip("the user has only one group")
    return min(groups)


@pytest.mark.parametrize("mode", [0o660, 0o600, 0o200], ids=oct)
def test_temporary_file_is_private_until_it_has_the_owner_of_its_target(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: int
) -> None:
    path = tmp_path / "f"
    path.touch()
    path.chmod(mode)
    os.chown(path, -1, other_group())
    monkeypatch.setattr(os, "chown", Mock(side_effect=PermissionError))

    with open_output(path) as out:
        out.write(NEW)
        (partial,) = tmp_path.glob(".partial-*")
        assert partial.stat().st_mode & 0o777 == mode & 0o600

    assert (path.stat().st_size, path.stat().st_mode & 0o777) == (len(NEW), mode)


def test_replacement_does_not_inherit_the_group_of_its_directory(tmp_path: Path) -> None:
    path = tmp_path / "f"
    path.touch()
    group = path.stat().st_gid
    os.chown(tmp_path, -1, other_group())
    tmp_path.chmod(0o2700)

    write(path)

    assert path.stat().st_gid == group


@pytest.mark.skipif(not hasattr(os, "setxattr"), reason="needs the ACLs of Linux")
def test_replacement_does_not_inherit_the_acl_of_its_directory(tmp_path: Path) -> None:
    path = tmp_path / "f"
    path.touch()
    path.chmod(0o640)
    # The tag, permissions and ID of the owner, another user, the group, the mask and all others.
    entries = [(1, 7, -1), (2, 4, 12345), (4, 0, -1), (16, 7, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    try:
        os.setxattr(tmp_path, "system.posix_acl_default", acl)
    except OSError as error:
        pytest.skip(f"the file system has no ACLs: {error}")

    write(path)

    assert "system.posix_acl_access" not in os.listxattr(path)


def test_new_file_gets_the_default_mode(tmp_path: Path) -> None:
    (tmp_path / "usual").touch()

    write(tmp_path / "f")

    assert (tmp_path / "f").stat().st_mode == (tmp_path / "usual").stat().st_mode


def test_discard_before_the_first_write_closes_the_descriptor() -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    out = open_output(f"/dev/fd/{writing}")
    os.close(writing)

    out.discard()

    assert os.read(reading, 1) == b""
    with pytest.raises(BrokenPipeError):
        out.finish()
    os.close(reading)


def test_discard_during_the_open_closes_the_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.mkfifo(tmp_path / "pipe")
    reading = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)
    out, real_open = open_output(tmp_path / "pipe"), os.open

    def discard_and_open(path: Path, flags: int) -> int:
        out.discard()
        return real_open(path, flags)

    out.write(b"x")
    with monkeypatch.context() as patch, pytest.raises(BrokenPipeError):
        patch.setattr(os, "open", discard_and_open)
        out.finish()

    assert os.read(reading, 1) == b""
    os.close(reading)
