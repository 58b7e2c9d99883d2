"""Turns what a provider sends with a 429 into the duration of a pause."""

import re
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from math import ceil, isnan

from ._arguments import require_type
from ._report import logger

DEFAULT_PAUSE = 1.0
MAX_PAUSE = 366 * 24 * 3600  # No node grants more.
MAX_LOGGED_LENGTH = 64

_UNIT_SECONDS = {"d": 86_400, "h": 3600, "min": 60, "ms": 1e-3, "m": 60, "s": 1}
_UNIT_SECONDS |= {"us": 1e-6, "\N{MICRO SIGN}s": 1e-6, "ns": 1e-9}
_NUMBER = r"[0-9]+(?:\.[0-9]+)?"
# The first unit that matches is taken, so "min" and "ms" precede "m".
_TERM = f"({_NUMBER}) *({'|'.join(_UNIT_SECONDS)}) *"

_last_unreadable = ""


def pause_ms(duration: float | str | None) -> int:
    """Converts seconds, or the value of a `Retry-After` header, to milliseconds."""
    require_type("duration", duration, int | float | str | None, "a number of seconds or a str")
    seconds = _parse_retry_after(duration.strip()) if isinstance(duration, str) else duration
    if seconds is None or (isinstance(seconds, float) and isnan(seconds)):
        _log_unreadable("" if duration is None else str(duration).strip())
        seconds = DEFAULT_PAUSE
    return ceil(max(0, min(seconds, MAX_PAUSE)) * 1000)


def _log_unreadable(value: str) -> None:
    """A missing header is normal. A provider that keeps sending one value is logged once."""
    global _last_unreadable
    value = value[:MAX_LOGGED_LENGTH]
    if value in ("", _last_unreadable):
        return
    _last_unreadable = value
    logger.warning(
        "rate limiter cannot read the duration %r, and pauses for 1 s;"
        ' pass seconds, an HTTP date, or a duration such as "6m0s"',
        value,
    )


def _parse_retry_after(value: str) -> float | None:
    """See RFC 9110, section 10.2.3. Some providers also send fractions, or units as in "6m0s"."""
    if re.fullmatch(_NUMBER, value):
        return float(value)
    if re.fullmatch(f"(?:{_TERM})+", value):
        return sum(float(number) * _UNIT_SECONDS[unit] for number, unit in re.findall(_TERM, value))
    try:
        date = parsedate_to_datetime(value)
    except ValueError, OverflowError:
        return None
    # The obsolete asctime format names no time zone, and means UTC.
    date = date.replace(tzinfo=date.tzinfo or UTC)
    return (date - datetime.now(UTC)).total_seconds()
