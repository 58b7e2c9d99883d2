//! Extracts the timestamp and the rate limit key from a line of an access log.
//!
//! A line is either JSON or text in one of the [known formats](super::formats), possibly behind a
//! prefix or wrapped in a JSON field. A line that fits none is skipped; nothing is guessed.

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::str::{self, FromStr};

use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::types::MAX_KEY_BYTES;
use regex::bytes::{Captures, Regex, RegexBuilder};
use serde_json::Value;

use super::client::Client;
use super::formats::{
    ANY_TIMESTAMP, FORWARDED_FOR_FIELDS, IP_FIELDS, PATH_FIELDS, PLACEHOLDERS, TEXT_FORMATS,
    TIME_FIELDS, USER_FIELDS, WRAPPER_FIELDS,
};
use super::timestamp::TimeFormat;

/// A container runtime and a log collector may each wrap a line, and a few more do no harm.
const MAX_WRAPPERS: usize = 4;

/// The part of a request that is used as its key.
#[derive(Debug, Clone)]
pub(super) enum KeySource {
    /// The client address.
    Ip,
    /// The authenticated user.
    User,
    /// The path without the query.
    Path,
    /// A field of a JSON line, or a named group of `--pattern`.
    Field(String),
    /// The first capture group, or else the whole match.
    Regex(Box<Regex>),
}

impl FromStr for KeySource {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text, text.split_once(':')) {
            ("ip", _) => Ok(Self::Ip),
            ("user", _) => Ok(Self::User),
            ("path", _) => Ok(Self::Path),
            (_, Some(("field", name))) => Ok(Self::Field(name.to_owned())),
            (_, Some(("regex", pattern))) => Regex::new(pattern)
                .map(|regex| Self::Regex(Box::new(regex)))
                .map_err(|error| error.to_string()),
            _ => Err("expected ip, user, path, field:NAME or regex:PATTERN".to_owned()),
        }
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip => f.write_str("ip"),
            Self::User => f.write_str("user"),
            Self::Path => f.write_str("path"),
            Self::Field(name) => write!(f, "field:{name}"),
            Self::Regex(regex) => write!(f, "regex:{regex}"),
        }
    }
}

/// The options that say how to read a line.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct LogOptions {
    /// Part of each line to use as the key: ip, user, path, field:NAME or regex:PATTERN
    ///
    /// `path` is the request's path without the query string. `field:NAME` is a JSON field such as
    /// request.host, or a named group of --pattern. `regex:PATTERN` is the first capture group of
    /// that regular expression, or the whole match if it has no group.
    #[arg(short, long, default_value = "ip", value_name = "KEY")]
    pub(super) by: KeySource,
    /// Count IPv6 addresses as one key if they share this many leading bits
    ///
    /// This corresponds to `ipv6_prefix` in limits.toml.
    #[arg(long, default_value_t, value_name = "BITS")]
    ipv6_prefix: Ipv6Prefix,
    /// Number of proxies in front of the server that has written the log [default: as many as have
    /// private addresses]
    ///
    /// `--by ip` goes back this many entries in X-Forwarded-For. With 0, it uses the address of the
    /// connection.
    #[arg(long, value_name = "N")]
    trusted_proxies: Option<usize>,
    /// Regular expression that parses the lines of a custom text format
    ///
    /// It needs a group named `time` for the timestamp, and a group for the key. For example, `--by
    /// ip` needs a group named `ip`, and also reads one named `forwarded_for`.
    #[arg(long, value_name = "REGEX", value_parser = parse_pattern)]
    pattern: Option<Regex>,
    /// JSON field that holds the timestamp [default: any of the commonly used fields]
    #[arg(long, value_name = "NAME", conflicts_with = "pattern")]
    time_field: Option<String>,
    /// Format of the timestamp, in strftime syntax [default: common log format, ISO 8601 or Unix
    /// time]
    #[arg(long, value_name = "FORMAT")]
    time_format: Option<TimeFormat>,
}

