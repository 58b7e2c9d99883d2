//! `ratelimitd dev`: runs throwaway nodes in a temporary directory.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use distributed_rate_limiter::config::{PolicyFile, PolicyFileWatcher};
use distributed_rate_limiter::node::{Node, NodeOptions};
use distributed_rate_limiter::policy::PolicySet;
use distributed_rate_limiter::telemetry;
use distributed_rate_limiter::transport::Role;
use distributed_rate_limiter::transport::tls::Credentials;

use crate::arguments::Dev;
use crate::serve::Startup;
use crate::signals::{self, SignalListener};
use crate::{certificates, files, serve};

const SAMPLE: &str = include_str!("../../../config/limits.toml");

const MIN_NODES_FOR_REPLICATION: usize = 3;

/// The default HTTP port is the QUIC port plus this.
const HTTP_PORT_OFFSET: u16 = 80;

/// Short, because the nodes' data is discarded anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The sample policies with inline limits enabled, so that every feature can be tried.
fn sample() -> String {
    SAMPLE.replace(
        "\nallow_request_limits = false\n",
        "\nallow_request_limits = true\n",
    )
}

/// Runs the nodes until they are stopped.
pub(crate) fn run(arguments: &Dev) -> anyhow::Result<()> {
    let level = arguments.log_level.as_deref().unwrap_or("info");
    telemetry::init(arguments.log_format.unwrap_or_default(), level)?;
    let temp_dir = tempfile::Builder::new()
        .prefix("ratelimit-dev-")
        .tempdir()?;
    let certs = temp_dir.path().join("certs");
    certificates::generate(&certs, &[arguments.listen.ip().to_string()])?;
    let file = if let Some(file) = &arguments.policies {
        file.clone()
    } else {
        let file = temp_dir.path().join("limits.toml");
        std::fs::write(&file, sample()).context("cannot write the sample policies")?;
        file
    };
    let mut watcher = PolicyFileWatcher::start(PolicyFile::new(&file));
    let mut policies = watcher.load()?;
    let mut listener = SignalListener::start(signals::on_closed_terminal())?;
    let mut nodes: Vec<Node> = Vec::new();
    for index in 0..arguments.nodes {
        let first = nodes.first().map(|node| connect_address(node.address()));
        let options = options(arguments, temp_dir.path(), index, first)?;
        let startup = serve::start_interruptible(options, Ok(policies.clone()), &mut listener)
            .with_context(|| format!("cannot start node {} of {}", index + 1, arguments.nodes))?;
        match startup {
            Startup::Serving(node) => nodes.push(node),
            Startup::Interrupted(node) => {
                nodes.extend(node);
                return serve::stop(nodes, STOP_TIMEOUT, listener);
            }
        }
        // The first node has logged them.
        policies.warnings.clear();
    }
    print_banner(&Banner {
        addresses: nodes
            .iter()
            .map(|node| connect_address(node.address()))
            .collect(),
        certs,
        policies: file,
        policy: first_policy(&policies.value),
        replicas: arguments.replicas,
        http: nodes
            .first()
            .and_then(Node::http_address)
            .map(connect_address),
        resp: nodes
            .first()
            .and_then(Node::resp_address)
            .map(connect_address),
    });
    serve::run_until_stopped(&nodes, &mut watcher, &mut listener);
    serve::stop(nodes, STOP_TIMEOUT, listener)
}

/// Options for the node with the given zero-based index. Node 0 creates the cluster and the others
/// join it at `first`.
fn options(
    arguments: &Dev,
    temp_dir: &Path,
    index: u16,
    first: Option<SocketAddr>,
) -> anyhow::Result<NodeOptions> {
    let certs = temp_dir.join("certs");
    let node_dir = temp_dir.join(format!("node-{}", index + 1));
    let credentials = match first {
        None => Credentials::load(&certs, Role::Node)?,
        Some(_) => certificates::generate_for_node(
            &certs,
            &node_dir.join("certs"),
            &format!("node-{}", index + 1),
            &arguments.listen.ip().to_string(),
        )?,
    };
    let mut options = NodeOptions::new(credentials);
    options.listen = nth_address(arguments.listen, index)?;
    options.cluster.advertise = Some(connect_address(options.listen).to_string());
    options.workers = match (arguments.workers, arguments.nodes) {
        (Some(workers), _) => workers,
        (None, 1) => 0,
        (None, _) => 1,
    };
    options.data_dir = Some(node_dir.join("data"));
    options.create = first.is_none();
    options.cluster.replicas = arguments.replicas;
    options.cluster.join = first.iter().map(ToString::to_string).collect();
    options.drain_timeout = STOP_TIMEOUT;
    let fd_limit = files::max_tcp_connections(arguments.nodes);
    options.max_tcp_connections = options.max_tcp_connections.min(fd_limit);
    options.http.listen = first.is_none().then(|| http_address(arguments));
    options.resp.listen = arguments
        .resp
        .map(|first| nth_address(first, index))
        .transpose()?;
    Ok(options)
}

