"""Parsers for setting values. Each raises `ValueError` with the rule that the text violates."""

import re
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple

from shardkv.errors import InvalidArgument
from shardkv.util.text import quoted

PATH_CHARACTERS_MAX: Final = 4096
HOST_CHARACTERS_MAX: Final = 253
PREFIX_CHARACTERS_MAX: Final = 256
OFF: Final = "off"
EVERY_KEY: Final = "*"
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0"), False),
}
_SYNONYMS: Final = {OFF: (OFF, "none"), "none": (OFF,), "warn": ("warning",)}
_WHOLE: Final = re.compile(r"-?(0|[1-9][0-9]*)", re.ASCII)
_DIGITS_MAX: Final = 19  # the number of digits in 2^63 - 1
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,62}", re.ASCII)
_HOST: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?", re.ASCII)
_LOCATION: Final = re.compile(r"[A-Za-z0-9._-]{1,63}(/[A-Za-z0-9._-]{1,63}){0,6}", re.ASCII)
_URL: Final = re.compile(r"https?://[A-Za-z0-9.\[\]:_-]{1,300}/?", re.ASCII)
_V6: Final = re.compile(r"[0-9A-Fa-f:.]+(%[A-Za-z0-9]+)?", re.ASCII)


class ConfigError(InvalidArgument):
    """An invalid setting, argument or configuration file. The CLI exits with status 2.

    The message is one line that gives the problem, the rule and the remedy.
    """


class ValueType(NamedTuple):
    """A setting type: its display name and its parser."""

    name: str
    read: Callable[[str], Any]  # raises ValueError with the violated rule
    is_list: bool = False  # a YAML list or comma-separated text


def parse_integer(text: str) -> int:
    """Parse a decimal integer. The only sign allowed is a minus."""
    if not _WHOLE.fullmatch(text):
        raise ValueError("must be a decimal integer, such as 5")
    if len(text.removeprefix("-")) > _DIGITS_MAX:
        raise ValueError(f"must be an integer of at most {_DIGITS_MAX} digits")
    return int(text)


def name(text: str) -> str:
    """Validate a node name."""
    if not _NAME.fullmatch(text):
        raise ValueError(
            "must be 1 to 63 characters from a-z, 0-9 and -, and must not start with -"
        )
    return text


def location_or_off(text: str) -> str:
    """Parse a failure domain such as `eu/zone-a/host-7`, or `off`.

    Empty text also means `off`, because an orchestrator may pass a label that some machines lack.
    """
    if not text or (is_off(text) and text.lower() != "no"):  # `no` is also a country code
        return OFF
    if not _LOCATION.fullmatch(text):
        raise ValueError(
            "must be up to 7 slash-separated names, the most general first, such as "
            "eu/zone-a/host-7"
        )
    return text


def address(text: str) -> str:
    """Validate `host:port` or `[IPv6]:port`, with a port from 1 to 65535."""
    form = "must be HOST:PORT, such as 127.0.0.1:7400 or [::1]:7400"
    if "@" in text:
        raise ValueError(f"{form}, without a user name or password")
    if "://" in text:
        raise ValueError(f"{form}, without {quoted(text.split('://')[0] + '://')}")
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port:
        raise ValueError(form)
    if host.startswith("[") or host.endswith("]"):
        if not (host.startswith("[") and host.endswith("]") and _V6.fullmatch(host[1:-1])):
            raise ValueError(form)
    elif ":" in host:
        raise ValueError(f"{form}; enclose an IPv6 address in brackets")
    elif not _HOST.fullmatch(host) or len(host) > HOST_CHARACTERS_MAX:
        raise ValueError(
            f"{form}; the host must be a valid name of at most {HOST_CHARACTERS_MAX} characters"
        )
    try:
        number = parse_integer(port)
    except ValueError:
        number = 0
    if not 1 <= number <= 65535:
        raise ValueError(f"{form}, with a port from 1 to 65535, not {quoted(port)}")
    return text


def split_address(text: str, label: str) -> tuple[str, int]:
    """Return the host as written and the port, or raise `ConfigError` prefixed by `label`."""
    try:
        host, _, port = address(text).rpartition(":")
    except ValueError as error:
        raise ConfigError(f"{label} {error}") from error
    return host, int(port)


def host_of(address: str) -> str:
    """Return the host of `host:port`, without brackets."""
    return address.rpartition(":")[0].removeprefix("[").removesuffix("]")


