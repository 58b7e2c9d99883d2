//! Describes a client and connects it.

use std::hash::RandomState;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::task::JoinSet;

use super::admin::Admin;
use super::client::Client;
use super::core::Core;
use super::dial::{Dialer, Handshake, Session};
use super::error::ConnectError;
use super::keeper::keep_links;
use super::link::Link;
use super::place::Shape;
use super::seats::SEEDS;
use super::seed::Seed;
use super::settings::{Hedging, OnUnavailable, RetryPolicy, Routing, Settings};
use super::watch::watch_routes;
use crate::protocol::hello::{ALPN_ADMIN, ALPN_CLIENT};
use crate::transport::endpoint::client_config;
use crate::transport::tls::Credentials;
use crate::types::NodeId;

/// Most connections of one client.
pub const MAX_CONNECTIONS: usize = 1024;

/// Default number of connections: two, so that one goes on when the other is lost, and a node can
/// serve them on two cores.
pub const DEFAULT_CONNECTIONS: usize = 2;

/// Default of [`ClientBuilder::waiting_max`]: far above what a node needs to be busy, and a few megabytes
/// at most.
pub const DEFAULT_MAX_PENDING: usize = 16_384;

/// Default of [`ClientBuilder::denial_cache`]: about a megabyte.
pub const DEFAULT_DENIAL_CACHE_SIZE: usize = 10_000;

/// Most denials that a client keeps.
pub const MAX_DENIAL_CACHE_SIZE: usize = 1 << 20;

/// Describes a [`Client`]; see [`Client::builder`].
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it connects"]
pub struct ClientBuilder {
    seeds: Vec<Seed>,
    tls: Option<Credentials>,
    settings: Settings,
    connections: usize,
    max_pending: usize,
    denials_max: usize,
    routing: Routing,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            seeds: Vec::new(),
            tls: None,
            settings: Settings::default(),
            connections: DEFAULT_CONNECTIONS,
            max_pending: DEFAULT_MAX_PENDING,
            denials_max: DEFAULT_DENIAL_CACHE_SIZE,
            routing: Routing::default(),
        }
    }
}

impl ClientBuilder {
    /// Nodes to ask first: `host:port` strings, resolved anew at every attempt (a name may stand for
    /// many nodes), or socket addresses. The first that answers is used, and tells of the others;
    /// when it is lost, the first that answers then, the nodes of the cluster after the seeds. All must
    /// belong to one cluster: each cluster counts by itself.
    ///
    /// Each client tries them, and the nodes behind one name, in an order of its own, so that many clients
    /// with the same seeds do not all have one node tell them what changes. An admin tries them as they are
    /// given.
    pub fn seeds<S: Into<Seed>>(mut self, seeds: impl IntoIterator<Item = S>) -> Self {
        self.seeds = seeds.into_iter().map(Into::into).collect();
        self
    }

    /// The authority to trust, and the certificate to show.
    pub fn tls(mut self, credentials: Credentials) -> Self {
        self.tls = Some(credentials);
        self
    }

    /// By when each call ends;
    /// [`DEADLINE_DEFAULT`](super::DEADLINE_DEFAULT) unless told. Kept to a few milliseconds.
    pub const fn timeout(mut self, deadline: Duration) -> Self {
        self.settings.deadline = deadline;
        self
    }

    /// What calls are answered that no node decides; the error unless told. To fail open takes more: see
    /// [`OnUnavailable`]. [`ClientBuilder::connect`] fails all the same if it reaches no node,
    /// [`ClientBuilder::connect_lazy`] does not.
    pub const fn on_unavailable(mut self, on_unavailable: OnUnavailable) -> Self {
        self.settings.on_unavailable = on_unavailable;
        self
    }

    /// Whether checks that were on their way when a connection was lost are sent again; once unless
    /// told.
    pub const fn retry_policy(mut self, resend_lost: RetryPolicy) -> Self {
        self.settings.resend_lost = resend_lost;
        self
    }

