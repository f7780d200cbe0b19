"""The key/value RPC names that only 0.9.0 sends, and the check that no peer is older than that."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from labrpc.transport import Transport
from shardkv.group.server.cluster_level import query_formats
from shardkv.group.server.service import StoreService
from shardkv.protocol.kv import KV_TXN
from shardkv.settings.values import ConfigError

ALIASES: Final[Mapping[str, str]] = dict.fromkeys(("kv.2", "kv.3", "kv.4", "kv.6"), KV_TXN)
"""Each of these carries a subset of the frames of `KV_TXN`, in the same encoding."""
FORMAT: Final = 8
"""The newest command format of 0.9.0, which no earlier release reads."""


def serve(transport: Transport, service: StoreService) -> None:
    for alias, method in ALIASES.items():
        transport.serve(alias, partial(service.kv, method=method))


async def check_peer_releases(transport: Transport, addresses: Sequence[str]) -> None:
    """Raise `ConfigError` if a node at one of these client addresses is older than 0.9.0.

    The handshake of 0.7.0 and 0.8.0 is identical to that of 0.9.0, so the nodes must be asked. One
    that starts later is not noticed here, but it keeps the cluster's feature level from rising.
    """
    from labrpc.grpc.handshake import UPGRADE_ADVICE  # An embedded store must not load protobuf.

    formats = await query_formats(transport, {address: address for address in addresses})
    if older := [address for address, found in formats.items() if found and found < FORMAT]:
        raise ConfigError(
            f"a release before 0.9.0 is running at {', '.join(older)}; {UPGRADE_ADVICE}"
        )
