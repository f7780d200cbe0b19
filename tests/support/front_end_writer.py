"""A process that appends to one key through one interface, without retrying any call itself.

Usage: INTERFACE ADDRESS. Each line of input is appended to the key that is named after the
interface, and is answered with the number of seconds that the call took.
"""

import asyncio
import json
import sys
import time
import urllib.request
from collections.abc import Callable

import grpc
import redis

import shardkv
from labrpc.grpc import kv_pb2
from shardkv import aio

TIMEOUT_SECONDS = 30


def connect(interface: str, address: str) -> Callable[[str], object]:
    """Return a function that appends to the interface's key, and raises if it fails."""
    match interface:
        case "blocking":
            kv = shardkv.connect(address, timeout=TIMEOUT_SECONDS)
            return lambda text: kv.append(interface, text)
        case "asyncio":
            runner = asyncio.Runner()

            async def start() -> aio.Store:
                return await aio.connect(address, timeout=TIMEOUT_SECONDS)

            store = runner.run(start())
            return lambda text: runner.run(store.append(interface, text))
        case "http":
            url = f"http://{address}/append/{interface}?timeout={TIMEOUT_SECONDS}"
            return lambda text: urllib.request.urlopen(
                urllib.request.Request(
                    url, json.dumps({"value": text}).encode(), {"content-type": "application/json"}
                )
            ).close()
        case "grpc":
            call = grpc.insecure_channel(address).unary_unary("/shardkv.v1.Kv/Append")
            return lambda text: call(
                kv_pb2.AppendRequest(key=b"grpc", value=text.encode()).SerializeToString(),
                timeout=TIMEOUT_SECONDS,
                wait_for_ready=True,
            )
        case "redis":
            client = redis.Redis.from_url(address, socket_timeout=TIMEOUT_SECONDS)
            return lambda text: client.append(interface, text)
    raise ValueError(f"unknown interface {interface!r}")


if __name__ == "__main__":
    append = connect(*sys.argv[1:])
    for line in sys.stdin:
        began = time.monotonic()
        append(line.strip())
        print(time.monotonic() - began, flush=True)
