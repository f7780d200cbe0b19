"""Tests for how `connect()` without endpoints and the command line find a cluster."""

import os
from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest

import shardkv
from shardkv import ConfigError, TlsFiles, aio
from shardkv.access.tokens import SECRET_BYTES, Credential
from shardkv.cli.request import Request
from shardkv.client.credentials import Login
from shardkv.datadir.cluster_file import ClusterFile, NodeEntry
from shardkv.store.environment import connect_arguments


@pytest.fixture(autouse=True)
def empty_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in [name for name in os.environ if name.startswith("SHARDKV_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)


def test_without_a_cluster_the_error_says_how_to_name_one() -> None:
    for connect in (shardkv.connect, aio.connect):
        with pytest.raises(ConfigError, match=r"pass endpoints to connect\(\), set SHARDKV_ENDP"):
            connect()


def test_an_invalid_variable_is_named_without_its_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHARDKV_ENDPOINTS", "web:hunter2@no-port")

    with pytest.raises(ConfigError, match="SHARDKV_ENDPOINTS: 'no-port'") as raised:
        shardkv.connect()

    assert "hunter2" not in str(raised.value)


def test_a_program_and_the_command_line_read_the_same_variables(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SHARDKV_SEEDS", "seed:1")
    assert connect_arguments(None, None, clear_login=False)[:2] == (("seed:1",), None)

    monkeypatch.setenv("SHARDKV_ENDPOINTS", "web:hunter2@a:1, b:2")
    monkeypatch.setenv("SHARDKV_TLS_CA", "ca.pem")
    request = Request(None, 10, False)
    found = connect_arguments(None, None, clear_login=False)

    assert found == (request.addresses(), request.tls(), request.login())
    assert found == (
        ("a:1", "b:2"),
        TlsFiles(Path("ca.pem")),
        Login(name="web", password="hunter2"),
    )


def test_arguments_take_precedence(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("SHARDKV_ENDPOINTS", "web:hunter2@a:1")
    monkeypatch.setenv("SHARDKV_TLS_CA", "ca.pem")
    tls, login = TlsFiles(tmp_path / "own.pem"), Login(name="own", password="secret")

    assert connect_arguments(tls, login, clear_login=False) == (("a:1",), tls, login)
    assert connect_arguments(None, None, clear_login=True)[2].allow_cleartext


def cluster_file(address: str) -> str:
    node = NodeEntry(client=address, peer="peer:1", http="http:1", data="n1", log="n1.log")
    return ClusterFile(
        cluster="", shards=1, nodes={"n1": node}, controller=("n1",), groups={1: ("n1",)}
    ).render()


def test_each_source_of_endpoints_overrides_all_lower_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("data/n1").mkdir(parents=True)
    lowest_first = [
        ("data/n1/node.yaml", "client: node:1", "node:1"),
        ("SHARDKV_SEEDS", "seed:1", "seed:1"),
        ("cluster.yaml", cluster_file("here:1"), "here:1"),
        ("data/cluster.yaml", cluster_file("data:1"), "data:1"),
        ("SHARDKV_ENDPOINTS", "variable:1", "variable:1"),
    ]
    for source, text, address in lowest_first:
        if source.startswith("SHARDKV_"):
            monkeypatch.setenv(source, text)
        else:
            Path(source).write_text(text)

        assert connect_arguments(None, None, clear_login=False)[0] == (address,)
        assert Request(None, 10, False).addresses() == (address,)
        assert Request("flag:1", 10, False).addresses() == ("flag:1",)


@pytest.mark.parametrize("cleartext", [False, True])
def test_each_source_of_credentials_overrides_all_lower_ones(
    cleartext: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def check(found: Login, expected: Login | None) -> None:
        """Compare two logins. None stands for the saved login."""
        if expected is None:
            assert found.saved_path is not None
            assert found.saved_path(b"\xab") == tmp_path / "shardkv" / "ab"
            expected = Login(saved_path=found.saved_path)
        assert found == replace(expected, allow_cleartext=cleartext)

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("SHARDKV_CLEAR_LOGIN", str(cleartext).lower())
    token, own = Credential("token", bytes(SECRET_BYTES)), Login(name="own", password="three")
    lowest_first = [
        ({"ENDPOINTS": "a:1", "USER": "", "PASSWORD": "", "TOKEN": "", "TOKEN_FILE": ""}, None),
        ({"ENDPOINTS": "url:one@a:1"}, Login(name="url", password="one")),
        ({"USER": "user", "PASSWORD": "two"}, Login(name="user", password="two")),
        ({"TOKEN": token.token}, Login(token)),
        ({"TOKEN_FILE": "variable"}, Login(file=tmp_path / "variable")),
    ]
    for variables, login in lowest_first:
        for name, text in variables.items():
            monkeypatch.setenv(f"SHARDKV_{name}", text)

        check(connect_arguments(None, None, clear_login=False)[2], login)
        check(Request(None, 10, False).login(), login)
        # The credentials in SHARDKV_ENDPOINTS are only for the addresses in that variable.
        check(Request("other:1", 10, False).login(), None if "ENDPOINTS" in variables else login)
        check(Request(None, 10, False, token_file="flag").login(), Login(file=tmp_path / "flag"))
        assert connect_arguments(None, own, clear_login=False)[2] == own


def test_each_tls_flag_overrides_only_its_own_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ca", "cert", "key"):
        monkeypatch.setenv(f"SHARDKV_TLS_{name.upper()}", name)

    for ca, cert, key in product((None, "own-ca"), (None, "own-cert"), (None, "own-key")):
        expected = TlsFiles(Path(ca or "ca"), Path(cert or "cert"), Path(key or "key"))
        assert Request(None, 10, False, (ca, cert, key)).tls() == expected
    assert Request(None, 10, False, ("off", "off", "off")).tls() is None
