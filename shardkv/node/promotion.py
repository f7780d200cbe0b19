"""Promotion: running an embedded store's directory as the first node of a cluster.

The directory already holds a complete node, but it lacks what `shardkv init` gives other nodes:
addresses and a node secret. Until another node joins, every start as a node supplies them, and the
directory can still be opened as a store. After that, it is an ordinary node, and opening it fails.
"""

import json
import logging
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from raft.core.codec import encode_membership
from raft.core.membership import members
from raft.disk.log_store import LogStore
from raft.types import Entry, EntryKind, GroupId, HardState, Index, NodeId, Term
from shardctrler.types import CONTROLLER
from shardkv.datadir import location_check, node_directory, node_secret
from shardkv.datadir.atomic_file import replace_file
from shardkv.datadir.node_directory import NODES_FILE, RESTARTS_FILE, SETTINGS_FILE
from shardkv.datadir.offline import last_membership
from shardkv.errors import DataUnusable
from shardkv.settings import sources
from shardkv.settings.sources import RawValue, Settings
from shardkv.settings.table import ConfigError, NodeConfig
from shardkv.upgrade.settings import ENDPOINTS_FILE
from shardkv.util.pem import Pem

log = logging.getLogger("shardkv.promotion")

NODE: Final = NodeId("embedded")
"""The node name of an embedded store. A directory with any other node name is rejected."""
GROUP: Final = GroupId(1)
"""The group that holds all shards of an embedded store."""
ADDRESS_KEYS: Final = ("client", "peer", "http")
TLS_KEYS: Final = ("tls_cert", "tls_key", "tls_ca")
SAVED_KEYS: Final = (
    *TLS_KEYS,
    "tls_client_auth",
    "node_secret_file",
    "listen_host",
    "insecure_listen",
    "location",
    "seeds",
)
"""The settings that are saved with the addresses if a flag or a variable gives them."""
SAVED_MARK: Final = b"  # saved by the node"
"""Ends the lines of `node.yaml` that a later start may replace. Other lines are never changed."""


# Starting the directory as a node


def is_in_progress(directory: Path, node: str) -> bool:
    """Return whether the directory is an embedded store that no other node has joined."""
    return node == NODE and not _knows_other_nodes(directory)


def manages_settings(directory: Path) -> bool:
    """Return whether a start of this node derives its ports and saves its settings.

    A directory that a version before 0.8.0 has run as a node keeps that version's behavior.
    """
    file = directory / SETTINGS_FILE
    if not location_check.is_present(file):
        return False
    name = sources.read_file(file).get("node")
    if name is None or not is_in_progress(directory, name.joined):
        return False
    return not _has_run_as_node(directory) or bool(_saved_lines(file))


def moved_ports(directory: Path, given: Mapping[str, RawValue]) -> dict[str, str]:
    """Return new values for the saved addresses that were derived from an earlier `client`.

    Args:
        given: The settings of this start, from all sources.
    """
    file = directory / SETTINGS_FILE
    own, saved = sources.read_file(file), _saved_lines(file)
    if "client" not in own or "client" not in given or given["client"].text == own["client"].text:
        return {}
    before = sources.adjacent_addresses(own["client"])
    return {
        key: address
        for key, address in sources.adjacent_addresses(given["client"]).items()
        if key in saved and key in given and given[key].text == before.get(key)
        if given[key].origin == "file"
    }


def ensure_secret(directory: Path, config: NodeConfig) -> None:
    """Generate the node secret unless there is one, so that the cluster can have users."""
    if not node_secret.read(directory, config.node_secret_file):
        with location_check.as_data_unusable(directory):
            node_secret.write(directory, node_secret.find_or_generate(()))


def save_settings(directory: Path, settings: Settings) -> None:
    """Save the network settings in `node.yaml`, so that the next start needs no flags.

    Call this once the ports are open, so that settings that do not work are not saved.

    Raises:
        ConfigError: Lines cannot be added to the file. It is unchanged.
    """
    file = directory / SETTINGS_FILE
    own = sources.read_file(file)
    saved = _saved_lines(file)
    before = file.read_bytes()
    lines = [line for line in before.splitlines() if line not in saved.values()]
    for key, value in _values_to_save(settings).items():
        if key in saved or key not in own:
            saved[key] = f"{key}: {json.dumps(value, ensure_ascii=False)}".encode() + SAVED_MARK
    content = b"\n".join([*lines, *saved.values(), b""])
    if not saved or content == before:
        return
    draft = file.with_suffix(".draft")
    with location_check.as_data_unusable(directory):
        mode = file.stat().st_mode & 0o777  # The file may contain a private key.
        replace_file(draft, content, mode=mode)
        try:
            sources.read_file(draft)
        except ConfigError as error:
            raise ConfigError(
                f"{file}: cannot add {', '.join(saved)}; set them in that file, or rewrite it in "
                "UTF-8 with one `key: value` per line and no null values"
            ) from error
        finally:
            draft.unlink()
        replace_file(file, content, mode=mode)
    log.info("saved %s in %s", ", ".join(saved), file)


