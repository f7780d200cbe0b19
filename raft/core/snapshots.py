"""The core's handling of snapshots. The drivers transfer the data itself.

A follower treats a received snapshot in one of three ways (Raft (extended), section 7):

- If the snapshot ends at or below the commit index, it is ignored, because installing it would roll
  back the state.
- If the log already contains the snapshot's last entry, only the commit index advances.
- Otherwise the snapshot replaces the *entire* log, including later entries and their memberships,
  because they conflict with it (hashicorp/raft#697, openraft#1808).
"""

from raft.core.messages import AppendReply, InstallSnapshot
from raft.core.progress import Progress, ProgressState
from raft.core.state import State
from raft.types import Index


def handle_install_snapshot(state: State, install: InstallSnapshot) -> bool:
    """Handle a fully staged snapshot and return whether the driver must install it.

    The reply goes through `messages`, so it is sent only after the installation is durable.
    """
    snapshot = install.snapshot
    installs = False
    if snapshot.last.index <= state.commit:
        match = state.commit
    elif state.log.matches(snapshot.last):
        state.commit_to(snapshot.last.index)  # a snapshot contains only committed entries
        match = snapshot.last.index
    else:
        state.log.reset(snapshot)
        state.restored_to(snapshot.last.index)
        state.installing = snapshot
        match = snapshot.last.index
        installs = True
    state.messages.append(AppendReply(state.id, install.source, state.term, match=match))
    return installs


def handle_snapshot_status(progress: Progress, *, complete: bool, heartbeat_round: int) -> None:
    """Record the end of a snapshot stream to a follower.

    A failed stream is retried only after the follower's next response, so that a follower that
    cannot accept the snapshot is not flooded.
    """
    if progress.state is not ProgressState.SNAPSHOT:
        return
    if complete:
        progress.staged_round = heartbeat_round
    else:
        progress.become_probe(Index(progress.match + 1))
        progress.pause(heartbeat_round)
