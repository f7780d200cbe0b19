"""Replaces some rows of the published results of `make bench` with new measurements."""

import argparse
from typing import Any, Final

from bench.clients import ROWS
from bench.pages.tables import Found
from shardkv.common.version import __version__

SHARED_OPTIONS: Final = ("runs", "rounds", "seconds")
"""The options that the performance page states once for all rows."""


def problem(published: Found, options: argparse.Namespace) -> str | None:
    """Return why the selected rows would not fit the published ones, or None if they would."""
    about = published["about"]
    if about["version"] != __version__:
        return f"the others are from shardkv {about['version']}, so select all rows"
    for name in SHARED_OPTIONS:
        if getattr(options, name) != about["options"][name]:
            return f"the others were measured with --{name} {about['options'][name]}"
    for name, row in ROWS.items():
        if row.protects and (name in options.rows) != (row.protects in options.rows):
            return f"{name} and {row.protects} are compared within a round, so select both"
    return None


def merged(published: Found, new: Found) -> dict[str, Any]:
    """Return the published results with the new rows, and a record of how those were measured."""
    names = list(dict.fromkeys(row["row"] for row in new["rows"]))
    options = {name: new["about"]["options"][name] for name in SHARED_OPTIONS} | {"rows": names}
    rerun = {"about": new["about"] | {"options": options}, "etcd": new["etcd"]}
    skipped = published.get("skipped", {})
    return {
        **published,
        "rows": [row for row in published["rows"] if row["row"] not in names] + new["rows"],
        "skipped": {name: reason for name, reason in skipped.items() if name not in names},
        "reruns": [*published.get("reruns", ()), rerun],
    }
