"""Tests that no error repeats the password of a URL, wherever the URL is given."""

import asyncio
from collections.abc import Iterator

import click
import fsspec
import pytest

import shardkv
from shardkv.cli.main import run
from shardkv.cli.main import shardkv as top
from shardkv.settings.sources import variable
from shardkv.settings.table import TABLE
from shardkv.util.text import one_line, quoted

SECRET = "hunter2"
URL = f"redis://web:{SECRET}@127.0.0.1:1/0"
URLS = (
    URL,
    f"redis://:{SECRET}@127.0.0.1:1",
    f"https://web:{SECRET * 12}@127.0.0.1:1",
    f"http://web:a@{SECRET},{SECRET}/{SECRET}@127.0.0.1:1",
    f"web:{SECRET}@127.0.0.1:1",
)
CLIENT_VARIABLES = ("ENDPOINTS", "SEEDS", "TOKEN", "TOKEN_FILE", "USER", "TLS_CA", "CONFIG", "LOCK")


def commands(group: click.Group, *path: str) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands(command, *path, name)
        if command is not None:
            yield (*path, name), command


def printed(capsys, *words: str) -> str:
    assert run(words) != 0
    return "".join(capsys.readouterr())


@pytest.mark.parametrize("url", URLS)
def test_a_message_hides_the_password_even_if_it_truncates_the_url(url: str) -> None:
    assert SECRET not in one_line(f"cannot use {quoted(url)}", 2000)
    assert SECRET not in one_line(f"cannot use {url!r}", 40)


@pytest.mark.parametrize("text", ["see http://n1:7402/, or ask ops@b.org", "user:a@b.org"])
def test_other_text_is_unchanged(text: str) -> None:
    assert one_line(text, 2000) == text


@pytest.mark.long
@pytest.mark.parametrize("url", URLS)
def test_no_command_repeats_a_stray_or_invalid_url(url, capsys, monkeypatch, tmp_path) -> None:
    monkeypatch.chdir(tmp_path)
    assert SECRET not in printed(capsys, url)
    for path, command in commands(top):
        assert SECRET not in printed(capsys, *path, f"--unknown={url}"), path
        if "://" in url and all(one.nargs > 0 for one in command.params):
            assert SECRET not in printed(capsys, *path, *[url] * 5), path
    for words in (
        ("get", "key", "--endpoints", url),
        ("get", "key", "--endpoints", url, "--json"),
        ("get", "key", "--timeout", url),
        ("redis", "--listen", url),
        ("init", "--data", "new", "--node", "n4", "--join", url),
        ("init", "--data", "new", "--node", "n4", "--client", url, "--join", "127.0.0.1:1"),
        ("auto", "--data", "new", "--client", "127.0.0.1:1", "--seeds", url),
        ("user", "add", url, "--password"),
        ("login", url, "--endpoints", url),
    ):
        assert SECRET not in printed(capsys, *words), words


@pytest.mark.long
@pytest.mark.parametrize("url", URLS)
def test_no_variable_is_repeated_with_its_password(url, capsys, monkeypatch, tmp_path) -> None:
    monkeypatch.chdir(tmp_path)
    for name in CLIENT_VARIABLES:
        with monkeypatch.context() as patch:
            patch.setenv(f"SHARDKV_{name}", url)
            assert SECRET not in printed(capsys, "get", "key", "--timeout", "0.01"), name
    for key in TABLE:
        with monkeypatch.context() as patch:
            patch.setenv(variable(key), url)
            assert SECRET not in printed(capsys, "auto", "--data", "new", "--peer", "?"), key


@pytest.mark.parametrize("url", URLS)
def test_no_python_error_repeats_a_password(url, monkeypatch) -> None:
    async def with_asyncio() -> None:
        await shardkv.aio.connect(url, timeout=0.01)

    def from_environment() -> None:
        monkeypatch.setenv("SHARDKV_ENDPOINTS", url)
        shardkv.connect(timeout=0.01)

    for call in (
        lambda: shardkv.connect(url, timeout=0.01),
        lambda: shardkv.connect([url], timeout=0.01),
        lambda: asyncio.run(with_asyncio()),
        lambda: shardkv.connect("127.0.0.1:1", user=url, password="a long password", timeout=0.01),
        lambda: fsspec.filesystem("shardkv", endpoints=url, timeout=0.01).ls("a"),
        from_environment,
    ):
        with pytest.raises(shardkv.ShardKVError) as caught:
            call()
        assert SECRET not in f"{caught.value} {caught.value.__cause__}"
