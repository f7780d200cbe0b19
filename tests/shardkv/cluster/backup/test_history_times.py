"""Tests for the times that `backup extract --at` accepts."""

from datetime import UTC, datetime, timedelta, timezone
from itertools import product
from random import Random
from time import tzset
from zoneinfo import ZoneInfo

import pytest

from shardkv.cluster.backup.history.times import (
    format_compact,
    format_time,
    parse_compact,
    parse_time,
)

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
        ("10:00 +15:00", "offset"),
        ("10:00 -13:00", "offset"),
        ("10:00 EST", "ambiguous time zone"),
        ("14:30:01 UTC", "later today"),
        ("0:30am UTC", "1 to 12"),
        ("13:00pm UTC", "1 to 12"),
        ("2 M ago", "months"),
        ("1803911400000", "time of day"),
        ("20270301", "time of day"),
        ("20270230T100000Z", "time of day"),
    ],
)
def test_an_ambiguous_or_invalid_time_is_refused(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse_time(text, NOW, BERLIN)


def test_a_time_needs_no_zone_on_a_machine_that_uses_utc() -> None:
    assert parse_time("14:03", NOW, UTC) == NOW - 27 * 60


def test_every_offset_agrees_with_datetime() -> None:
    for sign, hours, minutes in product("+-", range(15), (0, 30, 45)):
        if sign == "-" and hours > 12:
            continue
        iso = f"{sign}{hours:02}:{minutes:02}"
        expected = datetime.fromisoformat(f"2027-03-01 10:00{iso}").timestamp()
        short = f"{sign}{hours}:{minutes:02}".removesuffix(":00")
        for offset in (iso, iso.replace(":", ""), f" {iso} XYZ", f" {short}", f" UTC{short}"):
            assert parse_time(f"2027-03-01 10:00{offset}", NOW, BERLIN) == expected, offset


ZONES = {
    "Z": UTC,
    "local": BERLIN,
    "-09:30": timezone(-timedelta(hours=9.5)),
    **{name: ZoneInfo(name) for name in ("America/St_Johns", "Pacific/Kiritimati")},
}


@pytest.mark.parametrize("zone", ZONES)
def test_every_spelling_of_an_instant_parses_to_that_instant(zone: str) -> None:
    rng = Random(zone)
    for hour, digits in product(range(24), (1, 3, 6, 9)):
        fraction = f"{rng.randrange(10**digits):0{digits}}"
        # No zone changes its clocks between the 16th and the 23rd.
        day = f"2027-{rng.randint(1, 12):02}-{rng.randint(16, 22)}"
        rest = f"{rng.randrange(60):02}:{rng.randrange(60):02}{rng.choice('.,')}{fraction}"
        instant = datetime.fromisoformat(f"{day} {hour:02}:{rest}").replace(tzinfo=ZONES[zone])
        later = instant.replace(hour=rng.randint(hour, 23))
        next_day = instant.replace(hour=rng.randrange(24)) + timedelta(days=1)
        days = {
            f"{day}T": next_day,
            f"2027/{instant.month}/{instant.day}, ": later,
            "": later,
            "today ": instant.replace(hour=0),
            "yesterday at ": next_day,
        }
        for (words, now), clock in product(days.items(), (f"%H:{rest}", f"%I:{rest} %p")):
            text = f"{words}{instant.strftime(clock)} {zone}"
            assert parse_time(text, now.timestamp(), BERLIN) == instant.timestamp(), text
        assert parse_time(f"@{instant.timestamp()}", NOW) == instant.timestamp()


def test_a_relative_time_agrees_with_timedelta() -> None:
    spellings = (
        "days day d",
        "hours hour h",
        "minutes minute mins min m",
        "seconds second secs sec s",
    )
    rng = Random(1)
    for _ in range(200):
        units = [names.split() for names in rng.sample(spellings, rng.randint(1, 4))]
        amounts = {names[0]: rng.randrange(500) / 4 for names in units}
        text = rng.choice(("", " ", ", ")).join(
            f"{amounts[names[0]]:g}{rng.choice(('', ' '))}{rng.choice(names)}" for names in units
        )
        expected = NOW - timedelta(**amounts).total_seconds()
        assert parse_time(f"-{text}", NOW) == parse_time(f"{text} ago", NOW) == expected, text
    assert parse_time("1 Hour, 2 MIN AGO", NOW) == NOW - 3720


@pytest.fixture
def machine_west_of_utc():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "XYZ+3:30")
        tzset()
        yield
    tzset()


@pytest.mark.usefixtures("machine_west_of_utc")
def test_only_local_times_depend_on_the_zone_of_the_machine() -> None:
    assert (format_time(NOW), format_compact(NOW)) == ("2027-03-01T14:30:00Z", "20270301T143000Z")
    assert parse_time("11:00 local", NOW) == NOW
    with pytest.raises(ValueError, match="local time or UTC"):
        parse_time("11:00", NOW)
    for seconds in range(NOW, NOW + 366 * 86400, 86400 - 3661):
        assert parse_compact(format_compact(seconds)) == seconds
        assert parse_time(format_time(seconds), NOW) == seconds
