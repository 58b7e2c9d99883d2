//! What a catalog contains: a [`Head`], and the text of the active policies.
//!
//! Each change makes a new [`Revision`], by raising one of two counters. New policies raise the
//! [`PolicySetVersion`], and anything else raises the [`SettingsVersion`]. For example, if they are
//! (7, 2), applying a policy file makes them (8, 2), and setting the replica count then (8, 3).
//!
//! The [`ClusterVersion`] is not such a counter. It is one of the settings, and says which formats
//! the nodes may use.

use std::sync::Arc;

pub(crate) use ratelimit_config::MAX_POLICY_TEXT_BYTES;
use ratelimit_config::{ConfigError, PolicyFile, render_policies};
use ratelimit_core::policy::{Durability, PolicySet};
use ratelimit_core::protocol::admin::{ActivePolicies, PolicyTag, PolicyVersion};
use ratelimit_core::types::{ClusterVersion, NodeId};
use ratelimit_engine::clock;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::revision::{PolicySetVersion, Revision, SettingsVersion};

/// The versions of the policies that are kept, including the active one.
pub(super) const MAX_VERSIONS: usize = 20;

/// Longer names are truncated, so that the head fits in one row.
const MAX_AUTHOR_CHARS: usize = 128;

/// With two replicas, losing either would stop all grants.
pub(super) const REPLICA_COUNTS: [u8; 2] = [1, 3];

/// A valid `limits.toml`.
#[derive(Debug, Clone)]
pub(super) struct ParsedPolicies {
    pub(super) text: Arc<str>,
    pub(super) set: Arc<PolicySet>,
    /// The same in every release, so nodes store and compare it. See [`stable_hash`].
    pub(super) hash: u64,
    /// Also tells `durability = "process"` and `secret_keys = false` from their absence. Comments and
    /// formatting affect neither hash.
    pub(super) exact_hash: u64,
}

impl ParsedPolicies {
    /// `name` is the file name for diagnostics. This skips the checks that apply only to new files,
    /// so that stored policies always load.
    pub(super) fn parse(name: &str, text: &str) -> Result<Self, ConfigError> {
        let set = PolicyFile::parse_stored(name, text)?.value;
        Ok(Self {
            text: text.into(),
            // A slot map has the hash 0 until it is given policies.
            hash: stable_hash(&set).max(1),
            exact_hash: xxh3_64(render_policies(&set).as_bytes()),
            set: Arc::new(set),
        })
    }

    pub(super) fn has_tolerance(&self) -> bool {
        self.set
            .policies
            .values()
            .any(|policy| policy.tolerance.is_some())
    }

    pub(super) fn has_literal(&self) -> bool {
        let mut policies = self.set.policies.values();
        policies.any(|policy| !policy.literal_overrides.is_empty())
    }

    pub(super) fn from_set(set: &PolicySet) -> Result<Self, ConfigError> {
        Self::parse("the policies", &render_policies(set))
    }
}

/// Hashes the rendering of `set` in format version 1.
///
/// Nodes store and compare these hashes to recognize a policy file, so every release must compute
/// the same. That format cannot tell `durability = "process"` or `secret_keys = false` from a policy
/// without those settings.
fn stable_hash(set: &PolicySet) -> u64 {
    let mut set = set.clone();
    for policy in set.policies.values_mut() {
        policy.durability.get_or_insert(Durability::Process);
    }
    let text = render_policies(&set).replace("\nsecret_keys = false\n", "\n");
    xxh3_64(text.as_bytes())
}

/// Where a version of the policies comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Author {
    /// The name of a certificate or token.
    Admin(String),
    /// The policy file of this node.
    File(NodeId),
    Restore,
}

impl Author {
    pub(super) fn admin(name: &str) -> Self {
        Self::Admin(name.chars().take(MAX_AUTHOR_CHARS).collect())
    }

    pub(super) fn name(&self) -> &str {
        match self {
            Self::Admin(name) => name,
            Self::File(_) => "policy file",
            Self::Restore => "restore",
        }
    }

