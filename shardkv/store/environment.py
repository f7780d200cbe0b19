"""Finds a cluster's endpoints, TLS files and credentials in the environment.

The command line and `connect()` without endpoints both use these functions, so a program reaches
the same cluster as the same user as `shardkv get` does in the same shell and directory.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raft import file_checks
from shardkv.datadir import CLUSTER_FILE
from shardkv.settings import env, values
from shardkv.settings.endpoints import (
    RecordedEndpoints,
    check_no_credentials,
    directory_hint,
    named_directory,
)
from shardkv.settings.values import ConfigError
from shardkv.util.text import quoted, split_addresses

if TYPE_CHECKING:
    from shardkv.client.credentials import Login
    from shardkv.datadir.cluster_file import ClusterFile
    from shardkv.settings.tls import TlsFiles

ENDPOINTS_VARIABLE: Final = env.variable("endpoints")
SEEDS_VARIABLE: Final = env.variable("seeds")
TLS_KEYS: Final = ("tls_ca", "tls_cert", "tls_key")
DEFAULT_FILE: Final = Path("data") / CLUSTER_FILE
CLUSTER_FILE_PATHS: Final = (DEFAULT_FILE, Path(CLUSTER_FILE))
LOCAL_NODE_GLOBS: Final = ("data", "data*", "data/*")
"""Glob patterns for the usual directories of manually started nodes."""


def find_cluster_file() -> Path | None:
    """Return the cluster file of `shardkv up` in ./data or the current directory, if any.

    Raises:
        ConfigError: A candidate path cannot be checked. Skipping it could select a different
            cluster.
    """
    try:
        return next((file for file in CLUSTER_FILE_PATHS if file_checks.exists(file)), None)
    except OSError as error:
        raise ConfigError(
            f"cannot check for the cluster file ./{error.filename}: {error.strerror}; "
            f"specify the endpoints, for example in {ENDPOINTS_VARIABLE}"
        ) from error


def read_cluster_file(path: Path) -> "ClusterFile":
    from shardkv.datadir.cluster_file import read  # This loads the YAML parser.

    return read(path)


def local_node_addresses() -> tuple[str, ...]:
    """Return the client addresses of the nodes whose data directories are under the current one.

    Raises:
        ConfigError: A node's settings are invalid.
    """
    from shardkv.settings import sources

    patterns = [f"{directory}/{sources.SETTINGS_FILE}" for directory in LOCAL_NODE_GLOBS]
    files = sorted({file for pattern in patterns for file in Path().glob(pattern)})
    clients = {file.parent: sources.read_file(file).get("client") for file in files}
    nodes = {path: str(client.text) for path, client in clients.items() if client is not None}
    if not nodes:
        return ()
    from shardkv.datadir.peer_directories import endpoints_of_nodes  # This loads LevelDB.

    return endpoints_of_nodes(nodes.values(), nodes)


def parse_endpoints(text: str, source: str) -> tuple[str, ...]:
    """Parse `host:port,host:port` and remove duplicates. `source` labels error messages."""
    found: dict[str, None] = {}
    for item in split_addresses(text):
        try:
            found[values.address(item.strip())] = None
        except ValueError as error:
            raise ConfigError(f"{source}: {quoted(item)} {error}{directory_hint(item)}") from error
    return tuple(found)


def find_endpoints(argument: str) -> tuple[str, ...]:
    """Return the client addresses of the cluster's nodes, or the directory of a local store.

    The sources, in order of precedence, are SHARDKV_ENDPOINTS, the cluster file in ./data,
    SHARDKV_SEEDS, and node directories under the current directory. Addresses from files are
    `RecordedEndpoints`, and must reach `find_cluster` as such.

    Args:
        argument: The option or parameter that takes endpoints, for the error message.

    Raises:
        ConfigError: No address was found, one is invalid, or the cluster file is inaccessible.
    """
    if (directory := named_directory(env.environment().get(ENDPOINTS_VARIABLE))) is not None:
        return (str(directory),)
    if ENDPOINTS_VARIABLE in env.environment():
        # Strip any credentials (see `find_login`), which must never appear in a message.
        nodes = env.environment()[ENDPOINTS_VARIABLE].rpartition("@")[2]
        return parse_endpoints(nodes, ENDPOINTS_VARIABLE)
    if (file := find_cluster_file()) is not None:
        found = read_cluster_file(file)
        return RecordedEndpoints.of(found.endpoints, [bytes.fromhex(found.cluster)], f"./{file}")
    if seeds := env.environment().get(SEEDS_VARIABLE):
        return parse_endpoints(seeds, SEEDS_VARIABLE)
    if local := local_node_addresses():
        return local
    raise ConfigError(
        f"no cluster found: pass {argument}, set {ENDPOINTS_VARIABLE}, or run from the "
        f"directory that contains {DEFAULT_FILE} (created by `shardkv up`)"
    )


def find_tls(
    named: Callable[[str], str], given: Sequence[str | None] = (None, None, None)
) -> "TlsFiles | None":
    """Return the TLS files, or None if there are none and connections are unencrypted.

    Args:
        named: Returns the flag or variable name of a setting, for error messages.
        given: The CA, certificate and key, each of which overrides its variable unless it is None.

    Raises:
        ConfigError: A certificate was given without a CA, or a path is invalid.
    """
    texts = {
        key: text if text is not None else env.environment().get(env.variable(key))
        for key, text in zip(TLS_KEYS, given, strict=True)
    }
    if not any(texts.values()):
        return None
    from shardkv.settings.tls import from_texts

    return from_texts(texts, named)


def find_login(*, in_endpoints: bool = True) -> "Login":
    """Return the credentials from their variables, else SHARDKV_ENDPOINTS, else the saved login.

    Args:
        in_endpoints: Whether to use credentials in SHARDKV_ENDPOINTS. They belong to the addresses
            in that variable, so they must not be sent to endpoints from another source.

    Raises:
        InvalidArgument: The credentials are malformed.
    """
    from shardkv.client import credentials

    login = credentials.login_from_environment(env.environment())
    if login is None and in_endpoints:
        login, _ = credentials.split_login(
            env.environment().get(ENDPOINTS_VARIABLE, ""),
            clear_login=credentials.allows_cleartext_login(env.environment()),
        )
    return login or credentials.saved_login(env.environment())


def connect_arguments(
    tls: "TlsFiles | None", login: "Login | None", *, clear_login: bool
) -> tuple[Sequence[str], "TlsFiles | None", "Login"]:
    """Return the endpoints, TLS files and login for a call of `connect` without endpoints.

    The caller's own `tls` and `login` take precedence over the environment.
    """
    try:
        endpoints = find_endpoints("endpoints to connect()")
    except ModuleNotFoundError as error:  # The client-only distribution has no YAML parser.
        raise ConfigError(
            "cannot read the cluster's files in the current directory without the full shardkv "
            f"package; pass endpoints to connect() or set {ENDPOINTS_VARIABLE}"
        ) from error
    if named_directory(endpoints) is not None:
        check_no_credentials(tls, login)
    login = login or find_login()
    if clear_login:
        login = replace(login, allow_cleartext=True)
    return endpoints, tls or find_tls(env.variable), login
