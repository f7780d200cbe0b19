"""The section on overload."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from bench.overload.pool import LOCAL_LIMIT
from bench.pages.tables import Found, Section, table

TITLES: Final = {
    "python": "Python",
    "http": "HTTP",
    "grpc": "gRPC",
    "redis": "Redis",
    "etcd": "etcd (gRPC)",
    "etcd-http": "etcd (HTTP)",
}
PLOT_NAME: Final = "overload.svg"
OFFERED_SHARE_MIN: Final = 0.95
GENERATOR_CORES_MAX: Final = 0.9
QUOTA_USED_MIN: Final = 0.85
CALM_SUCCESS_MIN: Final = 0.99
SPEED_CHANGE_MAX: Final = 0.15


def overload(found: Found) -> Section:
    load = found["load"]
    yield "## Overload\n"
    yield (
        f"A busy client offers {load['factor']:g} times the capacity for "
        f"{load['spike_seconds']:g} s, and half of the capacity before and after that spike. The "
        "load is an open loop: requests arrive whether or not earlier ones have been answered. "
        f"Each is a {load['operation']} with {load['value_bytes']:,}-byte values and a timeout of "
        f"{load['timeout']:g} s, and is tried up to {load['tries']} times without backoff. "
        "*Useful throughput* counts only the successes that arrive within the timeout."
    )
    yield f"![Useful throughput against offered load, for each interface]({PLOT_NAME})\n"
    yield _table(found)
    yield from _notes(found)
    yield from _method(load)


def rows(found: Found) -> dict[str, Found]:
    """Return each interface's results in the order of `TITLES`, however they were measured."""
    return {name: found["rows"][name] for name in TITLES if name in found["rows"]}


def results(found: Found) -> Section:
    """Yield what a run prints: the table, the errors and any warnings."""
    yield _table(found)
    titled = _titled(found)
    errors = [[title, _counts(row["spike"]["errors"])] for title, row in titled.items()]
    yield table(["Interface", "Failed tries in the spike"], errors, left=2)
    for title, row in titled.items():
        if row["failed_probes"]:
            yield f"Failed probes with {title}: {_counts(row['failed_probes'])}."
    yield from _notes(found)


def _titled(found: Found) -> dict[str, Found]:
    return {TITLES[name]: row for name, row in rows(found).items()}


def _table(found: Found) -> str:
    titled = _titled(found)
    columns = [_column(row, found["load"]) for row in titled.values()]
    return table(["", *titled], [[name, *(each[name] for each in columns)] for name in columns[0]])


def _notes(found: Found) -> Section:
    for title, row in _titled(found).items():
        if row["commit"] != found["about"]["commit"]:
            yield f"{title} was measured separately, at commit {row['commit']}."
        if warnings := list(_warnings(row, found["load"])):
            yield f"**Warning:** {title}: {'; '.join(warnings)}."


def _column(row: Found, load: Found) -> dict[str, str]:
    spike, recovery = row["spike"], row["after"]["recovery_seconds"]
    usual, peak = row["closed_loop"]["memory_mb"], row["memory_mb"]
    grown = max(peak, key=lambda server: peak[server] / usual[server])
    return {
        "Capacity, requests/s": f"{row['capacity']:,.0f}",
        "Requests offered, times the capacity": f"{spike['offered']:.1f}",
        "Tries offered, times the capacity": f"{spike['attempts']:.1f}",
        "Useful throughput, share of the capacity": f"{spike['useful']:.0%}",
        "Time until 99% succeed again": (
            f"not in {load['after_seconds']:g} s" if recovery is None else f"{recovery:g} s"
        ),
        "Successes after the spike": f"{row['after']['succeeded']:.1%}",
        "Failed probes": f"{sum(row['failed_probes'].values())} of {row['probes']}",
        "Elections": str(row["elections"]),
        "Lost locks and leases": _lost(row["lost"]),
        "Successes of the light client": f"{spike['light_succeeded']:.1%}",
        "Peak memory, times the usual": f"{peak[grown] / usual[grown]:.1f} ({peak[grown]:.0f} MB)",
    }


