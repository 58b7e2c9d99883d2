//! Finds the node that `--node` names.

use ratelimit_client::Error;
use ratelimit_client::admin::{Admin, RingNode, RingStatus};

use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{DisplayNodeId, join};

/// The `--node` option of the commands that otherwise query every node.
#[derive(Debug, clap::Args)]
pub(crate) struct OneNodeArgs {
    /// Ask only one node
    ///
    /// NODE is the node's host:port, or the first characters of its ID. If you pass --node without
    /// a value, the command asks the first endpoint that responds.
    #[arg(long, value_name = "NODE")]
    #[expect(clippy::option_option, reason = "clap's type for an optional value")]
    node: Option<Option<String>>,
}

impl OneNodeArgs {
    pub(crate) const fn is_given(&self) -> bool {
        self.node.is_some()
    }

    /// Runs `request` on a new connection to the node.
    pub(crate) async fn query<T>(
        &self,
        connector: &Connector,
        request: impl AsyncFnOnce(&Admin) -> Result<T, Error>,
    ) -> Result<T, CliError> {
        let Some(Some(name)) = &self.node else {
            return connector.with_admin(request).await;
        };
        // An address needs no lookup, so it can be asked while all other nodes are unreachable.
        if is_address(name) {
            return connector
                .with_admin_at(name, REQUEST_TIMEOUT, request)
                .await;
        }
        with_member(connector, name, async |admin, _| Ok(request(admin).await?)).await
    }
}

/// Looks up the member `name` at an endpoint. Runs `f` with a connection to that member, and with
/// the member's own view of the ring.
pub(crate) async fn with_member<T>(
    connector: &Connector,
    name: &str,
    f: impl AsyncFnOnce(&Admin, &RingStatus) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let look_up_and_run = async |endpoint: &Admin| {
        let ring = endpoint.ring().await?;
        let member = resolve_node(&ring, name)?;
        if member.node == ring.node {
            return f(endpoint, &ring).await;
        }

        // Another node may have taken over the member's address.
        let address = &member.address;
        let verify_and_run = async |admin: &Admin| {
            let ring = admin.ring().await?;
            let expected = DisplayNodeId(member.node);
            let found = DisplayNodeId(ring.node);
            if found != expected {
                let message = format!("expected {expected} at {address}, but found {found}");
                return Err(CliError::message(Exit::Unreachable, message));
            }
            f(admin, &ring).await
        };
        connector
            .with_admin_at(address, REQUEST_TIMEOUT, verify_and_run)
            .await
    };
    connector.with_admin(look_up_and_run).await
}

fn is_address(name: &str) -> bool {
    name.contains(':')
}

/// Finds the node with the address or unique ID prefix `name`. A departed node matches only if no
/// current member does.
pub(crate) fn resolve_node<'r>(ring: &'r RingStatus, name: &str) -> Result<&'r RingNode, CliError> {
    // Logs print IDs without dashes.
    let prefix = name.to_lowercase().replace('-', "");
    let is_match = |node: &&RingNode| {
        if is_address(name) {
            node.address == name
        } else {
            format!("{:032x}", node.node).starts_with(&prefix)
        }
    };

    let members = || ring.nodes.iter().filter(|node| !node.state.has_departed());
    let mut matches: Vec<_> = members().filter(is_match).collect();
    if matches.is_empty() {
        matches = ring.nodes.iter().filter(is_match).collect();
    }

    let message = match matches[..] {
        [node] => return Ok(node),
        [] => format!("no node matches `{name}`"),
        _ => format!("several nodes match `{name}`"),
    };
    let known = members().map(|node| format!("{} at {}", DisplayNodeId(node.node), node.address));
    let hint = format!("the members are {}", join(known, ", "));
    Err(CliError::message(Exit::Usage, message).hint(hint))
}

#[cfg(test)]
mod tests {
    use ratelimit_client::admin::NodeState;

    use super::*;
    use crate::cluster::fixtures::{node_id, ring};

    #[test]
    fn nodes_are_resolved_by_address_or_id_prefix() {
        let mut ring = ring(0xaaaa, &[0xaaaa, 0xaabb, 0xcc00, 0xeeee], &[]);
        // The first node has replaced the last one at the same address.
        ring.nodes[3].address = ring.nodes[0].address.clone();
        ring.nodes[3].state = NodeState::Removed;
        for (name, expected) in [
            ("0000cc", 0xcc00),
            ("0000CC00", 0xcc00),
            ("0000aab", 0xaabb),
            (&DisplayNodeId(node_id(0xaabb)).uuid(), 0xaabb),
            ("10.0.0.1:7400", 0xaaaa),
            ("0000ee", 0xeeee),
        ] {
            assert_eq!(resolve_node(&ring, name).unwrap().node, node_id(expected));
        }
        for (name, expected) in [
            ("0000aa", "several nodes match"),
            ("", "several nodes match"),
            ("dd", "no node matches `dd`"),
            ("10.0.0.9:7400", "no node matches"),
        ] {
            let error = resolve_node(&ring, name).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
