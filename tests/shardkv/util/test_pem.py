"""Tests for parsing pasted PEM text and redacting it from output."""

import pytest

from shardkv.settings.table import ConfigError
from shardkv.settings.tls import TlsFiles, of_environment
from shardkv.util.pem import REDACTED, Pem, blocks, is_text, redact_secrets

SECRET = "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgQ6Vw1oF5e9c8mW3n" * 2
KEY = f"-----BEGIN PRIVATE KEY-----\n{SECRET[:64]}\n{SECRET[64:]}\n-----END PRIVATE KEY-----\n"


@pytest.mark.parametrize(
    "pasted",
    [
        pytest.param(KEY, id="as it is"),
        pytest.param(KEY.replace("\n", "\r\n"), id="with the line ends of Windows"),
        pytest.param(KEY.replace("\n", "\\n"), id="with line ends that were escaped"),
        pytest.param(KEY.replace("\n", " "), id="with blanks, by a shell that split it"),
        pytest.param("\ufeffsome words\n" + KEY + "more", id="with something around it"),
    ],
)
def test_a_block_is_found_however_it_was_pasted(pasted: str) -> None:
    assert blocks(pasted) == [("PRIVATE KEY", KEY)]


def test_path_is_not_mistaken_for_pem_text() -> None:
    assert not is_text("/etc/shardkv/n1.key")
    assert not is_text("certs/n1.key")
    assert is_text(KEY)
    assert is_text(SECRET)


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(f"cannot read {KEY}", id="whole"),
        pytest.param(f"cannot read {KEY!r}", id="escaped"),
        pytest.param(f"cannot read {KEY[:90]}", id="cut"),
        pytest.param(
            f"cannot read {' '.join(KEY.split()[1:])}", id="without its first word, by a shell"
        ),
    ],
)
def test_private_key_is_redacted_from_messages(message: str) -> None:
    left = redact_secrets(message)

    assert left.startswith("cannot read")
    assert REDACTED in left
    assert "KEY" not in left
    assert SECRET[:4] not in left


def test_pem_text_is_redacted_in_str_and_repr() -> None:
    files = TlsFiles("ca.crt", KEY, Pem(KEY))

    assert repr(files) == f"TlsFiles(ca=ca.crt, certificate={REDACTED}, key={REDACTED})"
    assert SECRET[:10] not in f"{Pem(KEY)} {Pem(KEY)!r}"


@pytest.mark.parametrize("text", [KEY, SECRET, KEY[:100], "a\nb"])
def test_a_value_that_cannot_be_used_is_not_quoted(text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        files = of_environment(
            {"SHARDKV_TLS_CA": text, "SHARDKV_TLS_CERT": text, "SHARDKV_TLS_KEY": text}
        )
        assert files is not None
        files.read()

    assert SECRET[:10] not in str(caught.value)
    assert REDACTED in str(caught.value)