def is_loopback(host: str) -> bool:
    """Return whether a host is a loopback address or `localhost`.

    Other names do not qualify, because DNS could resolve them to any address.
    """
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def address_or_off(text: str) -> str:
    """Parse an address or `off`."""
    return OFF if is_off(text) else address(text)


def url_or_off(text: str) -> str:
    """Parse `http://HOST:PORT`, `https://HOST:PORT` or `off`."""
    if is_off(text):
        return OFF
    if not _URL.fullmatch(text):
        raise ValueError("must be http://HOST:PORT, https://HOST:PORT, or off")
    return text


def host_or_off(text: str) -> str:
    """Parse a host name, an IP address or `off`. Brackets around an IPv6 address are optional."""
    if is_off(text):
        return OFF
    bare = text.removeprefix("[").removesuffix("]")
    if _V6.fullmatch(bare) and ":" in bare:
        return bare
    if not _HOST.fullmatch(text) or len(text) > HOST_CHARACTERS_MAX:
        raise ValueError("must be a host or an address without a port, such as 0.0.0.0, or off")
    return text


def path(text: str) -> Path:
    """Parse a path, expanding `~`."""
    if not text or "\0" in text or len(text) > PATH_CHARACTERS_MAX:
        raise ValueError(f"must be a path of 1 to {PATH_CHARACTERS_MAX} characters")
    try:
        return Path(text).expanduser()
    except RuntimeError as error:  # no home directory
        raise ValueError(f"cannot be resolved: {error}") from error


def path_or_off(text: str) -> Path | None:
    """Parse a path, or return None for `off`."""
    return None if is_off(text) else path(text)


def boolean(text: str) -> bool | None:
    """Return the boolean that a text spells in YAML, Go or a shell, or None if it spells none."""
    return _BOOLEANS.get(text.strip().lower())


def parse_boolean(text: str) -> bool:
    """Parse a boolean. Raises ValueError."""
    value = boolean(text)
    if value is None:
        raise ValueError("must be true or false (or yes/no, on/off, 1/0)")
    return value


def is_off(text: str) -> bool:
    """Return whether a text disables a setting. YAML 1.1 tools rewrite `off` as `false`."""
    return text.strip().lower() in (OFF, "false", "no")


def choice(text: str, choices: Sequence[str]) -> str:
    """Return the choice that a text names, ignoring case. Raises ValueError."""
    word = text.strip().lower()
    for spelling in (word, *_SYNONYMS.get(OFF if is_off(word) else word, ())):
        if spelling in choices:
            return spelling
    raise ValueError(f"must be one of {', '.join(choices)}")


def key_prefix(text: str) -> str:
    """Parse a key prefix. A lone `*` means every key and becomes the empty prefix."""
    if text == EVERY_KEY:
        return ""
    if not 1 <= len(text) <= PREFIX_CHARACTERS_MAX or not text.isprintable() or text[0] == " ":
        raise ValueError(
            f"must be comma-separated prefixes of 1 to {PREFIX_CHARACTERS_MAX} printable "
            f"characters, such as cart/,draft/, or {EVERY_KEY} for every key"
        )
    if text.endswith(EVERY_KEY):
        raise ValueError(f"must be plain prefixes, without a trailing {EVERY_KEY}")
    return text


INTEGER: Final = ValueType("integer", parse_integer)
NAME: Final = ValueType("name", name)
LOCATION_OR_OFF: Final = ValueType("location or off", location_or_off)
ADDRESS: Final = ValueType("address", address)
ADDRESS_OR_OFF: Final = ValueType("address or off", address_or_off)
ADDRESSES: Final = ValueType("addresses", address, is_list=True)
PREFIXES: Final = ValueType("prefixes", key_prefix, is_list=True)
URL_OR_OFF: Final = ValueType("URL or off", url_or_off)
HOST_OR_OFF: Final = ValueType("host or off", host_or_off)
PATH_OR_OFF: Final = ValueType("path or off", path_or_off)
BOOLEAN: Final = ValueType("true or false", parse_boolean)
WORD: Final = ValueType("word", str)


def did_you_mean(word: str, words: list[str]) -> str:
    """Return `; did you mean 'x'?`, or "" if no word is similar."""
    import difflib  # Only error messages need it.

    near = difflib.get_close_matches(word, words, n=1, cutoff=0.6)
    return f"; did you mean '{near[0]}'?" if near else ""
