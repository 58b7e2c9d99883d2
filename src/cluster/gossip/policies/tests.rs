use std::sync::Arc;

use proptest::prelude::*;

use super::selector::*;
use super::versioned::*;
use crate::types::NodeId;

const PEER: NodeId = NodeId(9);

/// The set that allows `permits` a minute, as this version.
fn set(version: u64, permits: u64) -> VersionedPolicies {
    let text = format!("policy.api.limit = \"{permits}/min\"");
    VersionedPolicies::parse(version, "f", &text).unwrap()
}

/// What effects say, in short: S store, E enforce, A spread to all, D the file differs, F it is the
/// same, B it is broken, R it has replaced another set; with the version of a set, R with the old one.
fn short(effects: &[PolicyEffect]) -> String {
    let one = |effect: &PolicyEffect| match effect {
        PolicyEffect::Store(set) => format!("S{}", set.version),
        PolicyEffect::Activate(_) => "E".to_owned(),
        PolicyEffect::Broadcast(set) => format!("A{}", set.version),
        PolicyEffect::LogFileState(PolicyFileState::Differs) => "D".to_owned(),
        PolicyEffect::LogFileState(PolicyFileState::Same) => "F".to_owned(),
        PolicyEffect::LogFileState(PolicyFileState::Invalid(_)) => "B".to_owned(),
        PolicyEffect::LogReplaced { old, new } => format!("R{old}-{new}"),
    };
    effects.iter().map(one).collect::<Vec<_>>().join(" ")
}

#[test]
fn the_bytes_of_a_set_stay_as_they_are() {
    let set = VersionedPolicies::parse(3, "f", "policy.a.limit = \"5/min\"\n").unwrap();
    let bytes = set.encode();
    let golden: Vec<u8> = (0..GOLDEN.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&GOLDEN[at..at + 2], 16).unwrap())
        .collect();
    assert_eq!(bytes, golden);
    assert_eq!(VersionedPolicies::decode(&bytes).unwrap(), set);
}

const GOLDEN: &str = "ea1fc642010300000000000000218d04c42ab8e2e0190000007\
                      06f6c6963792e612e6c696d6974203d2022352f6d696e220a";

#[test]
fn damaged_bytes_are_no_set() {
    let bytes = set(7, 100).encode();
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        assert!(VersionedPolicies::decode(&damaged).is_err(), "byte {at}");
        assert!(
            VersionedPolicies::decode(&bytes[..at]).is_err(),
            "{at} bytes"
        );
    }
    let with_crc = |body: &[u8]| [&crc32fast::hash(body).to_le_bytes(), body].concat();
    let mut later = bytes[4..].to_vec();
    later[0] = 2;
    let found = VersionedPolicies::decode(&with_crc(&later));
    assert!(
        matches!(found, Err(PolicyDecodeError::Format { found: 2 })),
        "{found:?}"
    );
    let unknown = VersionedPolicies {
        text: "policy.a.limits = 5".into(),
        ..set(1, 1)
    };
    let found = VersionedPolicies::decode(&unknown.encode());
    let Err(PolicyDecodeError::Text(error)) = &found else {
        panic!("{found:?}");
    };
    assert!(!error.to_string().contains(" | "), "for the log: {error}");
}

#[test]
fn the_hash_is_of_what_a_set_means_and_not_of_how_it_is_written() {
    let hash = |text: &str| VersionedPolicies::parse(1, "f", text).unwrap().hash;
    let plain = hash("policy.a.limit = \"60/min\"");
    for same in [
        "# a comment\n[policy.a]\nlimits = [\"60/1min\"]",
        "[policy.a]\nshadow = false\nlimit = \"60/60s\"",
    ] {
        assert_eq!(hash(same), plain, "{same}");
    }
    for other in [
        "policy.a.limit = \"61/min\"",
        "policy.b.limit = \"60/min\"",
        "policy.a = { limit = \"60/min\", durability = \"none\" }",
        "max_policies = 5\npolicy.a.limit = \"60/min\"",
        "policy.a.limit = \"60/min\"\n[[envoy]]\ndomain = \"edge\"",
    ] {
        assert_ne!(hash(other), plain, "{other}");
    }
}

