"""One client process that makes blocking calls to shardkv or etcd.

This script runs in the virtualenv under test or in that of etcd's client, so it imports nothing
from `bench`. It reads JSON lines: first its settings, then one command per measurement. It answers
each line with one line, and exits at the end of its input.
"""

import base64
import json
import os
import random
import select
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

Call = Callable[[], None]


def main() -> None:
    settings = json.loads(sys.stdin.readline())
    calls = operations(settings)
    print("{}", flush=True)
    for line in sys.stdin:
        command = json.loads(line)
        if command["operation"] == "probe":
            result = probe(calls["put"], command["seconds"])
        elif "interval" in command:
            call = calls[command["operation"]]
            result = measure_paced(call, command["start"], command["seconds"], command["interval"])
        else:
            call = calls[command["operation"]]
            result = measure(call, settings["threads"], command["start"], command["seconds"])
        print(json.dumps(result), flush=True)


def operations(settings: dict[str, Any]) -> dict[str, Call]:
    """Connect, and return a put and a get of a random key. Each raises if it does not succeed."""
    write, read = {"shardkv": connect_shardkv, "etcd": connect_etcd}[settings["store"]](settings)
    size, prefix, keys = settings["value_bytes"], settings["prefix"].encode(), settings["keys"]
    values = [base64.b64encode(os.urandom(size))[:size] for _ in range(1000)]

    def put() -> None:
        write(b"%s%d" % (prefix, random.randrange(keys)), random.choice(values))

    def get() -> None:
        value = read(b"%s%d" % (prefix, random.randrange(keys)))
        if value is None or len(value) != size:
            raise LookupError(f"a get returned {value!r} instead of a value of {size} bytes")

    return {"put": put, "get": get}


def connect_shardkv(settings: dict[str, Any]) -> tuple[Any, Any]:
    import shardkv
    from shardkv.settings.tls import TlsFiles

    login = {"tls": TlsFiles(settings["ca"]), "token": settings["secret"]} if settings["ca"] else {}
    kv = shardkv.connect(f"{settings['host']}:{settings['port']}", **login)
    return kv.put, kv.get


def connect_etcd(settings: dict[str, Any]) -> tuple[Any, Any]:
    """Call etcd's generated stubs directly, which is the least work a grpcio client can do."""
    import grpc
    from aetcd.rpc import rpc_pb2, rpc_pb2_grpc

    address = f"{settings['host']}:{settings['port']}"
    options = {"timeout": settings["etcd_timeout"]}
    if settings["ca"]:
        authority = grpc.ssl_channel_credentials(Path(settings["ca"]).read_bytes())
        channel = grpc.secure_channel(address, authority)
        login = rpc_pb2.AuthenticateRequest(name=settings["user"], password=settings["secret"])
        options["metadata"] = (("token", rpc_pb2_grpc.AuthStub(channel).Authenticate(login).token),)
    else:
        channel = grpc.insecure_channel(address)
    stub = rpc_pb2_grpc.KVStub(channel)

    def put(key: bytes, value: bytes) -> None:
        stub.Put(rpc_pb2.PutRequest(key=key, value=value), **options)

    def get(key: bytes) -> bytes | None:
        found = stub.Range(rpc_pb2.RangeRequest(key=key), **options).kvs
        return found[0].value if found else None

    return put, get


def measure(call: Call, threads: int, start: float, seconds: float) -> dict[str, Any]:
    """Repeat a call on each thread, from `start` (a `time.time()`) for `seconds`."""
    took_us: list[int] = []
    errors: list[Exception] = []

    def repeat() -> None:
        while (before := time.perf_counter()) < end:
            try:
                call()
            except Exception as error:  # Counted and reported; the libraries share no base class.
                errors.append(error)
            else:
                took_us.append(int((time.perf_counter() - before) * 1e6))

    time.sleep(max(0.0, start - time.time()))
    began, cpu = time.time(), time.process_time()
    end = time.perf_counter() + start + seconds - began
    with ThreadPoolExecutor(threads) as pool:
        others = [pool.submit(repeat) for _ in range(threads - 1)]
        repeat()
        for other in others:
            other.result()
    return _result(took_us, errors, began, cpu)


def measure_paced(call: Call, start: float, seconds: float, interval: float) -> dict[str, Any]:
    """Make a call every `interval` seconds from `start`, however long the earlier calls took.

    Latency counts from the scheduled time, so a stall is charged to every call that it delays.
    """
    took_us: list[int] = []
    errors: list[Exception] = []
    first, cpu = time.perf_counter() + start - time.time(), time.process_time()
    for number in range(round(seconds / interval)):
        due = first + number * interval
        time.sleep(max(0.0, due - time.perf_counter()))
        try:
            call()
        except Exception as error:  # Counted and reported; the libraries share no base class.
            errors.append(error)
        else:
            took_us.append(int((time.perf_counter() - due) * 1e6))
    return _result(took_us, errors, start, cpu)


def _result(
    took_us: list[int], errors: list[Exception], began: float, cpu: float
) -> dict[str, Any]:
    result = {
        "seconds": time.time() - began, "took_us": took_us, "errors": len(errors), "began": began,
        "cpu_seconds": time.process_time() - cpu,
    }  # fmt: skip
    if errors:
        print(f"{len(errors)} operations failed; the first: {errors[0]!r}", file=sys.stderr)
    time.sleep(0.05)  # Encoding the result must not slow down workers that are still finishing.
    return result


def probe(put: Call, seconds_max: float) -> dict[str, Any]:
    """Put until a line arrives on standard input, and then until one more put succeeds.

    Returns the time of each acknowledgement, and how many calls raised an error.
    """
    acknowledged, errors, deadline = [], 0, time.time() + seconds_max
    while time.time() < deadline:
        is_last = bool(select.select([sys.stdin], [], [], 0)[0])
        try:
            put()
        except Exception:  # Expected during an outage; counted and reported.
            errors += 1
            time.sleep(0.005)
            continue
        acknowledged.append(time.time())
        if is_last:
            sys.stdin.readline()
            return {"acknowledged": acknowledged, "errors": errors}
    raise TimeoutError(f"writes did not resume within {seconds_max:g} s")


if __name__ == "__main__":
    main()
