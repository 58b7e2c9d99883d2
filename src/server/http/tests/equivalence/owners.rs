//! Real engines behind one node's frontend, with neither sockets nor real time.

use std::any::Any;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quinn::AsyncUdpSocket;
use ratelimit_cluster::audit::Actor;
use ratelimit_cluster::proxy::{BoxedTask, CommandResponse, DeferredCheck, DeferredResults, Hop};
use ratelimit_core::api::Stopwatch;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse};
use ratelimit_core::protocol::client::{CheckRequest, PolicyKey, RequestBody};
use ratelimit_core::protocol::hello::Welcome;
use ratelimit_core::runtime::simulation::{self, Host};
use ratelimit_core::types::MonoTime;
use ratelimit_engine::test_util::{evict_all, open_with_clock_on};
use ratelimit_engine::{CheckMode, Engine, GrantTracker, OnEvicted, PendingDecision};
use tokio::task::{LocalSet, yield_now};

use crate::dispatch::backend::{Backend, Guarded, MetricsSource, NodeMetrics};
use crate::tests::fake_backend::welcome;

/// The node's own engine, and perhaps another node's.
///
/// A request reaches the other node at once. Its response arrives only after the caller's other
/// requests have been sent, as over a network.
#[derive(Debug)]
pub(super) struct Owners {
    local: Guarded<Engine>,
    /// Owns the keys that end in an odd digit.
    remote: Option<Arc<Engine>>,
}

impl Owners {
    pub(super) fn new(policies: &PolicySet, has_remote: bool) -> Self {
        let max_clock_error = Some(Duration::from_secs(1));
        let open = || open_with_clock_on(&Arc::default(), policies, max_clock_error);
        Self {
            local: Guarded::new(open()),
            remote: has_remote.then(open),
        }
    }

    pub(super) fn activate(&self, policies: &PolicySet) {
        for engine in self.engines() {
            engine.activate_policies(policies).unwrap();
        }
    }

    pub(super) async fn evict_all(&self) {
        for engine in self.engines() {
            evict_all(engine).await;
        }
    }

    fn engines(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.remote.iter().chain([self.local()])
    }

    fn local(&self) -> &Arc<Engine> {
        self.local.enter(|engine| engine)
    }

    fn remote_owner(&self, target: &PolicyKey<'_>) -> Option<Arc<Engine>> {
        let is_odd = target.key.ends_with(['1', '3', '5', '7', '9']);
        self.remote.clone().filter(|_| is_odd)
    }
}

impl Backend for Owners {
    fn engine(&self) -> &Guarded<Engine> {
        &self.local
    }

    fn decide_locally(
        &self,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        let mut deferred = Vec::new();
        for (index, check) in checks.iter().enumerate() {
            if self.remote_owner(&check.target).is_some() {
                deferred.push(index);
                decisions.push(PendingDecision::failed(ratelimit_engine::OWNER_UNREACHABLE));
            } else {
                let check = std::slice::from_ref(check);
                self.local()
                    .check_batch(check, mode, OnEvicted::Load, decisions);
            }
        }
        deferred
    }

    fn defer(&self, checks: &[DeferredCheck<'_>], _: Hop) -> Vec<BoxedTask<DeferredResults>> {
        let decide = |check: &DeferredCheck<'_>| {
            let owner = self.remote_owner(&check.request.target).unwrap();
            owner.check_single(check.request, check.mode).unreleased()
        };
        let results = checks.iter().map(decide).enumerate().collect();
        let remaining = Vec::new();
        vec![delayed(DeferredResults { results, remaining })]
    }

    fn command(&self, body: &RequestBody<'_>, _: Duration, _: Hop) -> CommandResponse {
        let execute = |owner: &Engine| owner.commands().execute(body, OnEvicted::Load).unwrap();
        let Some(owner) = self.remote_owner(body.command_target().unwrap()) else {
            return CommandResponse::Ready(execute(self.local()));
        };
        let (response, _) = execute(&owner).unreleased();
        CommandResponse::Deferred(delayed(response))
    }

    fn grants(&self) -> &dyn GrantTracker {
        &self.local
    }

    fn admin<'a>(
        &'a self,
        request: &'a AdminRequest<'_>,
        _: &'a Actor,
        _: usize,
    ) -> BoxFuture<'a, AdminResponse> {
        unreachable!("{request:?} is not about a key")
    }

    fn welcome(&self, _: u16) -> Welcome {
        welcome()
    }
}

impl MetricsSource for Owners {
    fn metrics(&self) -> NodeMetrics {
        NodeMetrics::default()
    }

    fn has_policies(&self) -> bool {
        true
    }

    fn knows_owners(&self) -> bool {
        true
    }
}

fn delayed<T: Send + 'static>(response: T) -> BoxedTask<T> {
    Box::pin(async {
        yield_now().await;
        response
    })
}

/// Runs `test` with clocks that move only while it sleeps. They start at midnight.
pub(super) fn in_simulated_time<T>(test: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    let clocks = runtime.block_on(async { Clocks(Stopwatch::start()) });
    simulation::enter(Rc::new(clocks), || LocalSet::new().block_on(&runtime, test))
}

struct Clocks(Stopwatch);

impl Host for Clocks {
    fn mono_now(&self) -> MonoTime {
        MonoTime::from_ns(0).plus(self.0.now())
    }

    fn wall_now_ms(&self) -> u64 {
        20_000 * 86_400_000 + self.boot_now_ms()
    }

    fn boot_now_ms(&self) -> u64 {
        self.0.now().as_millis().try_into().unwrap()
    }

    fn lease_clock(&self) -> Duration {
        self.0.now()
    }

    fn cpu_time(&self) -> Duration {
        Duration::ZERO
    }

    fn cpu_quota(&self) -> Option<u64> {
        None
    }

    fn boot_id(&self) -> String {
        "first boot".to_owned()
    }

    fn bind(&self, _: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn disk_latency(&self) -> Duration {
        Duration::ZERO
    }

    fn observe(&self, _: &dyn Any) {}
}
