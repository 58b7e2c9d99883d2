//! Where a node may be found.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::error::ConnectError;
use crate::types::parse_host_port;

/// Longest wait for a name to be resolved: one question to a name server that is not answered.
const RESOLVE_WAIT_MAX: Duration = Duration::from_secs(5);

/// A node's address, as `host:port` (resolved anew at every attempt) or as a socket address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed {
    text: String,
}

impl From<SocketAddr> for Seed {
    fn from(address: SocketAddr) -> Self {
        Self {
            text: address.to_string(),
        }
    }
}

impl From<&str> for Seed {
    fn from(text: &str) -> Self {
        Self {
            text: text.trim().to_owned(),
        }
    }
}

impl From<String> for Seed {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl From<&String> for Seed {
    fn from(text: &String) -> Self {
        text.as_str().into()
    }
}

impl Seed {
    /// Itself, if it is of the form `host:port`.
    pub(super) fn checked(self) -> Result<Self, ConnectError> {
        match parse_host_port(&self.text) {
            Some(_) => Ok(self),
            None => Err(ConnectError::InvalidSeed { seed: self.text }),
        }
    }

    /// Its addresses now, each with the name that the node's certificate must be for.
    pub(super) async fn resolve(self) -> Result<Vec<(SocketAddr, Arc<str>)>, ConnectError> {
        let Some((host, port)) = parse_host_port(&self.text) else {
            return Err(ConnectError::InvalidSeed {
                seed: self.text.clone(),
            });
        };
        let found = tokio::time::timeout(RESOLVE_WAIT_MAX, tokio::net::lookup_host((host, port)));
        match found.await.unwrap_or_else(|late| Err(late.into())) {
            Ok(found) => Ok(found.map(|address| (address, host.into())).collect()),
            Err(source) => Err(ConnectError::Resolve {
                seed: self.text.clone(),
                source,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_is_a_host_and_a_port() {
        let v6: SocketAddr = "[::1]:9".parse().unwrap();
        let cases = [
            (
                Seed::from("limits.example:7400"),
                Some("limits.example:7400"),
            ),
            (Seed::from(" 127.0.0.1:1 "), Some("127.0.0.1:1")),
            (Seed::from(v6), Some("[::1]:9")),
            (Seed::from("limits.example"), None),
            (Seed::from(""), None),
        ];
        for (seed, expected) in cases {
            let checked = seed.clone().checked();
            let text = checked.as_ref().ok().map(|seed| seed.text.as_str());
            assert_eq!(text, expected, "{seed:?}");
        }
    }
}
