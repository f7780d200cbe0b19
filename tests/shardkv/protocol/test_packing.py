"""Tests that threads can encode messages at the same time."""

import threading
from typing import NamedTuple

import msgpack

from shardkv.protocol.kv import pack


def test_a_message_is_intact_if_another_thread_encodes_one_meanwhile() -> None:
    """Python code that runs during the encoding can release the GIL."""
    others: list[bytes] = []

    class Interrupted(NamedTuple):
        key: bytes

        def __iter__(self):
            thread = threading.Thread(target=lambda: others.append(pack((2, b"other"))))
            thread.start()
            thread.join()
            return iter([self.key])

    assert msgpack.unpackb(pack((1, Interrupted(b"key")))) == [1, [b"key"]]
    assert [msgpack.unpackb(other) for other in others] == [[2, b"other"]]