    /// The node, if the author is its policy file.
    pub(super) const fn file(&self) -> Option<NodeId> {
        match self {
            Self::File(node) => Some(*node),
            Self::Admin(_) | Self::Restore => None,
        }
    }
}

/// Describes one version of the policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VersionEntry {
    pub(super) version: PolicySetVersion,
    /// [`ParsedPolicies::hash`] on the node that created the version.
    pub(super) hash: u64,
    /// Of the exact text, which is stored in other rows and may have been overwritten.
    text_checksum: u64,
    applied_at_ms: u64,
    pub(super) author: Author,
    /// A node in whose file the same policies arrived later, if the author is not a file.
    repeated_by_file: Option<NodeId>,
}

impl VersionEntry {
    fn new(version: PolicySetVersion, policies: &ParsedPolicies, author: Author) -> Self {
        Self {
            version,
            hash: policies.hash,
            text_checksum: xxh3_64(policies.text.as_bytes()),
            applied_at_ms: clock::wall_now_ms(),
            author,
            repeated_by_file: None,
        }
    }

    /// The node whose policy file has created this version, or was later changed to match it.
    pub(super) fn file(&self) -> Option<NodeId> {
        self.author.file().or(self.repeated_by_file)
    }

    pub(super) fn has_text(&self, text: &[u8]) -> bool {
        xxh3_64(text) == self.text_checksum
    }
}

/// Everything in the catalog except the texts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) active: VersionEntry,
    /// Newest first.
    earlier: Vec<VersionEntry>,
    settings_version: SettingsVersion,
    replicas: u8,
    cluster_version: ClusterVersion,
}

impl Head {
    pub(super) fn revision(&self) -> Revision {
        Revision {
            policies: self.active.version,
            settings: self.settings_version,
            checksum: xxh3_64(&encode(self)),
        }
    }

    /// Newest first.
    pub(super) fn versions(&self) -> impl Iterator<Item = &VersionEntry> {
        std::iter::once(&self.active).chain(&self.earlier)
    }

    pub(super) fn find(&self, version: PolicySetVersion) -> Option<&VersionEntry> {
        self.versions().find(|entry| entry.version == version)
    }
}

/// A [`Catalog`] as it is stored in a node's copy and sent to peers.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RawCatalog {
    pub(super) head: Head,
    pub(super) text: String,
}

impl RawCatalog {
    /// Fails if the text uses settings from a newer release.
    pub(super) fn parse(self) -> Result<Catalog, ConfigError> {
        // The error is logged, so it must not quote the text.
        let policies = ParsedPolicies::parse("the cluster's policies", &self.text)
            .map_err(ConfigError::without_excerpts)?;
        Ok(Catalog {
            head: self.head,
            policies,
        })
    }
}

/// One revision of the catalog, with the text of its active policies.
#[derive(Debug, Clone)]
pub struct Catalog {
    head: Head,
    policies: ParsedPolicies,
}

impl Catalog {
    /// A catalog without a history.
    pub(super) fn new(
        version: PolicySetVersion,
        policies: ParsedPolicies,
        author: Author,
        replicas: u8,
        cluster_version: ClusterVersion,
    ) -> Self {
        let head = Head {
            active: VersionEntry::new(version, &policies, author),
            earlier: Vec::new(),
            settings_version: SettingsVersion::default(),
            replicas,
            cluster_version,
        };
        Self { head, policies }
    }

    /// What a joining node uses until it has fetched the cluster's catalog: its own policy `file`.
    /// It takes no slots until then.
    pub(super) fn unfetched(file: ParsedPolicies, author: Author) -> Self {
        let version = PolicySetVersion::UNFETCHED;
        let replicas = 1;
        Self::new(version, file, author, replicas, ClusterVersion::OLDEST)
    }

    /// The next revision, with a new version of the policies.
    pub(super) fn with_policies(&self, policies: ParsedPolicies, author: Author) -> Self {
        let committed = self
            .head
            .versions()
            .filter(|entry| entry.version != PolicySetVersion::UNFETCHED);
        let head = Head {
            active: VersionEntry::new(self.version().next(), &policies, author),
            earlier: committed.take(MAX_VERSIONS - 1).cloned().collect(),
            ..self.head
        };
        Self { head, policies }
    }

