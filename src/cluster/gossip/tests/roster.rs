//! Roster merging, encoding and new members.

use proptest::prelude::*;
use ratelimit_core::protocol::member_status::{
    MemberStatus, OwnerEligibility, ReplicaEligibility, UnfitReason,
};
use ratelimit_core::types::{BootCounter, MAX_KNOWN_NODES, MAX_WEIGHT, NodeId};
use ratelimit_golden::assert_golden;

use crate::gossip::history::RosterHistory;
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::roster::{MAX_NODES, Roster, RosterEntry, RosterError};

fn entry(node: u128, boot_counter: u64, revision: u64, status: ReplicaEligibility) -> RosterEntry {
    RosterEntry {
        node: NodeId(node),
        boot_counter: BootCounter(boot_counter),
        revision,
        status: status.into(),
        weight: 1,
        addresses: vec![Address::new("a.example:7400").unwrap()],
        certificate: Some("a".to_owned()),
        zone: None,
    }
}

fn roster_of(entries: impl IntoIterator<Item = RosterEntry>) -> Roster {
    let mut roster = Roster::default();
    for entry in entries {
        roster.merge(entry).unwrap();
    }
    roster
}

#[test]
fn newer_entries_win_and_tombstones_win_over_them() {
    use ReplicaEligibility::{Drained, Eligible, Left, Removed};
    // The second entry of each pair wins.
    let cases = [
        ((1, 1, Eligible), (1, 2, Eligible)),
        ((1, 9, Eligible), (2, 1, Eligible)),
        ((1, 1, Eligible), (1, 2, Drained)),
        ((1, 9, Eligible), (1, 1, Left)),
        ((1, 9, Drained), (1, 1, Left)),
        ((1, 9, Left), (2, 1, Eligible)),
        ((9, 9, Eligible), (1, 1, Removed)),
        ((9, 9, Left), (1, 1, Removed)),
    ];
    for ((boot_counter, revision, status), winner) in cases {
        let loser = entry(1, boot_counter, revision, status);
        let winner = entry(1, winner.0, winner.1, winner.2);
        for order in [[&loser, &winner], [&winner, &loser]] {
            let roster = roster_of(order.map(Clone::clone));
            assert_eq!(roster.get(NodeId(1)), Some(&winner), "{loser:?}");
        }
    }
}

fn any_entry() -> impl Strategy<Value = RosterEntry> {
    let replica = prop_oneof![
        Just(ReplicaEligibility::Eligible),
        Just(ReplicaEligibility::Drained),
        Just(ReplicaEligibility::Leaving),
        Just(ReplicaEligibility::Left),
        Just(ReplicaEligibility::Removed)
    ];
    let owner = prop_oneof![
        Just(OwnerEligibility::Eligible),
        Just(OwnerEligibility::Stopping),
        Just(OwnerEligibility::Unfit(UnfitReason::LosingPackets))
    ];
    let status = (replica, owner).prop_map(|(replica, owner)| MemberStatus { replica, owner });
    let hosts = prop::collection::vec(0..3_u8, 1..4);
    let numbers = (1..4_u128, 0..3_u64, 0..3_u64, 1..=MAX_WEIGHT);
    (numbers, status, hosts, "[a-c]{0,2}", "[a-c\u{e4}]{0,2}").prop_map(
        |((node, boot_counter, revision, weight), status, hosts, certificate, zone)| {
            let address = |n| Address::new(&format!("h{n}:1")).unwrap();
            RosterEntry {
                status,
                weight,
                addresses: hosts.into_iter().map(address).collect(),
                certificate: Some(certificate),
                zone: Some(zone),
                ..entry(node, boot_counter, revision, status.replica)
            }
        },
    )
}

