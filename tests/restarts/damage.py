"""The ways to damage what a running node depends on."""

import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

from tests.restarts.cluster import Node, SecureCluster, install, new_secret
from tests.support.certs import Authority
from tests.support.processes import wait_for


@dataclass(frozen=True)
class Damage:
    """A change that has been made to a node.

    Attributes:
        cause: A regular expression that a report of the change must match.
        undo: Reverts the change. It is None for a file that the node writes, because an operator
            has no current copy of such a file.
    """

    node: Node
    cause: str
    undo: Callable[[], None] | None = None


Change = Callable[[Path], None]


def delete(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()


def truncate(file: Path) -> None:
    file.write_bytes(b"")


def replace(file: Path) -> None:
    """Rename a file with random content of the same length over it."""
    install(file, Random(0).randbytes(file.stat().st_size or 64))


def copy(file: Path) -> None:
    """Rename a copy over it, as rsync does. Open descriptors then refer to an unlinked file."""
    install(file, file.read_bytes())


CHANGES: Final = (delete, truncate, replace, copy)
OPERATOR_FILES: Final = ("node.yaml", "node.secret")
"""The files in a node's directory that an operator can put back."""


def _saved(*files: Path) -> Callable[[], None]:
    """Return a function that restores the current content of the files."""
    contents = {file: file.read_bytes() for file in files}

    def restore() -> None:
        for file, content in contents.items():
            install(file, content)

    return restore


def change_files(kind: str, change: Change, cluster: SecureCluster, node: Node) -> Damage:
    """Change every file of one kind in the node's directory."""
    paths = list(node.data.glob(kind))
    assert paths, f"{node.name} has no {kind}"
    undo = _saved(*paths) if kind in OPERATOR_FILES else None
    for path in paths:
        try:
            change(path)
        except FileNotFoundError:
            if path.exists():
                raise
            # A flush or compaction has just removed it, so this loop visits its successor too.
            paths += set(node.data.glob(kind)) - set(paths)
    # A word such as "data" or "nodes" counts only as part of a path.
    names = [
        f"/{path.name}" if path.name.isalpha() and "/" not in kind else path.name for path in paths
    ]
    return Damage(node, "|".join(map(re.escape, names)), undo)


def delete_directory(cluster: SecureCluster, node: Node) -> Damage:
    node.data.rename(removed := node.data.with_suffix(".removed"))
    delete(removed)
    return Damage(node, re.escape(str(node.data)))


def change_setting(setting: str, change: Change, cluster: SecureCluster, node: Node) -> Damage:
    """Change the file that a setting names. The file has the name of the setting."""
    undo = _saved(node.files[setting])
    change(node.files[setting])
    return Damage(node, "node.secret" if setting == "node_secret_file" else setting, undo)


def block_port(kind: str, action: str, cluster: SecureCluster, node: Node) -> Damage:
    cluster.block(node.port(kind), action)
    return Damage(node, rf"{kind} port|:{node.port(kind)}\b", cluster.unblock)


# Files that are well-formed, but wrong


def server_only_certificate(cluster: SecureCluster, node: Node) -> Damage:
    undo = _saved(*node.files.values())
    node.install_certificate(cluster.issue(node, usage="serverAuth"))
    return Damage(node, "clientAuth|client authentication", undo)


def client_only_certificate(cluster: SecureCluster, node: Node) -> Damage:
    undo = _saved(*node.files.values())
    node.install_certificate(cluster.issue(node, usage="clientAuth"))
    return Damage(node, "serverAuth|server authentication", undo)


def expired_certificate(cluster: SecureCluster, node: Node) -> Damage:
    undo = _saved(*node.files.values())
    node.install_certificate(cluster.issue(node, days=-1))
    return Damage(node, "expired", undo)


def wrong_name_certificate(cluster: SecureCluster, node: Node) -> Damage:
    undo = _saved(*node.files.values())
    node.install_certificate(cluster.authority.sign("other", ["other.invalid"]))
    return Damage(node, "certificate.*other.invalid", undo)


def mismatched_key(cluster: SecureCluster, node: Node) -> Damage:
    undo = _saved(*node.files.values())
    install(node.files["tls_key"], cluster.issue(node).key.read_bytes())
    return Damage(node, "tls_key", undo)


def other_authority(cluster: SecureCluster, node: Node) -> Damage:
    """Install a CA and a certificate that match each other, but that no peer trusts."""
    undo = _saved(*node.files.values())
    files = Authority(cluster.directory / "other-ca", "other").sign(node.name, [f"IP:{node.host}"])
    install(node.files["tls_ca"], files.ca.read_bytes())
    node.install_certificate(files)
    return Damage(node, "certificate|tls_ca", undo)


def restart_with_other_authority(cluster: SecureCluster, node: Node) -> Damage:
    """Restart without asking first. The node then cannot report the cause to anyone."""
    cluster.stop(node)
    damage = other_authority(cluster, node)
    cluster.start(node)
    wait_for(lambda: node.port("client") in cluster.served_ports(node), "the startup", pause=0.1)
    return damage


def world_readable_key(cluster: SecureCluster, node: Node) -> Damage:
    undo = _saved(node.files["tls_key"])
    node.files["tls_key"].chmod(0o644)
    return Damage(node, "tls_key", undo)


def wrong_secret(cluster: SecureCluster, node: Node) -> Damage:
    undo = _saved(node.files["node_secret_file"])
    install(node.files["node_secret_file"], new_secret())
    return Damage(node, "secret", undo)


def empty_accepted_secret(cluster: SecureCluster, node: Node) -> Damage:
    file = node.files["node_secret_file"].with_suffix(".accepted")
    install(file, b"")
    return Damage(node, re.escape(file.name), file.unlink)
