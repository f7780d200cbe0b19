"""A test build of `shardkv` that connects to other nodes through proxies.

`TEST_DIAL` is a JSON object that maps each address to the address to dial instead. Memberships,
configurations and the node's own ports are unchanged.
"""

import json
import os
from collections.abc import Callable
from typing import Any

from labrpc.grpc import transport
from labrpc.grpc.client import liveness
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from shardkv.cli import main

VARIABLE = "TEST_DIAL"


def install(places: dict[str, str]) -> None:
    """Redirect this process's outgoing connections."""

    # Map only the dialed address. The transport tracks its connections by the original ones.
    def mapped(dial: Callable[..., Any]) -> Callable[..., Any]:
        return lambda to, *more: dial(Address(places.get(to, to)), *more)

    for module, name in ((transport, "dial"), (transport, "dial_with"), (liveness, "is_down")):
        setattr(module, name, mapped(getattr(module, name)))
    # Direct connections would bypass the proxies.
    opener = GrpcTransport._opener

    def by_grpc(self: GrpcTransport, *where: Any, **more: Any) -> Any:
        self._direct = False
        return opener(self, *where, **more)

    GrpcTransport._opener = by_grpc  # type: ignore[method-assign]


if __name__ == "__main__":
    install(json.loads(os.environ[VARIABLE]))
    main()
