"""Persist a node's event log across restarts in a small file in its directory.

The file is only informational, so it is not fsynced and damaged lines are skipped. It is replaced
as a whole from a worker thread, so a slow disk blocks nothing else.
"""

import asyncio
import json
import logging
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

log = logging.getLogger("shardkv.event_file")

NAME: Final = "events.jsonl"
BYTES_MAX: Final = 4 * 1024 * 1024
FIELDS: Final = {"number": int, "at": str, "kind": str, "text": str}


def time_text(seconds: float) -> str:
    """Format a Unix timestamp for an event or a log line, in UTC with milliseconds."""
    at = datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")
    return at.replace("+00:00", "Z")


def read(directory: Path) -> list[dict[str, Any]]:
    """Return the saved events, skipping damaged ones."""
    try:
        with (directory / NAME).open(encoding="utf-8", errors="replace") as stream:
            lines = stream.read(BYTES_MAX).splitlines()
    except OSError:
        return []
    found: list[dict[str, Any]] = []
    for line in lines:
        try:
            event = json.loads(line)
        except ValueError:
            continue
        if isinstance(event, dict) and all(
            isinstance(event.get(name), kind) for name, kind in FIELDS.items()
        ):
            found.append(event)
    return found


class EventFile:
    """The writer of the event file."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / NAME
        self._writing: asyncio.Future[None] | None = None

    def save(self, events: Sequence[Mapping[str, Any]]) -> bool:
        """Start writing these events, or return False if the previous write is still running."""
        if self._writing is not None and not self._writing.done():
            return False
        text = "".join(f"{json.dumps(event)}\n" for event in events)
        self._writing = asyncio.get_running_loop().run_in_executor(None, self._write, text)
        return True

    def _write(self, text: str) -> None:
        temporary = self._path.with_name(f"{NAME}.new")
        try:
            temporary.write_text(text, encoding="utf-8")
            temporary.replace(self._path)
        except OSError as error:  # for example a full disk, which is reported elsewhere
            log.debug("failed to save events: %s", error)
