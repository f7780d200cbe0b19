"""Causal tokens, which keep a lagging replica from showing a client less than it has seen.

A `ReadSession` records a *position* for each shard that it has read or written. A position consists
of the shard's *epoch* and a log index. A replica may serve a read for the session only if its state
of the shard is at or beyond the position. For each key, this gives the session these guarantees:

- A read reflects the session's own writes (read-your-writes), and never returns an older state than
  an earlier read did (monotonic reads).
- A write is ordered after everything that the session has read or written (writes-follow-reads and
  monotonic writes). It goes through the log of the shard's owner, in which everything that the
  session has seen is already committed.

**Epochs.** A shard's epoch identifies the log that its state comes from. It is 2n + 1, where n is
the configuration in which the owner took over the shard (`ShardRecord.taken_in`). In a recovered
group it is 2m, where m is the configuration that names the group (`StoreMachine.epoch`). A later
owner that took over the shard in m or later serves it under an epoch of at least 2m + 1. A later
owner may instead have taken it over in an earlier configuration, which the recovered group had not
yet reached. That owner serves nothing until it has reached m itself, and then uses epoch 2m, under
which the recovered group never served the shard.

**Comparing positions.** The index of a position is the applied index of the responding replica.
Whether a replica at (e', i') covers a position (e, i) depends on the epochs:

- If e' = e, it covers the position when i' >= i. Both are states of the same log, and the replica's
  is not the earlier one.
- If e' > e, it covers the position regardless of the indexes. The shard has migrated, or was parked
  and reassigned. Ownership follows the configurations in order (S2), each owner installs the frozen
  state of its predecessor (S3), and the freeze comes after every write of epoch e in the
  predecessor's log. The installed state therefore includes all of epoch e. The other possibility is
  that the group was recovered, in which case the writes that it lost are lost to sessions too.
- If e' < e, it never covers the position. The replica has not yet learned that its shard migrated
  away and back.

A token therefore remains valid across shard migrations, and epochs are compared as integers.
Positions are per shard, so a session guarantees nothing about the order of writes to different
shards.

The text form of a token includes the cluster ID and a digest, so a token that was truncated, edited
or taken from another cluster is rejected. A token is not a secret and does not authenticate its
holder.
"""

from typing import Final, NamedTuple


class ShardPosition(NamedTuple):
    """A state of a shard, identified by epoch and index. Later states sort higher."""

    epoch: int
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused

    def is_covered_by(self, epoch: int, applied: int) -> bool:
        """Return whether a replica at `epoch` and `applied` has this state or a later one.

        The module docstring explains the rule.
        """
        return epoch > self.epoch or (epoch == self.epoch and applied >= self.index)


NO_POSITION: Final = ShardPosition(0, 0)
"""The position that every replica covers."""
