//! The caller's IP address as a key.

use std::borrow::Cow;
use std::net::IpAddr;
use std::str;
use std::sync::Once;

use http::request::Parts;
use ratelimit_core::policy::address::{AddressRange, parse_address};

use super::key::KeyExtractor;

/// Uses the caller's IP address as the key. The nodes count an IPv6 address under its /64 network,
/// or under the `ipv6_prefix` of the policy file.
///
/// Behind a load balancer, every connection comes from the balancer's address, so name its network
/// in [`trusted_proxies`](Self::trusted_proxies). Without that, no forwarding header is read.
///
/// ```no_run
/// use std::net::SocketAddr;
///
/// use axum::extract::ConnectInfo;
/// use ratelimit_client::{AddressKey, Client, RateLimitLayer};
///
/// # async fn example(client: Client, app: axum::Router, listener: tokio::net::TcpListener)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let address = AddressKey::new(|request| {
///     let peer: &ConnectInfo<SocketAddr> = request.extensions.get()?;
///     Some(peer.ip())
/// });
/// let address = address.trusted_proxies(["10.0.0.0/8".parse()?]);
/// let app = app.layer(RateLimitLayer::new(client, "per-address", address));
/// axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct AddressKey {
    peer: fn(&Parts) -> Option<IpAddr>,
    trusted_proxies: Vec<AddressRange>,
}

impl AddressKey {
    /// Reads the connection's address with `peer`. If that returns `None`, the request has no key,
    /// and the first time an error is logged.
    ///
    /// | server | where `peer` finds the address |
    /// |---|---|
    /// | axum | The extension `ConnectInfo<SocketAddr>`, if you serve the application with `into_make_service_with_connect_info::<SocketAddr>()` |
    /// | tonic | `remote_addr()` of the extension `TcpConnectInfo`, or with TLS of `TlsConnectInfo<TcpConnectInfo>` |
    /// | hyper | An extension that you insert after `accept` |
    pub fn new(peer: fn(&Parts) -> Option<IpAddr>) -> Self {
        Self {
            peer,
            trusted_proxies: Vec::new(),
        }
    }

    /// Names the addresses or networks of your own proxies, which must append to `X-Forwarded-For`.
    /// Callers must not be in these networks. A later call replaces this one.
    ///
    /// If a connection comes from such a proxy, the header is read from the right, and the key is
    /// the first address that is not a trusted proxy's. Suppose that `10.0.0.0/8` is trusted, and
    /// the header is `198.51.100.1, 192.0.2.7, 10.0.0.2`. The key is then `192.0.2.7`, because the
    /// caller could have forged everything to its left. nginx calls this `real_ip_recursive`.
    ///
    /// An entry may have a port. If a trusted proxy has appended something other than an address,
    /// the request gets 400. If it sends no header, the key is the proxy's own address. To read
    /// another header, pass the layer a closure as its [key](KeyExtractor).
    #[must_use]
    pub fn trusted_proxies(mut self, proxies: impl IntoIterator<Item = AddressRange>) -> Self {
        self.trusted_proxies = proxies.into_iter().collect();
        self
    }

    fn is_trusted(&self, address: &str) -> bool {
        let mut proxies = self.trusted_proxies.iter();
        proxies.any(|range| range.contains(address))
    }
}

impl KeyExtractor for AddressKey {
    fn extract<'r>(&self, request: &'r Parts) -> Option<Cow<'r, str>> {
        let Some(peer) = (self.peer)(request) else {
            log_missing_address();
            return None;
        };
        let lines = request.headers.get_all("x-forwarded-for").into_iter();
        let entries = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b','));

        let mut caller = peer.to_canonical().to_string();
        for entry in entries.rev() {
            if !self.is_trusted(&caller) {
                break;
            }
            let entry = str::from_utf8(entry.trim_ascii()).ok()?;
            caller = parse_address(entry)?.to_string();
        }
        Some(caller.into())
    }
}

fn log_missing_address() {
    static LOGGED: Once = Once::new();
    LOGGED.call_once(|| {
        tracing::error!(
            "rate limiter cannot limit a request by address, because its connection has none; with \
             axum, serve `app.into_make_service_with_connect_info::<SocketAddr>()`"
        );
    });
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn only_what_a_trusted_proxy_has_appended_is_believed() {
        const PROXY: &str = "10.0.0.1";
        let cases: [(&str, &[&[u8]], _); 10] = [
            ("192.0.2.7", &[b"198.51.100.1"], Some("192.0.2.7")),
            ("::ffff:192.0.2.7", &[], Some("192.0.2.7")),
            (PROXY, &[], Some(PROXY)),
            (PROXY, &[b"198.51.100.1, 192.0.2.7"], Some("192.0.2.7")),
            (PROXY, &[b"198.51.100.1", b"192.0.2.7"], Some("192.0.2.7")),
            (PROXY, &[b"10.0.0.3,192.0.2.7, 10.0.0.2"], Some("192.0.2.7")),
            (PROXY, &[b"\xff\", 192.0.2.7:443"], Some("192.0.2.7")),
            ("::ffff:10.0.0.1", &[b"[2001:db8::1]"], Some("2001:db8::1")),
            (PROXY, &[b"192.0.2.7, unknown"], None),
            (PROXY, &[b"192.0.2.7,"], None),
        ];
        let untrusting = AddressKey::new(|request| request.extensions.get().copied());
        let proxies = ["10.0.0.0/8".parse().unwrap()];
        let trusting = untrusting.clone().trusted_proxies(proxies);

        for (peer, lines, expected) in cases {
            let peer: IpAddr = peer.parse().unwrap();
            let mut request = Request::builder().extension(peer);
            for &line in lines {
                request = request.header("x-forwarded-for", line);
            }
            let (request, ()) = request.body(()).unwrap().into_parts();
            assert_eq!(trusting.extract(&request).as_deref(), expected, "{lines:?}");
            let key = untrusting.extract(&request).unwrap();
            assert_eq!(key, peer.to_canonical().to_string());
        }
    }
}