    /// The next revision, which records that the file of `node` has changed to the active policies.
    /// `None` if a file has had them already.
    ///
    /// Suppose that an admin applies B, all files follow, and the admin rolls back. Without this
    /// record, a node that receives B late would take it for a new change.
    pub(super) fn with_repeat_by_file(&self, node: NodeId) -> Option<Self> {
        if self.head.active.file().is_some() {
            return None;
        }

        let mut next = self.with_next_settings_version();
        next.head.active.repeated_by_file = Some(node);
        Some(next)
    }

    /// The next revision, with this replica count.
    pub(super) fn with_replicas(&self, replicas: u8) -> Self {
        let mut next = self.with_next_settings_version();
        next.head.replicas = replicas;
        next
    }

    /// The next revision, with this cluster version.
    pub(super) fn with_cluster_version(&self, version: ClusterVersion) -> Self {
        let mut next = self.with_next_settings_version();
        next.head.cluster_version = version;
        next
    }

    /// The next revision, with the same contents.
    pub(super) fn with_next_settings_version(&self) -> Self {
        let mut next = self.clone();
        next.head.settings_version = self.head.settings_version.next();
        next
    }

    /// Every member has promised this version.
    pub const fn cluster_version(&self) -> ClusterVersion {
        self.head.cluster_version
    }

    /// Whether this is the cluster's catalog, and not a joining node's own policy file.
    pub fn is_fetched(&self) -> bool {
        self.version() != PolicySetVersion::UNFETCHED
    }

    /// The version of the active policies.
    pub const fn version(&self) -> PolicySetVersion {
        self.head.active.version
    }

    pub(crate) const fn policy_hash(&self) -> u64 {
        self.head.active.hash
    }

    pub(super) const fn policy_tag(&self) -> PolicyTag {
        PolicyTag {
            version: self.version().0,
            hash: self.policy_hash(),
        }
    }

    /// The desired replicas per slot. A cluster with too few nodes has fewer.
    pub const fn replicas(&self) -> u8 {
        self.head.replicas
    }

    pub(crate) fn revision(&self) -> Revision {
        self.head.revision()
    }

    pub fn active_policies(&self) -> ActivePolicies {
        ActivePolicies {
            version: self.version().0,
            hash: self.policy_hash(),
            text: self.policies.text.as_ref().to_owned(),
        }
    }

    /// Newest first. `name_of` names the node whose policy file has made a change.
    pub(crate) fn history(&self, name_of: impl Fn(NodeId) -> String) -> Vec<PolicyVersion> {
        let describe = |entry: &VersionEntry| PolicyVersion {
            version: entry.version.0,
            hash: entry.hash,
            applied_at_ms: entry.applied_at_ms,
            applied_by: match entry.author.file() {
                Some(node) => format!("policy file of {}", name_of(node)),
                None => entry.author.name().to_owned(),
            },
        };
        self.head.versions().map(describe).collect()
    }

    pub(super) const fn head(&self) -> &Head {
        &self.head
    }

    pub(crate) fn policy_set(&self) -> &PolicySet {
        &self.policies.set
    }

    /// Whether these policies or earlier ones may have had a tolerance. Until then, a node with this
    /// copy promises no reserve.
    pub(super) fn may_have_reserves(&self) -> bool {
        let has_history = self.version() > PolicySetVersion::FIRST;
        self.cluster_version() >= ClusterVersion::V2
            && (has_history || self.policies.has_tolerance())
    }

    pub(super) const fn policies(&self) -> &ParsedPolicies {
        &self.policies
    }

    pub(super) fn to_raw(&self) -> RawCatalog {
        RawCatalog {
            head: self.head.clone(),
            text: self.policies.text.as_ref().to_owned(),
        }
    }
}

/// Adds no checksum or format version, because rows, metadata and connections have their own.
pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("a vector grows as needed")
}
