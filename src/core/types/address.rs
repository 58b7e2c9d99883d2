//! Parsing of node addresses.

/// The UDP port for the Rust client, `ratelimitctl` and other nodes, unless one is configured.
pub const DEFAULT_QUIC_PORT: u16 = 7400;

/// The TCP port of the HTTP API and the console, unless one is configured.
pub const DEFAULT_HTTP_PORT: u16 = 7480;

/// Splits `host:port`, where the host is a DNS name or an IP address. An IPv6 address must be in
/// brackets, which are stripped.
pub fn parse_host_port(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let port = port.parse().ok().filter(|&port| port > 0)?;
    let host = match host.strip_prefix('[') {
        Some(v6) => v6.strip_suffix(']')?,
        None if host.contains(':') => return None,
        None => host,
    };
    (!host.is_empty()).then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_host_and_port() {
        let cases = [
            ("limits.example:7400", Some(("limits.example", 7400))),
            ("127.0.0.1:1", Some(("127.0.0.1", 1))),
            ("[::1]:7400", Some(("::1", 7400))),
            ("limits.example", None),
            ("::1:7400", None),
            ("[::1:7400", None),
            ("[]:7400", None),
            (":7400", None),
            ("host:0", None),
            ("host:70000", None),
            ("", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_host_port(text), expected, "{text:?}");
        }
    }
}
