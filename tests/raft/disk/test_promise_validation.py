"""Tests for promise slots whose checksum is valid, and for every combination of two slots."""

import struct
from itertools import product
from zlib import crc32

import msgpack
import pytest

from raft.disk.promise import decode_promise, find_promise
from raft.disk.records import NUMBER_MAX
from raft.errors import DataUnusable
from tests.support.stepped_storage import SteppedStorage
from tests.support.storage import IDENTITY

FIELDS = {"sequence": 1, **IDENTITY._asdict(), "write_number": 1, "votes": b""}
INVALID_VALUES = {
    "sequence": [0, -1, NUMBER_MAX + 1, 1.0],
    "cluster": [bytes(15), bytes(17), "c" * 16],
    "node": [b"n1", None],
    "write_number": [-1, NUMBER_MAX + 1, 1.0],
    "votes": [bytes(31), bytes(33), ""],
    "additional field": [1],
}


def with_checksum(body: bytes) -> bytes:
    return struct.pack(">4sII", b"vow\n", len(body), crc32(body)) + body


def slot_with(**changes: object) -> bytes:
    return with_checksum(b"\x01" + msgpack.packb(list((FIELDS | changes).values())))


def test_numbers_at_the_ends_of_their_ranges_are_accepted() -> None:
    for sequence, write_number in product([1, NUMBER_MAX], [0, NUMBER_MAX]):
        promise = decode_promise(slot_with(sequence=sequence, write_number=write_number))
        assert promise == (sequence, IDENTITY, write_number, ())


def test_field_of_the_wrong_type_size_or_range_counts_as_damage() -> None:
    for field, values in INVALID_VALUES.items():
        for value in values:
            assert decode_promise(slot_with(**{field: value})) is None, (field, value)


def test_body_without_fields_is_damaged_unless_it_has_a_newer_format() -> None:
    assert decode_promise(with_checksum(b"")) is None
    assert decode_promise(with_checksum(b"\x01")) is None
    with pytest.raises(DataUnusable, match="format 2"):
        decode_promise(with_checksum(b"\x02"))


def test_slots_are_counted_and_the_first_with_the_highest_sequence_number_is_chosen() -> None:
    sequences = {slot_with(sequence=sequence): sequence for sequence in (1, 2)}
    for contents in product([b"", b"torn", *sequences], repeat=2):
        found = find_promise(SteppedStorage(*contents).slots)

        valid = [content for content in contents if content in sequences]
        assert (found.valid, found.damaged) == (len(valid), contents.count(b"torn")), contents
        assert found.written == any(contents), contents
        if valid:
            newest = max(valid, key=sequences.get)
            assert found.promise == decode_promise(newest), contents
            assert found.slot == contents.index(newest), contents
        else:
            assert found.promise is None, contents
