//! Remembers the peers that have shaken hands with this node, until the roster has caught up.

use std::collections::BTreeMap;
use std::time::Duration;

use ratelimit_core::types::{MonoTime, NodeId};

use crate::gossip::identity::MemberId;
use crate::gossip::roster::{MAX_NODES, Roster};

/// A peer sends its roster entry as soon as it has connected. One that has not done so after this
/// long is gone, and needs another handshake to come back.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The latest handshake of each incarnation that the roster did not have at the time.
#[derive(Debug, Default)]
pub(super) struct Newcomers(BTreeMap<NodeId, (MemberId, MonoTime)>);

impl Newcomers {
    pub(super) fn record(&mut self, peer: &MemberId, roster: &Roster, now: MonoTime) {
        self.prune(roster, now);
        if !is_known(peer, roster) && self.0.len() < MAX_NODES {
            self.0.insert(peer.node, (peer.clone(), now));
        }
    }

    pub(super) fn list(&mut self, roster: &Roster, now: MonoTime) -> Vec<MemberId> {
        self.prune(roster, now);
        self.0.values().map(|(peer, _)| peer.clone()).collect()
    }

    fn prune(&mut self, roster: &Roster, now: MonoTime) {
        self.0
            .retain(|_, (peer, at)| !is_known(peer, roster) && now.since(*at) < MAX_AGE);
    }
}

fn is_known(peer: &MemberId, roster: &Roster) -> bool {
    let entry = roster.get(peer.node);
    entry.is_some_and(|entry| entry.boot_counter >= peer.boot_counter || entry.is_removed())
}
