"""Tests `find_references`, which decides whether a value in a batch file is live."""

from itertools import product

from raft.disk.large_values.references import Reference
from raft.disk.leveldb_rows import find_references

KEYS = [b"a", b"b", b"c", b"d"]
LIVE, MOVED = Reference(1, 0, 0, 0).encode(), Reference(2, 0, 0, 0).encode()


class Table:
    """Acts as a LevelDB handle and as its iterator, and records the calls."""

    def __init__(self, values) -> None:
        self.rows = {
            key: value for key, value in zip(KEYS, values, strict=True) if value is not None
        }
        self.calls = []
        self._keys_ahead = []

    def get(self, key, default, *, verify_checksums, fill_cache):
        assert (verify_checksums, fill_cache) == (True, False)
        self.calls.append("get")
        return self.rows.get(key, default)

    def raw_iterator(self, *, verify_checksums, fill_cache):
        assert (verify_checksums, fill_cache) == (True, False)
        return self

    def seek(self, target) -> None:
        self.calls.append("seek")
        self._keys_ahead = [key for key in self.rows if key >= target]

    def valid(self) -> bool:
        return bool(self._keys_ahead)

    def key(self) -> bytes:
        return self._keys_ahead[0]

    def value(self) -> bytes:
        return self.rows[self.key()]

    def close(self) -> None:
        self.calls.append("close")


def test_exactly_the_rows_that_refer_to_the_file_are_found():
    for values in product((None, b"", LIVE, MOVED), repeat=len(KEYS)):
        table = Table(values)
        expected = {key: value for key, value in table.rows.items() if value == LIVE}

        assert find_references(table, 1, KEYS) == expected


def test_iterator_is_used_from_the_second_key_until_one_is_missing():
    table = Table([LIVE, MOVED, None, LIVE])

    find_references(table, 1, KEYS)

    assert table.calls == ["get", "seek", "seek", "get", "close"]
