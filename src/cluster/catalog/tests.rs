//! The rules for policy files, on nodes that share one catalog without any I/O.

use proptest::prelude::*;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::snapshot::MAX_SNAPSHOT_FRAME_BYTES;
use ratelimit_core::types::{ClusterVersion, NodeId};
use ratelimit_engine::table::system_rows::MAX_SYSTEM_VALUE_BYTES;
use ratelimit_golden::SerdeFormats;

use super::contents::*;
use super::copy::removed_policies;
use super::file::*;
use super::message::{Outcome, PolicyChange, Request, RequestError, Response};
use super::owner::evaluate;

fn parse(text: &str) -> ParsedPolicies {
    ParsedPolicies::parse("f", text).unwrap()
}

/// One policy that allows `permits` per minute.
fn file(permits: u64) -> ParsedPolicies {
    parse(&format!("policy.api.limit = \"{permits}/min\""))
}

struct TestNode {
    tracker: FileTracker,
    copy: Catalog,
    stored: Option<FileProgress>,
}

struct TestCluster {
    size: ClusterSize,
    catalog: Catalog,
    nodes: Vec<TestNode>,
}

impl TestCluster {
    /// All files allow one permit, and so does version 1.
    fn new(node_count: usize, follow: bool) -> Self {
        let size = if node_count == 1 {
            ClusterSize::SingleNode
        } else {
            ClusterSize::MultiNode
        };
        let catalog = Catalog::new(1, file(1), Author::admin("ops"), 1, ClusterVersion::V1);
        let new_node = |_| TestNode {
            tracker: FileTracker::new(NodeId(0), size, follow),
            copy: catalog.clone(),
            stored: None,
        };
        let nodes = (0..node_count).map(new_node).collect();
        let mut cluster = Self {
            size,
            catalog,
            nodes,
        };
        for node in 0..node_count {
            cluster.start(node, 1, LoadReason::FirstStart);
        }
        cluster
    }

    fn start(&mut self, index: usize, permits: u64, reason: LoadReason) {
        let node = &mut self.nodes[index];
        let follow = node.tracker.is_following();
        node.tracker = FileTracker::new(NodeId(index as u128), self.size, follow);
        node.tracker
            .resume(node.stored.unwrap_or_default(), &node.copy);
        node.tracker
            .on_loaded(Ok(file(permits)), reason, &node.copy);
        self.reconcile(index);
    }

    fn restart(&mut self, index: usize, permits: u64) {
        self.start(index, permits, LoadReason::Restart);
    }

    /// Reloads the file of a node that cannot reach the owner.
    fn load_offline(&mut self, index: usize, contents: FileContents) -> PolicyFileState {
        let node = &mut self.nodes[index];
        node.tracker
            .on_loaded(contents, LoadReason::Reload, &node.copy);
        node.stored = node.tracker.advance(&node.copy).or(node.stored);
        node.tracker.state(&node.copy)
    }

    fn load(&mut self, index: usize, permits: u64) {
        self.load_offline(index, Ok(file(permits)));
        self.reconcile(index);
    }

    /// Delivers the node's pending change, but not the response.
    fn send(&mut self, index: usize) {
        if let Some(change) = self.nodes[index].tracker.pending() {
            let policies = parse(&change.text);
            if evaluate(&self.catalog, change, &policies) == Ok(Outcome::Changed) {
                self.catalog = self.catalog.with_policies(policies, change.author.clone());
            }
        }
    }

    fn reconcile(&mut self, index: usize) {
        self.send(index);
        let node = &mut self.nodes[index];
        if let Some(change) = node.tracker.pending().cloned() {
            node.tracker.on_answered(&change);
        }
        node.copy = self.catalog.clone();
        node.stored = node.tracker.advance(&node.copy);
    }

    fn apply(&mut self, permits: u64) {
        self.catalog = self
            .catalog
            .with_policies(file(permits), Author::admin("ops"));
    }

