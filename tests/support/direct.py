"""Direct connections without the gRPC stream that normally offers them."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from labrpc.grpc.direct.direct import DirectConnection, connect
from labrpc.grpc.direct.direct_port import DirectOffer, DirectPort
from tests.support.wire import SOON

HOST = "127.0.0.1"
"""The timeouts for `connect`."""


@asynccontextmanager
async def offered(
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[tuple[DirectPort, DirectOffer]]:
    """Yield a listener on an ephemeral port, and its one pending offer."""
    port = DirectPort(tls)
    await port.open(HOST, 1)
    offer = port.offer(f"{HOST}:1", HOST)
    assert offer is not None
    try:
        yield port, offer
    finally:
        offer.close()
        await port.close()


@asynccontextmanager
async def pair() -> AsyncIterator[tuple[DirectConnection, DirectConnection]]:
    """Yield the dialing and the accepting end of a direct connection."""
    async with offered() as (_, offer):
        here = await connect(HOST, offer.number, offer.key, None, SOON)
        try:
            yield here, await asyncio.wait_for(offer.accepted, SOON)
        finally:
            here.abort()
