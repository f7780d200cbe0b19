"""The rows of an import whose unique values other records still have.

**Invariant: an import fails on a unique index only if its complete result has a duplicate.** The
holder of a value may be overwritten later, so a rejected row waits until all others are written.
Each is then written after its holders, or in the same transaction. That suffices for shifts and
swaps. If values go around in a cycle that is too long for one transaction, the transaction that
opens the cycle deletes a holder, and the one that closes it writes that holder's row.
"""

from collections import OrderedDict
from typing import Final

from shardkv.client.txn.optimistic import TransactionStore
from shardkv.common.types import Delete, Put
from shardkv.errors import InvalidArgument, UniqueViolation
from shardkv.protocol.index_advice import describe_keys

GROUP_ROWS: Final = 256
"""The rows of one transaction. It may have twice as many in order to complete a cycle."""


class DeferredPuts:
    """Keeps rejected puts in memory until `write`."""

    def __init__(self, store: TransactionStore) -> None:
        self._store = store
        self._puts: OrderedDict[bytes, tuple[Put, list[bytes]]] = OrderedDict()
        """Each put, with the holders of its values that are known so far."""
        self._deleted: set[bytes] = set()

    def add(self, violation: UniqueViolation, value: bytes, ttl: float | None = None) -> None:
        self._puts[violation.key] = Put(violation.key, value, ttl=ttl), [violation.holder]

    def discard(self, key: bytes) -> None:
        """Forget a put that a later row of the same key replaces."""
        self._puts.pop(key, None)

    async def write(self) -> None:
        """Write all puts. Raise `UniqueViolation` for a real duplicate, or the errors of `txn`."""
        self._sort_holders_first()
        size = GROUP_ROWS
        while self._puts:
            group, holders = self._next_group(size)
            try:
                await self._store.txn((), [*group.values(), *map(Delete, sorted(holders))])
            except UniqueViolation as violation:
                if violation.holder in group or violation.holder not in self._puts:
                    violation.operation = None
                    raise
                # Each attempt reveals only one holder in another index, so it must become cheap.
                self._puts[violation.key][1].append(violation.holder)
                size = max(1, size // 2)
            except InvalidArgument:  # The transaction exceeds a limit.
                if not (size := size // 2):
                    raise
            else:
                self._deleted |= holders
                self._deleted.difference_update(group)
                for key in group:
                    del self._puts[key]

    def _sort_holders_first(self) -> None:
        unsorted = dict(self._puts)
        for key in [*unsorted]:
            chain = []
            while key in unsorted:
                chain.append(key)
                key = unsorted.pop(key)[1][0]
            for each in reversed(chain):
                self._puts.move_to_end(each)

    def _next_group(self, size: int) -> tuple[dict[bytes, Put], set[bytes]]:
        """Return the next puts, and those of their holders whose own puts come later."""
        group: dict[bytes, Put] = {}
        later: set[bytes] = set()
        for key, (put, holders) in self._puts.items():
            group[key] = put
            later.discard(key)
            later.update([each for each in holders if each in self._puts and each not in group])
            # A duplicate among the following rows must not keep a deleted record from returning.
            if key in self._deleted or len(group) >= (2 * size if later else size):
                break
        return group, later

    def describe(self) -> str:
        """Return a remark on the unwritten rows, for the report of an import that has stopped."""
        if not self._puts:
            return ""
        deleted = describe_keys(sorted(self._deleted))
        remark = deleted and f"; {deleted} had to be deleted until the import is complete"
        return f" (apart from {len(self._puts)} whose unique values were taken{remark})"
