"""`DIR/node.secret`: the shared secret with which nodes authenticate each other.

Anyone who can read it has full access to the cluster.

`up` and `restore` generate one secret for all the nodes that they create, and so does `auto` if all
seeds are on one machine. An embedded store gets one when it first runs as a node. A node that joins
later takes the secret from a neighboring directory, or must be given a copy.
"""

import secrets
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from shardkv.access.tokens import node_proof
from shardkv.datadir.atomic_file import replace_file
from shardkv.settings import secret_files
from shardkv.settings.values import ConfigError
from shardkv.util import text_files

FILE: Final = "node.secret"
REQUIRED_FILE: Final = "secret-required"
"""Exists once all nodes were seen to have the secret (`node/auth/secret_rollout.py`)."""
BYTES_MIN: Final = 32


def read(directory: Path, secret_file: Path | None = None) -> bytes:
    """Return a node's secret, or b"" if it has none.

    Args:
        secret_file: The value of the `node_secret_file` setting.

    Raises:
        ConfigError: The file cannot be read, or the secret is too short.
    """
    file = secret_file or directory / FILE
    if secret_file is None and _is_absent(file):
        return b""
    data = secret_files.read_reloadable(file, "node_secret_file" if secret_file else "node secret")
    # An ASCII secret is the same however an editor saved it. Any other is used as it is stored.
    text = text_files.decode_leniently(data).removesuffix("\ufffd")
    found = (text.encode() if text.isascii() else data).strip()
    if len(found) < BYTES_MIN:
        raise ConfigError(
            f"{file}: a secret of {len(found)} characters is too short and could be guessed; "
            f"generate one with `openssl rand -hex {BYTES_MIN}`"
        )
    return found


def read_accepted(directory: Path, secret_file: Path | None = None) -> bytes:
    """Return the second secret that a node accepts during a rotation, or b"" if it has none."""
    file = Path(f"{secret_file or directory / FILE}.accepted")
    return b"" if _is_absent(file) else read(directory, file)


def _is_absent(file: Path) -> bool:
    try:
        file.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def find_or_generate(directories: Iterable[Path]) -> bytes:
    """Return the secret of the first of these nodes that has one, or generate a new one."""
    found = (read(directory) for directory in directories)
    return next(filter(None, found), None) or secrets.token_hex(BYTES_MIN).encode()


def write(directory: Path, secret: bytes) -> None:
    replace_file(directory / FILE, secret + b"\n", mode=0o600)


def reloading_proof(
    read_secret: Callable[[], bytes], cluster: bytes, sender: str
) -> Callable[[str], bytes] | None:
    """Like `proof`, but read the secret for each connection, so that a command survives a rotation.

    Raises:
        ConfigError: The secret cannot be read now. After that, the last usable secret is used.
    """
    secret = read_secret()

    def prove(to: str) -> bytes:
        nonlocal secret
        with suppress(ConfigError):  # The file may be in the middle of being replaced.
            secret = read_secret() or secret
        return node_proof(secret, cluster, sender, to)

    return prove if secret else None


def proof(secret: bytes, cluster: bytes, sender: str) -> Callable[[str], bytes] | None:
    """Return a function from an address to `sender`'s proof, or None without a secret."""
    return (lambda to: node_proof(secret, cluster, sender, to)) if secret else None
