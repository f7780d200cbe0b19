"""Tests for `raft.file_checks`, and a rule that keeps error-hiding checks out of the product."""

import ast
import errno
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from raft import file_checks

ROOT: Final = Path(__file__).parents[1]
PRODUCT: Final = ("raft", "labrpc", "shardctrler", "shardkv")

HIDING: Final = (
    *("exists", "is_file", "is_dir", "is_symlink", "is_mount", "is_junction"),
    *("is_socket", "is_fifo", "is_block_device", "is_char_device"),
    *("glob", "rglob", "iglob", "walk", "fwalk"),
)
HIDING_IN_OS_PATH: Final = ("lexists", "isfile", "isdir", "islink", "ismount", "isjunction")
"""fsspec uses these names too, so they count only as members of `os.path`."""
OTHER_OWNERS: Final = frozenset({"file_checks", "node_directory", "keys", "self", "super()"})
"""Objects whose members have the same names, but raise or do not concern local files."""
_NAMES: Final = "|".join(HIDING + HIDING_IN_OS_PATH)
_CANDIDATE: Final = re.compile(rf"\.(?<!file_checks\.)(?:{_NAMES})\b|from (?:os|glob)\b")
"""Matches every source that may break the rule. Parsing only those keeps the test fast."""

EXCEPTIONS: Final = {
    "Optional features of the operating system, which have a fallback": {
        "labrpc/system/files.py": ["_DESCRIPTORS.is_dir"],
        "labrpc/system/processes.py": ["Path('/proc').glob"],
        "labrpc/system/resources.py": ["_TASKS.is_dir"],
    },
    "Installed files, not data": {
        "shardkv/http/page.py": ["STATIC.rglob"],
        "shardkv/util/import_check.py": ["os.path.isdir", "os.path.isdir"],
    },
    "Only a message depends on the answer, and an `OSError` might quote a secret": {
        "shardkv/client/credentials.py": ["os.path.exists"],
        "shardkv/settings/secret_files.py": ["os.path.isdir", "os.path.lexists"],
    },
    "Hints, sample data and size estimates, which must skip an unrelated unreadable directory": {
        "shardkv/cli/demo.py": ["directory.rglob", "path.is_file", "root.rglob"],
        "shardkv/datadir/disk_space.py": ["os.walk"],
    },
    "The last source of endpoints: it must skip `lost+found`, and finding nothing is an error": {
        "shardkv/store/environment.py": ["Path().glob"],
    },
    "The path has just been examined, and renaming onto a mount point fails anyway": {
        "shardkv/cluster/backup/files.py": ["directory.is_mount"],
        "shardkv/datadir/node_directory.py": ["directory.is_mount"],
    },
}
"""The permitted uses in each file, by justification."""


def hiding_checks(source: str) -> list[str]:
    """Return the sorted uses of functions that can report an unreadable file as absent."""
    if not _CANDIDATE.search(source):
        return []
    found: list[str] = []
    reporting: set[ast.expr] = set()
    for node in ast.walk(ast.parse(source)):  # A call is visited before its function.
        if isinstance(node, ast.Call):
            if any(word.arg in ("onerror", "on_error") for word in node.keywords):
                reporting.add(node.func)
        elif isinstance(node, ast.Attribute) and node not in reporting:
            if (node.attr in HIDING and ast.unparse(node.value) not in OTHER_OWNERS) or (
                node.attr in HIDING_IN_OS_PATH and ast.unparse(node.value) in ("os.path", "path")
            ):
                found.append(ast.unparse(node))
        elif isinstance(node, ast.ImportFrom) and node.module in ("os", "os.path", "glob"):
            names = (alias.name for alias in node.names)
            found += [name for name in names if name in HIDING + HIDING_IN_OS_PATH]
    return sorted(found)


def test_the_product_hides_file_errors_only_where_justified() -> None:
    """Use `raft.file_checks` instead. An exception that is no longer needed also fails."""
    found = {
        path.relative_to(ROOT).as_posix(): uses
        for package in PRODUCT
        for path in (ROOT / package).rglob("*.py")
        if (uses := hiding_checks(path.read_text()))
    }

    assert found == {path: uses for files in EXCEPTIONS.values() for path, uses in files.items()}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("(data / 'CURRENT').exists()", ["(data / 'CURRENT').exists"]),
        ("self._path.glob('*.log')", ["self._path.glob"]),
        ("filter(Path.is_dir, paths)", ["Path.is_dir"]),
        ("os.path.isfile(name)", ["os.path.isfile"]),
        ("from os.path import exists, join", ["exists"]),
        ("os.walk(top)", ["os.walk"]),
        ("os.walk(top, onerror=report)", []),
        ("file_checks.exists(path) and node_directory.exists(path)", []),
    ],
)
def test_the_rule_finds_hiding_checks(source: str, expected: list[str]) -> None:
    assert hiding_checks(source) == expected


CHECKS: Final = (
    file_checks.exists,
    file_checks.lexists,
    file_checks.is_file,
    file_checks.is_dir,
    file_checks.is_symlink,
    file_checks.entries,
    file_checks.files_under,
)


@pytest.mark.parametrize(
    ("name", "true_checks"),
    [
        ("file", {"exists", "lexists", "is_file"}),
        ("empty", {"exists", "lexists", "is_dir"}),
        ("link", {"exists", "lexists", "is_file", "is_symlink"}),
        ("dangling", {"lexists", "is_symlink"}),
        ("absent", set()),
        ("file/below", set()),
    ],
)
def test_each_kind_of_path(tmp_path: Path, name: str, true_checks: set[str]) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "empty").mkdir()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "dangling").symlink_to("absent")

    assert {check.__name__ for check in CHECKS if check(tmp_path / name)} == true_checks


@pytest.mark.parametrize("check", CHECKS)
def test_a_path_that_cannot_be_examined_raises(
    tmp_path: Path, check: Callable[[Path], object]
) -> None:
    (tmp_path / "loop").symlink_to("loop")

    with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
        check(tmp_path / "loop" / "below")


def test_listings_are_sorted_and_complete(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    files = [tmp_path / name for name in ("1.log", "2.ldb", "3.log", "sub/4.log")]
    for file in reversed(files):
        file.touch()
    (tmp_path / "link").symlink_to("sub")

    assert file_checks.entries(tmp_path, ".log") == [files[0], files[2]]
    assert file_checks.files_under(tmp_path) == files

    (tmp_path / "sub" / "loop").symlink_to("loop")
    with pytest.raises(OSError, match="sub/loop"):
        file_checks.files_under(tmp_path)
