"""Support for `--config FILE` and `SHARDKV_CONFIG`, a file shared by any number of nodes.

The file is typically an edited copy of `config.example.yaml`. It overrides each node's own
`node.yaml`, except for the node's name. An unedited copy therefore changes nothing.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from shardkv.settings import sources
from shardkv.settings.sources import variable
from shardkv.settings.table import HINTED_HANDOFF_KEY, ConfigError
from shardkv.util.output_files import is_stream

UNIQUE_KEYS: Final = ("client", "peer", "http", "seeds")
"""Per-node settings that several nodes on one machine cannot share."""
IN_ENVIRONMENT: Final = ("tls_cert", "tls_key", "tls_ca")
"""Settings that `up` itself also needs, and reads from the environment."""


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
