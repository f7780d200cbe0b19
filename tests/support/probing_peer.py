"""A process with one transport, for tests that pause it or drop its packets.

The first line of input has the settings as JSON, and is answered once the transport is ready. Each
further line is a command that probes the peer, and is answered with the verdict.
"""

import asyncio
import json
import sys
import time
from pathlib import Path

import uvloop

from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from shardkv.settings.tls import TlsFiles
from tests.support import certs, wire


async def main() -> None:
    settings = json.loads(sys.stdin.readline())
    files = settings["tls"]
    transport = GrpcTransport(
        wire.CLUSTER,
        settings["name"],
        address=Address(settings["address"]),
        tls=files and certs.tls(TlsFiles(*map(Path, files))),
        direct=settings["direct"],
    )
    transport.listen(lambda _: None)
    await transport.start()
    if peer := settings["peer"]:
        channel = transport.channel(peer)
        channel.send(b"frame")
        await wire.until(lambda: channel.connected)
        if settings["direct"] and not peer.startswith("unix:"):
            await wire.until(lambda: channel._stream._direct)
    print("ready", flush=True)
    loop = asyncio.get_running_loop()
    while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
        if command == "flood":
            for _ in range(40):  # More than the kernel's and gRPC's buffers hold.
                channel.send(bytes(1_000_000))
                await asyncio.sleep(0.01)
        elif command == "block":
            loop.call_soon(time.sleep, 0.3)
            loop.call_later(0.31, time.sleep, 0.3)
        print(await transport.is_unreachable(peer, b"ping"), flush=True)


if __name__ == "__main__":
    uvloop.run(main())
