"""File names and output for the HTML visualizations of runs."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from shardkv.util.output_files import open_output
from simulator.page.page import render_page
from simulator.page.record import Finding, Recorder

FOLDER: Final = "labs-pages"
"""The default output directory, relative to the current directory."""


def path_of(*names: str) -> Path:
    """Return the default path of a run's page. The same run always gets the same path."""
    name = "-".join(re.sub(r"[^A-Za-z0-9.]+", "_", name) for name in names)
    return Path(FOLDER) / f"{name}.html"


def write(
    path: Path | str, recorder: Recorder, about: Mapping[str, str], findings: Sequence[Finding]
) -> str:
    """Write a run's page and return its path, or an error message if it cannot be written."""
    drawn = render_page(recorder.document(about, findings))
    try:
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        with open_output(path) as out:
            out.write(drawn.encode())
    except OSError as error:
        return f"could not be written: {error}"
    return str(path)
