//! Which slots a node reports as contradicted.

use std::collections::BTreeMap;

use proptest::prelude::*;
use ratelimit_core::types::{MonoTime, Replicas, SlotConfig, SlotRecord};

use super::{epoch, node, slot};
use crate::consensus::{Consensus, ConsensusConfig, ConsensusEvent, ConsensusMessage};

fn announce(consensus: &mut Consensus, peer: u128, chosen: SlotConfig) {
    let slot = slot(0);
    let records = vec![SlotRecord { slot, chosen }];
    let event = ConsensusEvent::Received {
        from: node(peer),
        message: ConsensusMessage::Chosen { records },
    };
    consensus.step(MonoTime::default(), event);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// In each step, a peer disconnects, and may return with any configuration.
    #[test]
    fn a_slot_is_reported_exactly_while_a_connected_peer_disagrees(
        steps in prop::collection::vec((2..5_u128, prop::option::of((1..5_u64, 1..5_u64))), 1..10),
    ) {
        let mut consensus = Consensus::new(node(1), Vec::new(), ConsensusConfig::default(), 0);
        let mut claims = BTreeMap::new();
        for (peer, claim) in steps {
            claims.remove(&peer);
            let event = ConsensusEvent::Disconnected { peer: node(peer) };
            consensus.step(MonoTime::default(), event);
            if let Some((version, counter)) = claim {
                let chosen = SlotConfig {
                    version,
                    epoch: epoch(counter, 2),
                    owner: node(2),
                    replicas: Replicas::single(node(2)),
                };
                claims.insert(peer, chosen);
                announce(&mut consensus, peer, chosen);
            }

            // One round of anti-entropy.
            for (&peer, &chosen) in &claims {
                announce(&mut consensus, peer, chosen);
            }
            let local = consensus.acceptor_state(slot(0));
            let is_contradicted = claims.values().any(|claim| !local.agrees_with(claim));
            prop_assert_eq!(consensus.contradicted_slots().count(), usize::from(is_contradicted));
        }
    }
}
