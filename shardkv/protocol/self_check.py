"""What a node has found out about itself, encoded as in `shardkv.protocol.admin`."""

from typing import Final, NamedTuple

SELF_CHECK: Final = "admin.self_check"
DATA_FILES: Final = "data files"
"""The subject of a problem with the files of the databases."""


class SelfCheckRequest(NamedTuple):
    """Asks for a recent restart rehearsal (`shardkv/node/rehearser.py`)."""

    nodes: tuple[str, ...]  # the running nodes, to which new connections must succeed
    age_ms: int  # a successful rehearsal that began at most this long ago is not repeated
    wait_ms: int  # after this long, the node replies with the result of an earlier rehearsal


class Problem(NamedTuple):
    """One reason why a node could not restart."""

    subject: str  # such as "settings"
    detail: str = ""


class FailedConnection(NamedTuple):
    """A port of another node to which a new connection failed."""

    node: str
    port: str  # "peer" or "client"
    reason: str


class Rehearsal(NamedTuple):
    """The result of a restart rehearsal."""

    problems: tuple[Problem, ...] = ()
    failed_connections: tuple[FailedConnection, ...] = ()
    is_restoring: int = 0  # 1 while the node has a restore to complete
    unreachable: tuple[FailedConnection, ...] = ()
    """Failures to requested nodes that do not respond on an open connection either.

    Only the caller can tell whether such a node is cut off or has just been stopped.
    """
    inconclusive: tuple[str, ...] = ()
    """The nodes to which a new connection failed while one of the two ends was overloaded."""


def has_data_file_problems(rehearsal: Rehearsal) -> bool:
    """Return whether data files are damaged, which a node's heartbeat reports like a full disk."""
    return any(subject == DATA_FILES for subject, _ in rehearsal.problems)


class SelfCheck(NamedTuple):
    """A node's latest rehearsal and its warnings."""

    rehearsal: Rehearsal = Rehearsal()
    is_current: int = 1  # 0 if the requested rehearsal has not finished
    warnings: tuple[str, ...] = ()
    certificate_expiry: int = 0  # Unix time, including the CA's certificate; 0 without TLS
    accepts_two_secrets: int = 0
    has_details: int = 0  # 1 if `NodeDetails.self_check` has more, such as paths
