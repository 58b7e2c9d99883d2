//! Turns what a provider sends with a 429 into the duration of a pause.

use std::time::{Duration, SystemTime};

use jiff::fmt::rfc2822::DateTimeParser;
use parking_lot::Mutex;

use crate::policy::MAX_WINDOW_MS;

const DEFAULT_PAUSE: Duration = Duration::from_secs(1);
/// No node grants more.
const MAX_PAUSE: Duration = Duration::from_millis(MAX_WINDOW_MS);
const MAX_LOGGED_CHARS: usize = 64;

/// Each unit in seconds. The first that matches is taken, so `min` and `ms` precede `m`.
const UNITS: [(&str, f64); 9] = [
    ("d", 86_400.0),
    ("h", 3600.0),
    ("min", 60.0),
    ("ms", 1e-3),
    ("m", 60.0),
    ("s", 1.0),
    ("us", 1e-6),
    ("µs", 1e-6),
    ("ns", 1e-9),
];

/// Converts a `Retry-After` header (RFC 9110, section 10.2.3) to a duration for `pause`, as in
/// `retry_after(response.headers().get("retry-after"))`.
///
/// The value is a date, or seconds, which may have a fraction, or a duration such as `6m0s`. A date
/// in the past gives zero, and a header that is missing gives 1 s. So does one that is unreadable,
/// which is logged as a warning. The result is at most 366 days.
#[expect(
    clippy::disallowed_methods,
    reason = "no limit is counted by this time"
)]
pub fn retry_after(header: Option<impl AsRef<[u8]>>) -> Duration {
    let Some(header) = header else {
        return DEFAULT_PAUSE;
    };
    let text = String::from_utf8_lossy(header.as_ref());
    let value = text.trim();
    if value.is_empty() {
        return DEFAULT_PAUSE;
    }
    let Some(duration) = parse(value, SystemTime::now()) else {
        log_unreadable(value);
        return DEFAULT_PAUSE;
    };
    duration.min(MAX_PAUSE)
}

/// Logs only once if a provider keeps sending the same value.
fn log_unreadable(value: &str) {
    static LAST_LOGGED: Mutex<String> = Mutex::new(String::new());

    let value: String = value.chars().take(MAX_LOGGED_CHARS).collect();
    let last_logged = std::mem::replace(&mut *LAST_LOGGED.lock(), value.clone());
    if value != last_logged {
        tracing::warn!(
            ?value,
            "rate limiter cannot read the duration, and pauses for 1 s; \
             pass seconds, an HTTP date, or a duration such as 6m0s"
        );
    }
}

fn parse(value: &str, now: SystemTime) -> Option<Duration> {
    if let Some(seconds) = parse_number(value).or_else(|| sum_of_terms(value)) {
        return Some(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX));
    }
    let date = httpdate::parse_http_date(value).ok().or_else(|| {
        // Some providers send the date as in an email, with an offset in place of "GMT".
        let timestamp = DateTimeParser::new().parse_timestamp(value).ok()?;
        timestamp.try_into().ok()
    })?;
    Some(date.duration_since(now).unwrap_or_default())
}

/// Unlike [`str::parse`], this takes no sign, exponent or `inf`.
fn parse_number(text: &str) -> Option<f64> {
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let is_decimal = text.splitn(2, '.').all(is_digits);
    text.parse().ok().filter(|_| is_decimal)
}

/// Returns the seconds in a duration such as `2m59.5s`.
fn sum_of_terms(duration: &str) -> Option<f64> {
    let mut seconds = 0.0;
    let mut rest = duration;
    while !rest.is_empty() {
        let number_len = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, after_number) = rest.split_at(number_len);
        let after_number = after_number.trim_start_matches(' ');
        let (after_unit, unit_seconds) = UNITS
            .iter()
            .find_map(|(unit, seconds)| Some((after_number.strip_prefix(unit)?, seconds)))?;
        seconds += parse_number(number)? * unit_seconds;
        rest = after_unit.trim_start_matches(' ');
    }
    Some(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_gives_the_time_until_then() {
        let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:49:00 GMT").unwrap();
        for date in [
            "Sun, 06 Nov 1994 08:49:37 GMT",
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun Nov  6 08:49:37 1994",
            "Sun, 06 Nov 1994 09:49:37 +0100",
        ] {
            let duration = parse(date, now);
            assert_eq!(duration, Some(Duration::from_secs(37)), "{date}");
        }
    }

    #[test]
    fn a_header_need_not_be_text() {
        let header = http::HeaderValue::from_bytes(b"\xff").unwrap();
        assert_eq!(retry_after(Some(&header)), DEFAULT_PAUSE);
    }
}
