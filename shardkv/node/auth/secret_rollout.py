"""Decides when a node starts to require its node secret from the other nodes.

A running cluster gets a secret one node at a time, so a node that required it at once would cut off
the nodes that lack it. A node therefore requires the secret as soon as it has seen that every other
registered node has it, which for a new node is from the start. It records that in its directory,
so neither a restart nor a peer that loses its secret relaxes the rule again.
"""

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from labrpc.transport import Transport
from shardkv.access.tokens import secret_fingerprint
from shardkv.datadir import location_check, node_secret
from shardkv.datadir.atomic_file import replace_file
from shardkv.diagnosis.survey import call_all
from shardkv.protocol.access import VERSION, AccessStatus

log = logging.getLogger("shardkv.node_secret")

ASK_SECONDS: Final = 1.0


class SecretRollout:
    """Tracks whether all nodes have received this node's secret.

    Args:
        secret: Returns the node's secret, or b"" if it has none.
        peers: Returns the client address of every other registered node, by name.
    """

    def __init__(
        self, directory: Path, secret: Callable[[], bytes], peers: Callable[[], Mapping[str, str]]
    ) -> None:
        self._file = directory / node_secret.REQUIRED_FILE
        self._secret = secret
        self._peers = peers
        self.is_complete = location_check.is_present(self._file)
        self.waiting_for: tuple[str, ...] = ()
        """The nodes that did not confirm the secret when they were last asked."""
        if secret() and not self.is_complete and not peers():
            self._complete()

    async def check(self, transport: Transport, on_complete: Callable[[], None]) -> None:
        """Ask the peers for their secrets' fingerprints, unless the rollout is complete."""
        if self.is_complete or not self._secret():
            return
        peers, own = self._peers(), secret_fingerprint(self._secret())
        replies = await call_all(transport, [*peers.values()], VERSION, AccessStatus, ASK_SECONDS)
        self.waiting_for = tuple(
            node
            for node, address in peers.items()
            if not isinstance(reply := replies[address], AccessStatus)
            or reply.secret_fingerprint != own
        )
        if not self.waiting_for:
            self._complete()
            on_complete()

    def _complete(self) -> None:
        self.is_complete = True
        try:
            replace_file(self._file, "")
        except OSError as error:  # The next start asks the peers again.
            log.warning("failed to write %s: %s", self._file, error)
