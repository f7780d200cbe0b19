"""Find the heaviest items of a stream in bounded memory.

This is a weighted Space-Saving sketch that evicts in batches. When the table is full, it raises
`error` to the median of its entries' upper bounds and drops the entries at or below it. An item
that enters later may have been dropped before, so its upper bound includes `error` at that time.

Invariants:

- An entry's weight is at most its item's true weight, and at most `error` below it.
- An item without an entry weighs at most `error`.
- `error` is at most twice the total weight divided by the capacity, and is 0 until the table has
  overflowed.
"""

from heapq import nsmallest


class Entry:
    """The totals of one item since it last entered the table."""

    __slots__ = ("count", "missed", "weight")

    def __init__(self, missed: float) -> None:
        self.count = 0
        self.weight: float = 0
        self.missed = missed
        """An upper bound on the item's weight before it entered the table."""


class HeavyHitters:
    """A table of at most `capacity` items, which keeps the heaviest ones."""

    def __init__(self, capacity: int) -> None:
        self.error: float = 0
        self._capacity = capacity
        self._entries: dict[bytes, Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, item: bytes, weight: float, count: int = 1) -> None:
        """Record `count` occurrences of an item that together weigh `weight`."""
        entry = self._entries.get(item)
        if entry is None:
            if len(self._entries) >= self._capacity:
                self._evict()
            entry = self._entries[item] = Entry(self.error)
        entry.count += count
        entry.weight += weight

    def scale(self, factor: float) -> None:
        """Multiply all weights by `factor`."""
        self.error *= factor
        for entry in self._entries.values():
            entry.weight *= factor
            entry.missed *= factor

    def heaviest(
        self, limit: int, prefix: bytes = b"", count_min: int = 0
    ) -> list[tuple[bytes, Entry]]:
        """Return the heaviest items that have the prefix and occurred at least `count_min` times.

        Items of equal weight are in byte order.
        """
        found = [
            (item, entry)
            for item, entry in self._entries.items()
            if entry.count >= count_min and item.startswith(prefix)
        ]
        return nsmallest(limit, found, key=lambda pair: (-pair[1].weight, pair[0]))

    def _evict(self) -> None:
        bounds = sorted([entry.weight + entry.missed for entry in self._entries.values()])
        self.error = error = bounds[len(bounds) // 2]
        self._entries = {
            item: entry
            for item, entry in self._entries.items()
            if entry.weight + entry.missed > error
        }
