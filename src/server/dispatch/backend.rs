//! The interface between the dispatcher and the limiter.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use ratelimit_cluster::audit::Actor;
use ratelimit_cluster::proxy::{BoxedTask, CommandResponse, DeferredCheck, DeferredResults, Hop};
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse};
use ratelimit_core::protocol::client::{CheckRequest, RequestBody};
use ratelimit_core::protocol::hello::Welcome;
use ratelimit_core::runtime::containment::critical;
use ratelimit_engine::{
    CheckMode, CommitLatencies, Engine, GrantTracker, PendingDecision, PolicyMetrics, WaitMetrics,
};
use ratelimit_transport::tls::CertExpiry;

/// The limiter as the dispatcher sees it: the local engine plus forwarding to other nodes.
///
/// No method may block, because all of them run on worker threads.
///
/// The [containment](ratelimit_core::runtime::containment) of panics ends here. Every method, and
/// every future that one returns, must do its work in a critical section.
pub(crate) trait Backend: MetricsSource + Debug + Send + Sync + 'static {
    /// The engine, for its policies and statistics.
    fn engine(&self) -> &Guarded<Engine>;

    /// Decides `checks` on this node, as one batch, and appends one decision per check, in order.
    ///
    /// Returns the ascending indices of the checks that cannot be decided immediately, because
    /// another node owns the key, its slot is moving or its state is on disk. Their decisions are
    /// placeholders, and the caller passes them to [`Backend::defer`].
    fn decide_locally(
        &self,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize>;

    /// Returns independent tasks that together decide each of `checks` exactly once.
    fn defer(&self, checks: &[DeferredCheck<'_>], hop: Hop) -> Vec<BoxedTask<DeferredResults>>;

    /// Executes a request other than a check or a peek, for which it returns
    /// [`WireError::Malformed`](ratelimit_core::protocol::error::WireError::Malformed).
    fn command(&self, body: &RequestBody<'_>, timeout: Duration, hop: Hop) -> CommandResponse;

    /// Tells when the results of [`Backend::decide_locally`] and [`Backend::command`] may be sent.
    fn grants(&self) -> &dyn GrantTracker;

    /// Executes an admin request. The dispatcher has already authorized it. Only the server knows
    /// the number of `open_connections`, which the node's status reports.
    fn admin<'a>(
        &'a self,
        request: &'a AdminRequest<'_>,
        actor: &'a Actor,
        open_connections: usize,
    ) -> BoxFuture<'a, AdminResponse>;

    /// Builds the reply to a hello that negotiated protocol `version`.
    fn welcome(&self, version: u16) -> Welcome;
}

/// Provides the metrics that the admin API does not expose. Methods must not block on I/O.
pub(crate) trait MetricsSource {
    /// May take long with many policies, so call it on a blocking thread.
    fn metrics(&self) -> NodeMetrics;

    /// Whether the cluster's policies are active. A joining node uses its own file until it has
    /// fetched them.
    fn has_policies(&self) -> bool;

    /// Whether the node knows where to forward checks. Slots may have moved while it was down.
    fn knows_owners(&self) -> bool;
}

/// A snapshot from a [`MetricsSource`]. Counters start at zero with the process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NodeMetrics {
    /// Milliseconds since the Unix epoch.
    pub(crate) wall_ms: u64,
    /// Sorted by name.
    pub(crate) policies: Vec<PolicyMetrics>,
    /// The version of the active policy set.
    pub(crate) policies_version: u64,
    /// Bytes written to the write-ahead log.
    pub(crate) commit_bytes: u64,
    pub(crate) commits: CommitLatencies,
    pub(crate) waiters: WaitMetrics,
    /// Key states that have changed since the last checkpoint.
    pub(crate) unsaved_keys: u64,
    /// At most one of each kind.
    pub(crate) certificates: Vec<CertExpiry>,
}

/// State that all requests share. It can be reached only through a critical section, because a
/// panic could leave it half changed.
#[derive(Debug)]
pub(crate) struct Guarded<T>(Arc<T>);

impl<T> Clone for Guarded<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Guarded<T> {
    pub(crate) const fn new(state: Arc<T>) -> Self {
        Self(state)
    }

    /// Runs `work` in a critical section. If it returns a future, wrap that in a
    /// [`Critical`](ratelimit_core::runtime::containment::Critical).
    #[inline]
    pub(crate) fn enter<'a, R>(&'a self, work: impl FnOnce(&'a Arc<T>) -> R) -> R {
        critical(|| work(&self.0))
    }
}
