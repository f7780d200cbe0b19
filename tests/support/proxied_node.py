"""`shardkv`, whose connections to other nodes go through proxies: a program for tests.

`TEST_DIAL` maps addresses to those that are dialled in their place, as JSON. Nothing else differs:
members, configurations and the node's own ports are what they are without it.
"""

import json
import os
from collections.abc import Callable
from typing import Any

from labrpc.grpc import liveness, transport
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from shardkv.cli import main

VARIABLE = "TEST_DIAL"


def install(places: dict[str, str]) -> None:
    """Let this process dial elsewhere."""

    # Only what is dialled: the transport looks after its connections by the addresses it was given.
    def mapped(dial: Callable[..., Any]) -> Callable[..., Any]:
        return lambda to, *more: dial(Address(places.get(to, to)), *more)

    for module, name in ((transport, "dial"), (transport, "dial_with"), (liveness, "is_down")):
        setattr(module, name, mapped(getattr(module, name)))
    # Direct connections would go past the proxies.
    opener = GrpcTransport._opener

    def by_grpc(self: GrpcTransport, *where: Any, **more: Any) -> Any:
        self._direct = False
        return opener(self, *where, **more)

    GrpcTransport._opener = by_grpc  # type: ignore[method-assign]


if __name__ == "__main__":
    install(json.loads(os.environ[VARIABLE]))
    main()
