"""Support for `--config FILE`, a configuration file shared by any number of nodes.

The file is typically an edited copy of `config.example.yaml`. Per-node settings (name, addresses,
seeds and shard count) come from each node's own `node.yaml` unless the shared file sets them. An
unedited copy therefore does not put every node on the default ports.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from shardkv.settings import sources
from shardkv.settings.sources import RawValue, variable
from shardkv.settings.table import ConfigError
from shardkv.util.output_files import is_stream

OWN: Final = ("client", "peer", "http", "seeds", "shards")
"""Per-node settings, in addition to the name."""
OF_ONE: Final = ("client", "peer", "http", "seeds")
"""Per-node settings that several nodes on one machine cannot share."""
IN_ENVIRONMENT: Final = ("tls_cert", "tls_key", "tls_ca")
"""Settings that `up` itself also needs, and reads from the environment."""


def own_settings(own: Path, shared: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the per-node settings from `own` that neither `shared` nor the environment overrides.

    `shared` never overrides the node's name.

    Raises:
        ConfigError: One of the files is invalid.
    """
    if not own.exists():
        return {}
    mine, theirs = sources.read_file(own), sources.read_file(shared)
    keys = ["node", *(key for key in OWN if key not in theirs)]
    return {
        key: _text(mine[key]) for key in keys if key in mine and variable(key) not in environment
    }


def addresses(shared: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the addresses in `shared` that the environment does not set. Raises ConfigError."""
    given = sources.read_file(shared)
    keys = [key for key in OF_ONE if key in given and variable(key) not in environment]
    return {key: _text(given[key]) for key in keys}


def check_for_all(shared: Path) -> int | None:
    """Check that several nodes on one machine can share a configuration file.

    Returns:
        The file's shard count, or None if it does not set one.

    Raises:
        ConfigError: The file is invalid or contains a per-node setting.
    """
    if is_stream(shared):
        raise ConfigError(
            f"{shared}: the configuration must be a regular file, because every node reads it "
            "on every start"
        )
    given = sources.read_file(shared)
    for key in OF_ONE:
        if key in given:
            raise ConfigError(
                f"{given[key].where} is a per-node setting, but `up` runs several nodes; "
                "remove it and choose the ports with --base-port"
            )
    for key in IN_ENVIRONMENT:
        if key in given:
            raise ConfigError(
                f"{given[key].where}: `up` itself also needs this setting; remove it from the "
                f"file and set {variable(key)}"
            )
    found = sources.load(flags={"node": "n1"}, file=shared).config
    return found.shards if "shards" in given else None


def _text(given: RawValue) -> str:
    return given.text if isinstance(given.text, str) else ",".join(given.text)
