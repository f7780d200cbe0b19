"""What a client has seen, so that a replica that is behind does not show it less.

A `ReadSession` gathers a *mark* for each shard that it wrote to or read from: the shard's *epoch*
and an index. A replica may serve a read of that session only if its state of the shard is at the
mark or beyond it. Within one session, key by key, this means:

- A read shows the session's own writes (read-your-writes), and never less than a read before it
  (monotonic reads).
- A write takes its place after everything that the session had read or written
  (writes-follow-reads, monotonic writes). It goes through the log of the shard's owner, where all
  that was shown is committed already.

The epoch of a shard tells which log its state is of. It is 2n + 1, where n is the number of the
configuration under which its owner took it over (`ShardRecord.taken`). In a group that was
recovered it is 2m, where configuration m names that group (`StoreMachine.epoch`). A later owner
that took the shard over under m or later serves it under 2m + 1 at least. Another one may have
taken it over under an earlier configuration, to which the recovered group had yet to come: it
serves nothing before it has come to m itself, and then under 2m, under which the recovered group
never served the shard.

The index of a mark is what the answering replica had applied. A replica at (e', i') covers a mark
(e, i)

- if e' = e and i' >= i: both are states of one log, the second not before the first;
- if e' > e, whatever the indexes: the shard has moved, or was parked and came back. Owners follow
  the configurations one by one (S2). Each takes over the frozen state of the one before (S3), and
  the freeze stands in the log behind everything that was done there under e. So the state at the
  install has everything of e. (Or the group was recovered, and what it lost is lost for sessions
  too.)
- never if e' < e: that replica has not heard yet that its shard was moved away and came back.

So a token survives the shard's moves, and epochs are compared as whole numbers. Marks are of
shards: a session promises nothing about the order of writes to two shards. The text of a token says
which cluster it is of and carries a digest, so that a token that was cut, edited or mixed up is
refused rather than believed. It is no secret, and proves nothing about who shows it.
"""

from typing import Final, NamedTuple


class Mark(NamedTuple):
    """A state of a shard, by epoch and index. Marks of one shard are in the order of its states."""

    epoch: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls

    def is_covered_by(self, epoch: int, applied: int) -> bool:
        """Whether a replica that holds the shard under `epoch`, with everything up to `applied`,
        shows this state or a later one; see the module's text."""
        return epoch > self.epoch or (epoch == self.epoch and applied >= self.index)


NOTHING: Final = Mark(0, 0)
"""Covered by every replica."""
