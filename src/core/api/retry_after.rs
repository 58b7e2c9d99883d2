//! Turns what a provider sends with a 429 into the duration of a pause.

use std::time::{Duration, SystemTime};

use jiff::fmt::rfc2822::DateTimeParser;

use crate::policy::MAX_WINDOW_MS;

const DEFAULT_PAUSE: Duration = Duration::from_secs(1);
/// No node grants more.
const MAX_PAUSE: Duration = Duration::from_millis(MAX_WINDOW_MS);

/// Converts a `Retry-After` header (RFC 9110, section 10.2.3) to a duration for `pause`, as in
/// `retry_after(response.headers().get("retry-after"))`.
///
/// The value is a date, or seconds, which may have a fraction. A date in the past gives zero, and a
/// header that is missing or unreadable gives 1 s. The result is at most 366 days.
#[expect(
    clippy::disallowed_methods,
    reason = "no limit is counted by this time"
)]
pub fn retry_after(header: Option<impl AsRef<[u8]>>) -> Duration {
    let duration = header.and_then(|value| parse(value.as_ref(), SystemTime::now()));
    duration.unwrap_or(DEFAULT_PAUSE).min(MAX_PAUSE)
}

fn parse(value: &[u8], now: SystemTime) -> Option<Duration> {
    let value = str::from_utf8(value).ok()?.trim();
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if value.splitn(2, '.').all(is_digits) {
        let seconds = value.parse().ok()?;
        return Some(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX));
    }
    let date = httpdate::parse_http_date(value).ok().or_else(|| {
        // Some providers send the date as in an email, with an offset in place of "GMT".
        let timestamp = DateTimeParser::new().parse_timestamp(value).ok()?;
        timestamp.try_into().ok()
    })?;
    Some(date.duration_since(now).unwrap_or_default())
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
            let duration = parse(date.as_bytes(), now);
            assert_eq!(duration, Some(Duration::from_secs(37)), "{date}");
        }
    }

    #[test]
    fn a_header_need_not_be_text() {
        let header = http::HeaderValue::from_bytes(b"\xff").unwrap();
        assert_eq!(retry_after(Some(&header)), DEFAULT_PAUSE);
    }
}
