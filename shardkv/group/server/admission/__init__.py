"""Decides which writes a group's leader proposes, and when. A write meets these steps in order:

1. `write_pacing.py` delays its frame while storage is behind with compaction.
2. The frame waits in the node's queue (`labrpc/admission/`), which `service.py` owns.
3. `proposal_filter.py` rejects a command that would fail, or for which there is no disk space.
   `lost_writes.py` tells it which writes must wait after a shard has lost data.
4. `weights.py` rejects a command that is expensive to apply while many others are in flight.
   It estimates the work of range checks, and `index_costs.py` that of indexes and appends.
   The latter also refuses a command that is too expensive on its own.
"""
