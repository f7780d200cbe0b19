"""The commands whose meaning has changed, and the feature level at which it did.

**Invariant: an entry always replays by the rules under which it was first applied.** Logs are never
converted, and backup histories replay them, so none of these rules can be removed or moved to
another level. The level rises through the log, so every replica switches at the same entry.
`tests/formats/test_logs.py` replays a log from each side of every rule.
"""

import re
from typing import Final

from shardkv.protocol.command_codec import oldest_format
from shardkv.protocol.commands import Command, OpenSessionFor, RaiseFeatureLevel
from shardkv.protocol.files import HIDDEN

FILES_LEVEL: Final = 3
"""From this level on, an append to the head of a file is rejected. Below it, it is applied."""
TTL_AT_FINISH_LEVEL: Final = 4
"""From this level on, the TTL of a prepared write starts at `Finish`. Below it, at `Prepare`."""
USER_KEYS_LEVEL: Final = 7
"""From this level on, a range delete takes only users' keys. Below it, see `spared_at_level_6`."""
SAFE_APPEND_LEVEL: Final = 9
"""From this level on, an append changes only the value that it extends.

In a `Mutation` or `Batch`, it keeps the key's TTL. It is rejected on a Redis collection, except in
the forms that the gateway uses: in a transaction, and either empty or a conditional list of
changes. Below this level, it removes the TTL and may extend any value.
"""
LEASE_LEVEL: Final = 9
"""From this level on, claims of locks and renewed keys are leases, which downtime cannot expire."""
MISFIT_LEVEL: Final = 9
"""From this level on, a record that its index cannot hold is rejected. Below it, it is stored."""

_OPEN_BRACE: Final = ord("{")
_CLAIM_AT_LEVEL_6: Final = re.compile(rb"[^{]*\{[^}]+\}.*/lock/[0-9a-f]{32}", re.DOTALL)


def level_needed(command: Command) -> int:
    """Return the feature level below which a command is rejected. It is usually its format.

    `OpenSessionFor` has been logged at any level, because users could be added as soon as every
    node read its format.
    """
    return 1 if isinstance(command, (OpenSessionFor, RaiseFeatureLevel)) else oldest_format(command)


def spared_at_level_6(key: bytes) -> bool:
    """Return whether a range delete skips a key at level 6, which judges by the name alone."""
    is_claim = _OPEN_BRACE in key and _CLAIM_AT_LEVEL_6.fullmatch(key) is not None
    return is_claim or key.startswith(HIDDEN)