/// The HTTP address of the first node.
fn http_address(arguments: &Dev) -> SocketAddr {
    let first = arguments.resp.map_or(0, |resp| resp.port());
    let resp = first..first.saturating_add(arguments.nodes);
    let default = SocketAddr::from((
        Ipv4Addr::LOCALHOST,
        http_port(arguments.listen.port(), &resp),
    ));
    arguments.http.unwrap_or(default)
}

/// The default HTTP port for a QUIC port, skipping the Redis ports in `resp`. Returns 0 (any free
/// port) if there is none.
fn http_port(listen: u16, resp: &Range<u16>) -> u16 {
    match listen.checked_add(HTTP_PORT_OFFSET) {
        Some(port) if listen > 0 && resp.contains(&port) => resp.end,
        Some(port) if listen > 0 => port,
        Some(_) | None => 0,
    }
}

/// Nodes use consecutive ports starting at `first`, or any free port if that is 0.
fn nth_address(first: SocketAddr, index: u16) -> anyhow::Result<SocketAddr> {
    let port = match first.port() {
        0 => Some(0),
        port => port.checked_add(index),
    };
    let port = port.context("not enough ports above the --listen port")?;
    Ok(SocketAddr::new(first.ip(), port))
}

/// Replaces a wildcard listen address with loopback.
fn connect_address(address: SocketAddr) -> SocketAddr {
    if !address.ip().is_unspecified() {
        return address;
    }
    if address.is_ipv4() {
        SocketAddr::from((Ipv4Addr::LOCALHOST, address.port()))
    } else {
        SocketAddr::from((Ipv6Addr::LOCALHOST, address.port()))
    }
}

fn first_policy(set: &PolicySet) -> String {
    let first = set.policies.keys().next();
    first.map_or("api", String::as_str).to_owned()
}

/// The usage hints that are printed after startup.
struct Banner {
    addresses: Vec<SocketAddr>,
    certs: PathBuf,
    policies: PathBuf,
    policy: String,
    replicas: u8,
    http: Option<SocketAddr>,
    resp: Option<SocketAddr>,
}

fn print_banner(banner: &Banner) {
    let exe_dir = std::env::current_exe()
        .ok()
        .and_then(|exe| Some(exe.parent()?.to_owned()));
    let ctl = exe_dir
        .map(|dir| dir.join("ratelimitctl"))
        .filter(|ctl| ctl.exists());
    let ctl = ctl.map_or_else(
        || "ratelimitctl".to_owned(),
        |ctl| ctl.display().to_string(),
    );
    // A closed pipe, as with `| head`, must not stop the nodes.
    writeln!(io::stdout(), "{}", banner.text(&ctl)).ok();
}

