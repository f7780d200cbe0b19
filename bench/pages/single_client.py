"""The section on the calls of one blocking client."""

from collections.abc import Sequence

from bench.generators.single_client_worker import LISTED_KEYS, LISTED_VALUE_BYTES, PREFIXES
from bench.measuring import median
from bench.pages.tables import Found, Section, middle, ratio, table
from bench.single_client import COMPILED, DEFAULT, LEAD_IN_SECONDS, ROWS
from bench.stores import ETCD, KEYS, VALUE_BYTES


def single_client(found: Found) -> Section:
    options = found["about"]["options"]
    yield "## One blocking client\n"
    yield (
        "One Python process makes one call at a time, as a web request does. A cell shows calls "
        "per second and, in parentheses, the median ratio to etcd's rate over "
        f"{options['rounds']} rounds.\n"
    )
    yield _table(found)
    if COMPILED not in found["builds"]:
        yield "**Not measured:** the compiled build.\n"
    for problem in problems(found):
        yield f"**Warning:** {problem}.\n"
    yield from _method(found)


def sentence(found: Found) -> str:
    """Return the README's sentence on the default build with the fewest groups."""
    ours = [row for row in found["rows"] if row["build"] == DEFAULT]
    fewest = min(row["groups"] for row in ours)
    ratios = {row["operation"]: _ratio(found, row) for row in ours if row["groups"] == fewest}
    return (
        f"A single blocking client reaches {ratios['put']:.1f} times etcd's rate for puts, and "
        f"{ratios['get']:.1f} times for gets."
    )


def _ratio(found: Found, row: Found) -> float:
    return median(ratio(row["rounds"], _etcd_rounds(found)[row["operation"]], "per_second"))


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
        "every group. The client checks every result.\n"
    )
    yield (
        f"**Clients:** etcd gets the gRPC stubs of {found['etcd_client']}, connected to its "
        "leader, and would gain with a faster client. Its lock is the two requests of its own "
        "mutex, with a reused lease.\n"
    )
    yield (
        "**Rounds:** each column is a separate cluster. In a round, the clusters take turns of "
        f"{found['about']['options']['seconds']:g} s in a shuffled order, each after "
        f"{LEAD_IN_SECONDS:g} s of unmeasured calls. A warm-up opens connections and sessions, and "
        "lets the nodes build their key index, without which listings are slower.\n"
    )
    if COMPILED in found["builds"]:
        yield (
            "**Compiled** is the build of `make fast`, on Python "
            f"{found['builds'][COMPILED]['python']}, for both the nodes and the client.\n"
        )


def _table(found: Found) -> str:
    rows = [row for row in found["rows"] if row["build"] in (DEFAULT, COMPILED, ETCD)]
    lines: dict[str, list[str]] = {}
    for row in rows:
        cell = f"{middle(row, 'per_second'):,.0f}"
        if row["build"] != ETCD:
            cell += f" ({_ratio(found, row):.2f})"
        lines.setdefault(ROWS[row["operation"]].title, []).append(cell)
    columns = [_column(found, row) for row in rows if row["operation"] == rows[0]["operation"]]
    return table(("Operation", *columns), [(title, *cells) for title, cells in lines.items()])


def _column(found: Found, row: Found) -> str:
    build, groups = row["build"], row["groups"]
    if build == ETCD:
        return ETCD
    name = build.capitalize() if build in (DEFAULT, COMPILED) else found["builds"][build]["version"]
    return f"{name}, {groups} {'group' if groups == 1 else 'groups'}"
