"""The `admin.compact` RPC, which makes a node free the disk space of deleted data now.

The request is `admin.Empty`. The node replies with `Compacted` when it has finished, and it
finishes even if the caller stops waiting.
"""

from typing import Final, NamedTuple

COMPACT: Final = "admin.compact"
COMPACT_SECONDS: Final = 600.0
"""How long a caller waits for one node by default."""


class Compacted(NamedTuple):
    """The disk usage of a node's databases before and after a compaction, in bytes."""

    before: int
    after: int
    incomplete: str = ""
    """Why some data was not compacted, or "" if all of it was."""

    @property
    def freed(self) -> int:
        """The bytes freed, or 0 if concurrent writes added more than that."""
        return max(0, self.before - self.after)
