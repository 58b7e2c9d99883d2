//! Finds a node's own address in its join list, so that all nodes can run the same command.

use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};

use ratelimit_config::NodeConfig;

/// Sets `cluster.advertise` if the node has seeds, and other nodes cannot use its `listen` address:
/// that is a wildcard, or an address whose host is not `certified` by the node's certificate.
pub(crate) fn infer(
    config: &mut NodeConfig,
    certified: impl Fn(&NodeConfig, &str) -> bool,
) -> anyhow::Result<()> {
    let listen = config.listen;
    let is_wildcard = listen.ip().is_unspecified();
    if config.cluster.join.is_empty()
        || config.cluster.advertise.is_some()
        || (!is_wildcard && certified(config, &listen.ip().to_string()))
    {
        return Ok(());
    }
    let seeds = config.cluster.join.iter();
    let own: Vec<_> = seeds.filter(|seed| is_own(seed, listen)).collect();
    let [own] = own[..] else {
        // The node then warns that its certificate is not for the address that it advertises.
        anyhow::ensure!(
            !is_wildcard,
            "cannot tell how other nodes reach this one: it listens on the wildcard {listen}, and \
             {} of the join addresses belong to this machine; pass --advertise HOST:PORT",
            own.len()
        );
        return Ok(());
    };
    tracing::info!(address = %own, "advertising this node's address in the join list");
    config.cluster.advertise = Some(own.clone());
    Ok(())
}

/// Fails if the node has seeds, and advertises only IPv6 addresses while it listens on IPv4.
pub(crate) fn check_ip_version(config: &NodeConfig) -> anyhow::Result<()> {
    let listen = config.listen;
    let Some(advertised) = &config.cluster.advertise else {
        return Ok(());
    };
    if config.cluster.join.is_empty() || listen.is_ipv6() {
        return Ok(());
    }
    // A name that does not resolve yet may do so later.
    let addresses: Vec<SocketAddr> = advertised.to_socket_addrs().into_iter().flatten().collect();
    anyhow::ensure!(
        addresses.is_empty() || addresses.iter().any(SocketAddr::is_ipv4),
        "other nodes cannot reach this one: its address {advertised} has only IPv6, but it listens \
         on {listen}, which is only IPv4; set `listen` to \"[::]:{}\"",
        listen.port()
    );
    Ok(())
}

/// Whether `seed` leads only to a node that listens on `listen`.
fn is_own(seed: &str, listen: SocketAddr) -> bool {
    let mut addresses: Vec<SocketAddr> = seed.to_socket_addrs().into_iter().flatten().collect();
    if !listen.ip().is_unspecified() {
        // A machine's name may also have an address of the other IP version.
        addresses.retain(|to| to.is_ipv4() == listen.is_ipv4());
        return !addresses.is_empty() && addresses.iter().all(|&to| to == listen);
    }
    // The kernel lets a socket bind only to one of the machine's own addresses.
    let is_local =
        |to: &SocketAddr| to.port() == listen.port() && UdpSocket::bind((to.ip(), 0)).is_ok();
    !addresses.is_empty() && addresses.iter().all(is_local)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inferred(seeds: &[&str]) -> Result<Option<String>, String> {
        let mut config = NodeConfig::default();
        config.listen = "0.0.0.0:7400".parse().unwrap();
        config.cluster.join = seeds.iter().map(|&seed| seed.to_owned()).collect();
        infer(&mut config, |_, _| true).map_err(|error| error.to_string())?;
        Ok(config.cluster.advertise)
    }

    #[test]
    fn a_node_whose_certificate_is_not_for_its_listen_address_advertises_its_name() {
        for (seed, is_certified, expected) in [
            ("localhost:7400", false, "localhost:7400"),
            ("localhost:7400", true, "127.0.0.1:7400"),
            ("localhost:7401", false, "127.0.0.1:7400"),
        ] {
            let mut config = NodeConfig::default();
            config.listen = "127.0.0.1:7400".parse().unwrap();
            config.cluster.join = vec!["127.0.0.2:7400".to_owned(), seed.to_owned()];
            infer(&mut config, |_, _| is_certified).unwrap();
            assert_eq!(config.advertised_address().unwrap(), expected);
        }
    }

    #[test]
    fn a_node_that_listens_on_ipv4_cannot_advertise_ipv6() {
        let check = |listen: &str, advertised: &str| {
            let mut config = NodeConfig::default();
            config.listen = listen.parse().unwrap();
            config.cluster.join = vec![advertised.to_owned()];
            config.cluster.advertise = Some(advertised.to_owned());
            check_ip_version(&config).map_err(|error| error.to_string())
        };
        let error = check("0.0.0.0:7400", "[2001:db8::1]:7400").unwrap_err();
        assert!(error.contains("set `listen` to \"[::]:7400\""), "{error}");
        assert_eq!(check("[::]:7400", "[2001:db8::1]:7400"), Ok(()));
        assert_eq!(check("0.0.0.0:7400", "203.0.113.7:7400"), Ok(()));
    }

    #[test]
    fn a_node_advertises_the_one_seed_that_is_its_own_address() {
        let own = "127.0.0.1:7400";
        let remote = "203.0.113.7:7400";
        assert_eq!(inferred(&[]), Ok(None));
        let found = inferred(&[remote, own, "127.0.0.1:7401"]);
        assert_eq!(found, Ok(Some(own.to_owned())));
        for seeds in [&[remote][..], &[own, "127.0.0.2:7400"]] {
            let error = inferred(seeds).unwrap_err();
            assert!(error.contains("pass --advertise"), "{error}");
        }
    }
}
