"""`DIR/token-usage`: when each token was last used on this node.

    {"format": 1, "last_used": {"TOKEN ID IN HEX": SECONDS SINCE THE EPOCH, ...}}

The times are informational, so a node starts even if the file is damaged.
"""

import json
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from shardkv.access.table import TIME_MAX, TOKEN_ID_BYTES
from shardkv.datadir.atomic_file import replace_file

log = logging.getLogger("shardkv.access")

FILE: Final = "token-usage"
_FORMAT: Final = 1


def read(directory: Path) -> dict[bytes, int]:
    """Return the stored times by token ID, or nothing if the file is missing or damaged."""
    try:
        return _decode((directory / FILE).read_bytes())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        log.warning("ignoring the last-use times in %s: %s", directory / FILE, error)
        return {}


def write(directory: Path, last_used: Mapping[bytes, int]) -> None:
    """Replace the file atomically and durably. Raises `OSError`."""
    times = {token.hex(): seconds for token, seconds in sorted(last_used.items())}
    text = json.dumps({"format": _FORMAT, "last_used": times})
    replace_file(directory / FILE, text + "\n", mode=0o600)


def _decode(data: bytes) -> dict[bytes, int]:
    match json.loads(data):
        case {"format": int(version), "last_used": dict(times)} if version == _FORMAT:
            last_used = {bytes.fromhex(token): seconds for token, seconds in times.items()}
        case _:
            raise ValueError("unsupported format")
    for token, seconds in last_used.items():
        if len(token) != TOKEN_ID_BYTES or type(seconds) is not int or not 0 <= seconds <= TIME_MAX:
            raise ValueError("invalid token ID or time")
    return last_used
