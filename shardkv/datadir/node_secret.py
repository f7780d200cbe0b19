"""`DIR/node.secret`: what the nodes of a cluster share, by which they know each other where no
certificate is asked for. Whoever can read it may do everything in the cluster.

`up` and `restore` make one for all nodes that they make, and so does `auto` where all seeds are on
one machine. A node that comes later takes it from a directory beside its own, or is given a copy.
"""

import secrets
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from shardkv.access.tokens import node_proof
from shardkv.datadir.cluster_file import replace_file
from shardkv.settings import secret_files
from shardkv.settings.values import ConfigError

FILE: Final = "node.secret"
BYTES_MIN: Final = 32


def read(directory: Path, elsewhere: Path | None = None) -> bytes:
    """The secret of a node; empty: it was never given one.

    Args:
        elsewhere: The setting `node_secret_file`.

    Raises:
        ConfigError: the file cannot be read, or what it says could be guessed.
    """
    file = elsewhere or directory / FILE
    if elsewhere is None and _is_absent(file):
        return b""
    # The bytes are not decoded here: see `node_secret_spellings`.
    found = secret_files.read_bytes(
        file, "node_secret_file" if elsewhere else "node secret"
    ).strip()
    if len(found) < BYTES_MIN:
        raise ConfigError(
            f"{file}: a secret of {len(found)} characters is too short and could be guessed; "
            f"generate one with `openssl rand -hex {BYTES_MIN}`"
        )
    return found


def _is_absent(file: Path) -> bool:
    try:
        file.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def shared_by(directories: Iterable[Path]) -> bytes:
    """The secret of the first of these nodes that has one; a new one if none has."""
    found = (read(directory) for directory in directories)
    return next(filter(None, found), None) or secrets.token_hex(BYTES_MIN).encode()


def write(directory: Path, secret: bytes) -> None:
    replace_file(directory / FILE, secret + b"\n", mode=0o600)


def proof(secret: bytes, cluster: bytes, sender: str) -> Callable[[str], bytes] | None:
    """What `sender` shows at an address to be taken for a node; None: it cannot."""
    return (lambda to: node_proof(secret, cluster, sender, to)) if secret else None
