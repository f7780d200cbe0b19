"""Load settings from flags, the environment and files, and generate the example configuration.

python -m shardkv.settings.sources        # prints config.example.yaml
"""

import json
import re
import sys
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from shardkv.settings import SETTINGS_FILE as SETTINGS_FILE
from shardkv.settings.env import PREFIX, carriage_return_hint
from shardkv.settings.env import environment as environment
from shardkv.settings.env import flag as flag
from shardkv.settings.env import variable as variable
from shardkv.settings.table import (
    KEY_BY_NAME,
    SECRET_FILE,
    TABLE,
    Key,
    NodeConfig,
    names_of,
    quote_value,
)
from shardkv.settings.values import OFF, did_you_mean, split_address
from shardkv.settings.values import ConfigError as ConfigError
from shardkv.util.text import quoted

PORT_OFFSETS: Final = {"peer": 1, "http": 2}
"""The default offsets of the peer and HTTP ports from the client port."""
PORT_MAX: Final = 65_535

SETTINGS_RULE: Final = "must be a mapping, with lines such as `node: n1`"
COMMAND_KEYS: Final = ("config", "data", "groups", "processes", "replicas")
"""The options of the commands that start nodes, which have variables but are not settings."""
_LINK_VARIABLE: Final = re.compile(r"_SERVICE_|_ENV_|_PORT(_[0-9]+_|$)", re.ASCII)
"""Matches the variables that Kubernetes sets for each Service, and Docker for each link."""
_SUFFIX: Final = re.compile(r"_(file|path|dir|ms|seconds|bytes)$")
"""Matches an ending that is easily left off a name, or added to it."""
_ENCLOSED: Final = re.compile(r"""(^|,)(".*"|'.*'|\[.*\]) *(,|$)""")
"""Matches comma-separated text in which one or more items are enclosed in quotes or brackets."""


class Settings(NamedTuple):
    """A validated configuration, the source of each value, and any warnings."""

    config: NodeConfig
    origins: Mapping[str, str]  # key -> "flag", "environment", "file", "default"
    warnings: tuple[str, ...]


class RawValue(NamedTuple):
    """An unparsed value and its source."""

    text: str | list[str]
    where: str  # for messages: "--client", "SHARDKV_CLIENT", "node.yaml line 3"
    origin: str

    @property
    def joined(self) -> str:
        """The value as a flag would give it, with commas between the items of a list."""
        return self.text if isinstance(self.text, str) else ",".join(self.text)


def load(
    *,
    flags: Mapping[str, str] | None = None,
    environment: Mapping[str, str] | None = None,
    file: Path | None = None,
    fallback: Mapping[str, RawValue] | None = None,
) -> Settings:
    """Resolve every setting from flags, the environment, the file and defaults, in that order.

    Args:
        flags: The text of each given flag, keyed by any name of its setting.
        environment: The whole environment. Only `SHARDKV_` variables that name a setting are used,
            and one that nearly does is an error.
        file: A YAML file, which must exist if given.
        fallback: Values that take precedence only over the defaults.

    Raises:
        ConfigError: The first invalid setting, with its location and the rule that it violates.
    """
    _check_spelling(environment or {})
    given = dict(fallback or {}) | collect(flags=flags, environment=environment, file=file)
    values = {key: _parse_value(TABLE[key], one) for key, one in given.items()}
    missing = [key for key, row in TABLE.items() if row.required and key not in values]
    if missing:
        place = f"{file}" if file is not None else "the settings"
        raise ConfigError(f"{place}: missing required key {', '.join(missing)}")
    if "client" in given:
        for key, address in adjacent_addresses(given["client"]).items():
            if address not in values.values():
                values.setdefault(key, address)
    config = NodeConfig(**values)
    origins = {key: given[key].origin if key in given else "default" for key in TABLE}
    return Settings(config, origins, tuple(config.check()))


def adjacent_addresses(client: RawValue) -> dict[str, str]:
    """Return the default peer and HTTP addresses for a client address. Raises ConfigError."""
    host, port = split_address(client.joined, client.where)
    ports = {key: port + offset for key, offset in PORT_OFFSETS.items()}
    return {key: f"{host}:{number}" for key, number in ports.items() if number <= PORT_MAX}


def collect(
    *,
    flags: Mapping[str, str] | None = None,
    environment: Mapping[str, str] | None = None,
    file: Path | None = None,
) -> dict[str, RawValue]:
    """Return the unparsed value of each setting that a source gives, with `load`'s precedence.

    A command that has defaults of its own uses this to apply them only to the other settings.

    Raises:
        ConfigError: The file is invalid, or a source gives two values for one setting.
    """
    given = {} if file is None else read_file(file)
    given |= _by_key(
        {
            name: RawValue(environment[variable(name)], variable(name), "environment")
            for name in KEY_BY_NAME
            if environment is not None and variable(name) in environment
        }
    )
    given |= _by_key(
        {name: RawValue(text, flag(name), "flag") for name, text in (flags or {}).items()}
    )
    return given


def _by_key(named: Mapping[str, RawValue]) -> dict[str, RawValue]:
    """Return the values of one source by their keys in `TABLE`, whichever name it used.

    Raises:
        ConfigError: The source gives different values for two names of one setting.
    """
    given: dict[str, RawValue] = {}
    for name, one in named.items():
        key = KEY_BY_NAME[name]
        first = given.setdefault(key, one)
        row = TABLE[key]
        if first is not one and not _is_same(row, _parse_value(row, first), _parse_value(row, one)):
            raise ConfigError(
                f"{first.where} and {one.where} give different values for one setting: "
                f"{names_of(key)[-1]} is the older name of {key}. Remove one of them"
            )
    return given


