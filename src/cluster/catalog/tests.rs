//! The rules for policy files, on nodes that share one catalog without any I/O.

use proptest::prelude::*;
use ratelimit_core::protocol::admin::PolicyFileState;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::snapshot::MAX_SNAPSHOT_FRAME_BYTES;
use ratelimit_core::types::{ClusterVersion, MonoTime, NodeId};
use ratelimit_engine::table::system_rows::MAX_SYSTEM_VALUE_BYTES;
use ratelimit_golden::SerdeFormats;

use super::contents::*;
use super::copy::removed_policies;
use super::file::*;
use super::message::{Request, RequestError, Response};
use super::owner::evaluate;
use crate::revision::PolicySetVersion;

fn parse(text: &str) -> ParsedPolicies {
    ParsedPolicies::parse("f", text).unwrap()
}

/// One policy that allows `permits` per minute.
fn file(permits: u64) -> ParsedPolicies {
    parse(&format!("policy.api.limit = \"{permits}/min\""))
}

struct TestNode {
    is_following: bool,
    tracker: FileTracker,
    copy: Catalog,
    stored: Option<FileProgress>,
}

struct TestCluster {
    catalog: Catalog,
    nodes: Vec<TestNode>,
}

impl TestCluster {
    /// All files allow one permit, and that of node 0 has initialized the cluster.
    fn new(node_count: usize, is_following: bool) -> Self {
        let author = Author::File(NodeId(0));
        let mut cluster = Self::without_nodes(1, author);
        for _ in 0..node_count {
            cluster.join(is_following, Ok(file(1)));
        }
        cluster
    }

    fn without_nodes(version: u64, author: Author) -> Self {
        let version = PolicySetVersion(version);
        Self {
            catalog: Catalog::new(version, file(1), author, 1, ClusterVersion::NEWEST),
            nodes: Vec::new(),
        }
    }

    fn join(&mut self, is_following: bool, contents: FileContents) {
        self.nodes.push(TestNode {
            is_following,
            tracker: FileTracker::new(NodeId(0), is_following, FileProgress::default()),
            copy: self.catalog.clone(),
            stored: None,
        });
        self.start(self.nodes.len() - 1, contents);
    }

    fn start(&mut self, index: usize, contents: FileContents) -> FileAction {
        let node = &mut self.nodes[index];
        let progress = node
            .stored
            .unwrap_or_else(|| FileProgress::first(&contents));
        node.tracker = FileTracker::new(NodeId(index as u128), node.is_following, progress);
        let action = node
            .tracker
            .on_loaded(contents, LoadReason::Startup, &node.copy);
        self.reconcile(index);
        action
    }

    fn restart(&mut self, index: usize, permits: u64) -> FileAction {
        self.start(index, Ok(file(permits)))
    }

    /// Reloads the file of a node that cannot reach the owner.
    fn load_offline(&mut self, index: usize, contents: FileContents) -> FileAction {
        let node = &mut self.nodes[index];
        node.tracker
            .on_loaded(contents, LoadReason::Reload, &node.copy)
    }

    fn load(&mut self, index: usize, permits: u64) -> FileAction {
        let action = self.load_offline(index, Ok(file(permits)));
        self.reconcile(index);
        action
    }

    /// Delivers the node's pending change, but not the response.
    fn send(&mut self, index: usize) {
        let node = &self.nodes[index];
        let pending = node.tracker.due_change(&node.copy, MonoTime::default());
        if let Some(PendingChange { change, .. }) = pending {
            (self.catalog, _) = evaluate(&self.catalog, change, parse(&change.text)).unwrap();
        }
    }

    fn reconcile(&mut self, index: usize) {
        self.send(index);
        let node = &mut self.nodes[index];
        node.tracker.on_answered(&self.catalog);
        node.copy = self.catalog.clone();
        node.stored = Some(node.tracker.advance(&node.copy));
    }

    /// An admin's change or rollback, of which all nodes learn.
    fn apply(&mut self, permits: u64) {
        self.catalog = self
            .catalog
            .with_policies(file(permits), Author::admin("ops"));
        for node in &mut self.nodes {
            node.copy = self.catalog.clone();
            node.stored = Some(node.tracker.advance(&node.copy));
        }
    }

