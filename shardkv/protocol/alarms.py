"""What a node has found wrong that no other call tells: one sentence each, for `shardkv status`.

Method `admin.troubles`: an empty question, answered by `Alarms`. Older nodes refuse it, and
whoever asks does without.
"""

from typing import Final, NamedTuple

TROUBLES: Final = "admin.troubles"


class Alarms(NamedTuple):
    """Replicas that differ (`verify/scrubber.py`), and processes of the node's name
    (`duplicate_nodes.py`)."""

    found: tuple[str, ...]