fn parse_pattern(pattern: &str) -> Result<Regex, String> {
    let regex = Regex::new(pattern).map_err(|error| error.to_string())?;
    if !regex.capture_names().any(|name| name == Some("time")) {
        return Err("the pattern needs a group for the timestamp: (?<time>…)".to_owned());
    }
    Ok(regex)
}

/// Why a line is skipped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum LineError {
    #[error("unknown format")]
    UnknownFormat,
    #[error("no valid timestamp")]
    NoTimestamp,
    #[error("no value for --by {0}")]
    NoKey(String),
    #[error("the key is {bytes} bytes long; the maximum is {MAX_KEY_BYTES}")]
    KeyTooLong { bytes: usize },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogRequest {
    /// The name of the line's format.
    pub(super) format: &'static str,
    pub(super) unix_ms: u64,
    /// Bytes that are not valid UTF-8 are escaped as `\xNN`.
    pub(super) key: String,
    /// The key is an address that may not be the client's.
    pub(super) may_be_proxy: bool,
}

#[derive(Debug)]
pub(super) struct LineParser {
    options: LogOptions,
    text_formats: Vec<(&'static str, Regex)>,
}

impl LineParser {
    pub(super) fn new(options: LogOptions) -> Self {
        let text_formats = if let Some(pattern) = &options.pattern {
            vec![("--pattern", pattern.clone())]
        } else {
            // A regular expression finds its key in any line, so a timestamp is all that it needs.
            let other =
                matches!(options.by, KeySource::Regex(_)).then_some(("other", ANY_TIMESTAMP));
            TEXT_FORMATS
                .iter()
                .copied()
                .chain(other)
                .map(|(name, pattern)| (name, compile(pattern)))
                .collect()
        };
        Self {
            options,
            text_formats,
        }
    }

    pub(super) fn parse(&self, line: &[u8]) -> Result<LogRequest, LineError> {
        self.parse_wrapped(line, MAX_WRAPPERS)
    }

    fn parse_wrapped(&self, line: &[u8], max_wrappers: usize) -> Result<LogRequest, LineError> {
        let Some(object) = json_object(line) else {
            return self.parse_text(line);
        };

        // The wrapped line comes first, because the wrapper's fields describe the collector.
        let wrapped = json_field(&object, WRAPPER_FIELDS)
            .filter(|_| max_wrappers > 0)
            .map(|inner| self.parse_wrapped(inner.trim_ascii_end(), max_wrappers - 1));
        match wrapped {
            None | Some(Err(LineError::UnknownFormat)) if self.options.pattern.is_some() => {
                self.parse_text(line)
            }
            None | Some(Err(LineError::UnknownFormat)) => {
                self.extract("JSON", &Fields::Json(&object), line)
            }
            Some(result) => result,
        }
    }

    fn parse_text(&self, line: &[u8]) -> Result<LogRequest, LineError> {
        let (format, captures) = self
            .text_formats
            .iter()
            .find_map(|(name, regex)| Some((*name, regex.captures(line)?)))
            .ok_or(LineError::UnknownFormat)?;
        self.extract(format, &Fields::Text(captures), line)
    }