    #[track_caller]
    fn assert_active(&self, permits: u64) {
        assert_eq!(self.catalog.policies().text, file(permits).text);
    }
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

const UNNAMED: &str = "policy.api.limit = \"1/min\"";
const NAMED: &str = "policy.api = { limit = \"1/min\", durability = \"process\" }";

#[test]
fn the_hash_is_that_of_format_version_1() {
    let not_secret = "policy.api = { limit = \"1/min\", secret_keys = false }";
    for text in [UNNAMED, NAMED, not_secret] {
        assert_eq!(parse(text).hash, 0x6943_7d96_21a3_22e2, "{text}");
    }
}

#[test]
fn naming_a_durability_and_removing_it_are_changes() {
    let mut cluster = TestCluster::new(1, true);
    for text in [NAMED, UNNAMED] {
        cluster.apply(2);
        cluster.start(0, Ok(parse(text)));
        assert_eq!(&*cluster.catalog.policies().text, text);
    }
}

#[test]
fn an_upgrade_applies_an_unchanged_file_only_over_its_own_policies() {
    for (has_admins_change, expected) in [(false, UNNAMED), (true, "policy.api.limit = \"2/min\"")]
    {
        // Format version 1 has `process` for a file without a durability, and stores no exact hash.
        let mut cluster = TestCluster::new(1, true);
        cluster.start(0, Ok(parse(NAMED)));
        if has_admins_change {
            cluster.apply(2);
        }
        let stored = cluster.nodes[0].stored.unwrap();
        assert_eq!(FileProgress::decode(&stored.encode()), Some(stored));
        assert!(stored.encode().starts_with(&encode(&stored)));
        cluster.nodes[0].stored = FileProgress::decode(&encode(&stored));

        cluster.start(0, Ok(parse(UNNAMED)));
        assert_eq!(&*cluster.catalog.policies().text, expected);
        assert_eq!(cluster.start(0, Ok(parse(UNNAMED))), FileAction::None);
    }
}

#[test]
fn the_largest_catalog_fits_its_row_and_its_frame() {
    let mut catalog = Catalog::new(
        PolicySetVersion(u64::MAX / 2),
        file(1),
        Author::Restore,
        3,
        ClusterVersion::NEWEST,
    );
    for _ in 0..2 * MAX_VERSIONS {
        catalog = catalog.with_policies(file(1), Author::admin(&"🦀".repeat(1000)));
        catalog = catalog.with_repeat_by_file(NodeId(u128::MAX)).unwrap();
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
fn applied_policies_stay_until_a_followed_file_changes() {
    let mut cluster = TestCluster::new(1, true);
    cluster.apply(2);
    assert_eq!(cluster.load(0, 1), FileAction::None);
    assert_eq!(cluster.restart(0, 1), FileAction::None);
    cluster.assert_active(2);
    cluster.load(0, 3);
    cluster.assert_active(3);
    cluster.apply(4);
    cluster.restart(0, 1);
    cluster.assert_active(1);
}

#[test]
fn each_edit_of_an_initial_file_is_reported_once_and_never_applied() {
    let mut cluster = TestCluster::new(1, false);
    cluster.apply(2);
    assert_eq!(cluster.restart(0, 1), FileAction::None);
    assert_eq!(cluster.load(0, 3), FileAction::IgnoreChange);
    assert_eq!(cluster.restart(0, 3), FileAction::None);
    assert_eq!(cluster.restart(0, 4), FileAction::IgnoreChange);
    cluster.assert_active(2);

    cluster.nodes[0].is_following = true;
    cluster.restart(0, 4);
    cluster.assert_active(2);
    cluster.load(0, 1);
    cluster.assert_active(1);
}

#[test]
fn restored_policies_stay_until_the_file_changes_or_appears() {
    for first_file in [Ok(file(2)), Err("missing".into())] {
        let mut cluster = TestCluster::without_nodes(7, Author::Restore);
        cluster.join(true, first_file.clone());
        cluster.start(0, first_file);
        cluster.assert_active(1);
        cluster.restart(0, 3);
        cluster.assert_active(3);
    }
}

#[test]
fn an_unusable_file_is_not_a_change() {
    let mut cluster = TestCluster::new(2, true);
    cluster.apply(2);
    for contents in [Ok(parse("# soon")), Err("gone".into())] {
        cluster.load_offline(0, contents);
        let state = cluster.nodes[0].tracker.state(&cluster.catalog);
        assert!(matches!(state, PolicyFileState::Invalid(_)), "{state:?}");
        assert_eq!(cluster.load(0, 1), FileAction::None);
    }

    cluster.load_offline(0, Ok(file(3)));
    cluster.nodes[0].tracker.on_refused("too long");
    assert_eq!(cluster.load(0, 1), FileAction::None);
    cluster.assert_active(2);
}

#[test]
fn a_late_file_does_not_undo_a_rollback() {
    let mut cluster = TestCluster::new(3, true);
    cluster.load(0, 2);
    cluster.apply(1);
    cluster.join(true, Ok(file(1)));
    cluster.load(1, 2);
    cluster.restart(2, 2);
    cluster.load(3, 2);
    cluster.assert_active(1);

    // The same contents are published a second time.
    cluster.load(1, 1);
    cluster.load(1, 2);
    cluster.assert_active(2);
}

#[test]
fn a_late_file_does_not_undo_a_revert_of_the_other_files() {
    let mut cluster = TestCluster::new(2, true);
    cluster.load(0, 2);
    cluster.load(0, 1);
    cluster.reconcile(1);
    cluster.load(1, 2);
    cluster.assert_active(1);
    cluster.apply(3);
    cluster.load(1, 1);
    cluster.assert_active(3);
}

#[test]
fn a_late_file_does_not_undo_a_revert_in_a_restored_cluster() {
    let mut cluster = TestCluster::without_nodes(5, Author::admin("ops"));
    cluster.join(true, Ok(file(1)));
    cluster.join(true, Ok(file(1)));
    cluster.load(0, 2);
    cluster.load(0, 1);
    cluster.reconcile(1);
    cluster.load(1, 2);
    cluster.assert_active(1);
}

#[test]
fn a_change_that_an_admin_has_made_first_is_applied_once_too() {
    let mut cluster = TestCluster::new(2, true);
    cluster.apply(2);
    let history = cluster.catalog.history(|node| node.to_string());
    cluster.load(0, 2);
    assert_eq!(cluster.catalog.history(|node| node.to_string()), history);
    cluster.apply(1);
    cluster.load(1, 2);
    cluster.assert_active(1);
}

#[test]
fn a_file_may_change_to_what_an_admin_has_tried_and_rolled_back() {
    let mut cluster = TestCluster::new(2, true);
    cluster.apply(2);
    cluster.apply(1);
    cluster.load(1, 2);
    cluster.assert_active(2);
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
                0 => _ = cluster.load_offline(node, Ok(file(permits))),
                1 => cluster.send(node),
                2 => _ = cluster.load(node, permits),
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
        .check::<ratelimit_engine::escrow::TermsByPolicy>("disk/reserves")
        .check::<Request>("peer/catalog-request")
        .check::<Result<Response, RequestError>>("peer/catalog-response")
        .check::<WireError>("client/error")
        .assert_complete();
}
