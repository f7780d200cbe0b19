"""The performance page's section on bulk operations."""

from bench.pages.tables import Found, Section, table


def bulk(found: Found) -> Section:
    """Yield the published section, which omits a baseline."""
    stores = {name: store for name, store in found["stores"].items() if name != "baseline"}
    return comparison({**found, "stores": stores})


def comparison(found: Found) -> Section:
    stores = found["stores"]
    names = {"shardkv": "shardkv", "etcd": "etcd"}
    if "baseline" in stores:
        names["baseline"] = f"shardkv {found['baseline']['version']}"
    yield "## Bulk operations\n"
    text = (
        f"One blocking client uses one group, with values of {found['value_bytes']} bytes. The "
        "file is JSON Lines. Parentheses give the CPU time of the client and the nodes together. "
        f"Another client makes {found['probes_per_second']} puts and gets per second."
    )
    if "etcd" in stores:
        text += " etcd's client pipelines transactions of 128 keys, and does not validate the file."
    yield text + "\n"

    def duration(figures: Found, scale: float, unit: str) -> str:
        cpu = figures["client_cpu_seconds"] + figures["node_cpu_seconds"]
        return f"{figures['seconds'] * scale:.1f} ({cpu * scale:.1f}) {unit}"

    per_call, keys = found["keys_per_call"], found["about"]["options"]["keys"]
    rows = [
        [title, *(duration(store[operation], scale, unit) for store in stores.values())]
        for title, operation, scale, unit in (
            (f"`put_many`, {per_call:,} keys", "put_many", 1e3, "ms"),
            (f"`get_many`, {per_call:,} keys", "get_many", 1e3, "ms"),
            (f"Import, {keys:,} keys", "import", 1, "s"),
            (f"Export, {keys:,} keys", "export", 1, "s"),
        )
    ]
    rows += [
        [
            f"Other client's p99, {period}",
            *(f"{s[period]['p99_ms']:.1f} ms" for s in stores.values()),
        ]
        for period in ("idle", "import", "export")
    ]
    peaks = (
        max(s[name]["node_memory_mb"] for name in ("import", "export")) for s in stores.values()
    )
    rows.append(["A node's peak memory", *(f"{peak:.0f} MB" for peak in peaks)])
    yield table(("Operation", *(names[name] for name in stores)), rows)