    #[track_caller]
    fn assert_active(&self, permits: u64) {
        assert_eq!(self.catalog.policies().text, file(permits).text);
    }
}

#[test]
fn syntax_of_a_newer_cluster_version_is_refused_until_that_is_finalized() {
    let policies = file(2);
    let required = policies.set.required_version();
    let change = PolicyChange {
        text: policies.text.to_string(),
        author: Author::admin("ops"),
        expected: None,
        file_matched: None,
    };

    let earlier = ClusterVersion(required.0 - 1);
    let catalog = Catalog::new(1, file(1), Author::admin("ops"), 1, earlier);
    let error = evaluate(&catalog, &change, &policies).unwrap_err();
    assert!(error.to_string().contains("cluster finalize"), "{error}");

    let finalized = catalog.with_cluster_version(required);
    assert_eq!(
        evaluate(&finalized, &change, &policies),
        Ok(Outcome::Changed)
    );
}

#[test]
fn the_hash_ignores_formatting() {
    let plain = file(60).hash;
    assert_eq!(
        parse("# a comment\n[policy.api]\nlimits = [\"60/60s\"]").hash,
        plain
    );
    for other in [
        "policy.api.limit = \"61/min\"",
        "policy.api = { limit = \"60/min\", durability = \"none\" }",
        "max_policies = 5\npolicy.api.limit = \"60/min\"",
        "policy.api.limit = \"60/min\"\n[[envoy]]\ndomain = \"edge\"",
    ] {
        assert_ne!(parse(other).hash, plain, "{other}");
    }
}

#[test]
fn the_largest_catalog_fits_its_row_and_its_frame() {
    let mut catalog = Catalog::new(
        u64::MAX / 2,
        file(1),
        Author::Restore,
        3,
        ClusterVersion::V1,
    );
    for _ in 0..2 * MAX_VERSIONS {
        catalog = catalog.with_policies(file(1), Author::admin(&"🦀".repeat(1000)));
    }
    let head_bytes = encode(catalog.head()).len();
    assert!(head_bytes <= MAX_SYSTEM_VALUE_BYTES);
    assert!(head_bytes + MAX_POLICY_TEXT_BYTES + 64 <= MAX_SNAPSHOT_FRAME_BYTES);
}

#[test]
fn removed_policies_are_listed_up_to_a_limit() {
    let set = |names: &str| {
        let lines = names
            .chars()
            .map(|name| format!("policy.{name}.limit = \"1/s\"\n"));
        parse(&lines.collect::<String>()).set
    };
    for (old, new, removed) in [
        ("ab", "abc", None),
        ("abc", "b", Some("a, c")),
        ("abcdefg", "a", Some("b, c, d, e, f and 1 more")),
    ] {
        assert_eq!(removed_policies(&set(old), &set(new)).as_deref(), removed);
    }
}

#[test]
fn a_single_node_keeps_applied_policies_until_its_file_changes_or_it_restarts() {
    let mut cluster = TestCluster::new(1, false);
    cluster.apply(2);
    cluster.load_offline(0, Err("gone".into()));
    cluster.load(0, 1);
    cluster.assert_active(2);
    cluster.load(0, 3);
    cluster.assert_active(3);
    cluster.apply(4);
    cluster.restart(0, 3);
    cluster.assert_active(3);
}

#[test]
fn restored_policies_stay_until_the_file_changes() {
    let mut cluster = TestCluster::new(1, false);
    cluster.catalog = Catalog::new(7, file(1), Author::Restore, 1, ClusterVersion::V1);
    cluster.start(0, 2, LoadReason::FirstStart);
    cluster.load(0, 2);
    cluster.restart(0, 2);
    cluster.assert_active(1);
    cluster.apply(4);
    cluster.reconcile(0);
    cluster.restart(0, 2);
    cluster.assert_active(4);
    cluster.restart(0, 3);
    cluster.assert_active(3);
}

