//! Connects the server's frontends to the engine, the proxy and the admin API, and ends the
//! [containment](ratelimit_core::runtime::containment) of panics.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ratelimit_cluster::admin::AdminApi;
use ratelimit_cluster::audit::Actor;
use ratelimit_cluster::controller::ClusterHandle;
use ratelimit_cluster::proxy::{
    BoxedTask, CommandResponse, DeferredCheck, DeferredResults, Hop, RequestRouter, with_margin,
};
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse, NodeState};
use ratelimit_core::protocol::client::{CheckRequest, RequestBody, ResponseBody};
use ratelimit_core::protocol::hello::Welcome;
use ratelimit_core::protocol::provisional::NeededCommit;
use ratelimit_core::runtime::containment::Critical;
use ratelimit_core::types::{NodeId, SLOT_COUNT};
use ratelimit_engine::{
    CheckMode, CommitBarrier, CommitStatus, Engine, GrantTracker, OnEvicted, PendingDecision,
    clock, receive_reports,
};

use super::certificates::Certificates;
use super::former_network;
use crate::dispatch::backend::{Backend, Guarded, MetricsSource, NodeMetrics};

/// The production [`Backend`]. Its parts are [`Guarded`], so that no method can call them outside a
/// critical section.
#[derive(Debug)]
pub(super) struct NodeBackend {
    engine: Guarded<Engine>,
    cluster: Guarded<ClusterHandle>,
    router: Guarded<RequestRouter>,
    admin: Guarded<AdminApi>,
    certificates: Certificates,
}

impl NodeBackend {
    pub(super) fn new(
        engine: &Arc<Engine>,
        cluster: &Arc<ClusterHandle>,
        admin: AdminApi,
        certificates: Certificates,
    ) -> Self {
        let forwarder = Arc::clone(&cluster.forwarder);
        let router = RequestRouter::new(Arc::<Engine>::clone(engine), forwarder);
        Self {
            engine: Guarded::new(Arc::clone(engine)),
            cluster: Guarded::new(Arc::clone(cluster)),
            router: Guarded::new(Arc::new(router)),
            admin: Guarded::new(Arc::new(admin)),
            certificates,
        }
    }

    pub(super) const fn admin_api(&self) -> &Guarded<AdminApi> {
        &self.admin
    }

    /// See [`RequestRouter::close_thread_connections`].
    pub(super) fn close_thread_connections(&self) {
        self.router.enter(|it| it.close_thread_connections());
    }

    pub(super) fn has_down_peer(&self) -> bool {
        let view = self.cluster.enter(|it| it.view());
        view.nodes.iter().any(|node| node.state == NodeState::Down)
    }

    /// 0 until a joining node has fetched the cluster's policies.
    fn policies_version(&self) -> u64 {
        self.cluster.enter(|it| it.catalog.current().version().0)
    }
}

impl Backend for NodeBackend {
    fn engine(&self) -> &Guarded<Engine> {
        &self.engine
    }

    fn decide_locally(
        &self,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        // A worker thread must not wait for the disk.
        self.engine
            .enter(|engine| engine.check_batch(checks, mode, OnEvicted::Defer, decisions))
    }

