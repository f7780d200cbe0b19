"""Render a chart with Helm's library, as release `shardkv` in namespace `shardkv`.

    python deploy/render.py CHART install|upgrade < values.json

The output includes the hooks. `make soak SUITES=chart` runs the rendered pods as local processes.
"""

import json
import sys
from pathlib import Path

import helm_python


def render(directory: Path, values: dict[str, object], *, upgrade: bool) -> dict[str, str]:
    """Return the manifests of each template that has any, sorted by the template's file name."""
    with helm_python.Chart.load(directory) as chart:
        chart.validate_schema(values)
        found = chart.render(
            values, name="shardkv", namespace="shardkv", is_install=not upgrade, is_upgrade=upgrade
        )
    texts = {Path(name).name: found[name].strip() for name in sorted(found)}
    return {name: text for name, text in texts.items() if name.endswith(".yaml") and text}


if __name__ == "__main__":
    _, chart_directory, action = sys.argv
    manifests = render(Path(chart_directory), json.load(sys.stdin), upgrade=action == "upgrade")
    print("\n---\n".join(manifests.values()))