    /// Whether a peek that takes longer than usual is asked of a second node too; it is unless told.
    pub const fn hedging(mut self, hedging: Hedging) -> Self {
        self.settings.hedging = hedging;
        self
    }

    /// Connections to keep to the seeds, and to each node that is asked, 1 to [`MAX_CONNECTIONS`]; [`DEFAULT_CONNECTIONS`] unless told.
    pub fn connections(mut self, connections: usize) -> Self {
        self.connections = connections.clamp(1, MAX_CONNECTIONS);
        self
    }

    /// Most calls that wait for an answer at once on each connection, at least 1; the next is turned
    /// away with [`Overloaded`](super::CheckError::Overloaded). What gives permits back, such as a refund,
    /// goes to another node then, which passes it on. [`DEFAULT_MAX_PENDING`] unless told.
    pub fn max_pending(mut self, calls: usize) -> Self {
        self.max_pending = calls.max(1);
        self
    }

    /// Whom to ask in a cluster: the owner of each key unless told.
    pub const fn routing(mut self, routing: Routing) -> Self {
        self.routing = routing;
        self
    }

    /// Denials to remember, at most [`MAX_DENIAL_CACHE_SIZE`]; [`DEFAULT_DENIAL_CACHE_SIZE`] unless told, 0 turns it
    /// off.
    ///
    /// Who was denied with a time to come back ([`Decision::retry_after`](crate::Decision)) is
    /// denied until then without asking, with [`Source::Cached`](crate::Source::Cached) and the
    /// time that is left. That is what the owner would answer: a denial stays true until enough of
    /// what was granted leaves the window. Only requests of at least the denied cost are answered
    /// so, never a [`peek`](Client::peek). A change of the policies empties the cache within a second, and a
    /// reset, refund or settlement by this client drops its key; what another client gives back, or an
    /// operator resets, is felt after ten seconds at most.
    ///
    /// ```no_run
    /// # use distributed_rate_limiter::client::{Client, Credentials, Role};
    /// # async fn example(tls: Credentials) -> Result<(), Box<dyn std::error::Error>> {
    /// let client = Client::builder()
    ///     .seeds(["limits.example:7400"])
    ///     .tls(tls)
    ///     .denial_cache(0) // every denial is asked for
    ///     .connect()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn denial_cache(mut self, denials: usize) -> Self {
        self.denials_max = denials.min(MAX_DENIAL_CACHE_SIZE);
        self
    }

    /// Connects to the first seed that answers. The other connections follow in the background.
    ///
    /// Must be called inside a tokio runtime with I/O and time, which then runs the client's tasks,
    /// among them the one that ends calls at their deadlines. A `current_thread` runtime runs them only
    /// inside its `block_on`: until it is there again, calls that are awaited elsewhere wait, also past
    /// their deadlines. When the runtime ends, nobody can be asked any more: calls are answered
    /// [`Closed`](super::CheckError::Closed), or as [`ClientBuilder::on_unavailable`] says, and the log tells why.
    ///
    /// # Errors
    /// [`ConnectError`], the most telling one of all seeds, if none can be reached: to have a client all
    /// the same, use [`ClientBuilder::connect_lazy`]. Cancel safe.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let dialer = self.client_dialer()?;
        let first = dialer.connect(Vec::new()).await?;
        Ok(self.start(dialer, Some(first)))
    }

    /// Returns at once and connects in the background, for programs that must start though no node can
    /// be reached. Until one is, calls are answered as [`ClientBuilder::on_unavailable`] says: at their
    /// deadlines while the first attempt lasts, then at once. The log says why attempts fail.
    ///
    /// ```no_run
    /// # use distributed_rate_limiter::client::{Client, Credentials, OnUnavailable};
    /// # fn example(tls: Credentials) -> Result<(), Box<dyn std::error::Error>> {
    /// let client = Client::builder()
    ///     .seeds(["limits.example:7400"])
    ///     .tls(tls)
    ///     .on_unavailable(OnUnavailable::Allow)
    ///     .connect_lazy()?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ConnectError`], if the builder lacks something or what it has cannot be used.
    ///
    /// # Panics
    /// Outside a tokio runtime, which it needs as [`ClientBuilder::connect`] does.
    pub fn connect_lazy(self) -> Result<Client, ConnectError> {
        let dialer = self.client_dialer()?;
        Ok(self.start(dialer, None))
    }

    /// Many clients have the same list: each tries the seeds, and the addresses behind each, in an order of
    /// its own.
    pub(super) fn client_dialer(&self) -> Result<Dialer, ConnectError> {
        let mut dialer = self.dialer(ALPN_CLIENT)?;
        dialer.seeds.shuffle(&mut rand::rng());
        dialer.order = Some(RandomState::new());
        Ok(dialer)
    }

    /// Starts the client's tasks; one goes on with the `first` connection if there is one.
    fn start(self, dialer: Dialer, mut first: Option<Session>) -> Client {
        let dialer = Arc::new(dialer);
        let shape = Shape {
            connections: self.connections,
            waiting_max: self.max_pending,
            routing: self.routing,
        };
        let core = Arc::new(Core::new(shape, self.denials_max));
        if let (Some(first), Some(lane)) = (&first, core.place(SEEDS).lanes().first()) {
            // The link does it again when it runs; the client is connected from here on.
            let node = NodeId(first.welcome.node);
            lane.attach(core.now(), node, first.in_flight_max());
        }
        let config = dialer.config.clone();
        let mut tasks = JoinSet::new();
        for n in 0..self.connections {
            let link = Link::new(Arc::clone(&core), Arc::clone(&dialer), SEEDS, n);
            spawn(&mut tasks, &core, link.run(first.take()));
        }
        spawn(&mut tasks, &core, keep_links(Arc::clone(&core), config));
        if self.routing != Routing::Seeds {
            spawn(&mut tasks, &core, watch_routes(Arc::clone(&core), dialer));
        }
        let timed = Arc::clone(&core);
        spawn(&mut tasks, &core, async move { timed.keep_time().await });
        Client::new(core, tasks, self.settings)
    }

    /// Connects to the first seed that answers as an admin, whose certificate [`ClientBuilder::tls`] must
    /// hold. Of the other settings only the deadline is used.
    ///
    /// # Errors
    /// [`ConnectError`], the most telling one of all seeds. Cancel safe.
    pub async fn connect_admin(self) -> Result<Admin, ConnectError> {
        let session = self.dialer(ALPN_ADMIN)?.connect(Vec::new()).await?;
        Ok(Admin::new(session, self.settings.deadline))
    }

    /// What makes connections that speak `alpn`.
    pub(super) fn dialer(&self, alpn: &[u8]) -> Result<Dialer, ConnectError> {
        let seeds: Vec<Seed> = self
            .seeds
            .iter()
            .map(|seed| seed.clone().checked())
            .collect::<Result<_, _>>()?;
        if seeds.is_empty() {
            return Err(ConnectError::NoSeeds);
        }
        let tls = self.tls.as_ref().ok_or(ConnectError::NoTls)?;
        Ok(Dialer {
            seeds,
            order: None,
            config: client_config(tls, alpn)?,
            greeting: Handshake::client(),
            from: None,
        })
    }
}

/// Runs a task that the client cannot do without.
fn spawn(
    tasks: &mut JoinSet<()>,
    core: &Arc<Core>,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let closed = CloseWithTask(Arc::clone(core));
    tasks.spawn(async move {
        task.await;
        drop(closed);
    });
}

/// Closes the client when a task that it cannot do without ends: with the runtime, or by a bug.
struct CloseWithTask(Arc<Core>);

impl Drop for CloseWithTask {
    fn drop(&mut self) {
        self.0.close();
    }
}
