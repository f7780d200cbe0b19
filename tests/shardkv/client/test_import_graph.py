"""Tests that the imports within the client and within the HTTP API form no cycle.

The sources are read, not imported, so that lazy and type-only imports count too.
"""

import ast
from collections.abc import Mapping
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).parents[3]


def import_graph(sources: Mapping[str, str]) -> dict[str, set[str]]:
    """Return, for each of these modules, the others that it imports anywhere in its source."""
    graph: dict[str, set[str]] = {}
    for module, source in sources.items():
        found = set()
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                found |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                assert not node.level, f"{module} has a relative import"
                for alias in node.names:
                    submodule = f"{node.module}.{alias.name}"
                    found.add(submodule if submodule in sources else str(node.module))
        graph[module] = found & sources.keys()
    return graph


@cache
def package_graph(package: str) -> dict[str, set[str]]:
    """Return the imports of the modules in a subpackage of `shardkv`."""
    sources = {}
    for file in (ROOT / "shardkv").rglob("*.py"):
        name = ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        sources[name] = file.read_text() if name.startswith(f"{package}.") else ""
    return import_graph(sources)


@pytest.mark.long
def test_the_client_has_no_import_cycle() -> None:
    graph = package_graph("shardkv.client")

    assert "shardkv.client.write_plan" in graph["shardkv.client.writer"]
    TopologicalSorter(graph).prepare()


@pytest.mark.long
def test_the_http_api_has_no_import_cycle() -> None:
    graph = package_graph("shardkv.http")

    assert "shardkv.http.usage" in graph["shardkv.http.routes"]
    TopologicalSorter(graph).prepare()


@pytest.mark.parametrize(
    "source",
    [
        "import p.a",
        "from p import a",
        "def f():\n    from p.a import A",
        "if TYPE_CHECKING:\n    from p.a import A",
    ],
)
def test_every_form_of_import_can_close_a_cycle(source: str) -> None:
    graph = import_graph({"p": "", "p.a": "from p.b import B", "p.b": source})

    with pytest.raises(CycleError):
        TopologicalSorter(graph).prepare()
