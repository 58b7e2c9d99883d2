use std::sync::Arc;

use proptest::prelude::*;
use ratelimit_core::types::NodeId;

use super::history::FileHistory;
use super::selector::*;
use super::versioned::*;

const PEER: NodeId = NodeId(9);

/// A set with one policy that allows `permits` per minute.
fn set(version: u64, permits: u64) -> VersionedPolicies {
    let text = format!("policy.api.limit = \"{permits}/min\"");
    VersionedPolicies::parse(version, "f", &text).unwrap()
}

/// Abbreviates effects: S store, E activate, A broadcast, D file differs, F file is the same, B
/// file is invalid, R file replaced a set, H store history. Numbers are versions.
fn summary(effects: &[PolicyEffect]) -> String {
    let abbreviate = |effect: &PolicyEffect| match effect {
        PolicyEffect::Store(set) => format!("S{}", set.version),
        PolicyEffect::StoreHistory(_) => "H".to_owned(),
        PolicyEffect::Activate(_) => "E".to_owned(),
        PolicyEffect::Broadcast(set) => format!("A{}", set.version),
        PolicyEffect::LogFileState(PolicyFileState::Differs) => "D".to_owned(),
        PolicyEffect::LogFileState(PolicyFileState::Same) => "F".to_owned(),
        PolicyEffect::LogFileState(PolicyFileState::Invalid(_)) => "B".to_owned(),
        PolicyEffect::LogReplaced { old, new } => format!("R{old}-{new}"),
    };
    effects.iter().map(abbreviate).collect::<Vec<_>>().join(" ")
}

#[test]
fn encoding_matches_the_golden_vector() {
    let set = VersionedPolicies::parse(3, "f", "policy.a.limit = \"5/min\"\n").unwrap();
    let bytes = set.encode();
    let golden: Vec<u8> = (0..GOLDEN.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&GOLDEN[at..at + 2], 16).unwrap())
        .collect();
    assert_eq!(bytes, golden);
    assert_eq!(VersionedPolicies::decode(&bytes).unwrap(), set);
}

const GOLDEN: &str = "76410be301030000000000000009f0ed21e76a7ef0190000007\
                      06f6c6963792e612e6c696d6974203d2022352f6d696e220a";

#[test]
fn corrupt_bytes_are_rejected() {
    let bytes = set(7, 100).encode();
    for at in 0..bytes.len() {
        let mut corrupt = bytes.clone();
        corrupt[at] ^= 0x10;
        assert!(VersionedPolicies::decode(&corrupt).is_err(), "byte {at}");
        assert!(
            VersionedPolicies::decode(&bytes[..at]).is_err(),
            "{at} bytes"
        );
    }
    let with_crc = |body: &[u8]| [&crc32fast::hash(body).to_le_bytes(), body].concat();
    let mut later = bytes[4..].to_vec();
    later[0] = 2;
    let result = VersionedPolicies::decode(&with_crc(&later));
    assert!(
        matches!(result, Err(PolicyDecodeError::Format { found: 2 })),
        "{result:?}"
    );
    let unknown = VersionedPolicies {
        text: "policy.a.limits = 5".into(),
        ..set(1, 1)
    };
    let result = VersionedPolicies::decode(&unknown.encode());
    let Err(PolicyDecodeError::Text(error)) = &result else {
        panic!("{result:?}");
    };
    assert!(
        !error.to_string().contains(" | "),
        "must not quote the text: {error}"
    );
}