impl Banner {
    fn text(&self, ctl: &str) -> String {
        let addresses: Vec<_> = self.addresses.iter().map(ToString::to_string).collect();
        let several = addresses.len() > 1;
        let subject = if several {
            format!("A development cluster of {} nodes", addresses.len())
        } else {
            "A development node".to_owned()
        };
        let policy = &self.policy;
        let policies = self.policies.display();
        let mut lines = vec![
            format!("{ctl} check {policy} user-42"),
            format!("{ctl} inspect {policy} user-42"),
            format!("{ctl} status"),
            format!("{ctl} load --policy {policy} --keys 1000 --concurrency 64 --duration 5s"),
        ];
        if let Some(http) = self.http {
            lines.push(format!(
                "curl -i 'http://{http}/v1/check/{policy}?key=user-42'"
            ));
        }
        if let Some(resp) = self.resp {
            let (ip, port) = (resp.ip(), resp.port());
            lines.push(format!(
                "redis-cli -h {ip} -p {port} RATELIMIT {policy} user-42"
            ));
        }
        let policy_hint = if several {
            lines.push(format!("{ctl} ring"));
            lines.push(format!("{ctl} owner user-42"));
            lines.push(format!("{ctl} top"));
            // Draining needs a node to spare.
            if let Some(last) = addresses.last()
                && (self.replicas == 1 || addresses.len() > MIN_NODES_FOR_REPLICATION)
            {
                lines.push(format!("{ctl} node drain --node {last}"));
                lines.push(format!("{ctl} node resume --node {last}"));
            }
            if self.replicas > 1 {
                lines.push(format!("{ctl} cluster status"));
                lines.push(format!("{ctl} slot --key user-42"));
                lines.push(format!("{ctl} cluster set replicas 1"));
            } else if addresses.len() >= MIN_NODES_FOR_REPLICATION {
                lines.push(format!("{ctl} cluster set replicas 3"));
            }
            format!("Policies: {policies} (after editing, run: {ctl} policy apply {policies})")
        } else {
            format!("Policies: {policies} (reloaded when the file changes)")
        };
        format!(
            "{subject} is running. Its data is deleted when it stops (Ctrl-C).\n\
                         {policy_hint}\n\
                         \n\
                         Try it from another terminal:\n\
             \n  export RATELIMIT_ENDPOINT={endpoint} RATELIMIT_CERTS={certs}\n  {lines}\n",
            endpoint = addresses.join(","),
            certs = self.certs.display(),
            lines = lines.join("\n  "),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_use_consecutive_ports() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        for (first, index, expected) in [
            ("127.0.0.1:7400", 0, Some("127.0.0.1:7400")),
            ("[::1]:7400", 2, Some("[::1]:7402")),
            ("127.0.0.1:0", 2, Some("127.0.0.1:0")),
            ("127.0.0.1:65535", 1, None),
        ] {
            let actual = nth_address(address(first), index).ok();
            assert_eq!(actual, expected.map(address), "{first} {index}");
        }
    }

    #[test]
    fn wildcard_addresses_are_replaced_with_loopback() {
        for (bound, expected) in [
            ("0.0.0.0:7400", "127.0.0.1:7400"),
            ("[::]:7400", "[::1]:7400"),
            ("10.0.0.1:7400", "10.0.0.1:7400"),
        ] {
            let actual = connect_address(bound.parse().unwrap());
            assert_eq!(actual.to_string(), expected);
        }
    }

    #[test]
    fn the_http_port_skips_the_redis_ports() {
        for (listen, resp, expected) in [
            (7400, 0..3, 7480),
            (7400, 7479..7482, 7482),
            (7400, 7481..7484, 7480),
            (0, 0..3, 0),
            (65_500, 0..1, 0),
        ] {
            assert_eq!(http_port(listen, &resp), expected, "{listen} {resp:?}");
        }
    }

    #[test]
    fn the_sample_allows_inline_limits() {
        assert!(!SAMPLE.contains("\nallow_request_limits = true\n"));
        assert!(sample().contains("\nallow_request_limits = true\n"));
    }

    #[test]
    fn the_banner_lists_all_nodes_and_the_applicable_commands() {
        let banner = |count: u16, replicas: u8| Banner {
            addresses: (0..count)
                .map(|index| nth_address(SocketAddr::from(([127, 0, 0, 1], 7400)), index).unwrap())
                .collect(),
            certs: "/c".into(),
            policies: "/p".into(),
            policy: "api".into(),
            replicas,
            http: Some(SocketAddr::from(([127, 0, 0, 1], 7480))),
            resp: None,
        };
        let one = banner(1, 1).text("ctl");
        assert!(!one.contains("ctl ring"), "{one}");
        assert!(one.contains("RATELIMIT_ENDPOINT=127.0.0.1:7400 "), "{one}");
        let three = banner(3, 1).text("ctl");
        for expected in [
            "cluster of 3 nodes",
            "curl -i 'http://127.0.0.1:7480/v1/check/api?key=user-42'",
            "RATELIMIT_ENDPOINT=127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402 ",
            "\n  ctl ring\n",
            "ctl node drain --node 127.0.0.1:7402",
            "ctl policy apply /p",
            "\n  ctl cluster set replicas 3\n",
        ] {
            assert!(three.contains(expected), "{expected} in {three}");
        }
        let replicated = banner(3, 3).text("ctl");
        for expected in [
            "cluster status",
            "slot --key user-42",
            "cluster set replicas 1",
        ] {
            assert!(
                replicated.contains(&format!("\n  ctl {expected}\n")),
                "{replicated}"
            );
        }
        assert!(!banner(2, 1).text("ctl").contains("replicas"));
    }
}
