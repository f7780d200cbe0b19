"""Tests for the format marker, which keeps older versions from opening a directory."""

from itertools import product

import pytest

from labrpc.sim.loop import run
from raft.disk.records import (
    CHAIN_BYTES,
    FLAG_LEVEL_5,
    FORMAT,
    IDENTITY_KEY,
    LARGE_ENTRY_BYTES,
    MARKER_ACCESS,
    MARKER_BASE,
    MARKER_LARGE,
    encode_entry,
    flags_of,
    marker_of,
)
from tests.support.stepped_storage import SteppedStorage
from tests.support.storage import G1, entry, one_group

NEEDS = {
    "base": (MARKER_BASE, 0),
    "large values": (MARKER_LARGE, 0),
    "users": (MARKER_ACCESS, 0),
    "level 5": (MARKER_BASE, FLAG_LEVEL_5),
}


def stored_marker(storage: SteppedStorage) -> tuple[int, int]:
    identity = storage.disk.rows.map[IDENTITY_KEY]
    return marker_of(identity), flags_of(identity)


@pytest.mark.parametrize("restarts", [False, True])
def test_marker_and_flags_only_rise_and_are_written_only_when_they_change(restarts: bool) -> None:
    async def main() -> None:
        for history in product(NEEDS, repeat=3):
            storage = SteppedStorage()
            store = await storage.create()
            for need in history:
                if restarts:
                    store = await storage.restart(store)
                before, writes = stored_marker(storage), storage.log_writes.started

                if need == "large values":
                    store.mark_large_values()
                else:
                    await store.raise_format_marker(*NEEDS[need])

                marker, flags = map(max, before, NEEDS[need])
                assert stored_marker(storage) == (marker, flags), history
                assert store.format_marker == marker, history
                assert storage.log_writes.started - writes == (before != (marker, flags)), history

    run(main())


def test_first_large_entry_raises_the_marker_in_its_own_batch() -> None:
    header_bytes = len(encode_entry(entry(1, 1, b""), bytes(CHAIN_BYTES)))
    markers = FORMAT, MARKER_BASE, MARKER_LARGE, MARKER_ACCESS

    async def main() -> None:
        for marker, row_bytes in product(markers, [LARGE_ENTRY_BYTES - 1, LARGE_ENTRY_BYTES]):
            storage = SteppedStorage()
            store = await one_group(storage, term=1)
            await store.raise_format_marker(marker, FLAG_LEVEL_5)
            data = bytes(row_bytes - header_bytes)

            await store.save(G1, None, [entry(1, 1), entry(2, 1, data), entry(3, 1)])

            expected = max(marker, MARKER_LARGE) if row_bytes == LARGE_ENTRY_BYTES else marker
            assert stored_marker(storage) == (expected, FLAG_LEVEL_5), (marker, row_bytes)
            is_written = IDENTITY_KEY in dict(storage.disk.last_batch)
            assert is_written == (expected != marker), (marker, row_bytes)

    run(main())
