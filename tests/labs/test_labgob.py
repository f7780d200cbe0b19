"""Ports of the labs' codec tests to msgpack, which encodes our commands and has no schema.

The labs' codec silently drops unexported fields and keeps the previous contents of the decoding
target, so it has to count such mistakes. Our codec rejects the first case and has no target to
decode into.
"""

import pytest

from labs.raft import decode_command, encode_command


def test_gob() -> None:
    """Nested values of any type survive a round trip, as copies independent of the originals."""
    pair = {"int": 1, "text": "6.5840"}
    value = [0, 1, pair, {"pairs": [pair, dict(pair)]}, {"99": [1, 2, "x", "y"]}, ["kind", 999]]

    data = encode_command(value)
    pair["int"] = 2
    first, second = decode_command(data), decode_command(data)

    assert first[:3] == [0, 1, {"int": 1, "text": "6.5840"}]
    assert [len(first[3]["pairs"]), first[3]["pairs"][1]["int"]] == [2, 1]
    assert first[4:] == [{"99": [1, 2, "x", "y"]}, ["kind", 999]]
    assert first == second


def test_capital() -> None:
    """An unencodable value is rejected every time, rather than dropped and reported once."""

    class Hidden:
        visible, hidden = 1, 2

    for _ in range(2):
        with pytest.raises(TypeError):
            encode_command([{"key": Hidden()}])


def test_default() -> None:
    """Zero is encoded like any other value, and an earlier decode does not affect a later one."""
    used = decode_command(encode_command({"x": 99, "y": 1}))
    later = decode_command(encode_command({"x": 0}))

    assert later == {"x": 0}
    assert used == {"x": 99, "y": 1}