#[test]
fn a_node_starts_with_its_file_if_it_is_alone_and_with_the_stored_set_if_not() {
    use ClusterSize::{MultiNode, SingleNode};
    for (peers, stored, file, effects, version, permits) in [
        // The first start of a cluster, and of a node that joins one.
        (SingleNode, None, 10, "S1 E A1", 1, 10),
        (MultiNode, None, 10, "E", 0, 10),
        // A restart: the file as it was, and changed meanwhile.
        (SingleNode, Some((5, 10)), 10, "E", 5, 10),
        (MultiNode, Some((5, 10)), 10, "E", 5, 10),
        (SingleNode, Some((5, 10)), 20, "S6 E A6 R5-6", 6, 20),
        (MultiNode, Some((5, 10)), 20, "E D", 5, 10),
    ] {
        let stored = stored.map(|(version, permits)| set(version, permits));
        let (sets, done) = PolicySelector::start(peers, stored.clone(), set(0, file));
        let case = format!("{peers:?}, {stored:?}, {file}");
        assert_eq!(short(&done), effects, "{case}");
        assert_eq!(sets.active(), &set(version, permits), "{case}");
    }
}

#[test]
fn a_changed_file_is_followed_by_a_node_that_is_alone_and_only_reported_by_others() {
    let (mut alone, _) = PolicySelector::start(ClusterSize::SingleNode, None, set(0, 10));
    assert_eq!(short(&alone.on_file_loaded(set(0, 20))), "S2 E A2");
    assert_eq!(short(&alone.on_file_loaded(set(0, 20))), "");
    assert_eq!(alone.file_state(), PolicyFileState::Same);

    let (mut one, _) = PolicySelector::start(ClusterSize::MultiNode, Some(set(2, 10)), set(0, 10));
    assert_eq!(short(&one.on_file_loaded(set(0, 20))), "D");
    assert_eq!(
        short(&one.on_file_loaded(set(0, 30))),
        "D",
        "told to who edits"
    );
    assert_eq!(
        short(&one.peers(ClusterSize::SingleNode)),
        "",
        "leaving changes no policy"
    );
    assert_eq!(one.active(), &set(2, 10));
    assert_eq!(
        short(&one.on_file_loaded(set(0, 30))),
        "D",
        "it has not changed"
    );
    assert_eq!(short(&one.on_file_loaded(set(0, 10))), "");
    assert_eq!(one.file_state(), PolicyFileState::Same);
    assert_eq!(short(&one.on_file_loaded(set(0, 20))), "S3 E A3");
}

#[test]
fn a_file_that_cannot_be_used_changes_nothing_until_it_can() {
    for (peers, mended) in [
        (ClusterSize::SingleNode, "S5 E A5 R4-5"),
        (ClusterSize::MultiNode, "D"),
    ] {
        let (mut sets, done) =
            PolicySelector::start_without_file(peers, set(4, 10), "line 2".into());
        assert_eq!(short(&done), "E B");
        assert_eq!(sets.active(), &set(4, 10));
        assert_eq!(sets.file_state(), PolicyFileState::Invalid("line 2".into()));
        assert_eq!(
            short(&sets.on_file_invalid("line 2".into())),
            "B",
            "each time"
        );
        assert_eq!(short(&sets.on_file_invalid("line 3".into())), "B");
        assert_eq!(short(&sets.on_file_loaded(set(0, 20))), mended);
        assert_eq!(short(&sets.on_file_invalid("line 1".into())), "B");
        assert_eq!(short(&sets.peers(ClusterSize::SingleNode)), "");
    }
    // What a node began with while it joined holds if all others leave.
    let (mut joins, _) = PolicySelector::start(ClusterSize::MultiNode, None, set(0, 10));
    assert_eq!(short(&joins.on_file_invalid("line 2".into())), "B");
    assert_eq!(short(&joins.peers(ClusterSize::SingleNode)), "S1 E A1");
    assert_eq!(joins.active(), &set(1, 10));
}

