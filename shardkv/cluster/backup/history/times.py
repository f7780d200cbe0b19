"""Format the times of points, and parse the times that people type.

A guess could select a point on the wrong side of a mistake, so an ambiguous time is refused.
"""

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

_UNITS: Final = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86400),
}
_AMOUNT: Final = rf"(\d{{1,9}}(?:\.\d+)?) ?({'|'.join(sorted(_UNITS, reverse=True))}),? ?"
_RELATIVE: Final = re.compile(rf"-((?:{_AMOUNT})+)|((?:{_AMOUNT})+)ago", re.ASCII | re.IGNORECASE)
_ABSOLUTE: Final = re.compile(
    r"(?:(?P<day>\d{4}[-/]\d\d?[-/]\d\d?|today|yesterday)(?:T|,? (?:at )?))?"
    r"(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?P<fraction>[.,]\d+)?)?"
    r" ?(?P<half>[ap]m\b)? ?(?P<zone>.*)",
    re.ASCII | re.IGNORECASE,
)
_OFFSET: Final = re.compile(r"([-+])(\d\d?)(?::?(00|30|45))?(?: (?![AP]M)[A-Z]+)?", re.ASCII)
EVERY_SECONDS_MAX: Final = 300.0
"""The longest interval between points. Two points that are this close to a time compete for it."""
EXAMPLES: Final = (
    "2027-03-01T14:03:01Z, '2027-03-01 15:03 +01:00', '15:03 Europe/Berlin', "
    "'yesterday 14:03 local' or '10 minutes ago'"
)


def format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def format_compact(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y%m%dT%H%M%SZ")


def parse_compact(text: str) -> int | None:
    """Parse the result of `format_compact`. Return None for anything else."""
    if re.fullmatch(r"\d{8}T\d{6}Z", text, re.ASCII) is None:
        return None
    try:
        return int(datetime.fromisoformat(text).timestamp())
    except ValueError:
        return None


def parse_time(text: str, now: float, local: tzinfo | None = None) -> float:
    """Return the seconds since the epoch of a time that a person typed.

    Args:
        local: The machine's time zone, or None to ask the operating system.

    Raises:
        ValueError: The time is invalid or ambiguous. The message says what to write instead.
    """
    text = " ".join(text.split())
    if (compact := parse_compact(text)) is not None:
        return compact
    if re.fullmatch(r"@?\d{10}(\.\d+)?", text, re.ASCII):
        return float(text.lstrip("@"))
    if _RELATIVE.fullmatch(text):
        if re.search(r"\d ?M\b", text):
            raise ValueError("could mean minutes or months; write `min`, or give a date")
        amounts = re.findall(_AMOUNT, text.lower())
        return max(now - sum(float(number) * _UNITS[unit] for number, unit in amounts), 0)
    found = _ABSOLUTE.fullmatch(text)
    if found is None:
        raise ValueError(f"needs a time of day, and a date that starts with the year: {EXAMPLES}")
    zone = _parse_zone(found["zone"], local)
    clock = datetime.combine(_parse_day(found["day"], now, zone), _parse_clock(found), zone)
    seconds = clock.timestamp()
    if clock.replace(fold=1).timestamp() != seconds:
        raise ValueError("was skipped or repeated when the clocks changed; give an offset")
    if not found["zone"] and seconds != clock.replace(tzinfo=UTC).timestamp():
        raise ValueError("could be local time or UTC; add `local`, `UTC` or an offset")
    if not found["day"] and seconds > now:
        raise ValueError("is later today; add `yesterday` or a date, or check the time zone")
    return seconds


def _parse_zone(text: str, local: tzinfo | None) -> tzinfo | None:
    if text.lower() in ("", "local"):
        return local
    if text.upper() in ("Z", "UTC", "GMT"):
        return UTC
    offset = _OFFSET.fullmatch(text.removeprefix("UTC"))
    if offset and int(offset[2]) <= (14 if offset[1] == "+" else 12):
        shift = timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0))
        return timezone(shift if offset[1] == "+" else -shift)
    advice = "use UTC, `local`, an offset such as +01:00, or a name such as Europe/Berlin"
    if "/" not in text:  # CST and IST, for example, each have several meanings.
        raise ValueError(f"has an invalid or ambiguous time zone; {advice}")
    try:
        return ZoneInfo(text)
    except KeyError, ValueError, OSError:
        raise ValueError(f"has an unknown time zone; {advice}") from None


def _parse_day(text: str | None, now: float, zone: tzinfo | None) -> date:
    if text and text[0].isdigit():
        return date(*map(int, re.split(r"[-/]", text)))
    is_yesterday = text is not None and text.lower() == "yesterday"
    return datetime.fromtimestamp(now, zone).date() - timedelta(days=is_yesterday)


def _parse_clock(found: re.Match[str]) -> time:
    hour = int(found["hour"])
    if found["half"]:
        if not 1 <= hour <= 12:
            raise ValueError("must have an hour from 1 to 12 with am or pm")
        hour %= 12
        if found["half"].lower() == "pm":
            hour += 12
    microsecond = int((found["fraction"] or ".")[1:7].ljust(6, "0"))
    return time(hour, int(found["minute"]), int(found["second"] or 0), microsecond)
