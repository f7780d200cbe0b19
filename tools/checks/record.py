"""The record of the commit on which each release suite last passed for this version."""

import json
import tomllib
from pathlib import Path
from typing import Final

PATH: Final = ".ci/release-check.json"


class Record:
    """A JSON file that is saved after every change, so an interruption loses only one suite.

    Attributes:
        version: The version in `pyproject.toml`. The passes of any other version are ignored.

    Raises:
        ValueError: The file is damaged.
    """

    def __init__(self, root: Path) -> None:
        self._path = root / PATH
        project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
        self.version: str = project["version"]
        try:
            saved = json.loads(self._path.read_text())
            passes = saved["passes"] if saved["version"] == self.version else {}
            self._passes = {name: str(commit) for name, commit in passes.items()}
        except FileNotFoundError:
            self._passes = {}
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"{PATH} is damaged ({error!r}); restore or delete it") from error

    def commit(self, name: str) -> str | None:
        """Return the commit on which a suite last passed, or None if it has no pass."""
        return self._passes.get(name)

    def add(self, name: str, commit: str) -> None:
        """Record that a suite has passed on a commit."""
        self._passes[name] = commit
        self._save()

    def remove(self, name: str) -> None:
        """Forget a suite's last pass."""
        if self._passes.pop(name, None):
            self._save()

    def _save(self) -> None:
        draft = self._path.with_suffix(".new")
        content = {"version": self.version, "passes": self._passes}
        draft.write_text(json.dumps(content, indent=2, sort_keys=True) + "\n")
        draft.replace(self._path)
