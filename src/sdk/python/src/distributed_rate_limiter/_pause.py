"""Turns what a provider sends with a 429 into the duration of a pause."""

import re
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from math import ceil, isnan

DEFAULT_PAUSE = 1.0
MAX_PAUSE = 366 * 24 * 3600  # No node grants more.


def pause_ms(duration: float | str | None) -> int:
    """Converts seconds, or the value of a `Retry-After` header, to milliseconds."""
    seconds = _parse_retry_after(duration) if isinstance(duration, str) else duration
    if seconds is None or (isinstance(seconds, float) and isnan(seconds)):
        seconds = DEFAULT_PAUSE
    return ceil(max(0, min(seconds, MAX_PAUSE)) * 1000)


def _parse_retry_after(value: str) -> float | None:
    """See RFC 9110, section 10.2.3. Some providers also send fractions of a second."""
    value = value.strip()
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", value):
        return float(value)
    try:
        date = parsedate_to_datetime(value)
    except (ValueError, OverflowError):
        return None
    # The obsolete asctime format names no time zone, and means UTC.
    date = date.replace(tzinfo=date.tzinfo or UTC)
    return (date - datetime.now(UTC)).total_seconds()