def matches_config(given: RawValue, key: str, config: NodeConfig) -> bool:
    """Return whether `given` is the value that a setting has in `config`. Raises ConfigError."""
    return _is_same(TABLE[key], _parse_value(TABLE[key], given), getattr(config, key))


def _is_same(key: Key, one: Any, other: Any) -> bool:
    return set(one) == set(other) if key.kind.is_list else bool(one == other)


def _check_spelling(environment: Mapping[str, str]) -> None:
    """Raise `ConfigError` for a variable that looks like a misspelled setting.

    Other `SHARDKV_` variables are legitimate, because clients and users' scripts have their own.
    The message omits the value, which may be a secret.
    """
    keys = (*KEY_BY_NAME, *COMMAND_KEYS)
    spellings = {spelling: key for key in keys for spelling in (key, _SUFFIX.sub("", key))}
    for name in sorted(environment.keys() - map(variable, keys)):
        if not name.startswith(PREFIX) or _LINK_VARIABLE.search(name):
            continue
        import difflib  # Most environments have no such variable.

        word = name.removeprefix(PREFIX).lower()
        for spelling in (word, _SUFFIX.sub("", word)):
            if near := difflib.get_close_matches(spelling, spellings, n=1, cutoff=0.8):
                key = spellings[near[0]]
                value = ", which takes the path of a file" if key.endswith("_file") else ""
                raise ConfigError(
                    f"{name} is not a setting; did you mean {variable(key)}{value}? Correct the "
                    "name, or unset the variable"
                )


def _parse_value(key: Key, given: RawValue) -> Any:
    # `docker run --env-file` passes quotes on. In a file, YAML has already removed its own.
    if key.kind.is_list and given.origin != "file" and _ENCLOSED.search(given.joined):
        raise ConfigError(
            f"{given.where}: remove the quotes or brackets from {quote_value(given.joined)}. A "
            "variable or flag takes plain comma-separated values, such as cart/,draft/; only a "
            "settings file can give a value that includes them"
        )
    try:
        return key.read(given.text)
    except ValueError as error:
        if hint := carriage_return_hint(given.where, given.joined):
            raise ConfigError(hint) from None
        if key.kind is SECRET_FILE:  # the text may be the secret itself
            raise ConfigError(f"{given.where}: the path {error}") from None
        raise ConfigError(f"{given.where}: {quote_value(given.joined)} {error}") from error


def read_file(file: Path) -> dict[str, RawValue]:
    """Return the unparsed settings in a YAML file, with their line numbers.

    Raises:
        ConfigError: The file is unreadable, is not a mapping, or has an unknown or duplicate key.
    """
    # Imported lazily so that clients do not need the YAML library.
    from shardkv.settings import yaml_file

    given: dict[str, RawValue] = {}
    for key, value in yaml_file.read(file).fields(SETTINGS_RULE).items():
        if key not in KEY_BY_NAME:
            raise ConfigError(
                f"{file} line {value.line}: unknown key {quoted(key)}"
                f"{did_you_mean(key, list(KEY_BY_NAME))}"
            )
        row = TABLE[KEY_BY_NAME[key]]
        if value.is_null and not row.required:
            continue  # the default applies
        if value.is_list:
            items = [item.text("must be a list of plain values") for item in value.items()]
            given[key] = RawValue(items, value.where, "file")
        else:
            given[key] = RawValue(value.text(f"must be {row.rule}"), value.where, "file")
    return _by_key(given)


def example() -> str:
    """Return the text of `config.example.yaml`: every key with its valid values and default."""
    lines = [
        "# All node settings, with their defaults. Generated by `make config`.",
        "# `shardkv init` writes the settings that a node needs to DIR/node.yaml. The order of",
        "# precedence is: flag, environment variable (SHARDKV_ plus the key), file, default.",
        "# `shardkv auto` accepts all of these flags. `shardkv node` accepts all except --node and",
        "# --shards, which are fixed when the data directory is created.",
        "# All nodes can share an edited copy of this file: pass it to `shardkv node`, `auto`,",
        "# `server` or `up` with --config or SHARDKV_CONFIG. Nodes keep their names and addresses.",
        "",
    ]
    for key, row in TABLE.items():
        lines += [f"# {line}" for line in textwrap.wrap(row.help, 98, break_on_hyphens=False)]
        name, *older = names_of(key)
        lines.append(f"# ({row.rule}; {variable(name)}, {flag(name)})")
        lines += [f"# (older name: {old}; {variable(old)}, {flag(old)})" for old in older]
        if row.required:
            lines.append(f"{name}: n1")
        else:
            lines.append(f"#{name}: {_to_yaml(row.default)}")
        lines.append("")
    return "\n".join(lines)


def _to_yaml(value: object) -> str:
    if value is None:
        return OFF
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, tuple):
        return json.dumps(value, ensure_ascii=False)
    return f'"{value}"' if ":" in str(value) else str(value)


def render(values: Mapping[str, object], heading: str) -> str:
    """Return the text of a configuration file with `values`, which `load` can read back."""
    lines = [f"{KEY_BY_NAME[name]}: {_to_yaml(value)}" for name, value in values.items()]
    return "\n".join([f"# {heading}", *lines, ""])


if __name__ == "__main__":
    sys.stdout.write(example())
