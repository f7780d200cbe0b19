"""Tests for the example application in `docs/examples/link_shortener.py`."""

from collections.abc import Iterator

import pytest
from flask.testing import FlaskClient

import shardkv
from tests.support.web_examples import example

URL = "https://example.org/"


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[FlaskClient]:
    module = example("link_shortener")
    monkeypatch.setattr(module, "PAGE_SIZE", 2)
    with shardkv.open(":memory:", shards=2) as kv:
        yield module.create_app(kv).test_client()


def create(site: FlaskClient, name: str, url: str = URL) -> int:
    return site.post("/links", data={"name": name, "url": url}).status_code


@pytest.mark.slow
def test_links_are_created_visited_listed_and_deleted(site: FlaskClient) -> None:
    assert [create(site, name) for name in "abca"] == [201, 201, 201, 409]

    assert site.get("/go/c").location == URL
    first = site.get("/links").json
    assert (list(first["links"]), first["next"]) == (["a", "b"], "c")
    assert site.get("/links?start=c").json == {
        "links": {"c": {"url": URL, "visits": 1}},
        "next": None,
    }
    assert [site.delete("/links/c").status_code for _ in range(2)] == [204, 404]
    assert site.get("/go/c").status_code == 404


@pytest.mark.slow
def test_bad_requests_are_rejected_and_count_toward_the_rate_limit(site: FlaskClient) -> None:
    assert site.get("/go/" + "x" * 5000).status_code == 414
    assert create(site, "a", "javascript:alert(1)") == 400
    assert [create(site, "a/b") for _ in range(9)] == [400] * 9
    assert create(site, "a") == 429
