"""Tests that secrets are read identically however their file was saved, and are never printed."""

import io
import os
import traceback
from collections.abc import Callable
from pathlib import Path

import pytest

import shardkv
from shardkv.access import tokens
from shardkv.cli.main import run
from shardkv.client.credentials import Login, login_from_environment, read_token_file
from shardkv.cluster.admin.auth_setup import read_admin_password
from shardkv.datadir import node_secret
from shardkv.errors import InvalidArgument
from shardkv.settings import secret_files, sources
from shardkv.settings.tls import TlsFiles
from shardkv.settings.values import ConfigError
from tests.support.certs import Authority

WEB = tokens.Credential("web", bytes(range(32)))
PASSWORD = "correct h\xf6rse \u4e0a battery"  # in UTF-16, one character contains the byte 0A
NODE_SECRET = "0123456789abcdef" * 4
Save = Callable[[str], bytes]


def saved(encoding: str, end: str, start: str = "") -> Save:
    return lambda text: (start + text.replace("\n", end or "\n") + end).encode(encoding)


FORMS = {
    "clean": saved("utf-8", "\n"),
    "no line end": saved("utf-8", ""),
    "CRLF": saved("utf-8", "\r\n"),
    "BOM": saved("utf-8-sig", "\r\n"),
    "UTF-16": saved("utf-16", "\r\n"),
    "UTF-16 big-endian": saved("utf-16-be", "\r\n", "\ufeff"),
    "UTF-16 without BOM": saved("utf-16-le", "\n"),
    "UTF-32": saved("utf-32", "\r\n"),
}
LOOSE_FORMS = FORMS | {"CR": saved("utf-8", "\r"), "empty lines": saved("utf-8", "\n\n", "\n")}


def written(directory: Path, data: bytes) -> Path:
    (directory / "file").write_bytes(data)
    return directory / "file"


def piped(data: bytes) -> str | None:
    return secret_files.read_stream(io.BytesIO(data))


@pytest.mark.parametrize("save", LOOSE_FORMS.values(), ids=LOOSE_FORMS)
def test_passwords_and_tokens_do_not_depend_on_the_editor(save: Save, tmp_path: Path) -> None:
    typed = piped(save(PASSWORD))

    assert typed == PASSWORD
    assert read_admin_password(written(tmp_path, save(PASSWORD))) == PASSWORD
    assert read_token_file(written(tmp_path, save(WEB.token))) == WEB


def test_certificates_and_keys_do_not_depend_on_the_editor(tmp_path: Path) -> None:
    files = Authority(tmp_path).sign("me", ["localhost"])
    clean = files.read()
    texts = {Path(str(file)): Path(str(file)).read_text() for file in files}

    for name, save in LOOSE_FORMS.items():
        for file, text in texts.items():
            file.write_bytes(save(text))
        assert files.read() == clean, name
        assert TlsFiles(*map(save, texts.values())).read() == clean, name


def test_a_certificate_with_a_foreign_character_is_called_damaged(tmp_path: Path) -> None:
    text = Authority(tmp_path).certificate.read_text()

    assert TlsFiles(text.replace("MII", "M\u200bII", 1)).read() == TlsFiles(text).read()
    with pytest.raises(ConfigError, match="is corrupt"):
        TlsFiles(text.replace("MII", "M\xe4I", 1)).read()


@pytest.mark.parametrize("save", LOOSE_FORMS.values(), ids=LOOSE_FORMS)
def test_nodes_agree_on_a_secret_however_each_file_was_saved(save: Save, tmp_path: Path) -> None:
    assert node_secret.read(tmp_path, written(tmp_path, save(NODE_SECRET))) == NODE_SECRET.encode()


@pytest.mark.parametrize("secret", [bytes(range(200, 240)), b"a\0" + bytes(range(65, 105))])
def test_a_binary_node_secret_is_used_as_it_is(secret: bytes, tmp_path: Path) -> None:
    assert node_secret.read(tmp_path, written(tmp_path, secret)) == secret


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "is empty"),
        (b"\xef\xbb\xbf\r\n", "is empty"),
        ("s3cret h\xf6rse battery".encode("latin-1"), "is not UTF-8 .*Latin-1.*save it as UTF-8"),
        ("s3cret horse battery".encode("utf-16")[:-1], "UTF-16 but is truncated"),
        (b"# for the web\ns3cret horse battery\n", "has 2 lines"),
        (b"s3cret" * 200_000, "longer than"),
    ],
    ids=range(6),
)
@pytest.mark.parametrize("read", [read_admin_password, read_token_file])
def test_a_bad_file_is_refused_with_the_cause(
    read: Callable[[Path], object], data: bytes, cause: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=f"{tmp_path}/file: .*{cause}") as caught:
        read(written(tmp_path, data))

    assert "s3cret" not in with_locals(caught.value)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (WEB.token[:-3], "truncated"),
        (f'"{WEB.token}"', "other text before"),
        (f"Bearer {WEB.token}", "other text before"),
        ("a password", "starts with skv1"),
    ],
    ids=range(4),
)
def test_a_malformed_token_is_explained(text: str, cause: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=cause) as caught:
        read_token_file(written(tmp_path, text.encode()))

    assert text not in with_locals(caught.value)