#[test]
fn restored_policies_survive_a_crash_during_the_first_start() {
    let mut cluster = TestCluster::new(1, false);
    cluster.catalog = Catalog::new(7, file(1), Author::Restore, 1, ClusterVersion::V1);
    cluster.nodes[0].copy = cluster.catalog.clone();
    cluster.restart(0, 2);
    cluster.assert_active(1);
}

#[test]
fn a_cluster_only_reports_a_changed_file_even_when_it_shrinks() {
    let mut cluster = TestCluster::new(2, false);
    cluster.restart(0, 2);
    assert_eq!(
        cluster.load_offline(0, Ok(file(3))),
        PolicyFileState::Differs
    );
    cluster.nodes[0]
        .tracker
        .set_cluster_size(ClusterSize::SingleNode);
    cluster.load(0, 3);
    cluster.assert_active(1);
    cluster.load(0, 4);
    cluster.assert_active(4);
}

#[test]
fn an_unusable_file_is_not_a_change() {
    let mut cluster = TestCluster::new(2, true);
    cluster.apply(2);
    let too_long = ParsedPolicies {
        text: " ".repeat(MAX_POLICY_TEXT_BYTES + 1).into(),
        ..file(3)
    };
    for contents in [Ok(parse("# soon")), Ok(too_long), Err("gone".into())] {
        let state = cluster.load_offline(0, contents);
        assert!(matches!(state, PolicyFileState::Invalid(_)), "{state:?}");
        cluster.load(0, 1);
        cluster.assert_active(2);
    }
}

#[test]
fn a_lagging_file_undoes_nothing_but_a_revert_is_applied() {
    let mut cluster = TestCluster::new(2, true);
    cluster.load(0, 2);
    cluster.load(0, 3);
    cluster.load(1, 2);
    cluster.assert_active(3);
    cluster.load(1, 3);
    cluster.load(1, 2);
    cluster.assert_active(2);
    cluster.apply(4);
    cluster.load(0, 2);
    cluster.assert_active(4);
}

#[test]
fn a_change_during_downtime_is_applied_unless_the_cluster_has_moved_on() {
    let mut cluster = TestCluster::new(2, true);
    cluster.load_offline(0, Ok(file(2)));
    cluster.restart(0, 2);
    cluster.assert_active(2);
    cluster.restart(1, 3);
    cluster.assert_active(2);
}

#[test]
fn the_first_file_that_a_follower_sees_is_not_applied() {
    let mut cluster = TestCluster::new(2, true);
    cluster.nodes[0].stored = None;
    cluster.restart(0, 2);
    cluster.restart(0, 2);
    cluster.assert_active(1);
}

#[test]
fn a_repeated_change_does_not_undo_a_later_one() {
    let mut cluster = TestCluster::new(2, true);
    cluster.load_offline(0, Ok(file(2)));
    cluster.send(0);
    cluster.apply(3);
    cluster.reconcile(0);
    cluster.assert_active(3);
}

proptest! {
    #[test]
    fn followers_converge_to_their_common_file(
        steps in prop::collection::vec((0..4, 0..3_usize, 1..4_u64), 0..30),
        last in 1..4_u64,
    ) {
        let mut cluster = TestCluster::new(3, true);
        for (kind, node, permits) in steps {
            match kind {
                0 => drop(cluster.load_offline(node, Ok(file(permits)))),
                1 => cluster.send(node),
                2 => cluster.load(node, permits),
                _ => {
                    cluster.reconcile(node);
                    cluster.restart(node, permits);
                }
            }
        }
        for node in 0..3 {
            cluster.load(node, last);
        }
        cluster.assert_active(last);
    }
}

#[test]
fn encodings_match_their_golden_vectors() {
    SerdeFormats::default()
        .check::<RawCatalog>("disk/catalog")
        .check::<FileProgress>("disk/policy-file-progress")
        .check::<Request>("peer/catalog-request")
        .check::<Result<Response, RequestError>>("peer/catalog-response")
        .check::<WireError>("client/error")
        .assert_complete();
}
