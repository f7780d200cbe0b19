"""Tests for the OpenAPI document and its HTML page, and that `docs/http.md` is up to date."""

import re
from pathlib import Path
from typing import Any

import pytest

from docs.http_tables import PAGE, with_current_tables
from shardkv.http.openapi import render_page
from tests.support.http import World, with_world


def test_docs_http_md_is_fresh() -> None:
    text = PAGE.read_text()

    assert text == with_current_tables(text), "run `make http-docs`"


@pytest.mark.parametrize(
    "row", ["| `GET /cluster` ", "| `Shardkv-Ttl` ", "| 504 ", "| URL length "]
)
def test_regenerating_restores_a_table_and_keeps_edited_prose(row: str) -> None:
    text = PAGE.read_text().replace("## Limits\n", "## Limits\n\nA new sentence.\n")
    stale = text.replace(row, "| outdated ")

    assert stale != text
    assert with_current_tables(stale) == text


@pytest.mark.parametrize("marker", ["BEGIN GENERATED limits", "END GENERATED limits"])
def test_a_missing_table_marker_is_an_error(marker: str) -> None:
    with pytest.raises(ValueError, match=marker):
        with_current_tables(PAGE.read_text().replace(marker, ""))


def test_openapi_document_lists_every_route_and_resolves_references(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        document = (await world.http.get("/openapi.json")).json()
        routes = [
            f"{method.upper()} {path}" for path, ms in document["paths"].items() for method in ms
        ]
        assert {"GET /kv/{key}", "PUT /kv/{key}", "GET /events", "POST /cluster/leave"} <= set(
            routes
        )
        defined = document["components"]["schemas"]
        for name in references(document):
            assert name.removeprefix("#/components/schemas/") in defined, name
        for path, methods in document["paths"].items():
            for method, operation in methods.items():
                assert "422" not in operation["responses"], (path, method)
                assert operation["summary"] and operation["operationId"]
        shown = await world.http.get("/docs")
        assert shown.headers["content-security-policy"].startswith("default-src 'none'")
        assert b"http://" not in shown.body and b"https://" not in shown.body, (
            "the page must load no external resources"
        )
        words = re.sub(
            r"<code>.*?</code>|<style>.*?</style>", "", shown.body.decode(), flags=re.DOTALL
        )
        assert "<strong>may have been applied</strong>" in words
        assert not re.search(r"[*`]|\]\(", words), "the page must contain no raw Markdown"

    with_world(tmp_path, scenario)


def test_openapi_document_lists_cross_origin_rejections(tmp_path: Path) -> None:
    """Every route, including reads, rejects a cross-origin page with 403 and must document that."""

    async def scenario(world: World) -> None:
        document = (await world.http.get("/openapi.json")).json()
        for path, methods in document["paths"].items():
            for method, operation in methods.items():
                asked = path.replace("{key}", "k")
                refused = await world.http.ask(
                    method.upper(), asked, headers={"sec-fetch-site": "cross-site"}
                )
                assert refused.problem == "cross-origin", (method, path)
                assert str(refused.status) in operation["responses"], (method, path)

    with_world(tmp_path, scenario)


@pytest.mark.parametrize("path", ["/health", "/readyz"])
def test_openapi_document_describes_a_node_that_is_not_ready(tmp_path: Path, path: str) -> None:
    async def scenario(world: World) -> None:
        document = (await world.http.get("/openapi.json")).json()
        content = document["paths"][path]["get"]["responses"]["503"]["content"]
        world.fronts[0].state = "starting"

        answer = await world.http.get(path)

        assert (answer.status, answer.headers["content-type"]) == (503, "application/json")
        assert {kind: references(body) for kind, body in content.items()} == {
            "application/json": ["#/components/schemas/Health"],
            "application/problem+json": ["#/components/schemas/Problem"],
        }

    with_world(tmp_path, scenario)


def references(value: Any) -> list[str]:
    if isinstance(value, dict):
        own = [value["$ref"]] if isinstance(value.get("$ref"), str) else []
        return own + [found for item in value.values() for found in references(item)]
    if isinstance(value, list):
        return [found for item in value for found in references(item)]
    return []


def test_docs_page_escapes_html() -> None:
    document = {
        "info": {"title": "<b>", "version": "1", "description": "`a<b>*c*` **d** *e*"},
        "paths": {"/<script>": {"get": {"summary": "<i>", "responses": {}}}},
    }

    shown = render_page(document)

    assert "<script>" not in shown and "<i>" not in shown and "<b>" not in shown
    assert "<code>a&lt;b&gt;*c*</code> <strong>d</strong> <em>e</em>" in shown


def test_the_document_is_only_at_its_own_paths(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for path in ("/nothing", "/kvx", "/docs/", "/openapi.json.bak", "/append"):
            assert (await world.http.get(path)).problem == "no-such-path", path
        assert (await world.http.get("/openapi.json")).headers["content-type"] == "application/json"
        refused = await world.http.ask("POST", "/openapi.json")
        assert (refused.status, refused.problem) == (405, "method-not-allowed")

    with_world(tmp_path, scenario)
