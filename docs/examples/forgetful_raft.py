"""A deliberately broken Raft that forgets its vote when it restarts.

    python -m labs run 3C persist3 --impl docs/examples/forgetful_raft.py:ForgetfulRaft

A server can then vote for two candidates in the same term, and both can win (split brain).
"""

import msgpack
from compact_raft import CompactRaft


class ForgetfulRaft(CompactRaft):
    """A `CompactRaft` that does not persist its vote."""

    def save(self, snapshot: bytes | None = None) -> None:
        state = [self.term, -1, self.base, self.log]
        self.persister.save(msgpack.packb(state), snapshot)
