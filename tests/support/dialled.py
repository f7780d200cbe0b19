"""`shardkv`, whose connections to other nodes go through proxies: a program for tests.

`TEST_DIAL` maps addresses to those that are dialled in their place, as JSON. Nothing else differs:
members, configurations and the node's own ports are what they are without it.
"""

import json
import os
from typing import Any

from labrpc.grpc import liveness, transport
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from shardkv.cli import main

VARIABLE = "TEST_DIAL"


def install(places: dict[str, str]) -> None:
    """Let this process dial elsewhere."""
    # Only what is dialled: the transport looks after its connections by the addresses it was given.
    dial = transport.dial

    def mapped(to: Address, *more: Any) -> Any:
        return dial(Address(places.get(to, to)), *more)

    transport.dial = mapped  # type: ignore[assignment]
    is_down = liveness.is_down

    def probed(to: Address, *more: Any) -> Any:
        return is_down(Address(places.get(to, to)), *more)

    liveness.is_down = probed  # type: ignore[assignment]
    # Direct connections would go past the proxies.
    opener = GrpcTransport._opener

    def by_grpc(self: GrpcTransport, *where: Any, **more: Any) -> Any:
        self._direct = False
        return opener(self, *where, **more)

    GrpcTransport._opener = by_grpc  # type: ignore[method-assign]


if __name__ == "__main__":
    install(json.loads(os.environ[VARIABLE]))
    main()
