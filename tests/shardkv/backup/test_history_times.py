"""Tests for the times that `backup extract --at` accepts."""

from datetime import UTC
from zoneinfo import ZoneInfo

import pytest

from shardkv.backup.history.times import format_time, parse_time

BERLIN = ZoneInfo("Europe/Berlin")
NOW = 1_803_911_400  # 2027-03-01T14:30:00Z


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2027-03-01T14:03:01Z", "03-01T14:03:01"),
        ("20270301T140301Z", "03-01T14:03:01"),
        ("2027-03-01t14:03:01.999z", "03-01T14:03:01"),
        (" 2027-03-01  14:03:01,5 UTC ", "03-01T14:03:01"),
        ("2027/3/1 15:03 +01:00", "03-01T14:03:00"),
        ("2027-03-01 15:03:01 +0100 CET", "03-01T14:03:01"),
        ("2027-03-01T09:03:01-05", "03-01T14:03:01"),
        ("2027-03-01 19:33 UTC+5:30", "03-01T14:03:00"),
        ("15:03 Europe/Berlin", "03-01T14:03:00"),
        ("15:03 local", "03-01T14:03:00"),
        ("2:03pm utc", "03-01T14:03:00"),
        ("12:03 AM UTC", "03-01T00:03:00"),
        ("Yesterday at 23:59 GMT", "02-28T23:59:00"),
        ("today 9:03 America/New_York", "03-01T14:03:00"),
        ("10 minutes ago", "03-01T14:20:00"),
        ("1h30m ago", "03-01T13:00:00"),
        ("1 day, 2 hours ago", "02-28T12:30:00"),
        ("-90s", "03-01T14:28:30"),
        ("@1803911400", "03-01T14:30:00"),
        ("1803911400.5", "03-01T14:30:00"),
    ],
)
def test_a_time_is_accepted_as_people_type_it(text: str, expected: str) -> None:
    assert format_time(parse_time(text, NOW, BERLIN)) == f"2027-{expected}Z"


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("14:03", "local time or UTC"),
        ("2027-03-01 14:03:01", "local time or UTC"),
        ("2027-03-01", "time of day"),
        ("yesterday", "time of day"),
        ("03/01/2027 14:03 UTC", "starts with the year"),
        ("10m", "time of day"),
        ("", "time of day"),
        ("14:03 CST", "ambiguous time zone"),
        ("14:03 Europe/Atlantis", "unknown time zone"),
        ("14:03 ../../etc/passwd", "unknown time zone"),
        ("2026-10-25 02:30 local", "clocks changed"),
        ("2026-03-29 02:30 Europe/Berlin", "clocks changed"),
        ("23:00 UTC", "later today"),
        ("14:03pm UTC", "1 to 12"),
        ("2027-03-01 2:03 +01:00 PM", "time zone"),
        ("2027-03-01 10:00-10:05", "time zone"),
        ("-1M", "months"),
        ("25:00 UTC", "hour"),
        ("2027-02-30 10:00Z", "day"),
        ("10:00 +25:00", "offset"),
    ],
)
def test_an_ambiguous_or_invalid_time_is_refused(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse_time(text, NOW, BERLIN)


def test_a_time_needs_no_zone_on_a_machine_that_uses_utc() -> None:
    assert parse_time("14:03", NOW, UTC) == NOW - 27 * 60