    fn extract(
        &self,
        format: &'static str,
        fields: &Fields<'_>,
        line: &[u8],
    ) -> Result<LogRequest, LineError> {
        let options = &self.options;
        let time = match &options.time_field {
            Some(name) => fields.get("time", &[name]),
            None => fields.get("time", TIME_FIELDS),
        };
        let time_format = options.time_format.as_ref().unwrap_or(&TimeFormat::Auto);
        let unix_ms = time
            .and_then(|time| time_format.parse(str::from_utf8(&time).ok()?))
            .ok_or(LineError::NoTimestamp)?;

        let mut may_be_proxy = false;
        let found = match &options.by {
            KeySource::Ip => match Client::find(&fields.hops(), options.trusted_proxies) {
                Some(client) => {
                    may_be_proxy = client.may_be_proxy;
                    Some(client.address.to_string().into_bytes())
                }
                None => fields.get("host", &[]),
            },
            KeySource::User => fields.get("user", USER_FIELDS),
            KeySource::Path => fields
                .get("path", PATH_FIELDS)
                .and_then(|target| path_of(&target)),
            KeySource::Field(name) => fields.get(name, &[name]),
            KeySource::Regex(regex) => first_match(regex, line),
        };
        let key = found.ok_or_else(|| LineError::NoKey(options.by.to_string()))?;
        if key.len() > MAX_KEY_BYTES {
            return Err(LineError::KeyTooLong { bytes: key.len() });
        }

        let key = options
            .ipv6_prefix
            .group(&escape_invalid_utf8(&key))
            .into_owned();
        Ok(LogRequest {
            format,
            unix_ms,
            key,
            may_be_proxy,
        })
    }
}

/// Compiles a built-in pattern, in which whitespace is insignificant.
fn compile(pattern: &str) -> Regex {
    let expanded = PLACEHOLDERS
        .iter()
        .fold(format!("^{pattern}"), |pattern, (name, part)| {
            pattern.replace(name, part)
        });
    RegexBuilder::new(&expanded)
        .ignore_whitespace(true)
        .unicode(false)
        .build()
        .expect("the built-in patterns are valid")
}

/// The named parts of a line.
enum Fields<'a> {
    Text(Captures<'a>),
    Json(&'a Value),
}

impl Fields<'_> {
    /// Returns the `group` of a text line, or the first of `json_names` that a JSON line has.
    fn get(&self, group: &str, json_names: &[&str]) -> Option<Vec<u8>> {
        match self {
            Self::Text(captures) => {
                let value = captures.name(group)?.as_bytes();
                is_present(value).then(|| value.to_vec())
            }
            Self::Json(object) => json_field(object, json_names).map(Cow::into_owned),
        }
    }

    /// Returns the entries of `X-Forwarded-For` and the address of the connection, with commas.
    fn hops(&self) -> String {
        let without_port = || {
            let mut address = self.get("ip_port", &[])?;
            address.truncate(address.iter().rposition(|&byte| byte == b':')?);
            Some(address)
        };
        let forwarded_for = self.get("forwarded_for", FORWARDED_FOR_FIELDS);
        let connection = self.get("ip", IP_FIELDS).or_else(without_port);
        let hops: Vec<_> = forwarded_for.into_iter().chain(connection).collect();
        String::from_utf8_lossy(&hops.join(&b',')).into_owned()
    }
}

/// Logs write a missing value as `-` or leave it empty.
fn is_present(value: &[u8]) -> bool {
    !matches!(value, b"" | b"-")
}

/// Parses a line that is a JSON object, possibly behind a prefix without quotes.
fn json_object(line: &[u8]) -> Option<Value> {
    // The first quote opens the object's first name, so the brace is just before it.
    let first_quote = line.iter().position(|&byte| byte == b'"')?;
    let before_brace = line[..first_quote].trim_ascii_end().strip_suffix(b"{")?;
    serde_json::from_slice(&line[before_brace.len()..]).ok()
}

/// Returns the first of the named fields that has a string or a number.
///
/// The name `client.ip` matches both `{"client.ip": …}` and `{"client": {"ip": …}}`.
fn json_field<'a>(object: &'a Value, names: &[&str]) -> Option<Cow<'a, [u8]>> {
    names.iter().find_map(|name| {
        let nested = || {
            name.split('.')
                .try_fold(object, |value, member| value.get(member))
        };
        let value = object.get(name).or_else(nested)?;
        // Caddy logs the values of a header as an array.
        match value.get(0).unwrap_or(value) {
            Value::String(text) if is_present(text.as_bytes()) => Some(text.as_bytes().into()),
            Value::Number(number) => Some(number.to_string().into_bytes().into()),
            _ => None,
        }
    })
}