def _lost(lost: Mapping[str, list[str]] | None) -> str:
    if lost is None:
        return "not measured"
    losses = [f"{client} client's {' and '.join(what)}" for client, what in lost.items() if what]
    return ", ".join(losses) or "0"


def _counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"`{kind}` {n:,}" for kind, n in Counter(counts).most_common()) or "none"


def _warnings(row: Found, load: Found) -> Iterator[str]:
    if (used := row["closed_loop"]["quota_used"]) < QUOTA_USED_MIN:
        yield f"the closed loop used only {used:.0%} of the quota, so the capacity may be higher"
    if abs((speed := row["machine_speed"]) - 1) > SPEED_CHANGE_MAX:
        yield f"the machine ran at {speed:.0%} of the speed at which the capacity was measured"
    if (share := row["before"]["succeeded"]) < CALM_SUCCESS_MIN:
        yield f"only {share:.1%} of the requests succeeded before the spike"
    for phase in (*row["points"], row["spike"], row["after"]):
        lag, cores = phase["generator_lag_seconds"], phase["cores"]["generator"]
        if (
            phase["offered"] < OFFERED_SHARE_MIN * phase["factor"]
            or lag > load["timeout"] / 2
            or cores > GENERATOR_CORES_MAX
        ):
            yield (
                f"the generator could not keep up at {phase['factor']:g} times the capacity (it "
                f"offered {phase['offered']:.1f}, used {cores:.0%} of a core, and lagged by up to "
                f"{lag:.2f} s)"
            )
        if LOCAL_LIMIT in phase["errors"]:
            yield f"the generator ran out of sockets at {phase['factor']:g} times the capacity"


def _method(load: Found) -> Section:
    capacity = (
        "was given on the command line"
        if load["capacity"]
        else "is the useful throughput that a closed loop sustains with its best number of callers"
    )
    yield (
        "**Servers:** each interface gets a new cluster with one group. So that one process can "
        f"overload them, every node and etcd member is limited to {load['quota']:.0%} of a core, "
        f"and the Redis gateway to {load['gateway_quota']:.0%}. The Python client's nodes get "
        f"{load['python_quota']:.0%}, because they serve several times as many requests. "
        f"The capacity {capacity}. A closed loop gets the largest batches, so a server is fully "
        "busy even at half of that rate, and a machine whose speed varies shifts every figure. The "
        f"plot's intermediate points last only {load['point_seconds']:g} s each, which can hide a "
        "slow collapse. The quota also stretches every pause of a server."
    )
    yield (
        "**Clients:** the Python load shares one asyncio client. HTTP and Redis clients send one "
        "request at a time on a connection, open another if none is idle, and close it after a "
        "timeout. gRPC clients send up to 100 calls on a connection, with deadlines, and cancel "
        "those that time out. HTTP and gRPC clients connect to the leader. The light client is "
        "another process that sends up to 20 requests a second to the same interface, with one try."
        + (
            " All traffic comes from one IP address."
            if load["one_address"]
            else " The probes, and a light HTTP, gRPC or Redis client, use another IP address than "
            "the busy client. With `--one-address`, their new HTTP and Redis connections mostly "
            "fail during the spike, because the server throttles the address."
        )
        + (" All clients use TLS and log in with passwords." if load["tls"] else "")
    )
    yield (
        "**Checks:** every second, `/livez` and `/readyz` (for etcd, `/health`) of each server get "
        "a probe on a new connection, with a timeout of 1 s. Both client processes hold a lock and "
        "a lease with a TTL of 5 s. A store has recovered once 99% of the requests of every later "
        "second succeed, so one later stall suffices to miss that. Memory is that of the server "
        "that grew most."
    )
