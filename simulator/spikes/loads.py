"""The loads that a spike can consist of."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from shardkv.common.limits import KIB


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """What the busy clients send, and what else happens meanwhile. Times are in seconds."""

    request: Literal["put", "get", "transaction"] = "put"
    value_bytes: int = 256
    ttl: float | None = None
    registers: int = 300
    """The number of keys. Too many concurrent writes to one exhaust the linearizability search."""
    groups: int = 1
    """The number of groups. With two, every transaction spans both."""
    clients: int = 4
    concurrency: int = 64
    """The number of requests in flight while the capacity is measured."""
    timeout: float = 0.5
    tries: int = 3
    light_rate: float = 10.0
    """The light client's requests per second, which must be well below an equal share."""
    light_success_min: float = 0.99
    goodput_min: float = 0.8
    is_burst: bool = False
    """Whether all requests start at the same instant."""
    has_bulk_work: bool = False
    has_faults: bool = False
    """Whether nodes crash and shards move. Only safety is checked then."""


LOADS: Final[Mapping[str, Load]] = {
    "puts": Load(),
    "large": Load(value_bytes=32 * KIB, concurrency=16),
    "ttl": Load(ttl=600.0),
    "reads": Load(request="get"),
    "transactions": Load(request="transaction"),
    # The capacity is a third of that for puts, so the light client and the locks take a tenth of
    # it. Another tenth goes to transactions whose last step ends just after their timeout.
    "cross-group": Load(request="transaction", groups=2, concurrency=24, goodput_min=0.7),
    "one-client": Load(clients=1),
    # An equal share is under one request per timeout, so the queue cannot tell who is light.
    "many-clients": Load(clients=200, light_rate=0.5, light_success_min=0.8),
    "patient": Load(clients=1, ttl=600.0, timeout=10.0, tries=1, registers=6000),
    "burst": Load(timeout=10.0, tries=1, registers=2000, is_burst=True),
    "bulk": Load(has_bulk_work=True),
    "faults": Load(groups=2, has_faults=True),
    "transaction-faults": Load(request="transaction", groups=2, concurrency=24, has_faults=True),
}
