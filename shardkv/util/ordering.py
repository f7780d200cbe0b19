"""A sort key for descending order, because `heapq` has only min-heaps."""


class Descending(bytes):
    """A byte string whose `<` is inverted. That is the only ordering operator `heapq` uses."""

    __slots__ = ()

    def __lt__(self, other: bytes) -> bool:
        return bytes.__gt__(self, other)