#[test]
fn a_file_without_any_policy_replaces_none() {
    let of = |text: &str| VersionedPolicies::parse(0, "f", text).unwrap();
    for empty in [
        "",
        "# soon",
        "max_policies = 9\nallow_request_limits = false",
    ] {
        let (mut sets, done) =
            PolicySelector::start(ClusterSize::SingleNode, Some(set(4, 10)), of(empty));
        assert_eq!(short(&done), "E B", "{empty}");
        // The first that the node sees of what the file says.
        assert_eq!(short(&sets.on_file_loaded(set(0, 20))), "S5 E A5 R4-5");
        assert_eq!(short(&sets.on_file_loaded(of(empty))), "B", "{empty}");
        assert_eq!(sets.active(), &set(5, 20));
        let refused = sets.apply(empty, 0).unwrap_err();
        assert!(matches!(refused, PolicyApplyError::Empty), "{refused}");
        assert_eq!(sets.active(), &set(5, 20));
    }
    for some in [
        "allow_request_limits = true",
        "[[envoy]]\ndomain = \"edge\"",
    ] {
        let (mut sets, _) = PolicySelector::start(ClusterSize::SingleNode, None, set(0, 10));
        assert_eq!(short(&sets.on_file_loaded(of(some))), "S2 E A2", "{some}");
    }
    // Who has none to lose begins with it.
    let (mut first, done) = PolicySelector::start(ClusterSize::SingleNode, None, of(""));
    assert_eq!(short(&done), "S1 E A1");
    assert_eq!(short(&first.on_file_loaded(set(0, 10))), "S2 E A2");
}

#[test]
fn what_was_applied_to_a_node_that_is_alone_stays_until_its_file_says_something_else() {
    let (mut sets, _) =
        PolicySelector::start(ClusterSize::SingleNode, Some(set(1, 10)), set(0, 10));
    let applied = sets.apply("policy.api.limit = \"20/min\"", 0).unwrap();
    assert_eq!(short(&applied), "S2 E A2 D");
    assert_eq!(short(&sets.on_file_loaded(set(0, 10))), "D");
    // Written anew, with a moment in which it was empty or gone.
    let empty = VersionedPolicies::parse(0, "f", "").unwrap();
    assert_eq!(short(&sets.on_file_loaded(empty)), "B");
    assert_eq!(short(&sets.on_file_loaded(set(0, 10))), "D");
    assert_eq!(short(&sets.on_file_invalid("gone".into())), "B");
    assert_eq!(short(&sets.on_file_loaded(set(0, 10))), "D");
    assert_eq!(sets.active(), &set(2, 20));
    assert_eq!(short(&sets.on_file_loaded(set(0, 30))), "S3 E A3");
}

#[test]
fn a_text_is_applied_as_the_next_version_or_not_at_all() {
    let (mut sets, _) = PolicySelector::start(ClusterSize::MultiNode, Some(set(4, 10)), set(0, 10));
    let error = sets.apply("policy.api.limt = 3", 0).unwrap_err();
    assert!(
        error.to_string().contains("did you mean `limit`?"),
        "{error}"
    );
    let same = sets.apply("[policy.api] # as it is\nlimit = \"10/min\"", 0);
    let same = same.unwrap();
    assert_eq!((short(&same).as_str(), sets.active().version), ("", 4));
    let applied = sets.apply("policy.api.limit = \"20/min\"", 0).unwrap();
    assert_eq!(short(&applied), "S5 E A5 D");
    assert_eq!(short(&sets.on_file_loaded(set(0, 20))), "");
    assert_eq!(sets.file_state(), PolicyFileState::Same);

    let long = format!("#{}", " ".repeat(MAX_POLICY_TEXT_BYTES));
    let error = sets.apply(&long, 0).unwrap_err();
    assert!(matches!(error, PolicyApplyError::TooLong { .. }), "{error}");
}

