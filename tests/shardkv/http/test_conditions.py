"""Tests for conditional requests (RFC 9110, section 13): `*`, lists, weak tags, dates and order."""

import asyncio
from pathlib import Path

import pytest

from shardkv.http.conditions import (
    NO_RESOURCE,
    UNCONDITIONAL,
    PreconditionResult,
    ResourceState,
    if_range_matches,
    parse_condition,
    parse_http_date,
)
from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest
from shardkv.http.requests import accepts_gzip, negotiate_media_type
from tests.support.http import JSON, OCTETS, Answer, World, with_world

ABSENT = 0
FIRST, SECOND, THIRD = (f"Sun, 06 Nov 1994 08:49:3{second} GMT" for second in (6, 7, 8))
FILE = ResourceState((b"x",), 784_111_777)
"""A file that was last modified at `SECOND`."""


def of(headers: dict[str, str]) -> Headers:
    return Headers([(name.lower().encode(), value.encode()) for name, value in headers.items()])


@pytest.mark.parametrize(
    ("headers", "holds_at"),
    [
        ({}, [ABSENT, 1, 2, 3]),
        ({"if-match": "*"}, [1, 2, 3]),
        ({"if-match": '"2"'}, [2]),
        ({"if-match": '"1", "3"'}, [1, 3]),
        ({"if-match": ',"1" ,, W/"2",'}, [1]),
        ({"if-match": '"of-another", "007", "a,b"'}, []),
        ({"if-match": '"99999999999999999999"'}, []),
        ({"if-none-match": "*"}, [ABSENT]),
        ({"if-none-match": '"2"'}, [ABSENT, 1, 3]),
        ({"if-none-match": 'W/"2", "3"'}, [ABSENT, 1]),
        ({"if-match": "*", "if-none-match": '"1"'}, [2, 3]),
    ],
)
def test_conditions_match_the_versions_that_the_rfc_specifies(
    headers: dict[str, str], holds_at: list[int]
) -> None:
    condition = parse_condition(of(headers))

    assert [version for version in (ABSENT, 1, 2, 3) if condition.allows_write(version)] == holds_at


DO, KNOWN, UNMET = (
    PreconditionResult.PROCEED,
    PreconditionResult.NOT_MODIFIED,
    PreconditionResult.FAILED,
)


@pytest.mark.parametrize(
    ("headers", "read", "written"),
    [
        ({"If-Match": '"x"'}, DO, DO),
        ({"If-Match": '"y"'}, UNMET, UNMET),
        ({"If-Unmodified-Since": FIRST}, UNMET, UNMET),
        ({"If-Unmodified-Since": SECOND}, DO, DO),
        ({"If-None-Match": '"x"'}, KNOWN, UNMET),
        ({"If-None-Match": '"y"'}, DO, DO),
        ({"If-Modified-Since": SECOND}, KNOWN, DO),
        ({"If-Modified-Since": FIRST}, DO, DO),
        # An ETag takes precedence over any date.
        ({"If-Match": '"x"', "If-Unmodified-Since": FIRST}, DO, DO),
        ({"If-Match": '"y"', "If-Unmodified-Since": THIRD}, UNMET, UNMET),
        ({"If-None-Match": '"y"', "If-Modified-Since": THIRD}, DO, DO),
        ({"If-None-Match": '"x"', "If-Modified-Since": FIRST}, KNOWN, UNMET),
        # If-Match and If-Unmodified-Since are evaluated before the cache validators.
        ({"If-None-Match": '"x"', "If-Match": '"y"'}, UNMET, UNMET),
        ({"If-None-Match": '"x"', "If-Unmodified-Since": FIRST}, UNMET, UNMET),
        ({"If-Match": '"x"', "If-Modified-Since": SECOND}, KNOWN, DO),
    ],
)
def test_conditions_are_evaluated_in_rfc_order(
    headers: dict[str, str], read: PreconditionResult, written: PreconditionResult
) -> None:
    """RFC 9110, section 13.2.2."""
    asked = of(headers)

    assert parse_condition(asked, reads=True).evaluate(FILE, reads=True) is read
    assert parse_condition(asked).evaluate(FILE) is written


def test_date_conditions_are_ignored_without_a_modification_date() -> None:
    dated = of({"If-Unmodified-Since": FIRST, "If-Modified-Since": THIRD})

    for there in (ResourceState((b"x",)), NO_RESOURCE):
        assert parse_condition(dated, reads=True).evaluate(there, reads=True) is DO


def test_wildcard_conditions_see_a_plain_value_as_existing() -> None:
    value = ResourceState()

    assert parse_condition(of({"If-Match": "*"})).evaluate(value) is UNMET
    assert parse_condition(of({"If-None-Match": "*"})).evaluate(value) is UNMET


def test_all_three_http_date_formats_are_parsed() -> None:
    """RFC 9110, section 5.6.7. Two formats are obsolete, and one of those has no time zone."""
    forms = (SECOND, "Sunday, 06-Nov-94 08:49:37 GMT", "Sun Nov  6 08:49:37 1994")

    assert {parse_http_date(form.encode()) for form in forms} == {FILE.modified}


