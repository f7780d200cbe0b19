"""Checks the client on the system that runs this file: `python client_check.py [ENDPOINTS]`.

It needs only the client, so it runs on Windows, where the other tests cannot. TLS files and
credentials come from the usual environment variables. Without endpoints, only the checks that need
no cluster run.
"""

import asyncio
import contextlib
import faulthandler
import logging.handlers
import os
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from unittest import TestCase

import shardkv
from labrpc.system.support import IS_CLIENT_ONLY

PREFIX = f"check-{secrets.token_hex(4)}/"
BINARY = bytes(range(256)) + b"\r\n\x1a\n"
"""Text mode on Windows would change these bytes."""
TIMEOUT = 60
raises = TestCase().assertRaisesRegex


def check_public_names():
    for module in (shardkv, shardkv.aio):
        for name in dir(module):
            getattr(module, name)


def check_refused_connection():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
    # Windows retries a refused connection for two seconds.
    with raises(shardkv.Unavailable, address):
        shardkv.connect(address, timeout=3 if sys.platform == "win32" else 0.5)


def check_everything_else_needs_wsl():
    for path in (":memory:", "store"):
        for open_store in (shardkv.open, shardkv.aio.open):
            with raises(shardkv.InvalidArgument, "needs WSL"):
                open_store(path)
    assert not Path("store").exists()
    if find_spec("simulator") is None:
        return  # Only the client's distribution is installed.
    with raises(ImportError, "needs WSL"):
        __import__("shardkv.testing")
    for command in ("shardkv up", "shardkv get a", "labs run 3A", "labs.mapreduce", "simulator"):
        done = subprocess.run(
            [sys.executable, "-m", *command.split()], capture_output=True, text=True, check=False
        )
        assert done.returncode == 1 and len(done.stderr.splitlines()) == 1, done
        assert "needs WSL" in done.stderr, done


def check_keys(kv):
    key, large = f"{PREFIX}ключ", BINARY * 3000
    version = kv.put(key, large, ttl=3600)
    assert kv.get(key) == large
    assert 0 < kv.remaining(key) <= 3600
    with raises(shardkv.VersionMismatch, "version"):
        kv.put(key, "lost", if_version=version + 1)
    rows = {f"{PREFIX}many/{number:03}": BINARY for number in range(200)}
    kv.put_many(rows)
    assert kv.get_many(rows) == rows
    assert [entry.key.decode() for entry in kv.list(f"{PREFIX}many/")] == list(rows)
    assert kv.delete_prefix(f"{PREFIX}many/") == len(rows)


def check_threads(kv):
    def work(number):
        key = f"{PREFIX}thread/{number}"
        for turn in range(25):
            value = BINARY * (4000 if turn == 20 else turn)
            kv.put(key, value)
            assert kv.get(key) == value
            kv.add(f"{PREFIX}total", 1)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert kv.get(f"{PREFIX}total") == b"100"


def check_coordination(kv):
    key = f"{PREFIX}watched"
    with kv.watch(key) as changes, kv.lock(f"{PREFIX}lock", wait=TIMEOUT) as held:
        held.put(key, "fenced")
        assert next(iter(changes)).value == b"fenced"
    kv.transact(lambda txn: txn.put(f"{PREFIX}copy", txn.get(key)))
    assert kv.get(f"{PREFIX}copy") == b"fenced"
    with kv.lease(TIMEOUT) as lease:
        lease.put(f"{PREFIX}leased", "here")
    assert kv.get(f"{PREFIX}leased") is None


def check_ctrl_c_ends_a_wait(kv):
    if sys.platform == "win32":
        timer = threading.Timer(0.3, signal.raise_signal, [signal.SIGINT])
    else:
        timer = threading.Timer(0.3, signal.pthread_kill, [threading.get_ident(), signal.SIGINT])
    with kv.watch(f"{PREFIX}never") as changes, TestCase().assertRaises(KeyboardInterrupt):
        timer.start()
        next(iter(changes))