#[test]
fn a_set_is_replaced_only_if_it_is_the_one_that_was_seen() {
    let (mut sets, _) = PolicySelector::start(ClusterSize::MultiNode, Some(set(4, 10)), set(0, 10));
    let hash = set(4, 10).hash;
    let replaced = sets.replace((4, hash), "policy.api.limit = \"20/min\"", 0);
    assert_eq!(short(&replaced.unwrap()), "S5 E A5 D");
    for seen in [(4, hash), (5, hash)] {
        let error = sets.replace(seen, "policy.api.limit = \"30/min\"", 0);
        let error = error.unwrap_err();
        assert!(
            matches!(error, PolicyApplyError::Conflict { version: 5 }),
            "{error}"
        );
    }
    assert_eq!(sets.active(), &set(5, 20));
}

#[test]
fn a_node_that_joins_takes_the_clusters_set_and_gives_none() {
    let (mut sets, _) = PolicySelector::start(ClusterSize::MultiNode, None, set(0, 10));
    let refused = sets.apply("", 0).unwrap_err();
    assert!(matches!(refused, PolicyApplyError::NotJoined));
    assert!(sets.should_fetch(1, 1));
    assert_eq!(short(&sets.on_received(set(1, 20), PEER)), "S1 E A1 D");
    let (mut left, _) = PolicySelector::start(ClusterSize::MultiNode, None, set(0, 10));
    assert_eq!(short(&left.on_file_loaded(set(2000, 30))), "D");
    assert_eq!(
        short(&left.peers(ClusterSize::SingleNode)),
        "S1 E A1",
        "no time"
    );
    assert_eq!(left.active(), &set(1, 30));
}

#[test]
fn of_two_sets_the_later_wins_and_of_one_version_the_higher_hash() {
    let (low, high) = match (set(3, 10), set(3, 20)) {
        (a, b) if a.hash < b.hash => (a, b),
        (a, b) => (b, a),
    };
    let start = |stored: &VersionedPolicies| {
        PolicySelector::start(ClusterSize::MultiNode, Some(stored.clone()), stored.clone()).0
    };
    let mut sets = start(&low);
    assert!(
        sets.should_fetch(high.version, high.hash) && !sets.should_fetch(low.version, low.hash)
    );
    assert_eq!(short(&sets.on_received(high.clone(), PEER)), "S3 E A3 D");
    assert_eq!(
        short(&sets.on_received(low.clone(), PEER)),
        "",
        "never back"
    );
    assert_eq!(short(&sets.on_received(high.clone(), PEER)), "", "once");
    assert_eq!(
        short(&start(&high).on_received(low.with_version(2), PEER)),
        ""
    );
    assert_eq!(
        short(&start(&high).on_received(low.with_version(4), PEER)),
        "S4 E A4 D"
    );
    // Of the same meaning: kept, since all must have the same text.
    let commented = VersionedPolicies {
        text: format!("{} # z", high.text).into(),
        ..high.clone()
    };
    assert_eq!(short(&start(&high).on_received(commented, PEER)), "S3 E A3");
}

#[test]
fn of_sets_that_were_applied_apart_the_last_wins_whoever_comes_back() {
    let start = || PolicySelector::start(ClusterSize::MultiNode, Some(set(144, 10)), set(0, 10)).0;
    let apply = |sets: &mut PolicySelector, permits: u64, now_s| {
        let text = format!("policy.api.limit = \"{permits}/min\"");
        sets.apply(&text, now_s).unwrap();
        sets.active().version
    };
    let (mut away, mut here) = (start(), start());
    let versions = [(11, 1000), (12, 1000), (13, 999)].map(|(n, at)| apply(&mut away, n, at));
    assert_eq!(versions, [1000, 1001, 1002], "also if a clock steps");
    assert_eq!(apply(&mut here, 500, 2000), 2000);
    let (earlier, last) = (away.active().clone(), here.active().clone());
    assert_eq!(short(&here.on_received(earlier, PEER)), "");
    assert_eq!(short(&away.on_received(last, PEER)), "S2000 E A2000");
    // The file of a node that is alone counts as applied when it was read.
    let (mut alone, first) = PolicySelector::start(ClusterSize::SingleNode, None, set(1000, 10));
    assert_eq!(short(&first), "S1000 E A1000");
    assert_eq!(short(&alone.on_file_loaded(set(3000, 20))), "S3000 E A3000");
}

