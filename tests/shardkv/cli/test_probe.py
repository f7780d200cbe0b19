"""Tests for the address that `shardkv probe` connects to."""

import pytest

from shardkv.cli import probe


@pytest.mark.parametrize(
    ("listen_host", "address"),
    [
        ("off", "node.example:7402"),
        ("0.0.0.0", "127.0.0.1:7402"),
        ("::", "127.0.0.1:7402"),
        ("[::]", "127.0.0.1:7402"),
        ("127.0.0.2", "127.0.0.2:7402"),
        ("::1", "[::1]:7402"),
        ("[::1]", "[::1]:7402"),
    ],
)
def test_probe_uses_every_spelling_of_the_listen_host(
    listen_host: str, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SHARDKV_HTTP", raising=False)
    monkeypatch.setenv("SHARDKV_CLIENT", "node.example:7400")
    monkeypatch.setenv("SHARDKV_LISTEN_HOST", listen_host)

    assert probe._address(None) == address