proptest! {
    #[test]
    fn merging_is_commutative_and_idempotent(
        entries in prop::collection::vec(any_entry(), 0..12),
        repeats in prop::collection::vec(any::<prop::sample::Index>(), 0..8),
    ) {
        let once = roster_of(entries.clone());
        let mut backwards: Vec<_> = entries.iter().rev().cloned().collect();
        if !entries.is_empty() {
            backwards.extend(repeats.iter().map(|index| index.get(&entries).clone()));
        }
        let other = roster_of(backwards);
        prop_assert_eq!(&once, &other);
        prop_assert_eq!(once.digest(), other.digest());
    }

    #[test]
    fn encoding_round_trips(entries in prop::collection::vec(any_entry(), 0..6)) {
        let roster = roster_of(entries);
        prop_assert_eq!(Roster::from_bytes(&roster.to_bytes()), Some(roster));
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut versioned = vec![1];
        versioned.extend_from_slice(&bytes);
        for bytes in [bytes, versioned] {
            if let Some(roster) = Roster::from_bytes(&bytes) {
                prop_assert_eq!(Roster::from_bytes(&roster.to_bytes()), Some(roster));
            }
        }
    }
}

#[test]
fn encoding_matches_the_golden_vector() {
    let mut first = entry(1, 2, 3, ReplicaEligibility::Drained);
    first.weight = 4;
    first.zone = Some("z".to_owned());
    let mut roster = roster_of([first]);
    roster.merge_history(&RosterHistory::replicated());
    roster.merge_history(&RosterHistory::inherited(NodeId(300), NodeId(5)));
    let bytes = roster.to_bytes();
    assert_golden("disk/meta", "roster", &bytes);
    assert_golden("derived", "roster digest", &roster.digest().to_be_bytes());
    for len in 0..bytes.len() {
        assert_eq!(Roster::from_bytes(&bytes[..len]), None);
    }
    assert_eq!(Roster::from_bytes(&bytes), Some(roster));
}

#[test]
fn the_ring_consists_of_the_nodes_that_may_hold_replicas() {
    use ReplicaEligibility::{Drained, Eligible, Leaving, Left, Removed};
    let members = |roster: &Roster| -> Vec<(NodeId, u32)> {
        roster
            .ring_members()
            .map(|entry| (entry.node, entry.weight))
            .collect()
    };
    let mut heavy = entry(1, 1, 1, Eligible);
    heavy.weight = 3;
    let mut stopping = entry(5, 1, 1, Eligible);
    stopping.status.owner = OwnerEligibility::Stopping;
    let mut drained_and_stopping = entry(7, 1, 1, Drained);
    drained_and_stopping.status.owner = OwnerEligibility::Stopping;
    let mut roster = roster_of([
        stopping,
        drained_and_stopping,
        entry(8, 1, 1, Leaving),
        heavy,
        entry(2, 1, 1, Drained),
        entry(3, 1, 1, Left),
        entry(4, 1, 1, Removed),
    ]);
    assert_eq!(members(&roster), [(NodeId(1), 3), (NodeId(5), 1)]);
    assert!(roster.retire(NodeId(1)));
    assert!(!roster.retire(NodeId(1)));
    assert_eq!(members(&roster), [(NodeId(5), 1)]);
    assert!(roster.remove(NodeId(5)));
    assert!(!roster.retire(NodeId(5)));
    assert!(!roster.remove(NodeId(6)));
    assert_eq!(members(&roster), []);
}

#[test]
fn publishing_supersedes_the_previous_revision() {
    let mut roster = roster_of([entry(1, 2, 4, ReplicaEligibility::Drained)]);
    let own = entry(1, 2, 0, ReplicaEligibility::Drained);
    assert_eq!(roster.publish(own.clone()), Ok(false));
    let mut heavier = own;
    heavier.weight = 2;
    assert_eq!(roster.publish(heavier), Ok(true));
    assert_eq!(roster.get(NodeId(1)).map(|entry| entry.revision), Some(5));
    assert_eq!(
        roster.publish(entry(1, 3, 0, ReplicaEligibility::Eligible)),
        Ok(true)
    );
    assert_eq!(
        roster.publish(entry(1, 2, 0, ReplicaEligibility::Eligible)),
        Ok(false)
    );
    assert!(roster.remove(NodeId(1)));
    let repeats = roster.publish(entry(1, 9, 0, ReplicaEligibility::Eligible));
    assert_eq!(repeats, Err(RosterError::Removed { node: NodeId(1) }));
}

