//! The known log formats: patterns for text lines, and field names for JSON lines.

/// A format's name, and a regular expression that matches the start of its lines. The first format
/// that matches a line applies.
///
/// The groups are `time`, `ip`, `forwarded_for`, `user` and `path`, and two for special cases:
/// `ip_port` always ends in a port, even after an IPv6 address without brackets, and `host` may be a
/// host name.
/// Placeholders in capitals are defined in [`PLACEHOLDERS`].
pub(super) const TEXT_FORMATS: &[(&str, &str)] = &[
    // A custom format with two addresses. Either could be the client's, so capture neither.
    (
        "combined",
        r"PREFIX ADDRESS \x20 ADDRESS \x20-\x20 COMBINED",
    ),
    ("combined", r"PREFIX (?<ip>ADDRESS) \x20-\x20 COMBINED"),
    // A host name cannot be told from a prefix, so it must start the line.
    (
        "combined",
        r"(?<host>[\w.-]+) \x20-\x20 (?<user>\S+) \x20 \[(?<time>TIME)\] (?:\x20 REQUEST)?",
    ),
    (
        "HAProxy",
        r#"PREFIX (?<ip_port>ADDRESS:\d+) \x20 \[(?<time>TIME)\] \x20 \S+ \x20 \S+/\S+ \x20
           (?:[^"]* REQUEST)?"#,
    ),
    (
        // The optional fields are Istio's.
        "Envoy",
        r#"PREFIX \[(?<time>TIME)\] \x20 REQUEST \x20\d+ \x20\S+ (?:\x20\S+ \x20\S+ \x20"[^"]*")?
           (?:\x20[\d-]+){4} \x20"(?<forwarded_for>[^"]*)""#,
    ),
    (
        "AWS ELB",
        r"PREFIX (?<time>TIME) \x20\S+ \x20(?<ip_port>\S+:\d+) \x20\S+ (?:\x20[\d.-]+){7} \x20 REQUEST",
    ),
    (
        "CloudFront",
        r"PREFIX (?<time>[\d-]+\t[\d:]+) \t\S+ \t\d+ \t(?<ip>\S+) \t[A-Z]+ \t\S+ \t(?<path>\S+)",
    ),
];

/// The parts that the formats share. A placeholder may use those below it.
pub(super) const PLACEHOLDERS: &[(&str, &str)] = &[
    // What syslog, a container runtime or a virtual host adds. It has no quotes, so a format cannot
    // match within the text that a client sent.
    ("PREFIX", r#"(?:[^"]*?(?:[\s|]|\x1b\[0m))??"#),
    (
        "COMBINED",
        r#"(?<user>-|[^-\["][^\["]*) \x20 \[(?<time>TIME)\] (?:\x20 REQUEST FORWARDED?)?"#,
    ),
    // The format `main` of nginx has `X-Forwarded-For` after the referrer and the user agent.
    (
        "FORWARDED",
        r#"(?:\x20\d+ \x20\S+ (?:\x20"(?:[^"\\]|\\.)*"){2} \x20"(?<forwarded_for>[^"]*)")"#,
    ),
    (
        "REQUEST",
        r#""(?:[A-Z-]+\x20+ (?<path>(?:[^\s"\\]|\\.)+))? (?:[^"\\]|\\.)* "?"#,
    ),
    (
        "ADDRESS",
        r"(?:\d{1,3}(?:\.\d{1,3}){3} | \[?[[:xdigit:]]*:[[:xdigit:]]*:[[:xdigit:]:.]*\]?)",
    ),
    (
        "TIME",
        r"(?:\d\d/\w{3}/\d{4}:|\d{4}-\d\d-\d\d[T\x20]) \d\d:\d\d:\d\d (?:\.\d+)? (?:Z|\x20?[+-]\d\d:?\d\d)?",
    ),
];

/// Matches the first timestamp of a line in any other format, which is enough for `--by regex:`.
pub(super) const ANY_TIMESTAMP: &str = r".*?(?<time>TIME)";

/// The fields in which container runtimes and log collectors wrap the original line.
pub(super) const WRAPPER_FIELDS: &[&str] = &["log", "message", "MESSAGE", "textPayload", "_raw"];

// The field names of nginx, Caddy, Envoy, Envoy Gateway, Traefik, Cloudflare, Google Cloud and the
// Elastic Common Schema, most specific first. A dot selects a member of a nested object.

#[rustfmt::skip]
pub(super) const TIME_FIELDS: &[&str] = &[
    "msec", "time_iso8601", "time_local", "start_time", "StartUTC", "EdgeStartTimestamp", "ts",
    "@timestamp", "timestamp", "time",
];

#[rustfmt::skip]
pub(super) const IP_FIELDS: &[&str] = &[
    "request.client_ip", "request.remote_ip", "request.remote_addr", "client_ip", "clientip",
    "ClientHost", "ClientIP", "httpRequest.remoteIp", "client.ip", "source.ip", "remote_addr",
    "remote_ip", "downstream_remote_address", "req.remoteAddress", "ip",
];

#[rustfmt::skip]
pub(super) const FORWARDED_FOR_FIELDS: &[&str] = &[
    "http_x_forwarded_for", "x_forwarded_for", "x-forwarded-for", "request.headers.X-Forwarded-For",
    "request_X-Forwarded-For",
];

pub(super) const USER_FIELDS: &[&str] = &[
    "remote_user",
    "user_id",
    "ClientUsername",
    "user.name",
    "user",
];

#[rustfmt::skip]
pub(super) const PATH_FIELDS: &[&str] = &[
    "request.uri", "request_uri", "RequestPath", "ClientRequestURI", "httpRequest.requestUrl",
    "url.path", "req.url", "x-envoy-origin-path", "path", "uri", "url", "request",
];