    fn defer(&self, checks: &[DeferredCheck<'_>], hop: Hop) -> Vec<BoxedTask<DeferredResults>> {
        critical_tasks(self.router.enter(|it| it.defer(checks, hop)))
    }

    fn command(&self, body: &RequestBody<'_>, timeout: Duration, hop: Hop) -> CommandResponse {
        if let RequestBody::Report(reports) = body {
            let engine = self.engine.enter(Arc::clone);
            let outcomes = receive_reports(engine, reports.clone(), with_margin(timeout));
            let response = Box::pin(outcomes.map(ResponseBody::Reported));
            return CommandResponse::Deferred(critical_future(response));
        }
        let start = |engine: &Engine, router: &RequestRouter| match former_network::start_deletion(
            engine, router, body, timeout, hop,
        ) {
            Some(task) => CommandResponse::Deferred(task),
            None => router.command(body, timeout, hop),
        };
        match self
            .engine
            .enter(|engine| self.router.enter(|router| start(engine, router)))
        {
            ready @ CommandResponse::Ready(..) => ready,
            CommandResponse::Deferred(task) => CommandResponse::Deferred(critical_future(task)),
            CommandResponse::LongPoll(task) => CommandResponse::LongPoll(critical_future(task)),
        }
    }

    fn grants(&self) -> &dyn GrantTracker {
        &self.engine
    }

    fn admin<'a>(
        &'a self,
        request: &'a AdminRequest<'_>,
        actor: &'a Actor,
        open_connections: usize,
    ) -> BoxFuture<'a, AdminResponse> {
        critical_future(Box::pin(async move {
            let response = self
                .admin
                .enter(|admin| admin.handle(request, actor, open_connections));
            response.await.unwrap_or_else(AdminResponse::Failed)
        }))
    }

    fn welcome(&self, version: u16) -> Welcome {
        let info = self.engine.enter(|engine| engine.info());
        Welcome {
            version,
            node: info.node.0,
            cluster: info.cluster,
            slot_count: SLOT_COUNT,
            key_secret: info.key_secret,
            max_in_flight: info.max_in_flight,
        }
    }
}

impl MetricsSource for NodeBackend {
    fn metrics(&self) -> NodeMetrics {
        self.engine.enter(|engine| NodeMetrics {
            wall_ms: clock::wall_now_ms(),
            policies: engine.policies().metrics(),
            policies_version: self.policies_version(),
            commit_bytes: engine.committer().bytes(),
            commits: engine.commit_latencies(),
            waiters: engine.waiters().metrics(),
            unsaved_keys: if engine.info().persistent {
                engine.table().unsaved_count()
            } else {
                0
            },
            certificates: self.certificates.expiries(),
        })
    }

    fn has_policies(&self) -> bool {
        self.policies_version() > 0
    }

    fn knows_owners(&self) -> bool {
        self.cluster.enter(|it| it.view().knows_owners)
    }
}

#[deny(clippy::missing_trait_methods)]
impl GrantTracker for Guarded<Engine> {
    fn wait_durable<'a>(
        &'a self,
        barriers: &'a [CommitBarrier],
        quorum_timeout: Option<Duration>,
    ) -> BoxFuture<'a, bool> {
        let durable = self.enter(|engine| Box::pin(engine.wait_durable(barriers, quorum_timeout)));
        critical_future(durable)
    }

    fn commit_status(&self, barrier: CommitBarrier) -> CommitStatus {
        self.enter(|engine| engine.commit_status(barrier))
    }

    fn commits_needed_from(
        &self,
        replica: NodeId,
        barriers: &[CommitBarrier],
    ) -> Option<Vec<NeededCommit>> {
        self.enter(|engine| engine.commits_needed_from(replica, barriers))
    }

    fn is_stalled(&self, barrier: CommitBarrier) -> bool {
        self.enter(|engine| engine.is_stalled(barrier))
    }

    fn trusts_silence(&self) -> bool {
        self.enter(|engine| engine.trusts_silence())
    }

    fn record_replaced_grant(&self, failed_open: bool) {
        self.enter(|engine| engine.record_replaced_grant(failed_open));
    }
}

fn critical_future<'a, T: 'a>(future: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
    Box::pin(Critical::new(future))
}

/// Covers `tasks`, and the further tasks that they yield.
fn critical_tasks(tasks: Vec<BoxedTask<DeferredResults>>) -> Vec<BoxedTask<DeferredResults>> {
    let cover = |task: BoxedTask<DeferredResults>| -> BoxedTask<DeferredResults> {
        let with_followers = async move {
            let mut done = task.await;
            done.remaining = critical_tasks(done.remaining);
            done
        };
        critical_future(Box::pin(with_followers))
    };
    tasks.into_iter().map(cover).collect()
}