#[test]
fn limits_are_enforced() {
    let mut roster = Roster::default();
    let max_nodes = u128::try_from(MAX_NODES).unwrap();
    // Removed nodes do not count as members.
    for node in 1000..=1000 + max_nodes {
        let removed = entry(node, 1, 1, ReplicaEligibility::Removed);
        assert_eq!(roster.merge(removed), Ok(true));
    }
    for node in 1..=max_nodes {
        assert_eq!(
            roster.merge(entry(node, 1, 1, ReplicaEligibility::Eligible)),
            Ok(true)
        );
    }
    let one_more = entry(max_nodes + 1, 1, 1, ReplicaEligibility::Eligible);
    assert_eq!(roster.merge(one_more), Err(RosterError::Full));
    assert_eq!(
        roster.merge(entry(1, 1, 1, ReplicaEligibility::Eligible)),
        Ok(false)
    );
    assert_eq!(
        roster.merge(entry(1, 1, 2, ReplicaEligibility::Eligible)),
        Ok(true)
    );
    assert_eq!(Roster::from_bytes(&roster.to_bytes()), Some(roster));

    let valid = entry(1, 1, 1, ReplicaEligibility::Eligible);
    let mut invalid = [(); 5].map(|()| valid.clone());
    invalid[0].addresses.clear();
    invalid[1].weight = 0;
    invalid[2].weight = MAX_WEIGHT + 1;
    invalid[3].certificate = Some("c".repeat(65));
    invalid[4].zone = Some("a\nb".to_owned());
    for entry in invalid {
        let node = entry.node;
        let result = Roster::default().merge(entry);
        assert_eq!(result, Err(RosterError::InvalidEntry { node }));
    }
}

#[test]
fn the_capacity_warning_starts_early_and_repeats_in_steps() {
    let mut roster = Roster::default();
    let mut warnings = Vec::new();
    for known in 0..MAX_KNOWN_NODES {
        let removed = entry(known as u128, 1, 1, ReplicaEligibility::Removed);
        assert_eq!(roster.merge(removed), Ok(true));
        warnings.extend(roster.capacity_warning(known));
        assert_eq!(
            roster.capacity_warning(known + 1),
            None,
            "no node has joined"
        );
    }
    assert_eq!(warnings, [1023, 895, 767, 639, 511, 383, 255, 127]);
    let one_more = entry(u128::MAX, 1, 1, ReplicaEligibility::Eligible);
    assert_eq!(roster.merge(one_more), Err(RosterError::Full));
}

#[test]
fn a_false_identity_is_rejected_with_the_reason() {
    const CLONED: &str = "was already started at a.example:7400 from a copy of the same data \
            directory, so the one at b.example:7400 is out of date";
    let mut removed = entry(2, 1, 1, ReplicaEligibility::Removed);
    removed.certificate = None;
    let roster = roster_of([entry(1, 5, 1, ReplicaEligibility::Eligible), removed]);
    let known = Address::new("a.example:7400").unwrap();
    let other = Address::new("b.example:7400").unwrap();
    let cases = [
        (1, 5, &known, "a", None),
        (1, 6, &other, "a", None),
        (3, 1, &other, "x", None),
        (1, 5, &other, "a", Some(CLONED)),
        (1, 4, &known, "is a stale copy", Some("is a stale copy")),
        (1, 4, &known, "b", Some("is a stale copy")),
        (1, 5, &known, "b", Some("its own certificate")),
        (2, 9, &known, "a", Some("contains only `certs`")),
    ];
    for (node, boot_counter, address, certificate, expected) in cases {
        let claim = MemberId::new(NodeId(node), address.clone(), BootCounter(boot_counter));
        let admitted = roster.admit(&claim, certificate);
        let error = admitted.err().map(|error| error.to_string());
        match (expected, error) {
            (None, None) => {}
            (Some(expected), Some(error)) if error.contains(expected) => {}
            (expected, error) => panic!("{claim:?}: {error:?}, not {expected:?}"),
        }
    }
}
