"""Support for `--config FILE` and `SHARDKV_CONFIG`, a file shared by any number of nodes.

The file is typically an edited copy of `config.example.yaml`. Per-node settings (name, addresses,
seeds and shard count) come from each node's own `node.yaml` unless the shared file sets them. An
unedited copy therefore does not put every node on the default ports.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raft import file_checks
from shardkv.settings import sources
from shardkv.settings.sources import Settings, variable
from shardkv.settings.table import HINTED_HANDOFF_KEY, ConfigError
from shardkv.util.output_files import is_stream

PER_NODE_KEYS: Final = ("client", "peer", "http", "seeds", "shards")
"""Per-node settings, in addition to the name."""
UNIQUE_KEYS: Final = ("client", "peer", "http", "seeds")
"""Per-node settings that several nodes on one machine cannot share."""
IN_ENVIRONMENT: Final = ("tls_cert", "tls_key", "tls_ca")
"""Settings that `up` itself also needs, and reads from the environment."""


def own_settings(own: Path, shared: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the per-node settings from `own` that neither `shared` nor the environment overrides.

    `shared` never overrides the node's name.

    Raises:
        ConfigError: One of the files is invalid.
    """
    if not _exists(own):
        return {}
    own_values = sources.read_file(own)
    shared_values = sources.read_file(shared)
    keys = ["node", *(key for key in PER_NODE_KEYS if key not in shared_values)]
    return {
        key: own_values[key].joined
        for key in keys
        if key in own_values and variable(key) not in environment
    }


def addresses(shared: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the addresses in `shared` that the environment does not set. Raises ConfigError."""
    given = sources.read_file(shared)
    keys = [key for key in UNIQUE_KEYS if key in given and variable(key) not in environment]
    return {key: given[key].joined for key in keys}


def check_shareable(
    shared: Path | None,
    environment: Mapping[str, str] | None = None,
    flags: Mapping[str, str] | None = None,
) -> int | None:
    """Check that the settings can apply to every node of a cluster on this machine.

    Args:
        flags: The settings on the command line. They are stored with the new cluster.

    Returns:
        The shard count, or None if no source sets one.

    Raises:
        ConfigError: A setting is invalid, is specific to one node, or would not take effect.
    """
    if shared is not None and is_stream(shared):
        raise ConfigError(
            f"{shared}: the configuration must be a regular file, because every node reads it "
            "on every start"
        )
    in_file = sources.collect(file=shared)
    in_environment = sources.collect(environment=environment)
    # The example file names a node, and clients read SHARDKV_SEEDS, so those two are allowed.
    unique_variables = ("node", "client", "peer", "http")
    for given, keys in ((in_file, UNIQUE_KEYS), (in_environment, unique_variables)):
        for key in keys:
            if key in given:
                raise ConfigError(
                    f"{given[key].where} is a per-node setting, but `up` runs several nodes; "
                    "remove it and choose the ports with --base-port"
                )
    for key in IN_ENVIRONMENT:
        if key in in_file:
            raise ConfigError(
                f"{in_file[key].where}: `up` itself also needs this setting; remove it from the "
                f"file and set {variable(key)}"
            )
    settings = sources.load(
        flags={"node": "n1", **(flags or {})}, environment=environment, file=shared
    )
    # These two are stored in each node.yaml, which the nodes' other sources would override.
    for key, given in (("shards", in_file), (HINTED_HANDOFF_KEY, in_file | in_environment)):
        if key in given and not sources.matches_config(given[key], key, settings.config):
            raise ConfigError(
                f"{given[key].where} conflicts with the value in the {settings.origins[key]}; "
                "remove one of them"
            )
    return None if settings.origins["shards"] == "default" else settings.config.shards


def check_nothing_dropped(own: Path, shared: Path, settings: Settings) -> None:
    """Raise `ConfigError` if reading `shared` instead of `own` has reset a value to its default."""
    for key, given in (sources.read_file(own) if _exists(own) else {}).items():
        if key in PER_NODE_KEYS or settings.origins[key] != "default":
            continue
        if not sources.matches_config(given, key, settings.config):
            raise ConfigError(
                f"{given.where} has no effect, because {shared} is read instead of that file; "
                f"move the setting there, set {variable(key)}, or delete the line"
            )


def _exists(file: Path) -> bool:
    """Return whether a settings file exists. Raise `ConfigError` if that cannot be determined."""
    try:
        return file_checks.exists(file)
    except OSError as error:
        raise ConfigError(f"{file}: cannot be read: {error.strerror}") from error
