"""Tests for the release commits that the upgrade tests run, and for clones that lack them."""

import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from shardkv.common.version import __version__
from tests.support.versions import RELEASES, version_of

ROOT = Path(__file__).parents[1]
MISSING_COMMIT = "1" * 40


@pytest.mark.long_except("0.1.0")
@pytest.mark.parametrize("version", RELEASES)
def test_a_release_is_the_full_hash_of_a_commit_with_that_version(
    version: str, tmp_path: Path
) -> None:
    assert re.fullmatch(r"[0-9a-f]{40}", RELEASES[version])

    version_of(RELEASES[version], tmp_path)  # Skips or fails if the clone lacks the commit.
    command = ["git", "show", f"{RELEASES[version]}:pyproject.toml"]
    project = tomllib.loads(subprocess.check_output(command, cwd=ROOT, text=True))["project"]

    assert project["version"] == version.partition("+")[0]


def test_the_changelog_has_one_section_for_each_release_and_one_for_this_version() -> None:
    """A change that is listed under no version, or under a released one, misleads operators."""
    sections = re.findall(r"(?m)^## (.+)$", (ROOT / "CHANGELOG.md").read_text())
    released = [version for version in reversed(RELEASES) if "+" not in version]

    assert sections == list(dict.fromkeys([__version__, *released]))


@pytest.mark.parametrize(
    ("ci", "outcome"), [("true", pytest.fail.Exception), (None, pytest.skip.Exception)]
)
def test_missing_history_fails_in_ci_and_skips_elsewhere(
    ci: str | None, outcome: type[BaseException], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CI", raising=False)
    if ci is not None:
        monkeypatch.setenv("CI", ci)

    # Catch both outcomes: an uncaught skip would skip this test instead of failing it.
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        version_of(MISSING_COMMIT, tmp_path)

    assert raised.type is outcome
    assert MISSING_COMMIT in str(raised.value)
