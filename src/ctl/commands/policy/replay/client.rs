//! Tells a request's client from the proxies in front of the server.

use std::net::IpAddr;

use ratelimit_core::policy::address::parse_address;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Client {
    pub(super) address: IpAddr,
    /// The log leaves it open whether this is a load balancer or a CDN.
    pub(super) may_be_proxy: bool,
}

impl Client {
    /// `hops` are the entries of `X-Forwarded-For`, followed by the address of the connection.
    ///
    /// A client can forge the first entries, so the search starts at the end. It passes
    /// `trusted_proxies` addresses, or by default all those that are private.
    pub(super) fn find(hops: &str, trusted_proxies: Option<usize>) -> Option<Self> {
        let entries = hops.rsplit(',').map(str::trim);
        let mut addresses: Vec<_> = entries.map_while(parse_address).collect();
        // A server may log the same address in both places.
        addresses.dedup();
        let farthest = *addresses.last()?;

        let Some(count) = trusted_proxies else {
            let public = addresses.iter().find(|&&address| !is_private(address));
            let address = public.copied().unwrap_or(farthest);
            let is_lone_and_private = public.is_none() && addresses.len() == 1;
            return Some(Self {
                address,
                may_be_proxy: is_lone_and_private || address != farthest,
            });
        };
        Some(Self {
            address: addresses.get(count).copied().unwrap_or(farthest),
            may_be_proxy: false,
        })
    }
}

fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            // RFC 6598, which some clouds use for their load balancers.
            let is_shared = matches!(v4.octets(), [100, 64..128, ..]);
            v4.is_private() || v4.is_loopback() || v4.is_link_local() || is_shared
        }
        IpAddr::V6(v6) => v6.is_unique_local() || v6.is_loopback() || v6.is_unicast_link_local(),
    }
}
