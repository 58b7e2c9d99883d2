//! Parses the timestamp and the rate limit key from a line of an access log.
//!
//! Supports the common and combined formats of Apache and nginx, and Apache's `vhost_combined`,
//! which prepends the server name. A regex key needs only the timestamp, so it works with other
//! formats too.
//!
//! ```text
//! HOST IDENT USER [17/May/2015:10:05:03 +0200] "GET /path?query HTTP/1.1" STATUS BYTES …
//! ```

use std::fmt::Write as _;
use std::net::IpAddr;
use std::str::{self, FromStr};

use distributed_rate_limiter::MAX_KEY_BYTES;
use distributed_rate_limiter::policy::address::Ipv6Prefix;
use regex::bytes::Regex;
use time::{Date, Month, PrimitiveDateTime, Time, UtcOffset};

/// The length of `17/May/2015:10:05:03 +0000`.
const TIMESTAMP_BYTES: usize = 26;

const MONTHS: [&[u8; 3]; 12] = [
    b"Jan", b"Feb", b"Mar", b"Apr", b"May", b"Jun", b"Jul", b"Aug", b"Sep", b"Oct", b"Nov", b"Dec",
];

/// The part of a request that is used as its key.
#[derive(Debug, Clone)]
pub(super) enum KeySource {
    /// The client address, normalized as a node would.
    Ip,
    /// The authenticated user.
    User,
    /// The path without the query.
    Path,
    /// The first capture group, or else the whole match.
    Regex(Box<Regex>),
}

/// Why a line is skipped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum LineError {
    /// The timestamp is missing, malformed, or outside of 1970 to 2106.
    #[error("no timestamp such as [17/May/2015:10:05:03 +0000]")]
    NoTimestamp,
    #[error("no client address")]
    NoAddress,
    #[error("no user")]
    NoUser,
    #[error("no request path")]
    NoPath,
    #[error("no match for the regular expression")]
    NoMatch,
    #[error("the key is {bytes} bytes long; the maximum is {MAX_KEY_BYTES}")]
    KeyTooLong { bytes: usize },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogRequest {
    /// Unix time in seconds.
    pub(super) timestamp: u32,
    /// Bytes that are not valid UTF-8 are escaped as `\xNN`.
    pub(super) key: String,
}

impl LogRequest {
    pub(super) fn parse(line: &[u8], source: &KeySource) -> Result<Self, LineError> {
        let (before, timestamp, after) = split_at_timestamp(line).ok_or(LineError::NoTimestamp)?;
        let before = strip_vhost(before);
        let mut key = decode_key(match source {
            KeySource::Ip => address(before)?,
            KeySource::User => user(before)?,
            KeySource::Path => path(after)?,
            KeySource::Regex(regex) => first_match(regex, line)?,
        })?;
        if let KeySource::Ip = source {
            key = Ipv6Prefix::default().group(&key).into_owned();
        }
        Ok(Self { timestamp, key })
    }
}

impl FromStr for KeySource {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        match word {
            "ip" => Ok(Self::Ip),
            "user" => Ok(Self::User),
            "path" => Ok(Self::Path),
            _ => match word.strip_prefix("regex:") {
                Some(pattern) => Regex::new(pattern)
                    .map(|regex| Self::Regex(Box::new(regex)))
                    .map_err(|error| error.to_string()),
                None => Err("expected ip, user, path or regex:PATTERN".to_owned()),
            },
        }
    }
}

impl std::fmt::Display for KeySource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ip => f.write_str("ip"),
            Self::User => f.write_str("user"),
            Self::Path => f.write_str("path"),
            Self::Regex(regex) => write!(f, "regex:{regex}"),
        }
    }
}