def test_standard_input_is_read_up_to_its_first_line() -> None:
    stream = io.BytesIO(b"\xef\xbb\xbffirst\r\nsecond\n")

    assert secret_files.read_stream(stream) == "first"
    assert stream.read() == b"second\n"
    assert piped(b"") is None and piped(b"\r\n") is None


def test_latin_1_on_standard_input_is_refused() -> None:
    with pytest.raises(ConfigError, match="standard input is not UTF-8"):
        piped(b"h\xf6rse\n")


def test_variables_filled_from_such_files_work_or_name_the_cause() -> None:
    assert login_from_environment({"SHARDKV_TOKEN": f"\ufeff{WEB.token}\r"}) == Login(WEB)
    with pytest.raises(ConfigError, match="save that as UTF-8"):
        login_from_environment(
            {"SHARDKV_USER": "web", "SHARDKV_PASSWORD": os.fsdecode(b"h\xf6rse")}
        )


@pytest.mark.parametrize(
    ("password", "expected"),
    [("two words", ""), ("echo in cmd ", "ends with a space"), ("a\u200bb", "U+200B")],
)
def test_invisible_parts_of_a_new_password_are_pointed_out(password: str, expected: str) -> None:
    found = secret_files.describe_invisible(password)

    assert expected in found and bool(found) == bool(expected)


def with_locals(error: BaseException) -> str:
    """The message, its causes, and the variables in the product's frames."""
    captured = traceback.TracebackException.from_exception(error, capture_locals=True)
    ours = [str(frame.locals) for frame in captured.stack if "/tests/" not in frame.filename]
    return f"{error} {error.__context__!r} {ours}"


SECRETS = [WEB.token, "correct horse battery", NODE_SECRET, "/k3Jx+Qp/9Zr2Lw0aB7c=", "p4ss.w0rd"]


@pytest.mark.parametrize("secret", SECRETS)
def test_a_secret_in_place_of_a_file_name_is_not_shown(secret: str, tmp_path: Path) -> None:
    readers = (read_token_file, read_admin_password, lambda file: node_secret.read(tmp_path, file))

    for file in (Path(secret), Path(secret).absolute()):
        assert secret not in repr(Login(file=file))
        for read in readers:
            with pytest.raises(ConfigError, match="specify the path of a file") as caught:
                read(file)
            assert secret not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("key", ["admin_password_file", "node_secret_file"])
def test_a_secret_that_is_no_valid_path_is_not_shown(key: str) -> None:
    with pytest.raises(ConfigError) as caught:
        sources.load(flags={"node": "n1", key: "~s3cret-horse-battery"})

    assert "s3cret" not in str(caught.value)


def test_a_mistyped_file_name_is_shown(tmp_path: Path) -> None:
    for file in (Path("wbe.token"), tmp_path / "absent"):
        with pytest.raises(ConfigError, match=f"{file}: cannot be read: No such file"):
            read_token_file(file)


def test_the_client_refuses_a_token_as_a_path_without_showing_it() -> None:
    with pytest.raises(InvalidArgument, match="token as a Path") as caught:
        shardkv.connect("127.0.0.1:1", token=Path(WEB.token))

    assert WEB.token not in with_locals(caught.value)


@pytest.mark.parametrize(
    "words",
    [
        ["whoami", WEB.token],
        ["whoami", "--json", "--endpoints", WEB.token],
        ["whoami", "--endpoints", "127.0.0.1:1", "--token-file", f"~{WEB.token[9:]}"],
        ["user", "add", "web", "--token", WEB.token],
        ["user", "add", WEB.token, "--password"],
    ],
)
def test_a_token_in_a_wrong_place_on_the_command_line_is_not_shown(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(words) == 2

    assert WEB.token[9:20] not in capsys.readouterr().err
