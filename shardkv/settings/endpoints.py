"""The kinds of endpoints: a local store's directory, and addresses that a file has recorded."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import cast

from shardkv.errors import InvalidArgument


def named_directory(endpoints: object) -> Path | None:
    """Return the absolute directory that `endpoints` names, or None if it names none.

    Only the spelling decides, so no file can redirect a host name: a directory is a path object,
    or text that starts with `/`, `./`, `../` or `~`.
    """
    if isinstance(endpoints, list | tuple) and len(endpoints) == 1:
        endpoints = endpoints[0]
    is_text_path = isinstance(endpoints, str) and (
        f"{endpoints}/".startswith(("./", "../")) or endpoints.startswith(("/", "~"))
    )
    if isinstance(endpoints, os.PathLike) or is_text_path:
        # pathlib would expand `./~` too.
        return Path(os.path.expanduser(cast(str, endpoints))).absolute()  # noqa: PTH111
    return None


def directory_hint(text: str) -> str:
    """Return the end of the error for an invalid address, if it may be meant as a directory."""
    is_likely = ":" not in text and ("/" in text or os.access(f"{text}/node.yaml", os.R_OK))
    return "; a local store must be the only endpoint, and start with ./ or /" if is_likely else ""


def check_no_credentials(*given: object) -> None:
    """Reject TLS files and credentials that were passed for a directory, where they do nothing."""
    if any(each is not None for each in given):
        raise InvalidArgument(
            "a local store is protected by its file permissions, and takes no TLS files or "
            "credentials; omit them, or set them in the environment, which applies only to clusters"
        )


class RecordedEndpoints(tuple[str, ...]):
    """Addresses, together with the cluster IDs that their source records.

    Files outlive their cluster's processes, and another cluster may use the ports by now.
    `find_cluster` therefore rejects any cluster that is not in `clusters`.

    Attributes:
        source: The file or directories, for error messages.
    """

    clusters: frozenset[bytes]
    source: str

    @classmethod
    def of(
        cls, addresses: Iterable[str], clusters: Iterable[bytes], source: str
    ) -> "RecordedEndpoints":
        endpoints = cls(dict.fromkeys(addresses))
        endpoints.clusters, endpoints.source = frozenset(clusters), source
        return endpoints