def test_invalid_date_is_rejected_on_writes_and_ignored_on_reads() -> None:
    """Returning the full content to a reader is harmless, but a writer relies on the condition."""
    wrong = of({"If-Unmodified-Since": "yesterday"})

    assert parse_condition(wrong, reads=True).evaluate(FILE, reads=True) is DO
    with pytest.raises(BadRequest, match="must be a date"):
        parse_condition(wrong)


@pytest.mark.parametrize(
    ("if_range", "seconds_later", "is_taken"),
    [
        ('"x"', 0, True),
        ('W/"x"', 0, False),
        ('"y"', 0, False),
        (SECOND, 1, True),
        (SECOND, 0, False),  # the content may still change within that second
        (THIRD, 60, False),
        ("x", 60, False),
    ],
)
def test_if_range_requires_a_strong_validator(
    if_range: str, seconds_later: int, is_taken: bool
) -> None:
    """RFC 9110, section 13.1.5."""
    assert FILE.modified is not None
    now = FILE.modified + seconds_later + 0.5

    assert if_range_matches(of({"If-Range": if_range}), FILE, now) is is_taken


def test_list_header_can_span_several_lines() -> None:
    """RFC 9110, section 5.3: several lines are equivalent to one comma-separated line."""
    tags = Headers([(b"if-match", b'"1"'), (b"if-match", b'"3"')])
    types = Headers([(b"accept", b"text/html"), (b"accept", b"application/json")])

    assert [parse_condition(tags).allows_write(version) for version in (1, 2, 3)] == [
        True,
        False,
        True,
    ]
    assert (
        negotiate_media_type(types, "application/octet-stream", "application/json")
        == "application/json"
    )
    assert accepts_gzip(Headers([(b"accept-encoding", b"br"), (b"accept-encoding", b"gzip")]))


def test_single_version_condition_is_sent_with_the_write() -> None:
    """Such a condition needs no read before the write."""
    exact = [{"if-match": '"2"'}, {"if-none-match": "*"}, {"if-match": '"1", "2"'}, {}]
    found = [parse_condition(of(each)) for each in exact]

    assert [each.if_version for each in found] == [2, ABSENT, None, None]
    assert found[-1] is UNCONDITIONAL


def test_writes_and_reads_with_every_kind_of_condition(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        assert (await http.put("/kv/k", "0", if_match="*")).status == 412, "the key does not exist"
        assert (await http.put("/kv/k", "1", if_none_match='"7"')).status == 200
        assert (await http.put("/kv/k", "2", if_match="*")).json()["version"] == 2
        assert (await http.put("/kv/k", "3", if_match='"1", "2"')).json()["version"] == 3
        assert (await http.put("/kv/k", "4", if_match='"1", "2"')).problem == "version-mismatch"
        assert (await http.put("/kv/k", "4", if_none_match='W/"3"')).status == 412
        assert (await http.get("/kv/k", if_match='"3"')).json()["value"] == "3"
        assert (await http.get("/kv/k", if_match='"2"')).status == 412
        assert (await http.get("/kv/k", if_none_match="*")).status == 304
        assert (await http.get("/get?key=k", if_none_match='"3"')).status == 304
        assert (await http.get("/get?key=k", if_match='"2"')).status == 412
        there = await http.ask("DELETE", "/kv/k", headers={"if-none-match": "*"})
        assert there.status == 412
        assert (await http.ask("DELETE", "/kv/k", headers={"if-match": "*"})).status == 200
        assert (await http.ask("DELETE", "/kv/k", headers={"if-match": "*"})).status == 412
        assert (await http.ask("DELETE", "/kv/k", headers={"if-none-match": "*"})).status == 200

    with_world(tmp_path, scenario)


def test_only_one_concurrent_writer_with_an_etag_list_succeeds(tmp_path: Path) -> None:
    """Each writer reads the key first, but the version at the time of the write decides."""

    async def scenario(world: World) -> None:
        first, second = (front.http for front in world.fronts)
        await first.put("/kv/k", "old")
        answers: list[Answer] = await asyncio.gather(
            *(
                http.put("/kv/k", f"{n}", if_match='"1", "9"')
                for n in range(8)
                for http in (first, second)
            )
        )
        assert sorted(answer.status for answer in answers) == [200] + [412] * 15

    with_world(tmp_path, scenario, fronts=2)


def test_conditional_write_retries_after_a_concurrent_write(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        await http.put("/kv/k", "old")
        answers = await asyncio.gather(
            *(http.put("/kv/k", f"{n}", if_match="*") for n in range(12))
        )
        assert [answer.status for answer in answers] == [200] * 12
        assert (await http.get("/kv/k")).json()["version"] == 13, "every write was applied in turn"

    with_world(tmp_path, scenario)


def test_idempotent_write_accepts_only_a_single_version_condition(tmp_path: Path) -> None:
    """With any other condition, a retry would read the version that it created itself, and so
    become a different request."""

    async def scenario(world: World) -> None:
        name = {"idempotency-key": "n"}
        several = await world.http.ask("PUT", "/kv/k", b"v", OCTETS | name | {"if-match": "*"})
        assert several.problem == "bad-request"
        for _ in range(2):
            one = await world.http.ask(
                "PUT", "/kv/k", b'{"value":"v"}', JSON | name | {"if-none-match": "*"}
            )
            assert one.json()["version"] == 1

    with_world(tmp_path, scenario)
