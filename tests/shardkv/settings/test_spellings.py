"""Tests that booleans and enumerated values accept the usual spellings in every source."""

from pathlib import Path

import pytest

from shardkv.client import credentials
from shardkv.settings import sources, tls
from shardkv.settings.table import TABLE
from shardkv.settings.values import BOOLEAN, ConfigError

BOOLEANS = [key for key, row in TABLE.items() if row.kind is BOOLEAN]


def from_every_source(tmp_path: Path, key: str, text: str) -> set[object]:
    file = tmp_path / "node.yaml"
    file.write_text(f"node: n1\n{key}: {text}\n")
    loaded = [
        sources.load(file=file),
        sources.load(flags={"node": "n1", key: text}),
        sources.load(flags={"node": "n1"}, environment={sources.variable(key): text}),
    ]
    return {getattr(settings.config, key) for settings in loaded}


@pytest.mark.parametrize("key", BOOLEANS)
def test_booleans(tmp_path: Path, key: str) -> None:
    for text in ("True", "TRUE", "yes", "On", "1", "true\r"):
        assert from_every_source(tmp_path, key, text) == {True}
    for text in ("False", "FALSE", "No", "off", "0"):
        assert from_every_source(tmp_path, key, text) == {False}
    for text in ("maybe", "2", ""):
        with pytest.raises(ConfigError, match="must be true or false"):
            sources.load(flags={"node": "n1", key: text})


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        *((key, one.upper(), one) for key, row in TABLE.items() for one in row.choices),
        ("log_level", "WARN", "warning"),
        ("http_actions", "false", "off"),
        ("compression", "off", "none"),
        ("http", "OFF", "off"),
        ("http", "False", "off"),
        ("listen_host", "false", "off"),
        ("trace_endpoint", "no", "off"),
        ("location", "Off", "off"),
        ("location", "NO", "NO"),
        ("tls_ca", "false", None),
        ("node_secret_file", "OFF", None),
    ],
)
def test_enumerated_values(tmp_path: Path, key: str, text: str, value: object) -> None:
    assert from_every_source(tmp_path, key, text) == {value}


def test_client_variables() -> None:
    assert credentials.allows_cleartext_login({"SHARDKV_CLEAR_LOGIN": "1"})
    assert not credentials.allows_cleartext_login({"SHARDKV_CLEAR_LOGIN": "0"})
    assert not credentials.allows_cleartext_login({"SHARDKV_CLEAR_LOGIN": "maybe"})
    assert tls.of_environment({"SHARDKV_TLS_CA": "OFF"}) is None


def test_a_boolean_given_as_a_key_prefix_is_pointed_out() -> None:
    (warning,) = sources.load(flags={"node": "n1", "keep_writes": "true"}).warnings
    assert "key prefix" in warning and "*" in warning


@pytest.mark.parametrize("null", ["null", "~"])
def test_yaml_null_selects_the_default(tmp_path: Path, null: str) -> None:
    file = tmp_path / "node.yaml"
    keys = ("tls_ca", "keep_writes", "seeds", "heal")
    file.write_text("node: n1\nlocation: 'null'\n" + "".join(f"{key}: {null}\n" for key in keys))
    expected = sources.load(flags={"node": "n1", "location": "null"}).config
    assert sources.load(file=file).config == expected
