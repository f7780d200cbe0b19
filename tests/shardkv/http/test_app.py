"""Tests for the HTTP application's common response headers and error handling."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from shardkv.http.app import TRACEPARENT_HEADER
from shardkv.http.replies import DEFAULT_HEADERS, Reply
from tests.support.http import Answer, answer_to, app_with


def through(handler: Any, path: bytes = b"/docs") -> Answer:
    """Return the application's response to a request, with this handler serving `/docs`."""

    async def main() -> Answer:
        return await answer_to(app_with("/docs", handler), path)

    return asyncio.run(main())


def test_handler_exception_is_logged_and_hidden_behind_a_500(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def handler(asked: Any) -> Reply:
        raise ZeroDivisionError("a secret")

    response = through(handler)

    assert response.status == 500
    assert b"secret" not in response.body
    assert "a secret" in caplog.text


def test_every_response_has_the_common_headers() -> None:
    async def handler(asked: Any) -> Reply:
        return Reply(200, b"x")

    for path, status in ((b"/docs", 200), (b"/docs/", 404)):
        answer = through(handler, path)
        assert answer.status == status
        assert {(k.encode(), v.encode()) for k, v in answer.headers.items()} >= {*DEFAULT_HEADERS}


def test_duplicate_traceparent_headers_are_ignored() -> None:
    """W3C Trace Context: an invalid header starts a new trace."""
    parents: list[str] = []

    def request(method: str, route: str, parent: str, about: object) -> Any:
        parents.append(parent)
        return nullcontext(lambda status: None)

    async def handler(asked: Any) -> Reply:
        return Reply(204)

    async def main() -> None:
        app = app_with("/docs", handler, SimpleNamespace(request=request))
        for count in range(3):
            answer = await answer_to(app, b"/docs", [(TRACEPARENT_HEADER, b"00-1-1-01")] * count)
            assert answer.status == 204

    asyncio.run(main())
    assert parents == ["", "00-1-1-01", ""]
