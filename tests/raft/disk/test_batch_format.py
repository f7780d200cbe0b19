"""Tests the bytes and names of batch files and of the references to them."""

from zlib import crc32

import pytest

from raft.disk.large_values.batch_format import MAGIC, encode_file, is_intact, read_catalog
from raft.disk.large_values.references import (
    BATCH_FLAG,
    Reference,
    ValueDamaged,
    decode_reference,
    name_of,
    number_of,
    read_content,
    references_prefix,
)

ROWS = {b"b1": b"third", b"a1": b"1", b"a2": b"two", b"c": b"last"}


def test_catalog_locates_every_byte_of_every_value(tmp_path):
    pieces, catalog, location = encode_file(7, ROWS)
    content, file = b"".join(pieces), tmp_path / "file"
    file.write_bytes(content)

    assert content == MAGIC + b"1twothirdlast" + catalog.encode()
    assert read_catalog(file, location) == catalog
    assert [key for key, *_ in catalog.locations()] == sorted(ROWS)
    for key, begin, end, checksum in catalog.locations():
        assert (content[begin:end], checksum) == (ROWS[key], crc32(ROWS[key]))
        assert {catalog.key_at(offset) for offset in range(begin, end)} == {key}
    assert list(catalog.sizes_by_prefix(1)) == [(b"a", 4), (b"b", 5), (b"c", 4)]


def test_catalog_with_a_missing_checksum_is_rejected():
    _, catalog, _ = encode_file(7, ROWS)
    catalog.checksums.pop()

    with pytest.raises(ValueError, match="shorter"):
        list(catalog.locations())


def test_damage_to_any_byte_of_the_values_or_the_catalog_is_detected():
    pieces, _, location = encode_file(7, ROWS)
    content = b"".join(pieces)

    assert is_intact(content, location)
    for offset in range(len(MAGIC), len(content)):
        damaged = bytearray(content)
        damaged[offset] ^= 1
        assert not is_intact(bytes(damaged), location)
        assert not is_intact(content[:offset], location)


@pytest.mark.parametrize(
    ("number", "name"),
    [
        (26, "000000000000001a"),
        (BATCH_FLAG - 1, "7fffffffffffffff"),
        (BATCH_FLAG, "0000000000000000.batch"),
        (BATCH_FLAG + 26, "000000000000001a.batch"),
    ],
)
def test_file_names_round_trip(number, name):
    assert (name_of(number), number_of(name)) == (name, number)


@pytest.mark.parametrize("name", ["1a", "8000000000000000", "000000000000001a.batch.old"])
def test_foreign_file_has_no_number(name):
    assert number_of(name) is None


def test_reference_round_trips_and_starts_with_the_prefix_of_its_file():
    reference = Reference(BATCH_FLAG + 1, 2, 3, 4, b"head")

    assert decode_reference(reference.encode()) == reference
    assert reference.encode().startswith(references_prefix(BATCH_FLAG + 1))
    assert not reference.encode().startswith(references_prefix(1))


def test_content_must_exist_and_have_the_right_length_and_checksum(tmp_path):
    file, reference = tmp_path / "file", Reference(1, 2, 3, crc32(b"cde"))
    with pytest.raises(ValueDamaged, match="No such file"):
        read_content(file, reference)

    file.write_bytes(b"abcde")
    assert read_content(file, reference) == b"cde"
    for wrong in (reference._replace(length=4), reference._replace(checksum=0)):
        with pytest.raises(ValueDamaged, match="wrong length or checksum"):
            read_content(file, wrong)
