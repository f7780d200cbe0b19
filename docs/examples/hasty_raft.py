"""A deliberately broken Raft whose leader commits entries before replicating them.

    python -m labs run 3B --impl docs/examples/hasty_raft.py:HastyRaft

The tests fail because a partitioned leader commits entries that the other servers never receive.
"""

from compact_raft import CompactRaft


class HastyRaft(CompactRaft):
    """A `CompactRaft` that commits without waiting for a majority."""

    def save(self, snapshot: bytes | None = None) -> None:
        super().save(snapshot)
        if self.role == "leader":
            self.commit_to(self.last)
