//! SWIM over a simulated network: detection time, false positives and invalid packets.

use foca::{Header, Member, Message};
use proptest::prelude::*;
use ratelimit_core::types::{BootCounter, MonoTime, NodeId};
use ratelimit_golden::{SerdeFormats, assert_golden};

use super::network::{Network, SECOND, identity};
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::swim::{Liveness, MAX_MEMBERS, Swim, SwimEffect, SwimEvent};

#[test]
fn nodes_that_announce_to_one_seed_converge() {
    for (count, loss) in [(2, 0), (3, 300), (10, 50), (30, 50)] {
        let mut network = Network::new(count, loss, 7);
        assert!(network.run(15, Network::has_converged), "{count} nodes");
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_killed_node_is_detected_by_all_within_ten_seconds() {
    for (count, seeds) in [(2, 20), (3, 20), (5, 20), (10, 20), (30, 5)] {
        for seed in 1..=seeds {
            let mut network = Network::new(count, 50, seed);
            assert!(network.run(60, Network::has_converged));
            network.run(2, |_| false);
            network.kill(count);
            assert!(
                network.run(10, Network::has_converged),
                "{count} nodes, seed {seed}"
            );
        }
    }
}

#[test]
fn a_lost_connection_speeds_up_detection_without_false_positives() {
    let mut network = Network::new(3, 0, 5);
    assert!(network.run(15, Network::has_converged));
    // The node is alive and refutes the suspicion.
    network.step(NodeId(1), SwimEvent::Suspect { node: NodeId(3) });
    assert_eq!(network.node(1).liveness(NodeId(3)), Some(Liveness::Suspect));
    assert!(network.run(3, |network| {
        network.node(1).liveness(NodeId(3)) == Some(Liveness::Up)
    }));
    network.run(20, |_| false);
    assert_eq!(network.downs, []);
    // The node is dead.
    network.kill(3);
    network.step(NodeId(1), SwimEvent::Suspect { node: NodeId(3) });
    let is_down = |network: &Network| network.node(2).liveness(NodeId(3)) == Some(Liveness::Down);
    assert!(network.run(4, is_down));
}

#[test]
fn a_suspicion_ends_although_its_accuser_is_gone_and_the_suspect_has_missed_it() {
    let is_up = |network: &Network| {
        (2..8).all(|node| network.node(node).liveness(NodeId(8)) == Some(Liveness::Up))
    };
    let mut lingering = 0;
    for seed in (1..60).step_by(2) {
        let mut network = Network::new(8, 0, seed);
        assert!(network.run(15, Network::has_converged));
        let to_suspect = (1..8).map(|node| (NodeId(node), NodeId(8)));
        network.partitioned.extend(to_suspect);
        network.step(NodeId(1), SwimEvent::Suspect { node: NodeId(8) });
        network.run(2, |_| false);
        network.kill(1);
        network.partitioned.clear();

        lingering += u32::from(!network.run(25, is_up));
        assert!(network.run(15, is_up), "seed {seed}");
    }
    assert!(lingering > 0, "another node always had a timer of its own");
}

#[test]
fn a_node_that_reconnects_in_time_is_not_declared_down() {
    let pairs = [(NodeId(1), NodeId(2)), (NodeId(2), NodeId(1))];
    for seed in 1..=10 {
        let mut network = Network::new(2, 0, seed);
        assert!(network.run(15, Network::has_converged));
        network.partitioned.extend(pairs);
        for (node, lost) in pairs {
            network.step(node, SwimEvent::Suspect { node: lost });
        }
        // Outlast the retransmissions, so that neither node hears that it is suspected.
        assert!(!network.run(2, |network| !network.downs.is_empty()));
        network.partitioned.clear();
        for (node, to) in pairs {
            let to = identity(to.0, 1);
            network.step(node, SwimEvent::Announce { to });
        }
        network.run(20, |_| false);
        assert_eq!(network.downs, [], "seed {seed}");
        for (node, other) in pairs {
            let seen = network.node(node.0).liveness(other);
            assert_eq!(seen, Some(Liveness::Up), "seed {seed}");
            assert_eq!(network.node(node.0).identity().renewal, 0);
        }
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn no_healthy_node_is_declared_down_at_five_percent_packet_loss() {
    for seed in 1..=3 {
        let mut network = Network::new(10, 50, seed);
        assert!(network.run(30, Network::has_converged));
        network.run(600, |_| false);
        assert_eq!(network.downs, [], "seed {seed}");
        assert!(network.has_converged());
        // The loss was high enough to cause suspicions, which were refuted in time.
        assert!(network.suspicions > 0, "seed {seed}");
        for node in 1..=10 {
            assert_eq!(network.node(node).identity().renewal, 0);
        }
    }
}

#[test]
fn a_paused_node_suspects_nobody_and_rejoins() {
    for seed in 1..=10 {
        let mut network = Network::new(5, 0, seed);
        assert!(network.run(15, Network::has_converged));
        network.run(5, |_| false);
        network.pause(5);
        network.run(20, |_| false);
        assert_eq!(network.live_members(1), [2, 3, 4]);
        let before = network.downs.len();
        network.resume(5);
        assert!(network.run(20, Network::has_converged), "seed {seed}");
        let declared_down: Vec<_> = network.downs[before..]
            .iter()
            .map(|&(_, _, node)| node)
            .collect();
        assert!(
            declared_down.iter().all(|node| *node == NodeId(5)),
            "seed {seed}: {declared_down:?}"
        );
        assert!(network.node(5).identity().renewal > 0);
    }
}

#[test]
fn membership_converges_after_a_partition_heals() {
    let mut network = Network::new(6, 20, 11);
    assert!(network.run(15, Network::has_converged));
    for a in 1..=3 {
        for b in 4..=6 {
            network
                .partitioned
                .extend([(NodeId(a), NodeId(b)), (NodeId(b), NodeId(a))]);
        }
    }
    network.run(60, |_| false);
    assert_eq!(network.live_members(1), [2, 3]);
    assert_eq!(network.live_members(6), [4, 5]);
    network.partitioned.clear();
    assert!(network.run(30, Network::has_converged));
}

#[test]
fn two_nodes_that_declared_each_other_down_recover_without_reconnecting() {
    let pairs = [(NodeId(1), NodeId(2)), (NodeId(2), NodeId(1))];
    for (seed, extra_seconds) in (1..=10).flat_map(|seed| [(seed, 1), (seed, 60)]) {
        let mut network = Network::new(2, 0, seed);
        assert!(network.run(15, Network::has_converged));
        network.partitioned.extend(pairs);
        let alone = |network: &Network| (1..=2).all(|node| network.live_members(node).is_empty());
        assert!(network.run(15, alone), "seed {seed}");
        // The down notices are lost too.
        network.run(extra_seconds, |_| false);
        network.partitioned.clear();
        let recovered = network.run(10, Network::has_converged);
        assert!(
            recovered,
            "seed {seed}, partitioned for another {extra_seconds} s"
        );
    }
}

#[test]
fn a_restart_replaces_the_old_identity_and_leaving_is_detected_immediately() {
    let mut network = Network::new(4, 0, 3);
    assert!(network.run(15, Network::has_converged));
    network.kill(4);
    network.start(4, 2);
    network.step(NodeId(4), SwimEvent::Announce { to: identity(2, 1) });
    let knows_new_identity = |network: &Network| {
        let known = |n| {
            network
                .node(n)
                .members()
                .any(|(id, _)| *id == identity(4, 2))
        };
        (1..=3).all(known) && network.has_converged()
    };
    assert!(network.run(5, knows_new_identity));
    network.step(NodeId(4), SwimEvent::Leave);
    network.kill(4);
    assert!(network.run(2, Network::has_converged));
}

#[test]
fn a_late_node_waits_longer_before_it_declares_a_member_down() {
    let seconds_until_down = |multiplier| {
        let mut one = Swim::new(identity(1, 1), 1);
        let mut two = Swim::new(identity(2, 1), 2);
        let start = MonoTime::from_ns(SECOND);
        one.step(start, SwimEvent::LocalHealthChanged { multiplier });
        for effect in two.step(start, SwimEvent::Announce { to: identity(1, 1) }) {
            if let SwimEffect::Send { bytes, .. } = effect {
                let from = NodeId(2);
                one.step(start, SwimEvent::Datagram { from, bytes });
            }
        }
        let tenths = (1..1000).find(|tenths| {
            let now = MonoTime::from_ns(SECOND + tenths * SECOND / 10);
            one.step(now, SwimEvent::Tick).contains(&SwimEffect::Alone)
        });
        tenths.unwrap() / 10
    };
    assert_eq!([1, 4].map(seconds_until_down), [5, 20]);
}

#[test]
fn a_node_reports_when_it_is_isolated() {
    let mut one = Swim::new(identity(1, 1), 1);
    let mut two = Swim::new(identity(2, 1), 2);
    let now = MonoTime::from_ns(SECOND);
    let announcement = two.step(now, SwimEvent::Announce { to: identity(1, 1) });
    let [SwimEffect::Send { to, bytes }, SwimEffect::WakeAt(_)] = &announcement[..] else {
        panic!("{announcement:?}");
    };
    assert_eq!(*to, identity(1, 1));
    let from = NodeId(2);
    let bytes = bytes.clone();
    let reply = one.step(now, SwimEvent::Datagram { from, bytes });
    assert!(reply.contains(&SwimEffect::MemberUp {
        member: identity(2, 1)
    }));
    assert!(reply.contains(&SwimEffect::Joined));
    let gone = one.step(now, SwimEvent::Suspect { node: from });
    assert!(gone.contains(&SwimEffect::MemberSuspect {
        member: identity(2, 1)
    }));
    let mut effects = Vec::new();
    let mut now = now;
    for _ in 0..200 {
        now = now.plus(std::time::Duration::from_millis(100));
        effects.extend(one.step(now, SwimEvent::Tick));
    }
    assert!(effects.contains(&SwimEffect::Alone));
    assert!(effects.contains(&SwimEffect::MemberDown {
        member: identity(2, 1)
    }));
}

/// Returns node 1, which knows node 2, and a packet from node 2 to it.
fn connected_pair() -> (Swim, Vec<u8>) {
    let mut one = Swim::new(identity(1, 1), 1);
    let mut two = Swim::new(identity(2, 1), 2);
    let now = MonoTime::from_ns(SECOND);
    let announcement = two.step(now, SwimEvent::Announce { to: identity(1, 1) });
    let bytes = sent(&announcement);
    let from = NodeId(2);
    let feed = one.step(now, SwimEvent::Datagram { from, bytes });
    let bytes = sent(&feed);
    let from = NodeId(1);
    two.step(now, SwimEvent::Datagram { from, bytes });
    let gossip = two.step(now, SwimEvent::Suspect { node: NodeId(1) });
    assert!(gossip.contains(&SwimEffect::MemberSuspect {
        member: identity(1, 1)
    }));
    let mut later = now;
    loop {
        later = later.plus(std::time::Duration::from_millis(100));
        let effects = two.step(later, SwimEvent::Tick);
        if effects
            .iter()
            .any(|effect| matches!(effect, SwimEffect::Send { .. }))
        {
            return (one, sent(&effects));
        }
    }
}

fn sent(effects: &[SwimEffect]) -> Vec<u8> {
    let send = effects.iter().find_map(|effect| {
        if let SwimEffect::Send { bytes, .. } = effect {
            Some(bytes.clone())
        } else {
            None
        }
    });
    send.unwrap()
}

fn members(swim: &Swim) -> Vec<(MemberId, Liveness)> {
    swim.members()
        .map(|(id, liveness)| (id.clone(), liveness))
        .collect()
}

#[test]
fn a_packet_with_a_forged_sender_is_dropped_and_counted() {
    let (mut swim, bytes) = connected_pair();
    let before = members(&swim);
    let now = MonoTime::from_ns(2 * SECOND);
    let from = NodeId(3);
    let effects = swim.step(now, SwimEvent::Datagram { from, bytes });
    assert!(
        !effects
            .iter()
            .any(|effect| matches!(effect, SwimEffect::MemberUp { .. }))
    );
    assert_eq!(members(&swim), before);
    assert_eq!(swim.dropped(), 1);
}

fn other_member(node: u128) -> MemberId {
    let address = Address::new("10.0.0.9:1").unwrap();
    MemberId::new(NodeId(node), address, BootCounter(1))
}

/// Delivers gossip from node 2 that `nodes` are down.
fn receive_down_updates(swim: &mut Swim, nodes: &[u128]) {
    let header = Header {
        src: identity(2, 1),
        src_incarnation: 0,
        dst: identity(1, 1),
        message: Message::Gossip,
    };
    // Each chunk fits in a packet.
    for nodes in nodes.chunks(40) {
        let mut bytes = postcard::to_vec(&header).unwrap();
        bytes.extend(u16::try_from(nodes.len()).unwrap().to_be_bytes());
        for node in nodes {
            let down = Member::down(other_member(*node));
            bytes.extend(postcard::to_vec(&down).unwrap());
        }
        let from = NodeId(2);
        let now = MonoTime::from_ns(2 * SECOND);
        swim.step(now, SwimEvent::Datagram { from, bytes });
    }
}

/// Delivers an announcement from a new node.
fn receive_announcement(swim: &mut Swim, node: u128) {
    let now = MonoTime::from_ns(2 * SECOND);
    let mut new = Swim::new(other_member(node), 1);
    let announcement = new.step(now, SwimEvent::Announce { to: identity(1, 1) });
    let from = NodeId(node);
    let bytes = sent(&announcement);
    swim.step(now, SwimEvent::Datagram { from, bytes });
}

#[test]
fn a_new_node_is_accepted_after_many_have_gone_down() {
    let (mut swim, _) = connected_pair();
    let gone: Vec<u128> = (1000..1255).collect();
    receive_down_updates(&mut swim, &gone);
    assert_eq!(swim.liveness(NodeId(1254)), Some(Liveness::Down));
    receive_announcement(&mut swim, 3);
    assert_eq!(swim.liveness(NodeId(3)), Some(Liveness::Up));
}

#[test]
fn packets_that_exceed_the_member_limit_are_dropped() {
    let (mut swim, _) = connected_pair();
    // Node 2 counts towards the limit too.
    let gone: Vec<u128> = (1000..).take(MAX_MEMBERS - 1).collect();
    receive_down_updates(&mut swim, &gone);
    assert_eq!(swim.members().count(), MAX_MEMBERS);
    assert_eq!(swim.dropped(), 0);
    receive_announcement(&mut swim, 3);
    receive_down_updates(&mut swim, &[4]);
    assert_eq!(swim.members().count(), MAX_MEMBERS);
    assert_eq!(swim.dropped(), 2);
}

#[test]
fn an_announcement_matches_the_golden_vector() {
    let mut two = Swim::new(identity(2, 1), 2);
    let announcement = two.step(
        MonoTime::from_ns(SECOND),
        SwimEvent::Announce { to: identity(1, 3) },
    );
    assert_golden("peer/gossip-packet", "announcement", &sent(&announcement));
}

/// The types belong to `foca`, so an update of that crate could change them.
#[test]
fn the_parts_of_a_packet_match_their_golden_vectors() {
    SerdeFormats::default()
        .check::<Header<MemberId>>("peer/gossip-header")
        .check::<Member<MemberId>>("peer/gossip-update")
        .assert_complete();
}

proptest! {
    #[test]
    fn random_bytes_change_no_member(bytes in proptest::collection::vec(any::<u8>(), 0..1300)) {
        let (mut swim, _) = connected_pair();
        let before = members(&swim);
        let now = MonoTime::from_ns(2 * SECOND);
        swim.step(now, SwimEvent::Datagram { from: NodeId(2), bytes });
        prop_assert_eq!(members(&swim), before);
        prop_assert_eq!(swim.dropped(), 1);
    }

    #[test]
    fn a_corrupted_packet_does_not_panic(
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        length in any::<prop::sample::Index>(),
    ) {
        let (mut swim, mut bytes) = connected_pair();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        bytes.truncate(length.index(bytes.len()) + 1);
        let now = MonoTime::from_ns(2 * SECOND);
        swim.step(now, SwimEvent::Datagram { from: NodeId(2), bytes });
        for n in 0..100 {
            swim.step(now.plus(std::time::Duration::from_millis(n * 100)), SwimEvent::Tick);
        }
        prop_assert!(swim.members().count() <= MAX_MEMBERS);
    }
}
