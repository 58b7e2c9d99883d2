//! Parses the addresses that a node listens on.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs as _};

/// A listen address could not be parsed. The messages do not quote it, because it may be a secret
/// in the wrong environment variable.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ListenAddressError {
    /// The input is neither `HOST:PORT` nor `:PORT`.
    #[error(
        "expected a host and port such as \"localhost:7400\" or \"[::1]:7400\", or \":7400\" for \
         all IPv4 addresses"
    )]
    Syntax,
    /// The host name has no address.
    #[error("cannot resolve the host name ({0}); correct it, or use an IP address")]
    Resolve(io::Error),
}

/// Parses `HOST:PORT`, or `:PORT`, which is short for `0.0.0.0:PORT`.
///
/// A host name is resolved, which blocks. It stands for its first IPv4 address if it has one, so
/// that `localhost` is `127.0.0.1` on every machine.
///
/// # Errors
/// Returns [`ListenAddressError`] if the text is malformed or its host is unknown.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, ListenAddressError> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }

    let (host, port) = text.split_once(':').ok_or(ListenAddressError::Syntax)?;
    let port: u16 = port.parse().map_err(|_| ListenAddressError::Syntax)?;
    if host.is_empty() {
        return Ok((Ipv4Addr::UNSPECIFIED, port).into());
    }
    // The resolver would read a mistyped address such as `10.0.1` as `10.0.0.1`.
    if !host.contains(char::is_alphabetic) {
        return Err(ListenAddressError::Syntax);
    }

    (host, port)
        .to_socket_addrs()
        .map_err(ListenAddressError::Resolve)?
        .min_by_key(SocketAddr::is_ipv6)
        .ok_or_else(|| ListenAddressError::Resolve(io::ErrorKind::NotFound.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_an_address_or_a_name_or_absent() {
        for (text, expected) in [
            ("10.0.0.1:7400", "10.0.0.1:7400"),
            ("[::]:0", "[::]:0"),
            ("localhost:7400", "127.0.0.1:7400"),
            (":7480", "0.0.0.0:7480"),
        ] {
            assert_eq!(parse_listen_address(text).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        for text in ["", "7480", ":", ":70000", "::1", "10.0.1:80", "http://a:80"] {
            let result = parse_listen_address(text);
            assert!(matches!(result, Err(ListenAddressError::Syntax)), "{text}");
        }
    }
}
