"""Tests which reservations conflict, and what finding that out costs."""

from random import Random

from shardkv.common.limits import RESERVED_RANGES_MAX
from shardkv.group.server.reservations import Request, Reservations


def test_a_write_waits_exactly_if_a_reserved_range_has_one_of_its_keys():
    rng = Random(1)
    for _ in range(500):
        reads, writes = [
            [(lo, lo + rng.randrange(-1, 5)) for lo in rng.choices(range(1, 40), k=count)]
            for count in (rng.randrange(6), rng.randrange(6))
        ]
        read, written = [
            {key for span in spans for key in range(*span)} for spans in (reads, writes)
        ]
        reservations = Reservations(lambda: 0.0)
        reservations.reserve(Request(1, 1, as_keys(reads), ()), 1.0)

        is_admitted = reservations.admit(Request(2, 2, (), as_keys(writes)), meets_lock=False)

        assert is_admitted == read.isdisjoint(written), (reads, writes)


def as_keys(spans):
    return [(bytes([lo]), bytes([hi])) for lo, hi in spans]


def test_the_comparisons_grow_with_the_number_of_ranges_and_not_with_its_square():
    comparisons = 0

    class Key(bytes):
        def __lt__(self, other):
            nonlocal comparisons
            comparisons += 1
            return bytes.__lt__(self, other)

    reservations = Reservations(lambda: 0.0)
    for ticket in (1, 2):  # Their ranges alternate, which is the worst case.
        keys = [bytes([at, ticket]) for at in range(RESERVED_RANGES_MAX)]
        spans = [(Key(key), Key(key + b"\0")) for key in keys]
        assert reservations.reserve(Request(ticket, ticket, spans, spans), 1.0)

    assert comparisons < RESERVED_RANGES_MAX**2
