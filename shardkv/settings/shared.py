"""`--config FILE`: one file of settings for any number of nodes, such as an edited copy of
`config.example.yaml`.

What a node has for itself (its name, addresses, seeds, and the number of shards) is in its own
`node.yaml`, and stays so where the file does not say it. A file that is taken as it is therefore
does not put every node on the default ports.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from shardkv.settings import sources
from shardkv.settings.sources import RawValue, variable
from shardkv.settings.table import ConfigError
from shardkv.util.output_files import is_stream

OWN: Final = ("client", "peer", "http", "seeds", "shards")
"""What each node has for itself, beside its name."""
OF_ONE: Final = ("client", "peer", "http", "seeds")
"""Of them, what cannot be the same for several nodes on one machine."""
IN_ENVIRONMENT: Final = ("tls_cert", "tls_key", "tls_ca")
"""What `up` itself needs, too, and takes from the environment."""


def own_settings(own: Path, shared: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """What a node's own file says about the node itself, and neither `shared` nor the environment
    does. Its name is always its own.

    Raises:
        ConfigError: one of the files is wrong.
    """
    if not own.exists():
        return {}
    mine, theirs = sources.read_file(own), sources.read_file(shared)
    keys = ["node", *(key for key in OWN if key not in theirs)]
    return {
        key: _text(mine[key]) for key in keys if key in mine and variable(key) not in environment
    }


def addresses(shared: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """The addresses that the file has for the one node that reads it, but for those that the
    environment has. Raises ConfigError."""
    given = sources.read_file(shared)
    keys = [key for key in OF_ONE if key in given and variable(key) not in environment]
    return {key: _text(given[key]) for key in keys}


def check_for_all(shared: Path) -> int | None:
    """Refuse a file that several nodes on one machine cannot share. Returns the number of shards
    that it asks for; None if it asks for none.

    Raises:
        ConfigError: it says something that each node must have for itself, or that is wrong.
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