#[test]
fn the_hash_ignores_formatting() {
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
fn a_single_node_starts_with_its_file_and_a_cluster_member_with_the_stored_set() {
    use ClusterSize::{MultiNode, SingleNode};
    for (cluster_size, stored, file, effects, version, permits) in [
        // The first start of a bootstrap node, and of a joining node.
        (SingleNode, None, 10, "S1 E A1", 1, 10),
        (MultiNode, None, 10, "E", 0, 10),
        // Restarts with an unchanged and with a changed file.
        (SingleNode, Some((5, 10)), 10, "E", 5, 10),
        (MultiNode, Some((5, 10)), 10, "E", 5, 10),
        (SingleNode, Some((5, 10)), 20, "S6 E A6 R5-6", 6, 20),
        (MultiNode, Some((5, 10)), 20, "E D", 5, 10),
    ] {
        let stored = stored.map(|(version, permits)| set(version, permits));
        let (selector, actual) =
            PolicySelector::start(cluster_size, stored.clone(), set(0, file), None);
        let case = format!("{cluster_size:?}, {stored:?}, {file}");
        assert_eq!(summary(&actual), effects, "{case}");
        assert_eq!(selector.active(), &set(version, permits), "{case}");
    }
}

#[test]
fn a_changed_file_is_activated_on_a_single_node_and_only_reported_in_a_cluster() {
    let (mut single, _) = PolicySelector::start(ClusterSize::SingleNode, None, set(0, 10), None);
    assert_eq!(summary(&single.on_file_loaded(set(0, 20))), "S2 E A2");
    assert_eq!(summary(&single.on_file_loaded(set(0, 20))), "");
    assert_eq!(single.file_state(), PolicyFileState::Same);

    let (mut member, _) =
        PolicySelector::start(ClusterSize::MultiNode, Some(set(2, 10)), set(0, 10), None);
    assert_eq!(summary(&member.on_file_loaded(set(0, 20))), "D");
    assert_eq!(
        summary(&member.on_file_loaded(set(0, 30))),
        "D",
        "logged on every reload"
    );
    assert_eq!(
        summary(&member.set_cluster_size(ClusterSize::SingleNode)),
        "",
        "nodes leaving must not change the policies"
    );
    assert_eq!(member.active(), &set(2, 10));
    assert_eq!(
        summary(&member.on_file_loaded(set(0, 30))),
        "D",
        "the file has not changed"
    );
    assert_eq!(summary(&member.on_file_loaded(set(0, 10))), "");
    assert_eq!(member.file_state(), PolicyFileState::Same);
    assert_eq!(summary(&member.on_file_loaded(set(0, 20))), "S3 E A3");
}

#[test]
fn an_invalid_file_changes_nothing_until_it_is_fixed() {
    for (cluster_size, after_fix) in [
        (ClusterSize::SingleNode, "S5 E A5 R4-5"),
        (ClusterSize::MultiNode, "D"),
    ] {
        let (mut selector, actual) =
            PolicySelector::start_without_file(cluster_size, set(4, 10), "line 2".into(), None);
        assert_eq!(summary(&actual), "E B");
        assert_eq!(selector.active(), &set(4, 10));
        assert_eq!(
            selector.file_state(),
            PolicyFileState::Invalid("line 2".into())
        );
        assert_eq!(
            summary(&selector.on_file_invalid("line 2".into())),
            "B",
            "each time"
        );
        assert_eq!(summary(&selector.on_file_invalid("line 3".into())), "B");
        assert_eq!(summary(&selector.on_file_loaded(set(0, 20))), after_fix);
        assert_eq!(summary(&selector.on_file_invalid("line 1".into())), "B");
        assert_eq!(
            summary(&selector.set_cluster_size(ClusterSize::SingleNode)),
            ""
        );
    }
    // A joining node keeps its initial file if all other nodes leave.
    let (mut joining, _) = PolicySelector::start(ClusterSize::MultiNode, None, set(0, 10), None);
    assert_eq!(summary(&joining.on_file_invalid("line 2".into())), "B");
    assert_eq!(
        summary(&joining.set_cluster_size(ClusterSize::SingleNode)),
        "S1 E A1"
    );
    assert_eq!(joining.active(), &set(1, 10));
}

#[test]
fn an_empty_file_does_not_replace_active_policies() {
    let parse = |text: &str| VersionedPolicies::parse(0, "f", text).unwrap();
    for empty in [
        "",
        "# soon",
        "max_policies = 9\nallow_inline_limits = false",
    ] {
        let (mut selector, actual) = PolicySelector::start(
            ClusterSize::SingleNode,
            Some(set(4, 10)),
            parse(empty),
            None,
        );
        assert_eq!(summary(&actual), "E B", "{empty}");
        // This is the first usable file since the start.
        assert_eq!(
            summary(&selector.on_file_loaded(set(0, 20))),
            "S5 E A5 R4-5"
        );
        assert_eq!(
            summary(&selector.on_file_loaded(parse(empty))),
            "B",
            "{empty}"
        );
        assert_eq!(selector.active(), &set(5, 20));
        let error = selector.apply(empty, 0).unwrap_err();
        assert!(matches!(error, PolicyApplyError::Empty), "{error}");
        assert_eq!(selector.active(), &set(5, 20));
    }
    for non_empty in ["allow_inline_limits = true", "[[envoy]]\ndomain = \"edge\""] {
        let (mut selector, _) =
            PolicySelector::start(ClusterSize::SingleNode, None, set(0, 10), None);
        assert_eq!(
            summary(&selector.on_file_loaded(parse(non_empty))),
            "S2 E A2",
            "{non_empty}"
        );
    }
    // Without active policies, an empty file is valid.
    let (mut first, actual) = PolicySelector::start(ClusterSize::SingleNode, None, parse(""), None);
    assert_eq!(summary(&actual), "S1 E A1");
    assert_eq!(summary(&first.on_file_loaded(set(0, 10))), "S2 E A2");
}

#[test]
fn an_applied_set_stays_active_on_a_single_node_until_the_file_changes() {
    let (mut selector, _) =
        PolicySelector::start(ClusterSize::SingleNode, Some(set(1, 10)), set(0, 10), None);
    let applied = selector.apply("policy.api.limit = \"20/min\"", 0).unwrap();
    assert_eq!(summary(&applied), "S2 E A2 D");
    assert_eq!(summary(&selector.on_file_loaded(set(0, 10))), "D");
    // The file is rewritten, and is briefly empty or missing.
    let empty = VersionedPolicies::parse(0, "f", "").unwrap();
    assert_eq!(summary(&selector.on_file_loaded(empty)), "B");
    assert_eq!(summary(&selector.on_file_loaded(set(0, 10))), "D");
    assert_eq!(summary(&selector.on_file_invalid("gone".into())), "B");
    assert_eq!(summary(&selector.on_file_loaded(set(0, 10))), "D");
    assert_eq!(selector.active(), &set(2, 20));
    assert_eq!(summary(&selector.on_file_loaded(set(0, 30))), "S3 E A3");
}

#[test]
fn applying_creates_the_next_version_or_changes_nothing() {
    let (mut selector, _) =
        PolicySelector::start(ClusterSize::MultiNode, Some(set(4, 10)), set(0, 10), None);
    let error = selector.apply("policy.api.limt = 3", 0).unwrap_err();
    assert!(
        error.to_string().contains("did you mean `limit`?"),
        "{error}"
    );
    let same = selector.apply("[policy.api] # as it is\nlimit = \"10/min\"", 0);
    let same = same.unwrap();
    assert_eq!(
        (summary(&same).as_str(), selector.active().version),
        ("", 4)
    );
    let applied = selector.apply("policy.api.limit = \"20/min\"", 0).unwrap();
    assert_eq!(summary(&applied), "S5 E A5 D");
    assert_eq!(summary(&selector.on_file_loaded(set(0, 20))), "");
    assert_eq!(selector.file_state(), PolicyFileState::Same);

    let long = format!("#{}", " ".repeat(MAX_POLICY_TEXT_BYTES));
    let error = selector.apply(&long, 0).unwrap_err();
    assert!(matches!(error, PolicyApplyError::TooLong { .. }), "{error}");
}

#[test]
fn replacing_requires_the_expected_version_and_hash() {
    let (mut selector, _) =
        PolicySelector::start(ClusterSize::MultiNode, Some(set(4, 10)), set(0, 10), None);
    let hash = set(4, 10).hash;
    let replaced = selector.replace((4, hash), "policy.api.limit = \"20/min\"", 0);
    assert_eq!(summary(&replaced.unwrap()), "S5 E A5 D");
    for expected in [(4, hash), (5, hash)] {
        let error = selector.replace(expected, "policy.api.limit = \"30/min\"", 0);
        let error = error.unwrap_err();
        assert!(
            matches!(error, PolicyApplyError::Conflict { version: 5 }),
            "{error}"
        );
    }
    assert_eq!(selector.active(), &set(5, 20));
}

#[test]
fn a_joining_node_adopts_the_clusters_set_and_cannot_apply_its_own() {
    let (mut selector, _) = PolicySelector::start(ClusterSize::MultiNode, None, set(0, 10), None);
    let error = selector.apply("", 0).unwrap_err();
    assert!(matches!(error, PolicyApplyError::NotJoined));
    assert!(selector.should_fetch(1, 1));
    assert_eq!(
        summary(&selector.on_received(set(1, 20), PEER)),
        "S1 E A1 D"
    );
    let (mut left, _) = PolicySelector::start(ClusterSize::MultiNode, None, set(0, 10), None);
    assert_eq!(summary(&left.on_file_loaded(set(2000, 30))), "D");
    assert_eq!(
        summary(&left.set_cluster_size(ClusterSize::SingleNode)),
        "S1 E A1",
        "version 1, not the time"
    );
    assert_eq!(left.active(), &set(1, 30));
}

#[test]
fn the_higher_version_wins_and_the_hash_breaks_ties() {
    let (low, high) = match (set(3, 10), set(3, 20)) {
        (a, b) if a.hash < b.hash => (a, b),
        (a, b) => (b, a),
    };
    let start = |stored: &VersionedPolicies| {
        PolicySelector::start(
            ClusterSize::MultiNode,
            Some(stored.clone()),
            stored.clone(),
            None,
        )
        .0
    };
    let mut selector = start(&low);
    assert!(
        selector.should_fetch(high.version, high.hash)
            && !selector.should_fetch(low.version, low.hash)
    );
    assert_eq!(
        summary(&selector.on_received(high.clone(), PEER)),
        "S3 E A3 D"
    );
    assert_eq!(
        summary(&selector.on_received(low.clone(), PEER)),
        "",
        "the active set never goes back"
    );
    assert_eq!(
        summary(&selector.on_received(high.clone(), PEER)),
        "",
        "a duplicate has no effect"
    );
    assert_eq!(
        summary(&start(&high).on_received(low.with_version(2), PEER)),
        ""
    );
    assert_eq!(
        summary(&start(&high).on_received(low.with_version(4), PEER)),
        "S4 E A4 D"
    );
    // An equivalent set is still adopted, because all nodes must have the same text.
    let commented = VersionedPolicies {
        text: format!("{} # z", high.text).into(),
        ..high.clone()
    };
    assert_eq!(
        summary(&start(&high).on_received(commented, PEER)),
        "S3 E A3"
    );
}

#[test]
fn the_last_set_applied_during_a_partition_wins() {
    let start =
        || PolicySelector::start(ClusterSize::MultiNode, Some(set(144, 10)), set(0, 10), None).0;
    let apply = |selector: &mut PolicySelector, permits: u64, now_s| {
        let text = format!("policy.api.limit = \"{permits}/min\"");
        selector.apply(&text, now_s).unwrap();
        selector.active().version
    };
    let mut remote = start();
    let mut local = start();
    let versions = [(11, 1000), (12, 1000), (13, 999)].map(|(n, at)| apply(&mut remote, n, at));
    assert_eq!(versions, [1000, 1001, 1002], "even if the clock steps back");
    assert_eq!(apply(&mut local, 500, 2000), 2000);
    let earlier = remote.active().clone();
    let last = local.active().clone();
    assert_eq!(summary(&local.on_received(earlier, PEER)), "");
    assert_eq!(summary(&remote.on_received(last, PEER)), "S2000 E A2000");
    // A single node's file is versioned with the time at which it was read.
    let (mut single, first) =
        PolicySelector::start(ClusterSize::SingleNode, None, set(1000, 10), None);
    assert_eq!(summary(&first), "S1000 E A1000");
    assert_eq!(
        summary(&single.on_file_loaded(set(3000, 20))),
        "S3000 E A3000"
    );
}

#[derive(Debug, Clone)]
enum Step {
    Apply(usize, u64),
    File(usize, u64),
    Gossip(usize, usize),
    Restart(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let node = 0..3_usize;
    prop_oneof![
        (node.clone(), 1..4_u64).prop_map(|(node, permits)| Step::Apply(node, permits)),
        (node.clone(), 1..4_u64).prop_map(|(node, permits)| Step::File(node, permits)),
        (node.clone(), node.clone()).prop_map(|(from, to)| Step::Gossip(from, to)),
        node.prop_map(Step::Restart),
    ]
}

/// A node with its stored and its activated set.
struct TestNode {
    selector: PolicySelector,
    stored: VersionedPolicies,
    activated: Arc<ratelimit_core::policy::PolicySet>,
    file: u64,
}

impl TestNode {
    fn execute(&mut self, effects: Vec<PolicyEffect>) {
        for effect in effects {
            match effect {
                PolicyEffect::Store(set) => {
                    self.stored = VersionedPolicies::decode(&set.encode()).unwrap();
                }
                PolicyEffect::Activate(change) => self.activated = change.set.set,
                PolicyEffect::StoreHistory(_)
                | PolicyEffect::Broadcast(_)
                | PolicyEffect::LogFileState(_)
                | PolicyEffect::LogReplaced { .. } => {}
            }
        }
    }

    fn restart(&mut self) {
        let file = set(0, self.file);
        let (selector, effects) = PolicySelector::start(
            ClusterSize::MultiNode,
            Some(self.stored.clone()),
            file,
            None,
        );
        self.selector = selector;
        self.execute(effects);
    }
}

proptest! {
    #[test]
    fn all_nodes_converge_to_the_same_set(steps in prop::collection::vec(step(), 0..40)) {
        let new_node = || {
            let (selector, _) = PolicySelector::start(ClusterSize::MultiNode, Some(set(1, 1)), set(0, 1), None);
            TestNode { selector, stored: set(1, 1), activated: set(1, 1).set, file: 1 }
        };
        let mut nodes = [new_node(), new_node(), new_node()];
        for step in steps {
            let before: Vec<_> = nodes.iter().map(|node| node.selector.active().clone()).collect();
            match step {
                Step::Apply(node, permits) => {
                    let text = format!("policy.api.limit = \"{permits}/min\"");
                    let effects = nodes[node].selector.apply(&text, 0).unwrap();
                    nodes[node].execute(effects);
                }
                Step::File(node, permits) => {
                    nodes[node].file = permits;
                    let effects = nodes[node].selector.on_file_loaded(set(0, permits));
                    nodes[node].execute(effects);
                }
                Step::Gossip(from, to) => {
                    let advertised = nodes[from].selector.active().clone();
                    let effects = nodes[to].selector.on_received(advertised, PEER);
                    nodes[to].execute(effects);
                }
                Step::Restart(node) => nodes[node].restart(),
            }
            for (node, before) in nodes.iter().zip(before) {
                prop_assert!(node.selector.active().precedence(&before).is_ge());
                prop_assert_eq!(&node.stored, node.selector.active());
                prop_assert_eq!(&node.activated, &node.selector.active().set);
            }
        }
        let all: Vec<_> = nodes.iter().map(|node| node.selector.active().clone()).collect();
        for node in &mut nodes {
            for advertised in &all {
                let effects = node.selector.on_received(advertised.clone(), PEER);
                node.execute(effects);
            }
        }
        prop_assert_eq!(nodes[0].selector.active(), nodes[1].selector.active());
        prop_assert_eq!(nodes[1].selector.active(), nodes[2].selector.active());
    }
}

/// A cluster member with `follow_policies`, and its disk. Methods return the effects' [`summary`].
struct Follower {
    selector: PolicySelector,
    stored: Option<VersionedPolicies>,
    history: Vec<u8>,
    /// The permits in its file.
    file: u64,
}

/// The time at which followers restart: later than any other in these tests.
const RESTART_TIME: u64 = 9000;

impl Follower {
    /// Starts a node that has never followed its file.
    fn start(stored: Option<VersionedPolicies>, file: u64) -> Self {
        let (selector, _) = PolicySelector::start(ClusterSize::MultiNode, None, set(0, file), None);
        let mut follower = Self {
            selector,
            stored,
            history: Vec::new(),
            file,
        };
        follower.restart(file);
        follower
    }

    /// A member whose file and stored set, version 100, both allow one permit.
    fn in_sync() -> Self {
        Self::start(Some(set(100, 1)), 1)
    }

    fn restart(&mut self, file: u64) -> String {
        let stored = self.stored.clone();
        let history = FileHistory::decode(&self.history);
        let (selector, effects) = PolicySelector::start(
            ClusterSize::MultiNode,
            stored,
            set(RESTART_TIME, file),
            Some(history),
        );
        (self.selector, self.file) = (selector, file);
        self.execute(&effects)
    }

    fn load(&mut self, now_s: u64, file: u64) -> String {
        self.file = file;
        let effects = self.selector.on_file_loaded(set(now_s, file));
        self.execute(&effects)
    }

    fn receive(&mut self, set: VersionedPolicies) -> String {
        let effects = self.selector.on_received(set, PEER);
        self.execute(&effects)
    }

    fn apply(&mut self, now_s: u64, permits: u64) -> String {
        let effects = self.selector.apply(&set(0, permits).text, now_s).unwrap();
        self.execute(&effects)
    }

    fn execute(&mut self, effects: &[PolicyEffect]) -> String {
        for effect in effects {
            if let PolicyEffect::Store(set) = effect {
                self.stored = Some(set.clone());
            } else if let PolicyEffect::StoreHistory(history) = effect {
                self.history = history.encode();
            }
        }
        summary(effects)
    }
}

#[test]
fn a_follower_applies_each_change_of_its_file_including_a_revert() {
    let mut node = Follower::in_sync();
    assert_eq!(node.load(200, 2), "S200 E A200 H");
    assert_eq!(node.load(250, 2), "");
    assert_eq!(node.load(300, 1), "S300 E A300 H");
    assert_eq!(node.selector.active(), &set(300, 1));
}

#[test]
fn a_follower_whose_file_lags_behind_keeps_the_clusters_set() {
    let mut node = Follower::in_sync();
    node.receive(set(200, 2));
    node.receive(set(300, 3));
    assert_eq!(node.load(400, 1), "D", "reloaded without a change");
    assert_eq!(node.restart(1), "E D");
    assert_eq!(
        node.load(500, 2),
        "H D",
        "the cluster has already had this set"
    );
    assert_eq!(node.load(600, 3), "H");
    assert_eq!(node.selector.active(), &set(300, 3));
    assert_eq!(
        node.load(700, 2),
        "S700 E A700 H",
        "a revert after catching up"
    );
}

#[test]
fn a_change_during_downtime_is_applied_unless_the_cluster_has_moved_on() {
    let mut node = Follower::in_sync();
    assert_eq!(node.restart(2), "S101 E A101 H");
    assert_eq!(node.restart(2), "E");
    assert_eq!(node.receive(set(200, 3)), "S200 E A200 H D");
}

#[test]
fn the_first_file_that_a_follower_sees_is_not_applied() {
    let mut member = Follower::start(Some(set(100, 1)), 2);
    assert_eq!(member.restart(2), "E D");
    assert_eq!(member.selector.active(), &set(100, 1));

    let mut joining = Follower::start(None, 2);
    assert_eq!(
        joining.load(200, 3),
        "H D",
        "it does not know the cluster's set yet"
    );
    assert_eq!(joining.receive(set(100, 1)), "S100 E A100 H");
    assert_eq!(joining.restart(3), "E D");
    assert_eq!(joining.load(300, 4), "S300 E A300 H");
}

#[test]
fn an_applied_set_stays_active_on_a_follower_until_the_file_changes() {
    let mut node = Follower::in_sync();
    assert_eq!(node.apply(200, 2), "S200 E A200 H D");
    node.apply(300, 3);
    assert_eq!(node.restart(1), "E D");
    assert_eq!(node.load(400, 2), "S400 E A400 H");
}

#[test]
fn a_lagging_file_does_not_undo_an_applied_set() {
    let mut node = Follower::in_sync();
    node.receive(set(200, 2));
    node.apply(300, 3);
    node.load(400, 2);
    assert_eq!(node.selector.active().hash, set(0, 3).hash);
}

#[test]
fn an_unusable_file_is_not_a_change_for_a_follower() {
    let mut node = Follower::in_sync();
    node.receive(set(200, 2));
    let empty = VersionedPolicies::parse(300, "f", "").unwrap();
    let too_long = VersionedPolicies {
        text: " ".repeat(MAX_POLICY_TEXT_BYTES + 1).into(),
        ..set(300, 3)
    };
    assert_eq!(summary(&node.selector.on_file_loaded(empty)), "B");
    assert_eq!(summary(&node.selector.on_file_loaded(too_long)), "B");
    assert_eq!(summary(&node.selector.on_file_invalid("gone".into())), "B");
    assert_eq!(node.load(400, 1), "D");
    assert_eq!(node.selector.active(), &set(200, 2));
}

proptest! {
    #[test]
    fn followers_converge_to_their_common_file(
        steps in prop::collection::vec(step(), 0..40),
        last in 1..4_u64,
    ) {
        let mut nodes = [Follower::in_sync(), Follower::in_sync(), Follower::in_sync()];
        for (now_s, step) in (200..).zip(steps) {
            match step {
                Step::File(node, permits) => nodes[node].load(now_s, permits),
                // Here this stands for a change of the file while the node is down.
                Step::Apply(node, permits) => nodes[node].restart(permits),
                Step::Restart(node) => {
                    let file = nodes[node].file;
                    nodes[node].restart(file)
                }
                Step::Gossip(from, to) => {
                    let advertised = nodes[from].selector.active().clone();
                    nodes[to].receive(advertised)
                }
            };
        }
        for node in &mut nodes {
            node.load(1000, last);
        }
        let sets = nodes.iter().map(|node| node.selector.active());
        let winner = sets.max_by(|a, b| a.precedence(b)).unwrap();
        prop_assert_eq!(winner.hash, set(0, last).hash);
    }
}