/// Finds the first bracketed timestamp, and returns it with the text before and after it.
fn split_at_timestamp(line: &[u8]) -> Option<(&[u8], u32, &[u8])> {
    let brackets = line.iter().enumerate().filter(|(_, byte)| **byte == b'[');
    brackets.map(|(index, _)| index).find_map(|open| {
        let close = open + 1 + TIMESTAMP_BYTES;
        let text = line.get(open + 1..close)?;
        if line.get(close) != Some(&b']') {
            return None;
        }
        Some((&line[..open], parse_timestamp(text)?, &line[close + 1..]))
    })
}

/// Converts `17/May/2015:10:05:03 +0000` to Unix time. `text` has [`TIMESTAMP_BYTES`] bytes.
fn parse_timestamp(text: &[u8]) -> Option<u32> {
    let separators = [
        (2, b'/'),
        (6, b'/'),
        (11, b':'),
        (14, b':'),
        (17, b':'),
        (20, b' '),
    ];
    if separators.iter().any(|&(at, byte)| text[at] != byte) {
        return None;
    }
    let month = MONTHS.iter().position(|name| name[..] == text[3..6])?;
    let month = Month::try_from(u8::try_from(month + 1).ok()?).ok()?;
    let two_digits = |at: usize| u8::try_from(parse_digits(&text[at..at + 2])?).ok();
    let year = i32::try_from(parse_digits(&text[7..11])?).ok()?;
    let date = Date::from_calendar_date(year, month, two_digits(0)?).ok()?;
    // A leap second is folded into the previous second.
    let second = two_digits(18).map(|second| if second == 60 { 59 } else { second })?;
    let time = Time::from_hms(two_digits(12)?, two_digits(15)?, second).ok()?;
    let offset = offset_seconds(text[21], two_digits(22)?, two_digits(24)?)?;
    let offset = UtcOffset::from_whole_seconds(offset).ok()?;
    let datetime = PrimitiveDateTime::new(date, time).assume_offset(offset);
    u32::try_from(datetime.unix_timestamp()).ok()
}

fn offset_seconds(sign: u8, hours: u8, minutes: u8) -> Option<i32> {
    if hours > 23 || minutes > 59 {
        return None;
    }
    let seconds = i32::from(hours) * 3600 + i32::from(minutes) * 60;
    match sign {
        b'+' => Some(seconds),
        b'-' => Some(-seconds),
        _ => None,
    }
}

fn parse_digits(text: &[u8]) -> Option<u32> {
    if !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    str::from_utf8(text).ok()?.parse().ok()
}

/// Removes the server name that `vhost_combined` puts before the client address.
fn strip_vhost(before: &[u8]) -> &[u8] {
    let starts_with_ip = |text: &[u8]| {
        let word = text.split(|byte| *byte == b' ').next().unwrap_or_default();
        str::from_utf8(word).is_ok_and(|word| word.parse::<IpAddr>().is_ok())
    };
    match before.splitn(2, |byte| *byte == b' ').nth(1) {
        Some(rest) if starts_with_ip(rest) && !starts_with_ip(before) => rest,
        Some(_) | None => before,
    }
}

/// Returns the first field of the line.
fn address(before: &[u8]) -> Result<&[u8], LineError> {
    match before.split(|byte| *byte == b' ').next() {
        None | Some([]) => Err(LineError::NoAddress),
        Some(address) => Ok(address),
    }
}

/// Returns everything from the third field up to the timestamp, because a user name may contain
/// spaces.
fn user(before: &[u8]) -> Result<&[u8], LineError> {
    match before.splitn(3, |byte| *byte == b' ').nth(2) {
        None => Err(LineError::NoUser),
        Some(name) => match name.trim_ascii() {
            b"" | b"-" | b"\"\"" => Err(LineError::NoUser),
            name => Ok(name),
        },
    }
}