def check_files(kv):
    key = f"{PREFIX}file"
    with kv.files.open(key, "wb") as file:
        file.write(BINARY * 9000)
    with kv.files.open(key) as file:
        assert file.read() == BINARY * 9000


def check_export_and_import(kv):
    prefix, value = f"{PREFIX}export/", "é\r\nя\n".encode()
    kv.put(f"{prefix}ключ", value)
    for name in ("rows.jsonl", "rows.csv"):
        kv.export_file(name, prefix=f"{prefix}nothing")
        kv.export_file(name, prefix=prefix, overwrite=True)
        kv.delete_prefix(prefix)
        kv.import_file(name)
        assert kv.get(f"{prefix}ключ") == value
    kv.export_file(os.devnull, prefix=prefix, format="csv")
    assert sorted(os.listdir()) == ["rows.csv", "rows.jsonl"]


def check_fsspec(kv):
    from shardkv.filesystem import ShardKVFileSystem

    files, directory = ShardKVFileSystem(timeout=TIMEOUT), f"{PREFIX}tree"
    Path("upload").write_bytes(BINARY)
    files.put("upload", f"{directory}/sub/é")
    files.get(directory, "first", recursive=True)
    assert Path("first/sub/é").read_bytes() == BINARY

    files.pipe(f"{directory}/..\\escaped", b"")
    with raises(ValueError, "outside") if os.sep == "\\" else contextlib.nullcontext():
        files.get(directory, Path("second"), recursive=True)
    assert not Path("escaped").exists()

    kv.files.open(f"{PREFIX}binary/".encode() + b"\xff", "wb").close()
    (name,) = files.ls(f"{PREFIX}binary", detail=False)
    assert files.cat_file(name) == b""


async def use_asyncio(lazy):
    prefix = f"{PREFIX}{secrets.token_hex(4)}/"
    async with shardkv.aio.connect(timeout=TIMEOUT, lazy=lazy) as kv:
        await asyncio.gather(*(kv.add(f"{prefix}total", 1) for _ in range(50)))
        assert await kv.get(f"{prefix}total") == b"50"
        async with kv.watch(f"{prefix}key") as changes, kv.lock(f"{prefix}lock") as held:
            await held.put(f"{prefix}key", BINARY)
            assert (await anext(aiter(changes))).value == BINARY
        async with kv.files.open(f"{prefix}file", "wb") as file:
            await file.write(BINARY * 9000)
        async with kv.files.open(f"{prefix}file") as file:
            assert await file.read() == BINARY * 9000


def check_asyncio(_):
    """The default loop of Windows uses completion ports, but some frameworks choose a selector."""
    for new_loop, lazy in ((asyncio.new_event_loop, False), (asyncio.SelectorEventLoop, True)):
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(use_asyncio(lazy))


CLUSTER_CHECKS = (
    check_keys,
    check_threads,
    check_coordination,
    check_ctrl_c_ends_a_wait,
    check_files,
    check_export_and_import,
    check_asyncio,
)


def run(check, *arguments):
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        check(*arguments)
    print(f"{check.__name__}: ok", flush=True)


def main(endpoints=None):
    faulthandler.dump_traceback_later(4 * TIMEOUT, exit=True)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
    errors = logging.handlers.BufferingHandler(sys.maxsize)
    errors.setLevel(logging.ERROR)
    logging.getLogger().addHandler(errors)
    run(check_public_names)
    run(check_refused_connection)
    if IS_CLIENT_ONLY:
        run(check_everything_else_needs_wsl)
    if endpoints is not None:
        os.environ["SHARDKV_ENDPOINTS"] = endpoints
        with shardkv.connect(timeout=TIMEOUT) as kv:
            for check in CLUSTER_CHECKS:
                run(check, kv)
            if find_spec("fsspec") is not None:
                run(check_fsspec, kv)
    assert not errors.buffer, "\n".join(map(errors.format, errors.buffer))


if __name__ == "__main__":
    main(*sys.argv[1:])
