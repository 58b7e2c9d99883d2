//! The part of `inspect` that says which nodes hold a key.

use ratelimit_client::{KeyOwner, RingStatus};
use serde::Serialize;

use crate::cluster::find_member;
use crate::format::{NodeId, escape};
use crate::output::{Page, RED};

/// Fields are null if unknown.
#[derive(Debug, Serialize)]
pub(super) struct Placement {
    slot: u16,
    owner: Option<NodeId>,
    owner_address: Option<String>,
    epoch: u64,
    version: u64,
    target: Option<NodeId>,
    /// Includes the owner.
    replicas: Vec<ReplicaOutput>,
}

#[derive(Debug, Serialize)]
struct ReplicaOutput {
    node: NodeId,
    address: Option<String>,
    owner: bool,
    /// Null if the owner did not respond.
    in_sync: Option<bool>,
}

impl Placement {
    pub(super) fn new(owner: &KeyOwner, ring: &RingStatus) -> Self {
        let replica = |&node: &u128| ReplicaOutput {
            node: NodeId(node),
            address: find_member(ring, NodeId(node)).map(|member| escape(&member.address)),
            owner: Some(node) == owner.owner,
            in_sync: owner
                .served
                .then(|| Some(node) == owner.owner || owner.in_sync.contains(&node)),
        };
        Self {
            slot: owner.slot,
            owner: owner.owner.map(NodeId),
            owner_address: owner.owner_address.as_deref().map(escape),
            epoch: owner.epoch,
            version: owner.version,
            target: owner.target.map(NodeId),
            replicas: owner.replicas.iter().map(replica).collect(),
        }
    }

    /// Returns the labeled values for [`Page::fields`].
    pub(super) fn fields(&self, page: &Page) -> Vec<(&'static str, String)> {
        let describe = |node: NodeId, address: &Option<String>| match address {
            Some(address) => format!("{} at {address}", node.uuid()),
            None => node.uuid(),
        };
        let owner = match self.owner {
            Some(owner) => describe(owner, &self.owner_address),
            None => page.paint(RED, "unknown"),
        };
        let target = match self.target {
            None => "unknown".to_owned(),
            target if target == self.owner => "same as owner".to_owned(),
            Some(target) => format!("{} (the slot is about to move)", target.uuid()),
        };

        let mut fields = vec![
            ("slot", self.slot.to_string()),
            ("owner", owner),
            ("epoch", self.epoch.to_string()),
            ("version", self.version.to_string()),
            ("target", target),
        ];
        for replica in self.replicas.iter().filter(|replica| !replica.owner) {
            let state = match replica.in_sync {
                Some(true) => "in sync".to_owned(),
                Some(false) => page.paint(RED, "not in sync"),
                None => "sync state unknown (the owner did not respond)".to_owned(),
            };
            let node = describe(replica.node, &replica.address);
            fields.push(("replica", format!("{node}, {state}")));
        }
        fields
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fixtures::{node_id, ring};
    use crate::commands::inspect::InspectOutput;
    use crate::output::Render as _;

    fn inspect(owner: &KeyOwner, ring: &RingStatus) -> InspectOutput {
        InspectOutput {
            policy: None,
            key: "user-7".to_owned(),
            placement: Placement::new(owner, ring),
            state: None,
        }
    }

    #[test]
    fn shows_unknown_owners_and_pending_moves() {
        #[rustfmt::skip]
        let cases = [
            (Some(1), Some(1), "owner    00000001-0000-0000-0000-000000000000 at a:1\nepoch    5\n"),
            (Some(1), Some(1), "target   same as owner\n"),
            (Some(1), Some(2), "target   00000002-0000-0000-0000-000000000000 (the slot is about to move)\n"),
            (None, Some(2), "owner    unknown\n"),
            (None, None, "target   unknown\n"),
        ];
        for (node, target, expected) in cases {
            let owner = KeyOwner {
                epoch: 5,
                owner: node.map(node_id),
                target: target.map(node_id),
                owner_address: Some("a:1".into()),
                ..KeyOwner::default()
            };
            let output = inspect(&owner, &RingStatus::default());
            let text = output.to_plain_text(None);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn shows_whether_replicas_are_in_sync() {
        let mut owner = KeyOwner {
            owner: Some(node_id(1)),
            target: Some(node_id(1)),
            replicas: [1, 2, 3].map(node_id).to_vec(),
            in_sync: vec![node_id(3)],
            ..KeyOwner::default()
        };
        for (served, expected) in [
            (
                true,
                "replica  00000002-0000-0000-0000-000000000000 at 10.0.0.2:7400, not in sync\n\
                 replica  00000003-0000-0000-0000-000000000000, in sync\n",
            ),
            (false, "10.0.0.2:7400, sync state unknown"),
        ] {
            owner.served = served;
            let output = inspect(&owner, &ring(1, &[1, 2], &[]));
            let text = output.to_plain_text(None);
            assert!(text.contains(expected), "{text}");
            let json = serde_json::to_value(&output).unwrap();
            let in_sync = json["replicas"][1]["in_sync"].as_bool();
            assert_eq!(in_sync, served.then_some(false));
        }
    }
}
