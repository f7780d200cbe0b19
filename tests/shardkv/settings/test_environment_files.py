"""Tests for what environment files leave in variables: quotes, brackets and carriage returns."""

import pytest

from shardkv.cli.main import run
from shardkv.client import credentials
from shardkv.settings import sources, tls
from shardkv.settings.table import KEY_BY_NAME, TABLE
from shardkv.settings.values import ConfigError

LISTS = {
    "seeds": ("127.0.0.1:7400", "127.0.0.1:7410"),
    "hinted_handoff_prefixes": ("cart/", "draft/"),
}


def load(name, text):
    flags = {} if name == "node" else {"node": "n1"}
    return sources.load(flags=flags, environment={sources.variable(name): text})


@pytest.mark.parametrize("name", [n for n, key in KEY_BY_NAME.items() if TABLE[key].kind.is_list])
@pytest.mark.parametrize(
    "form",
    ['"{},{}"', "'{},{}'", '"{}","{}"', '{},"{}"', '["{}"]', "[{},{}]", '"*"', '""', "[]", '"{}" '],
)
def test_quoted_list_is_rejected(name, form):
    text = form.format(*LISTS[KEY_BY_NAME[name]])

    with pytest.raises(ConfigError, match=f"^{sources.variable(name)}: remove the quotes"):
        load(name, text)
    with pytest.raises(ConfigError, match=f"^{sources.flag(name)}: remove the quotes"):
        sources.load(flags={"node": "n1", name: text})


def test_a_stored_prefix_with_quotes_is_still_read(tmp_path):
    file = tmp_path / "node.yaml"
    file.write_text(
        sources.render({"node": "n1", "hinted_handoff_prefixes": ('"cart/"', "[a]")}, "")
    )

    assert sources.load(file=file).config.hinted_handoff_prefixes == ('"cart/"', "[a]")


@pytest.mark.parametrize("text", ["cart/,draft/", "*", "", '"cart/', "list[1]", "[a]/,it's/"])
def test_plain_prefixes_cause_no_warning(text):
    assert load("hinted_handoff_prefixes", text).warnings == ()


@pytest.mark.parametrize("name", KEY_BY_NAME)
def test_rejected_carriage_return_is_named_without_the_value(name):
    with pytest.raises(ConfigError) as caught:
        load(name, "hunter2\0\r")

    assert str(caught.value).startswith(f"{sources.variable(name)} ends with a carriage return")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("read", "name"),
    [
        (tls.of_environment, "SHARDKV_TLS_CA"),
        (credentials.login_from_environment, "SHARDKV_TOKEN"),
        (credentials.login_from_environment, "SHARDKV_USER"),
    ],
)
def test_client_names_a_carriage_return(read, name):
    with pytest.raises(ConfigError, match=f"^{name} ends with a carriage return") as caught:
        read({name: "hunter2\r", "SHARDKV_PASSWORD": "x"})

    assert "hunter2" not in str(caught.value)


def test_failed_command_points_at_a_carriage_return(monkeypatch, capsys):
    monkeypatch.setenv("SHARDKV_PASSWORD", "hunter2\r")
    monkeypatch.setenv("SHARDKV_A_PEM", "-----BEGIN CERTIFICATE-----\r")

    assert run(["get"]) == 2

    printed = capsys.readouterr().err
    assert "SHARDKV_PASSWORD ends with a carriage return" in printed and "hunter2" not in printed