/// Returns the path of a request target, a URL or a request line.
fn path_of(text: &[u8]) -> Option<Vec<u8>> {
    let mut words = text.split(|&byte| byte == b' ');
    let target = words.find(|word| word.contains(&b'/') && !word.starts_with(b"HTTP/"))?;
    let without_query = target.split(|byte| matches!(byte, b'?' | b'#')).next()?;
    let without_scheme = without_query
        .strip_prefix(b"http://")
        .or_else(|| without_query.strip_prefix(b"https://"))
        .unwrap_or(without_query);
    let path_start = without_scheme.iter().position(|&byte| byte == b'/')?;
    Some(without_scheme[path_start..].to_vec())
}

/// Returns the first capture group, or the whole match if `regex` has no groups.
fn first_match(regex: &Regex, line: &[u8]) -> Option<Vec<u8>> {
    let captures = regex.captures(line)?;
    let has_groups = captures.len() > 1;
    let part = if has_groups {
        captures.get(1)?
    } else {
        captures.get(0)?
    };
    (!part.is_empty()).then(|| part.as_bytes().to_vec())
}

fn escape_invalid_utf8(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            write!(text, "\\x{byte:02x}").ok();
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    /// 2015-05-17 10:05:03 UTC.
    const UNIX_MS: u64 = 1_431_857_103_000;

    const COMBINED: &str = concat!(
        r#"192.0.2.1 - Anna Lee [17/May/2015:10:05:03 +0000] "GET /a%20b?q=1 HTTP/1.1" 200 9 "#,
        r#""http://example.org/ 6.6.6.6 - - [01/Jan/2020:00:00:00 +0000]" "Mozilla/5.0""#
    );

    /// The same request in every format: from 192.0.2.1, for `/a%20b`.
    #[rustfmt::skip]
    const LINES: &[(&str, &str)] = &[
        ("combined", COMBINED),
        ("HAProxy", r#"192.0.2.1:33317 [17/May/2015:10:05:03.000] in~ app/s1 10/0/30/69/109 200 2750 - - ---- 1/1/1/1/0 0/0 {h} "GET https://h/a%20b?q=1 HTTP/2.0""#),
        ("Envoy", r#"[2015-05-17T10:05:03.000Z] "POST /a%20b?q=1 HTTP/2" 204 - 154 0 226 - "6.6.6.6, 192.0.2.1" "ua" "id" "h" "10.0.2.1:80""#),
        ("Envoy", r#"[2015-05-17T10:05:03.000Z] "GET /a%20b HTTP/1.1" 418 - via_upstream - "-" 0 135 4 4 "192.0.2.1" "ua" "id" "h" "10.44.1.27:80" outbound|8000||h - default"#),
        ("AWS ELB", r#"h2 2015-05-17T10:05:03.000641Z app/lb/50dc 192.0.2.1:2817 - -1 -1 -1 503 - 34 366 "GET https://h:443/a%20b?q=1 HTTP/2.0" "ua" - -"#),
        ("CloudFront", "2015-05-17\t10:05:03\tLAX1-C3\t392\t192.0.2.1\tGET\th\t/a%20b\t200\t-\tua"),
        ("JSON", r#"{"ts":1431857103.0001,"request":{"remote_ip":"10.0.0.2","client_ip":"192.0.2.1","uri":"/a%20b?q=1"}}"#),
        ("JSON", r#"{"time_iso8601":"2015-05-17T12:05:03+02:00","remote_addr":"192.0.2.1","request":"GET /a%20b HTTP/1.1"}"#),
        ("JSON", r#"{"start_time":"2015-05-17T10:05:03.000Z","downstream_remote_address":"192.0.2.1:5000","path":"/a%20b"}"#),
        ("JSON", r#"{"start_time":"2015-05-17T10:05:03.000Z","downstream_remote_address":"192.0.2.1:5000","x-envoy-origin-path":"/a%20b"}"#),
        ("JSON", r#"{ "@timestamp": "2015-05-17T10:05:03Z", "client.ip": "192.0.2.1", "url": {"path": "/a%20b"}, "message": "done" }"#),
    ];

    const PREFIXES: &[&str] = &[
        "",
        "www.example.com:443 ",
        "10.0.0.9:443 ",
        "web-1  | ",
        "\x1b[36mweb-1  | \x1b[0m",
        "<190>1 2020-01-01T00:00:00Z 10.0.0.9 - - - - ",
        "[pod/web-1/nginx] ",
        "2020-01-01T00:00:00.25Z stdout F ",
        "Jan  1 00:00:00 10.0.0.9 nginx[7]: ",
        "<190>1 2020-01-01T00:00:00Z 10.0.0.9 nginx 7 - - ",
    ];

    fn parser(arguments: &[&str]) -> LineParser {
        #[derive(Parser)]
        #[command(no_binary_name = true)]
        struct Arguments {
            #[command(flatten)]
            options: LogOptions,
        }
        LineParser::new(Arguments::parse_from(arguments).options)
    }

    fn key(line: impl AsRef<[u8]>, by: &str) -> Option<String> {
        let request = parser(&["--by", by]).parse(line.as_ref());
        request.ok().map(|request| request.key)
    }

    #[test]
    fn every_format_is_read_behind_every_prefix_and_wrapper() {
        let wrap = |field: &str, line: &str| {
            json!({field: format!("{line}\n"), "time": "2020-01-01T00:00:00Z", "ip": "10.0.0.9"})
                .to_string()
        };
        for (by, key) in [("ip", "192.0.2.1"), ("path", "/a%20b")] {
            let parser = parser(&["--by", by]);
            for &(format, line) in LINES {
                let expected = Ok((format, UNIX_MS, key.to_owned()));
                for prefix in PREFIXES {
                    let line = format!("{prefix}{line}");
                    for line in [
                        wrap("message", &wrap("log", &line)),
                        wrap("log", &line),
                        line,
                    ] {
                        let request = parser.parse(line.as_bytes());
                        let actual = request.map(|it| (it.format, it.unix_ms, it.key));
                        assert_eq!(actual, expected, "{line}");
                    }
                }
            }
        }
    }

    #[test]
    fn extracts_users_and_regex_matches() {
        assert_eq!(key(COMBINED, "user").unwrap(), "Anna Lee");
        assert_eq!(key(COMBINED, "regex:\"(Mozilla)/").unwrap(), "Mozilla");
        assert_eq!(key(COMBINED, "regex:Mozilla/[0-9]").unwrap(), "Mozilla/5");
        assert_eq!(
            key("at 2015-05-17 10:05:03 user=7", r"regex:user=(\d)").unwrap(),
            "7"
        );
        assert_eq!(key(COMBINED, "regex:x*"), None);
    }

    #[test]
    fn ports_are_removed_from_ipv6_addresses() {
        for line in [
            r#"2001:db8:0:1::1 - - [17/May/2015:10:05:03 +0000] "GET / HTTP/1.1" 200 9"#,
            "2001:db8::1:2:3:4:5:443 [17/May/2015:10:05:03.000] in app/s1 0/0/5 212 -- 0/0/0/0/3 0/0",
            r#"{"time":1431857103,"remote_addr":"[2001:db8:0:1::1]:443"}"#,
        ] {
            assert_eq!(key(line, "ip").unwrap(), "2001:db8:0:1::/64", "{line}");
        }
    }

    #[test]
    fn a_line_is_skipped_if_its_client_is_missing_or_ambiguous() {
        let request = r#"[17/May/2015:10:05:03 +0000] "GET / HTTP/1.1" 200 9"#;
        for line in [
            format!("192.0.2.1 10.0.0.9 - - {request}"),
            format!("192.0.2.1 example.com - - {request}"),
            format!("web-1 | 192.0.2.1 {request}"),
            format!("999.0.2.1 - - {request}"),
            format!("- - - {request}"),
            format!("error: invalid header \" {COMBINED}"),
            r#"[2015-05-17T10:05:03.000Z] "GET / HTTP/2" 204 - 1 0 2 1 "-" "ua" "id" "h" "10.0.2.1:80""#.to_owned(),
            r#"{"time":"2015-05-17T10:05:03Z","remote_addr":"unix:"}"#.to_owned(),
            r#"{"time":0.003,"remote_addr":"192.0.2.1"}"#.to_owned(),
            r#"{"time":"2015-05-17T10:05:03Z","remote_addr":"192.0.2.1""#.to_owned(),
        ] {
            assert_eq!(key(&line, "ip"), None, "{line}");
        }
    }

    #[test]
    fn malformed_request_lines_still_have_a_client() {
        for (request, path) in [
            (r#""GET /" 200 1"#, Some("/")),
            (r#""GET /\"x HTTP/1.1" 200 1"#, Some(r#"/\"x"#)),
            (r#""GET  /two HTTP/1.0" 200 1"#, Some("/two")),
            (r#""GET /cut"#, Some("/cut")),
            (r#""-" 408 0"#, None),
            (r#""\x16\x03" 400 0"#, None),
            (r#""GET ?x HTTP/1.1" 400 0"#, None),
            ("", None),
        ] {
            let line = format!("h.example - - [17/May/2015:10:05:03 +0000] {request}");
            assert_eq!(key(&line, "ip").unwrap(), "h.example");
            assert_eq!(key(&line, "path").as_deref(), path, "{line}");
            assert_eq!(key(&line, "user"), None);
        }
    }

    #[test]
    fn options_describe_other_layouts() {
        let pattern = "^(?<time>[^;]+);(?<tenant>[^;]+)";
        let text = [
            "--pattern",
            pattern,
            "--time-format",
            "%d.%m.%Y %T",
            "--by",
            "field:tenant",
        ];
        let json = ["--time-field", "at", "--by", "field:headers.Tenant"];
        for (arguments, line) in [
            (&text[..], "17.05.2015 10:05:03;acme;200"),
            (&text, r#"{"log":"17.05.2015 10:05:03;acme;200"}"#),
            (
                &json,
                r#"{"time":1600000000,"at":1431857103000,"headers":{"Tenant":["acme"]}}"#,
            ),
        ] {
            let request = parser(arguments).parse(line.as_bytes()).unwrap();
            assert_eq!((request.unix_ms, request.key.as_str()), (UNIX_MS, "acme"));
        }
    }

    #[test]
    fn reports_why_a_line_is_skipped() {
        let parser = parser(&["--by", "user"]);
        let line = |user: &str, day| format!("h - {user} [{day}/May/2015:10:05:03 +0000]");
        for (line, expected) in [
            ("h - - [yesterday]".to_owned(), LineError::UnknownFormat),
            (line("anna", 32), LineError::NoTimestamp),
            (line("-", 17), LineError::NoKey("user".to_owned())),
            (
                line(&"u".repeat(257), 17),
                LineError::KeyTooLong { bytes: 257 },
            ),
        ] {
            assert_eq!(parser.parse(line.as_bytes()), Err(expected), "{line}");
        }
    }

    #[test]
    fn invalid_utf8_keeps_keys_distinct() {
        let line = |byte: u8| [b"h - u", &[byte][..], b" [17/May/2015:10:05:03 +0000]"].concat();
        assert_eq!(key(line(0xff), "user").unwrap(), "u\\xff");
        assert_eq!(key(line(0xfe), "user").unwrap(), "u\\xfe");
    }

    #[test]
    fn corrupted_lines_never_panic() {
        let parsers =
            ["ip", "user", "path", "field:a.b", "regex:(.)"].map(|by| parser(&["--by", by]));
        proptest!(|(sample in prop::sample::select(LINES), at: prop::sample::Index, noise: Vec<u8>)| {
            let mut line = sample.1.as_bytes().to_vec();
            let at = at.index(line.len());
            line.splice(at..=at, noise);
            for parser in &parsers {
                parser.parse(&line).ok();
            }
        });
    }
}
