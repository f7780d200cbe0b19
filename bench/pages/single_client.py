"""The section on the calls of one blocking client."""

from collections.abc import Callable, Sequence

from bench.generators.single_client_worker import LISTED_KEYS, LISTED_VALUE_BYTES, PREFIXES
from bench.measuring import median
from bench.pages.tables import Found, Section, middle, rate_and_latency, ratio, spread, table
from bench.single_client import COMPILED, DEFAULT, LEAD_IN_SECONDS, ROWS
from bench.stores import ETCD, KEYS, VALUE_BYTES


def single_client(found: Found) -> Section:
    options = found["about"]["options"]
    yield "## One blocking client\n"
    yield (
        "One Python process makes one call at a time, as a web request does. The table divides "
        f"shardkv's rate by etcd's in each of {options['rounds']} rounds, and shows the median. "
        "Above 1, shardkv is faster.\n"
    )
    yield _ratio_table(found)
    if COMPILED not in found["builds"]:
        yield "**Not measured:** the compiled build.\n"
    for problem in problems(found):
        yield f"**Warning:** {problem}.\n"
    yield "Calls per second, with the p50 and p99 latency in milliseconds:\n"
    yield _table(found, found["rows"], rate_and_latency)
    yield "CPU time per call of all nodes, with the client's in parentheses, in microseconds:\n"
    yield _table(found, found["rows"], _cpu_time)
    yield from _method(found)


def readme(found: Found) -> Section:
    """Yield the README's table, which omits baselines and the spread."""
    groups = " / ".join(map(str, found["about"]["options"]["groups"]))
    yield f"For one blocking Python client and {groups} Raft groups, the ratios to etcd are:\n"
    etcd = _etcd_rounds(found)
    builds: dict[str, dict[str, list[str]]] = {}
    for row in found["rows"]:
        if row["build"] in (DEFAULT, COMPILED):
            share = median(ratio(row["rounds"], etcd[row["operation"]], "per_second"))
            cells = builds.setdefault(row["build"], {})
            cells.setdefault(row["operation"], []).append(f"{share:.1f}")
    lines = [
        (name.capitalize(), *map(" / ".join, cells.values())) for name, cells in builds.items()
    ]
    yield table(("Build", *(ROWS[operation].title for operation in etcd)), lines)
    if problems(found):
        yield "**Warning:** this run had problems, which the performance page lists.\n"


def _ratio_table(found: Found) -> str:
    """Tabulate the rates relative to etcd's."""
    etcd = _etcd_rounds(found)

    def cell(row: Found) -> str:
        return spread(ratio(row["rounds"], etcd[row["operation"]], "per_second"))

    return _table(found, [row for row in found["rows"] if row["build"] != ETCD], cell)


def _etcd_rounds(found: Found) -> dict[str, Sequence[Found]]:
    return {row["operation"]: row["rounds"] for row in found["rows"] if row["build"] == ETCD}


def problems(found: Found) -> list[str]:
    """List what makes the figures unreliable."""
    listed = [
        f"an election may have affected *{ROWS[row['operation']].title}* ({_column(found, row)})"
        for row in found["rows"]
        if row["elections"]
    ]
    if found["about"]["load_before"] > found["about"]["cores"]:
        listed.append("the machine was busy with other work, so the figures are unreliable")
    return listed


def _method(found: Found) -> Section:
    yield (
        f"**Workloads:** puts and gets pick from {KEYS:,} keys with {VALUE_BYTES}-byte values. A "
        "transaction checks that two of these keys exist and writes both; they belong to one "
        f"group, but usually to different shards. A listing reads one of {PREFIXES} other "
        f"prefixes, each with {LISTED_KEYS} values of {LISTED_VALUE_BYTES} bytes, and has to ask "
        "every group. Reads are linearizable, and writes are synced. The client checks every "
        "value that it reads, that fencing tokens increase, and finally the value of every key.\n"
    )
    yield (
        "**Clients:** shardkv has `shardkv.connect`, and etcd has the gRPC stubs of "
        f"{found['etcd_client']}, connected to its leader. Both give each request a timeout. For a "
        "lock, etcd gets the two requests of its own mutex, with a reused lease. The rates include "
        "the client libraries, so etcd would gain with a faster client, such as its Go client.\n"
    )
    yield (
        "**Rounds:** each column is a separate cluster. In a round, the clusters take turns of "
        f"{found['about']['options']['seconds']:g} s in a shuffled order, each after "
        f"{LEAD_IN_SECONDS:g} s of unmeasured calls, while the others are idle. A turn is short, "
        "so its p99 is one of its few slowest calls. Before each row, a warm-up opens connections "
        "and sessions and lets the nodes build their key index. Listings are slower without that "
        "index.\n"
    )
    if COMPILED in found["builds"]:
        yield (
            "**Compiled** is the build of `make fast`, on Python "
            f"{found['builds'][COMPILED]['python']}, for both the nodes and the client.\n"
        )


def _table(found: Found, rows: Sequence[Found], cell: Callable[[Found], str]) -> str:
    lines: dict[str, list[str]] = {}
    for row in rows:
        lines.setdefault(ROWS[row["operation"]].title, []).append(cell(row))
    columns = [_column(found, row) for row in rows if row["operation"] == rows[0]["operation"]]
    return table(("Operation", *columns), [(title, *cells) for title, cells in lines.items()])


def _column(found: Found, row: Found) -> str:
    build, groups = row["build"], row["groups"]
    if build == ETCD:
        return ETCD
    name = build.capitalize() if build in (DEFAULT, COMPILED) else found["builds"][build]["version"]
    return f"{name}, {groups} {'group' if groups == 1 else 'groups'}"


def _cpu_time(row: Found) -> str:
    return f"{middle(row, 'nodes_us'):,.0f} ({middle(row, 'client_us'):,.0f})"
