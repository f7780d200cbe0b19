"""Packet loss and delay for real processes, in a private network namespace. This needs root.

Unlike a proxy (`delay_proxy.py`), these faults also affect what the kernel sends, such as TCP's
acknowledgments, which is what failure detection relies on.
"""

import contextlib
import ctypes
import fcntl
import os
import select
import shutil
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NoReturn

from bench.builds import ROOT, BenchmarkError
from bench.delay_proxy import NODE_HOST, PROXY_HOST

REQUIREMENTS: Final = "root, network namespaces, and the programs ip, nft and unshare"
_NAMESPACE: Final = Path("/proc/thread-self/ns/net")
_CLONE_NEWNET: Final = 0x40000000
_TUNSETIFF: Final = 0x400454CA
_TUN_WITHOUT_HEADERS: Final = 0x1001  # IFF_TUN | IFF_NO_PI
_DEVICE: Final = "delay0"
_PACKET_BYTES_MAX: Final = 65535

_private_namespaces: set[int] = set()


def is_supported() -> bool:
    """Return whether this process meets `REQUIREMENTS`."""
    if not all(map(shutil.which, ("ip", "nft", "unshare"))):
        return False
    trial = ["unshare", "--net", "nft", "list", "ruleset"]
    return subprocess.run(trial, capture_output=True, check=False).returncode == 0


@contextlib.contextmanager
def private_network() -> Iterator[None]:
    """Move this thread, and the threads and processes that it starts, to a new network namespace.

    The namespace has only a loopback interface, and disappears with its last process.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    with _NAMESPACE.open() as original:
        if libc.unshare(_CLONE_NEWNET):
            reason = os.strerror(ctypes.get_errno())
            raise BenchmarkError(f"cannot create a network namespace: {reason}; run as root")
        _private_namespaces.add(namespace := _NAMESPACE.stat().st_ino)
        try:
            _configure("ip", "link", "set", "lo", "up")
            yield
        finally:
            _private_namespaces.remove(namespace)
            if libc.setns(original.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "cannot return to the original network")


@contextlib.contextmanager
def dropped(*matches: str, hook: str = "input") -> Iterator[None]:
    """Drop the packets that match any of these nftables expressions."""
    rules = "".join(f"{match} drop; " for match in matches)
    chain = f"chain packets {{ type filter hook {hook} priority 0; {rules}}}"
    _configure("nft", f"table inet faults {{ {chain}; }}")
    try:
        yield
    finally:
        _configure("nft", "delete table inet faults")


def disconnected(first_port: int, last_port: int) -> contextlib.AbstractContextManager[None]:
    """Drop all packets to and from these TCP ports."""
    return dropped(*(f"tcp {end} {first_port}-{last_port}" for end in ("dport", "sport")))


@contextlib.contextmanager
def delayed(seconds: float) -> Iterator[None]:
    """Make `PROXY_HOST` an alias of `NODE_HOST` whose packets take `seconds` in each direction.

    Many kernels lack netem, so a process holds the packets. It reads them from a TUN device and
    returns them with their two addresses swapped, which leaves the checksums valid.
    """
    with Path("/dev/net/tun").open("r+b", buffering=0) as device:
        _require_private_network()
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH", _DEVICE.encode(), _TUN_WITHOUT_HEADERS))
        Path(f"/proc/sys/net/ipv4/conf/{_DEVICE}/route_localnet").write_text("1")
        _configure("ip", "link", "set", _DEVICE, "up", "mtu", "9000", "txqueuelen", "10000")
        route = ("table", "local", PROXY_HOST, "dev", _DEVICE, "src", NODE_HOST)
        _configure("ip", "route", "add", *route)
        command = [sys.executable, "-m", __name__, str(device.fileno()), str(seconds)]
        with subprocess.Popen(command, pass_fds=[device.fileno()], cwd=ROOT) as process:
            try:
                yield
            finally:
                process.kill()


def _reflect(device: int, seconds: float) -> NoReturn:
    held: deque[tuple[float, bytes]] = deque()
    while True:
        while held and held[0][0] <= time.monotonic():
            os.write(device, held.popleft()[1])
        wait = max(held[0][0] - time.monotonic(), 0) if held else None
        if select.select([device], [], [], wait)[0]:
            packet = os.read(device, _PACKET_BYTES_MAX)
            if packet[0] >> 4 == 4:  # The kernel also sends IPv6 router solicitations.
                swapped = packet[:12] + packet[16:20] + packet[12:16] + packet[20:]
                held.append((time.monotonic() + seconds, swapped))


def _require_private_network() -> None:
    if _NAMESPACE.stat().st_ino not in _private_namespaces:
        raise BenchmarkError("refusing to change the machine's network; use private_network()")


def _configure(*command: str) -> None:
    _require_private_network()
    subprocess.run(command, check=True)


if __name__ == "__main__":
    _reflect(int(sys.argv[1]), float(sys.argv[2]))
