"""Tests that every file named in the docs exists and that the documented layers match the code."""

import re
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.support.source_tree import LAYERS, MAY_IMPORT, sources

ROOT: Final = Path(__file__).parents[1]
PAGES: Final = sorted(
    [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *(ROOT / "docs").rglob("*.md")]
    + [
        ROOT / "tests" / suite / "README.md"
        for suite in ("allocation", "drills", "robustness", "signals")
    ]
)
FILES: Final = frozenset(
    subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT, check=True, capture_output=True, text=True,
    ).stdout.splitlines()
)  # fmt: skip
FOLDERS: Final = frozenset(
    parent.as_posix() for file in FILES for parent in Path(file).parents if parent != Path()
)
NAMES: Final = frozenset(Path(file).name for file in FILES)
PRODUCT: Final = [package for package in MAY_IMPORT if package not in {"simulator", "labs"}]
TOP: Final = "|".join(sorted(re.escape(folder) for folder in FOLDERS if "/" not in folder))
KEY: Final = re.compile(r"web/(?!src\b|test\b|e2e\b)[\w/*-]*")
"""Key prefixes in permission examples that look like paths of the web UI's sources."""


def missing(text: str) -> list[str]:
    """Return the files and directories that a page names and that do not exist.

    Only code spans are checked: paths from the repository root, and bare names of source files.
    """
    found = []
    created = re.findall(r"<!-- tried: file (\S+) -->", text)  # by the page's reader
    for code in re.findall(r"`([^`\n]+)`", re.sub(r"(?ms)^```.*?^```$", "", text)):
        paths = re.findall(rf"(?<![\w./:~-])(?:{TOP})/[\w./*-]*", code)
        paths = [path for path in paths if not KEY.fullmatch(path)]
        alone = re.findall(r"(?<![\w./:~*-])\w+\.py\b", code)
        found += [
            path for path in paths
            if path.rstrip("/.") not in FILES | FOLDERS and not any(ROOT.glob(path.rstrip("/.")))
        ]  # fmt: skip
        found += [name for name in alone if name not in NAMES and name not in created]
    return found


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_each_file_that_a_page_names_exists(page: Path) -> None:
    assert missing(page.read_text()) == []


def unknown_names(text: str) -> list[str]:
    """Return the dotted names in a text, such as `package.module.name`, that do not exist."""
    found = []
    for name in re.findall(rf"`((?:{TOP})\.\w+\.\w+(?:\.\w+)*)`", text):
        parts = name.split(".")
        file = next(
            (file for end in range(len(parts), 1, -1)
             if (file := "/".join(parts[:end]) + ".py") in FILES),
            None,
        )  # fmt: skip
        rest = parts[file.count("/") + 1 :] if file else []
        if file is None or (rest and rest[0] not in (ROOT / file).read_text()):
            found.append(name)
    return found


def test_files_and_names_cited_in_sources_exist() -> None:
    """Readers follow these names, so they must be updated when code moves."""
    texts = {path: (ROOT / path).read_text() for path in sources(*PRODUCT)}
    found = {path: missing(text) + unknown_names(text) for path, text in texts.items()}

    assert {path: names for path, names in found.items() if names} == {}


def test_missing_python_name_is_detected() -> None:
    text = "`raft.core.raft.Raft`, `raft.core.raft.gone`, `raft.gone.Raft`, `shardkv.connect`"

    assert unknown_names(text) == ["raft.core.raft.gone", "raft.gone.Raft"]


def test_missing_file_is_detected() -> None:
    text = "`raft/core/raft.py`, `raft/core/gone.py`, `labs/`, `tests/raft/test_*.py`, `no.py`"

    assert missing(text) == ["raft/core/gone.py", "no.py"]


def test_package_layers_match_the_architecture_page() -> None:
    page = (ROOT / "docs" / "architecture.md").read_text()
    drawn = {
        int(layer): set(re.findall(r"`([\w/]+)`", packages.replace(".", "/")))
        for layer, packages in re.findall(r"(?m)^\| (\d+) \| ([^|]+) \|", page)
    }

    assert sorted(drawn) == list(range(1, len(LAYERS) + 1))
    for layer, packages in enumerate(LAYERS, start=1):
        there = {package for package in packages if (ROOT / "shardkv" / package).is_dir()}
        assert layer == 1 or drawn[layer] == there
