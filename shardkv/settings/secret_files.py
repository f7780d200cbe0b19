"""Read passwords, tokens and keys from files and standard input.

A BOM, UTF-16, any line ending and empty lines around a secret do not change it. Everything else
that is wrong raises an error that names the cause. No message quotes a secret, even if the secret
was given in place of its file's name.
"""

import json
import os
import re
import stat
import unicodedata
from pathlib import Path
from typing import BinaryIO, Final

from labrpc.system.files import describe_user
from shardkv.settings import values
from shardkv.settings.values import PATH_CHARACTERS_MAX, ConfigError
from shardkv.util import pem, text_files
from shardkv.util.text import one_line

FILE_BYTES_MAX: Final = 1024 * 1024
HIDDEN_NAME: Final = "(name hidden because it may be the secret itself)"
_LINE_END: Final = re.compile(r"\r\n?|\n")
_SUFFIXES: Final = frozenset(
    {".token", ".tok", ".secret", ".password", ".pass", ".pw", ".txt", ".new", ".old"}
    | {".pem", ".key", ".crt", ".cer"}
)


def path_of(text: str, label: str) -> Path:
    """Return the path that an option names. Raises ConfigError, which does not quote the text."""
    try:
        return values.path(text)
    except ValueError as error:
        raise ConfigError(f"{label}: the path {error}") from None


def display_name(file: Path) -> str:
    """Return a secret file's name for a message, unless the name may be the secret itself.

    A password looks like any other relative path. So the name of a missing file is shown only if it
    has a usual suffix or points into a directory that exists.
    """
    name = os.fspath(file)
    if os.path.lexists(name):
        return one_line(name, PATH_CHARACTERS_MAX)
    if pem.is_text(name) or pem.has_token(name):
        return HIDDEN_NAME
    directory = file.parent
    is_implied = directory in (Path(), Path(file.anchor)) or _is_cwd(directory)
    if file.suffix in _SUFFIXES or (not is_implied and os.path.isdir(directory)):  # noqa: PTH112
        return one_line(name, PATH_CHARACTERS_MAX)
    return HIDDEN_NAME


def _is_cwd(directory: Path) -> bool:
    try:
        return directory.samefile(".")
    except OSError, ValueError:
        return False


def read_bytes(file: Path, label: str, *, is_public: bool = False) -> bytes:
    """Return the contents of a secret's file.

    Args:
        label: What messages call the file, such as `token file` or the name of its setting.
        is_public: Whether the file holds no secret, as a certificate does. Its name is then shown.

    Raises:
        ConfigError: The file cannot be read or is too large.
    """
    try:
        with file.open("rb") as stream:
            data = stream.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        why = f"cannot be read: {getattr(error, 'strerror', None) or 'the path is not valid'}"
        if isinstance(error, PermissionError):
            why += f"; make it readable by {describe_user()}"
        elif not is_public and display_name(file) == HIDDEN_NAME:
            why += "; specify the path of a file that contains the secret"
    else:
        if len(data) <= FILE_BYTES_MAX:
            return data
        del data
        why = f"longer than {FILE_BYTES_MAX} bytes"
    name = one_line(os.fspath(file), PATH_CHARACTERS_MAX) if is_public else display_name(file)
    # Raised outside the handler because the OSError contains the name.
    raise ConfigError(f"{label}: {name}: {why}")


_pipe_contents: Final[dict[Path, bytes]] = {}
_regular_files: Final[set[Path]] = set()


def read_reloadable(file: Path, label: str, *, is_public: bool = False) -> bytes:
    """Like `read_bytes`, for a file that a running process reads repeatedly.

    A pipe is read only once, because a second read would block or find it empty.
    """
    try:
        is_pipe = stat.S_ISFIFO(file.stat().st_mode)
    except OSError, ValueError:  # For any other file, `read_bytes` reports the cause.
        is_pipe = file in _pipe_contents
    if is_pipe and (cached := _pipe_contents.get(file)) is not None:
        return cached
    if is_pipe and file in _regular_files:
        raise ConfigError(f"{label}: {display_name(file)}: was replaced by a pipe")
    data = read_bytes(file, label, is_public=is_public)
    if is_pipe:
        _pipe_contents[file] = data
    else:
        _regular_files.add(file)
        _pipe_contents.pop(file, None)
    return data


def read_line(file: Path, label: str) -> str:
    """Return the only line of a secret's file. Spaces around the text are kept.

    Raises:
        ConfigError: The file cannot be read or decoded, or does not have exactly one line.
    """
    try:
        lines = _lines(text_files.decode(read_bytes(file, label)))
    except text_files.BadEncoding as error:
        why = str(error)
    else:
        if len(lines) == 1:
            return lines[0]
        why = f"has {len(lines)} lines; it must contain only the secret" if lines else "is empty"
        del lines
    raise ConfigError(f"{label}: {display_name(file)}: {why}")


def read_stream(stream: BinaryIO) -> str | None:
    """Return the first line of standard input that is not empty, or None if there is none.

    Further lines are ignored, as password managers print notes there. UTF-8 input is not read
    beyond that line, so the writer may keep the pipe open.

    Raises:
        ConfigError: The input cannot be decoded or is too large.
    """
    data = b""
    while more := stream.readline(FILE_BYTES_MAX + 1 - len(data)):
        data += more
        # In a wider encoding, the byte 0A can be half of a character.
        is_utf_8 = json.detect_encoding(data).startswith("utf-8")
        if is_utf_8 and _lines(text_files.decode_leniently(data)):
            break
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"standard input is longer than {FILE_BYTES_MAX} bytes")
    try:
        return next(iter(_lines(text_files.decode(data))), None)
    except text_files.BadEncoding as error:
        raise ConfigError(f"standard input {error}") from None


def _lines(text: str) -> list[str]:
    return [line for line in _LINE_END.split(text) if line.strip()]


def describe_invisible(password: str) -> str:
    """Describe any invisible character or surrounding space in a new password, or return ""."""
    for character in password:
        if character != " " and unicodedata.category(character) in ("Cc", "Cf", "Zs", "Zl", "Zp"):
            name = unicodedata.name(character, "control character").lower()
            return f"the password includes an invisible character (U+{ord(character):04X}, {name})"
    if password != password.strip():
        return "the password begins or ends with a space, which counts as part of it"
    return ""