/// Returns the path from the quoted request line after the timestamp.
fn path(after: &[u8]) -> Result<&[u8], LineError> {
    let request = after.trim_ascii_start().strip_prefix(b"\"");
    let request = request.map(until_quote).ok_or(LineError::NoPath)?;
    let is_space = |byte: &u8| *byte == b' ';
    let method = request.iter().position(is_space).ok_or(LineError::NoPath)?;
    let rest = request[method + 1..].trim_ascii();
    // The path may contain spaces, so strip only a trailing protocol.
    let target = match rest.iter().rposition(is_space) {
        Some(at) if rest[at + 1..].starts_with(b"HTTP/") => rest[..at].trim_ascii(),
        _ => rest,
    };
    let path = target.split(|byte| *byte == b'?' || *byte == b'#').next();
    path.filter(|path| !path.is_empty())
        .ok_or(LineError::NoPath)
}

/// Returns the text before the first unescaped quote.
fn until_quote(quoted: &[u8]) -> &[u8] {
    let mut escaped = false;
    let end = quoted.iter().position(|&byte| {
        let ends = byte == b'"' && !escaped;
        escaped = byte == b'\\' && !escaped;
        ends
    });
    &quoted[..end.unwrap_or(quoted.len())]
}

fn first_match<'a>(regex: &Regex, line: &'a [u8]) -> Result<&'a [u8], LineError> {
    let captures = regex.captures(line).ok_or(LineError::NoMatch)?;
    let part = if captures.len() > 1 {
        captures.get(1)
    } else {
        captures.get(0)
    };
    match part.map(|part| part.as_bytes()) {
        None | Some([]) => Err(LineError::NoMatch),
        Some(key) => Ok(key),
    }
}

