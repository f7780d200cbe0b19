"""The prefix by which a range is authorized and routed."""

from itertools import product

import pytest

from shardkv.client.selection import select


@pytest.mark.parametrize(
    ("prefix", "start", "end", "scope"),
    [
        (b"", b"web/a", b"web/m", b"web/"),
        (b"", b"web/", b"web0", b"web/"),
        (b"", b"web/", b"web00", b"web"),
        (b"", b"web/a", None, b""),
        (b"web/", b"a", b"z", b"web/"),
        (b"", b"{t}1", b"{t}5", b"{t}"),
    ],
)
def test_the_scope_is_the_longest_prefix_of_the_range(
    prefix: bytes, start: bytes, end: bytes | None, scope: bytes
) -> None:
    assert select(prefix, start, end).scope == scope


def test_the_scope_covers_every_selected_key() -> None:
    words = [bytes(word) for size in range(4) for word in product(b"\0\xfe\xff", repeat=size)]
    for prefix, start, end in product(words[:4], words, [None, *words]):
        scope = select(prefix, start, end).scope
        assert scope.startswith(prefix)
        for key in words:
            if key.startswith(prefix) and start <= key and (end is None or key < end):
                assert key.startswith(scope), (prefix, start, end, key)