#[derive(Debug, Clone)]
enum Step {
    Apply(usize, u64),
    File(usize, u64),
    Tell(usize, usize),
    Restart(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let node = 0..3_usize;
    prop_oneof![
        (node.clone(), 1..4_u64).prop_map(|(node, permits)| Step::Apply(node, permits)),
        (node.clone(), 1..4_u64).prop_map(|(node, permits)| Step::File(node, permits)),
        (node.clone(), node.clone()).prop_map(|(from, to)| Step::Tell(from, to)),
        node.prop_map(Step::Restart),
    ]
}

/// A node as its edge would run it: what is stored, and what decides.
struct Run {
    sets: PolicySelector,
    stored: VersionedPolicies,
    enforced: Arc<crate::policy::PolicySet>,
    file: u64,
}

impl Run {
    fn carry_out(&mut self, effects: Vec<PolicyEffect>) {
        for effect in effects {
            match effect {
                PolicyEffect::Store(set) => {
                    self.stored = VersionedPolicies::decode(&set.encode()).unwrap();
                }
                PolicyEffect::Activate(change) => self.enforced = change.set.set,
                PolicyEffect::Broadcast(_)
                | PolicyEffect::LogFileState(_)
                | PolicyEffect::LogReplaced { .. } => {}
            }
        }
    }

    fn restart(&mut self) {
        let file = set(0, self.file);
        let (sets, effects) =
            PolicySelector::start(ClusterSize::MultiNode, Some(self.stored.clone()), file);
        self.sets = sets;
        self.carry_out(effects);
    }
}

proptest! {
    #[test]
    fn all_nodes_come_to_the_same_set_whatever_happens(steps in prop::collection::vec(step(), 0..40)) {
        let born = || {
            let (sets, _) = PolicySelector::start(ClusterSize::MultiNode, Some(set(1, 1)), set(0, 1));
            Run { sets, stored: set(1, 1), enforced: set(1, 1).set, file: 1 }
        };
        let mut nodes = [born(), born(), born()];
        for step in steps {
            let before: Vec<_> = nodes.iter().map(|it| it.sets.active().clone()).collect();
            match step {
                Step::Apply(node, permits) => {
                    let text = format!("policy.api.limit = \"{permits}/min\"");
                    let effects = nodes[node].sets.apply(&text, 0).unwrap();
                    nodes[node].carry_out(effects);
                }
                Step::File(node, permits) => {
                    nodes[node].file = permits;
                    let effects = nodes[node].sets.on_file_loaded(set(0, permits));
                    nodes[node].carry_out(effects);
                }
                Step::Tell(from, to) => {
                    let told = nodes[from].sets.active().clone();
                    let effects = nodes[to].sets.on_received(told, PEER);
                    nodes[to].carry_out(effects);
                }
                Step::Restart(node) => nodes[node].restart(),
            }
            for (node, before) in nodes.iter().zip(before) {
                prop_assert!(node.sets.active().precedence(&before).is_ge());
                prop_assert_eq!(&node.stored, node.sets.active());
                prop_assert_eq!(&node.enforced, &node.sets.active().set);
            }
        }
        let all: Vec<_> = nodes.iter().map(|it| it.sets.active().clone()).collect();
        for node in &mut nodes {
            for told in &all {
                let effects = node.sets.on_received(told.clone(), PEER);
                node.carry_out(effects);
            }
        }
        prop_assert_eq!(nodes[0].sets.active(), nodes[1].sets.active());
        prop_assert_eq!(nodes[1].sets.active(), nodes[2].sets.active());
    }
}
