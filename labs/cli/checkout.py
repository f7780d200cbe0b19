"""Finds the checkout that holds the lab tests, which pip does not install."""

import json
import tomllib
from collections.abc import Iterator
from importlib.metadata import distributions
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from shardkv.common.version import __version__

PACKAGES_DIRECTORY: Final = Path(__file__).resolve().parents[2]
_NO_TESTS: Final = f"""\
the lab tests are in the source repository and are not installed by pip. Run this command in a \
checkout of shardkv {__version__}.
`python -m labs simulate` works without a checkout."""


def find_checkout() -> Path:
    """Return the root of a checkout of this version.

    Raises:
        SystemExit: There is none. The message says what to do.
    """
    for directory in _candidates():
        if _has_tests_of_this_version(directory):
            return directory
    raise SystemExit(_NO_TESTS)


def _candidates() -> Iterator[Path]:
    """Yield the directory of this code, the current directory, and the source that pip recorded."""
    yield PACKAGES_DIRECTORY
    yield Path.cwd()
    for installed in distributions(name="shardkv", path=[str(PACKAGES_DIRECTORY)]):
        if origin := installed.read_text("direct_url.json"):
            url = urlsplit(json.loads(origin)["url"])
            if url.scheme == "file":
                yield Path(unquote(url.path))


def _has_tests_of_this_version(directory: Path) -> bool:
    file = directory / "pyproject.toml"
    if not (file.is_file() and (directory / "tests" / "labs").is_dir()):
        return False
    project = tomllib.loads(file.read_text(encoding="utf-8")).get("project", {})
    return (project.get("name"), project.get("version")) == ("shardkv", __version__)
