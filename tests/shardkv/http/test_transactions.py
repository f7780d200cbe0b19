"""Tests for transactions over HTTP: responses and the errors for rejected transactions."""

import json
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

from tests.support.http import JSON, Answer, HttpClient, World, with_world


async def ask(http: HttpClient, path: str, **fields: Any) -> Answer:
    named = {name.removesuffix("_"): value for name, value in fields.items()}
    return await http.ask("POST", path, json.dumps(named).encode(), JSON)


def test_transaction_is_atomic_or_reports_the_failed_check(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        order = {
            "if_": [{"key": "stock", "at_least": 1}, {"key": "order/7", "version": 0}],
            "then": [
                {"op": "add", "key": "stock", "number": -1},
                {"op": "put", "key": "order/7", "value": "Ada"},
            ],
        }
        assert (await ask(http, "/add", key="stock", number=3)).json()["number"] == 3

        done = await ask(http, "/txn", **order)
        again = await ask(http, "/txn", **order)

        assert (done.status, done.json()["numbers"]) == (200, [2, None])
        assert (again.status, again.json()["type"], again.json()["check"]) == (
            412, "/problems/check-failed", 1,
        )  # fmt: skip
        assert (await http.get("/kv/stock")).json()["value"] == "2"
        rows = await ask(http, "/snapshot", keys=["stock", "order/7", "none"])
        assert rows.json() == {
            "keys": [
                {"key": "stock", "value": "2", "version": done.json()["versions"][0]},
                {"key": "order/7", "value": "Ada", "version": done.json()["versions"][1]},
                {"key": "none", "version": 0},
            ]
        }

    with_world(tmp_path, scenario)


def test_every_check_type_and_binary_keys(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, raw = world.http, b64encode(b"\xff").decode()
        put = {"op": "put", "key_base64": raw, "value": "1"}
        assert (await ask(http, "/txn", then=[put])).status == 200
        true = [
            {"key_base64": raw},
            {"key_base64": raw, "value": "1"},
            {"key_base64": raw, "value_base64": b64encode(b"1").decode()},
            {"key_base64": raw, "at_least": 1},
        ]
        assert (await ask(http, "/txn", if_=true)).json() == {"versions": [], "numbers": []}
        assert (await ask(http, "/txn", if_=[{"key": "absent"}])).status == 412
        shown = (await ask(http, "/snapshot", keys=[{"key_base64": raw}])).json()["keys"]
        assert shown[0]["key_base64"] == raw

        assert (await ask(http, "/add", key="text", number=1)).status == 200
        await ask(http, "/txn", then=[{"op": "put", "key": "text", "value": "x"}])
        refused = await ask(http, "/add", key="text")
        assert (refused.status, refused.json()["type"]) == (409, "/problems/not-a-number")

    with_world(tmp_path, scenario)


@pytest.mark.long_except(
    '/txn-body1-check 0: "version" and "value" cannot be combined', "/txn-body3-operation 0"
)
@pytest.mark.parametrize(
    ("path", "body", "expected"),
    [
        ("/txn", {}, "1 to 32768"),
        (
            "/txn",
            {"if": [{"key": "a", "version": 1, "value": "x"}]},
            'check 0: "version" and "value" cannot be combined',
        ),
        ("/txn", {"if": [{"version": 1}]}, 'check 0: exactly one of "key"'),
        ("/txn", {"then": [{"op": "add", "key": "a", "number": 1.5}]}, "operation 0"),
        ("/txn", {"then": [{"op": "grow", "key": "a"}]}, "operation 0"),
        ("/txn", {"then": "a"}, "list"),
        ("/txn", {"else": []}, "unknown field"),
        ("/add", {"key": "a", "number": 2**63}, "63 bits"),
        ("/add", {"number": 1}, '"key"'),
        ("/snapshot", {}, '"keys"'),
        ("/snapshot", {"keys": [1]}, "key 0"),
        ("/snapshot", {"keys": ["a"] * 513}, "at most 512"),
    ],
)
def test_invalid_transaction_gets_400_with_the_reason(
    path: str, body: dict[str, Any], expected: str, tmp_path: Path
) -> None:
    async def scenario(world: World) -> None:
        answer = await world.http.ask("POST", path, json.dumps(body).encode(), JSON)

        assert answer.status == 400
        assert expected in answer.json()["detail"]

    with_world(tmp_path, scenario)


def test_idempotency_key_is_rejected_with_a_marker_key_hint(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        body = json.dumps({"if": [{"key": "a"}]}).encode()
        answer = await world.http.ask("POST", "/txn", body, JSON | {"Idempotency-Key": "4711"})

        assert answer.status == 400
        assert "does not exist and write it" in answer.json()["detail"]

    with_world(tmp_path, scenario)
