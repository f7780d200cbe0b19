"""In-memory rows that record how they are read, for tests of caches and cursors."""

from collections.abc import Iterator

from tests.support.memory_rows import MemoryRows


class ObservedRows(MemoryRows):
    def __init__(self) -> None:
        super().__init__()
        self.gets = 0
        self.scans: list[tuple[bytes, bytes]] = []
        """The bounds of each range scan."""
        self.exhausted_scans = 0
        """The scans that looked beyond their last row, where a database steps over tombstones."""

    def get(self, key: bytes) -> bytes | None:
        self.gets += 1
        return super().get(key)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        self.scans.append((lo, hi))
        yield from super().range(lo, hi, reverse=reverse)
        self.exhausted_scans += 1

    def take_gets(self) -> int:
        """Return the number of point reads since the last call."""
        gets, self.gets = self.gets, 0
        return gets