fn decode_key(key: &[u8]) -> Result<String, LineError> {
    if key.len() > MAX_KEY_BYTES {
        return Err(LineError::KeyTooLong { bytes: key.len() });
    }
    let mut text = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            write!(text, "\\x{byte:02x}").ok();
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const COMBINED: &str = concat!(
        r#"83.149.9.216 - Anna Lee [17/May/2015:10:05:03 +0000] "GET /a%20b?q=1 HTTP/1.1" 200 9 "#,
        r#""http://example.org/[01/Jan/2020:00:00:00 +0000]" "Mozilla/5.0""#
    );

    fn key(line: &[u8], source: &str) -> Result<String, LineError> {
        LogRequest::parse(line, &source.parse().unwrap()).map(|request| request.key)
    }

    #[test]
    fn extracts_each_kind_of_key_from_a_combined_line() {
        for (source, expected) in [
            ("ip", "83.149.9.216"),
            ("user", "Anna Lee"),
            ("path", "/a%20b"),
            ("regex:\"(Mozilla)/", "Mozilla"),
            ("regex:Mozilla/[0-9]", "Mozilla/5"),
        ] {
            assert_eq!(
                key(COMBINED.as_bytes(), source).unwrap(),
                expected,
                "{source}"
            );
        }
    }

    #[test]
    fn skips_the_vhost_prefix() {
        let line = format!("www.example.com:443 {COMBINED}");
        for (source, expected) in [("ip", "83.149.9.216"), ("user", "Anna Lee")] {
            assert_eq!(key(line.as_bytes(), source).unwrap(), expected);
        }
    }

    #[test]
    fn converts_timestamps_to_utc() {
        for (text, expected) in [
            ("17/May/2015:10:05:03 +0000", Some(1_431_857_103)),
            ("17/May/2015:12:05:03 +0200", Some(1_431_857_103)),
            ("17/May/2015:04:35:03 -0530", Some(1_431_857_103)),
            ("29/Feb/2016:00:00:00 +0000", Some(1_456_704_000)),
            ("31/Dec/2016:23:59:60 +0000", Some(1_483_228_799)),
            ("01/Jan/1970:00:00:00 +0000", Some(0)),
            ("01/Jan/1970:00:00:00 +0001", None),
            ("07/Feb/2106:06:28:15 +0000", Some(u32::MAX)),
            ("07/Feb/2106:06:28:16 +0000", None),
            ("29/Feb/2015:00:00:00 +0000", None),
            ("17/Mai/2015:10:05:03 +0000", None),
            ("17/May/2015:24:05:03 +0000", None),
            ("17/May/2015:10:05:03 +9900", None),
            ("17/May/2015:10:05:03 00000", None),
            ("17/May/2015 10:05:03 +0000", None),
            ("1x/May/2015:10:05:03 +0000", None),
            ("+7/May/2015:10:05:03 +0000", None),
        ] {
            assert_eq!(parse_timestamp(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn malformed_request_lines_still_have_an_address() {
        let time = "[17/May/2015:10:05:03 +0000]";
        let cases = [
            ("h - - {} \"GET / HTTP/1.1\" 200 1", Ok("/")),
            ("h - - {} \"GET /\" 200 1", Ok("/")),
            ("h - - {} \"GET /a b HTTP/1.1\" 200 1", Ok("/a b")),
            ("h - - {} \"GET /\\\"x HTTP/1.1\" 200 1", Ok("/\\\"x")),
            ("h - - {} \"GET  /two HTTP/1.0\" 200 1", Ok("/two")),
            ("h - - {} \"GET /cut", Ok("/cut")),
            ("h - - {} \"-\" 408 0", Err(LineError::NoPath)),
            ("h - - {} \"\\x16\\x03\" 400 0", Err(LineError::NoPath)),
            ("h - - {} \"GET ?x HTTP/1.1\" 400 0", Err(LineError::NoPath)),
            ("h - - {}", Err(LineError::NoPath)),
        ];
        for (template, path) in cases {
            let line = template.replace("{}", time);
            assert_eq!(key(line.as_bytes(), "ip").unwrap(), "h");
            assert_eq!(
                key(line.as_bytes(), "path"),
                path.map(str::to_owned),
                "{line}"
            );
            assert_eq!(key(line.as_bytes(), "user"), Err(LineError::NoUser));
        }
    }

    #[test]
    fn reports_why_a_line_is_skipped() {
        let long = format!("{} - - [17/May/2015:10:05:03 +0000]", "h".repeat(257));
        let cases: [(&[u8], &str, LineError); 7] = [
            (b"", "ip", LineError::NoTimestamp),
            (b"h - - [yesterday]", "ip", LineError::NoTimestamp),
            (b"[17/May/2015:10:05:03 +0000]", "ip", LineError::NoAddress),
            (b"h [17/May/2015:10:05:03 +0000]", "user", LineError::NoUser),
            (
                b"h [17/May/2015:10:05:03 +0000]",
                "regex:^x",
                LineError::NoMatch,
            ),
            (
                b"h [17/May/2015:10:05:03 +0000]",
                "regex:x*",
                LineError::NoMatch,
            ),
            (long.as_bytes(), "ip", LineError::KeyTooLong { bytes: 257 }),
        ];
        for (line, source, expected) in cases {
            assert_eq!(key(line, source), Err(expected), "{}", line.escape_ascii());
        }
    }

    #[test]
    fn invalid_utf8_keeps_keys_distinct() {
        let line = |byte: u8| [b"h", &[byte][..], b" - - [17/May/2015:10:05:03 +0000]"].concat();
        assert_eq!(key(&line(0xff), "ip").unwrap(), "h\\xff");
        assert_eq!(key(&line(0xfe), "ip").unwrap(), "h\\xfe");
    }

    proptest! {
        #[test]
        fn arbitrary_lines_never_panic(mut line: Vec<u8>, at: usize) {
            for source in ["ip", "user", "path", "regex:(.)"] {
                LogRequest::parse(&line, &source.parse().unwrap()).ok();
            }
            let at = at % (line.len() + 1);
            line.splice(at..at, *b"[17/May/2015:10:05:03 +0000]");
            for source in ["ip", "user", "path", "regex:(.)"] {
                prop_assert_ne!(LogRequest::parse(&line, &source.parse().unwrap()), Err(LineError::NoTimestamp));
            }
        }
    }
}