def _values_to_save(settings: Settings) -> dict[str, object]:
    config, origins = settings.config, settings.origins
    given = [key for key in SAVED_KEYS if origins[key] in ("flag", "environment")]
    if any(isinstance(getattr(config, key), Pem) for key in TLS_KEYS):
        given = [key for key in given if key not in TLS_KEYS]  # Never write a private key.
    values = {key: getattr(config, key) for key in (*ADDRESS_KEYS, *given)}
    paths = {key: str(one.absolute()) for key, one in values.items() if isinstance(one, Path)}
    return values | paths


def _saved_lines(file: Path) -> dict[str, bytes]:
    """Return the lines that `save_settings` has written, by key."""
    return {
        key: line
        for line in file.read_bytes().splitlines()
        for key in (*ADDRESS_KEYS, *SAVED_KEYS)
        if line.startswith(f"{key}:".encode()) and line.endswith(SAVED_MARK)
    }


async def record_peer_address(log_store: LogStore, address: str) -> None:
    """Record the node's peer address in each group of which it is the only member.

    An embedded store's groups list an in-process address. Later members could not contact this
    node there, or probe it when its machine fails.

    The replicas must not be running. Appending the entry is safe because it is what a sole voter
    may do at any time: it votes for itself in a new term, which makes it that term's only leader.
    """
    for record in log_store.replicas():
        membership = last_membership(log_store, record.gid)
        if list(members(membership)) != [record.replica] or membership.outgoing:
            continue
        (voter,) = membership.voters
        if voter.address != address:
            moved = membership._replace(voters=(voter._replace(address=address),))
            last = log_store.last(record.gid)
            term = Term(max(log_store.hard_state(record.gid).term, last.term) + 1)
            entry = Entry(
                Index(last.index + 1), term, EntryKind.MEMBERSHIP, encode_membership(moved)
            )
            await log_store.save(record.gid, HardState(term, record.replica), (entry,))


# Opening the directory as a store


def check_not_in_cluster(directory: Path) -> None:
    """Raise `DataUnusable` if the directory's node knows other nodes. This needs no lock."""
    if _knows_other_nodes(directory):
        raise _in_cluster_error(directory)


def check_sole_member(directory: Path, log_store: LogStore) -> None:
    """Raise `DataUnusable` if the store's groups have other members, or have left this node.

    The files that `check_not_in_cluster` reads may be lost, but the Raft logs are authoritative.
    """
    is_new = location_check.is_present(directory / node_directory.NEW_FILE)
    if is_new and not _has_run_as_node(directory):
        return  # Most stores are never promoted, and need not read their logs twice.
    for gid in (CONTROLLER, GROUP):
        if log_store.find(gid) is not None:
            nodes = {one.node for one in members(last_membership(log_store, gid)).values()}
            if nodes != {NODE}:
                raise _in_cluster_error(directory, nodes)
        elif log_store.tombstone(gid):
            raise _in_cluster_error(directory)


def _in_cluster_error(directory: Path, nodes: Iterable[str] = ()) -> DataUnusable:
    if endpoints := ",".join(node_directory.load_endpoints(directory)):
        where = f'use shardkv.connect("{endpoints}") or SHARDKV_ENDPOINTS={endpoints}'
    else:
        where = f"connect to the client addresses of its nodes {', '.join(sorted(nodes))}".strip()
    return DataUnusable(
        f"{directory}: belongs to a cluster, so it cannot be opened as a store; {where}. "
        f"If its node is stopped, start it with `shardkv node --data {directory}`"
    )


def _knows_other_nodes(directory: Path) -> bool:
    return len(node_directory.load_endpoints(directory)) > 1


def _has_run_as_node(directory: Path) -> bool:
    files = (RESTARTS_FILE, ENDPOINTS_FILE, NODES_FILE)
    return any(location_check.is_present(directory / name) for name in files)
