//! The part of `inspect` that says which nodes hold a key.

use ratelimit_client::admin::{KeyOwner, RingStatus};
use serde::Serialize;

use crate::cluster::find_member;
use crate::format::{DisplayNodeId, escape};
use crate::output::{Page, RED};

/// Fields are null if unknown.
#[derive(Debug, Serialize)]
pub(super) struct Placement {
    slot: u16,
    owner: Option<DisplayNodeId>,
    owner_address: Option<String>,
    epoch: Option<u64>,
    version: Option<u64>,
    target: Option<DisplayNodeId>,
    /// Includes the owner.
    replicas: Vec<ReplicaOutput>,
}

#[derive(Debug, Serialize)]
struct ReplicaOutput {
    node: DisplayNodeId,
    address: Option<String>,
    owner: bool,
    /// Null if the owner did not respond.
    in_sync: Option<bool>,
}

impl Placement {
    pub(super) fn new(view: &KeyOwner, ring: &RingStatus) -> Self {
        let owner = view.owner.as_ref();
        let replica = |&node: &u128| {
            let is_owner = owner.is_some_and(|owner| owner.node == node);
            ReplicaOutput {
                node: DisplayNodeId(node),
                address: find_member(ring, DisplayNodeId(node))
                    .map(|member| escape(&member.address)),
                owner: is_owner,
                in_sync: view
                    .in_sync
                    .as_ref()
                    .map(|in_sync| is_owner || in_sync.contains(&node)),
            }
        };
        Self {
            slot: view.slot,
            owner: owner.map(|owner| DisplayNodeId(owner.node)),
            owner_address: owner.and_then(|owner| owner.address.as_deref()).map(escape),
            epoch: owner.map(|owner| owner.epoch),
            version: owner.map(|owner| owner.version),
            target: view.target.map(DisplayNodeId),
            replicas: view.replicas.iter().map(replica).collect(),
        }
    }

    /// Returns the labeled values for [`Page::fields`].
    pub(super) fn fields(&self, page: &Page) -> Vec<(&'static str, String)> {
        let describe = |node: DisplayNodeId, address: &Option<String>| match address {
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

        let mut fields = vec![("slot", self.slot.to_string()), ("owner", owner)];
        fields.extend(self.epoch.map(|epoch| ("epoch", epoch.to_string())));
        fields.extend(self.version.map(|version| ("version", version.to_string())));
        fields.push(("target", target));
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
    use ratelimit_client::admin::SlotOwner;

    use super::*;
    use crate::cluster::fixtures::{node_id, ring};
    use crate::commands::inspect::InspectOutput;
    use crate::output::Render as _;

    fn slot_owner(node: u16) -> SlotOwner {
        SlotOwner {
            node: node_id(node),
            address: Some("a:1".into()),
            epoch: 5,
            version: 1,
        }
    }

    fn inspect(owner: &KeyOwner, ring: &RingStatus) -> InspectOutput {
        InspectOutput {
            policy: None,
            key: "user-7".to_owned(),
            placement: Placement::new(owner, ring),
            state: None,
            explanation: None,
            recent_denials: None,
        }
    }

    #[test]
    fn shows_unknown_owners_and_pending_moves() {
        #[rustfmt::skip]
        let cases = [
            (Some(1), Some(1), "owner    00000001-0000-0000-0000-000000000000 at a:1\nepoch    5\n"),
            (Some(1), Some(1), "target   same as owner\n"),
            (Some(1), Some(2), "target   00000002-0000-0000-0000-000000000000 (the slot is about to move)\n"),
            (None, Some(2), "owner   unknown\n"),
            (None, None, "target  unknown\n"),
        ];
        for (node, target, expected) in cases {
            let owner = KeyOwner {
                owner: node.map(slot_owner),
                target: target.map(node_id),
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
            owner: Some(slot_owner(1)),
            target: Some(node_id(1)),
            replicas: [1, 2, 3].map(node_id).to_vec(),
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
            owner.in_sync = served.then(|| vec![node_id(3)]);
            let output = inspect(&owner, &ring(1, &[1, 2], &[]));
            let text = output.to_plain_text(None);
            assert!(text.contains(expected), "{text}");
            let json = serde_json::to_value(&output).unwrap();
            let in_sync = json["replicas"][1]["in_sync"].as_bool();
            assert_eq!(in_sync, served.then_some(false));
        }
    }
}
