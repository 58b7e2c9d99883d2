//! Configures a client and connects it.

use std::env;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::api::{ConnectError, Outcome, Stopwatch, new_connect_error};
use ratelimit_core::protocol::hello::{ALPN_ADMIN, ALPN_CLIENT};
use ratelimit_core::protocol::{MAX_MTU, MIN_MTU};
use ratelimit_core::types::Role;
use ratelimit_transport::endpoint::{UdpOptions, client_config};
use ratelimit_transport::tls::{Credentials, revocations_of};
use tokio::sync::{Notify, watch};

use super::Client;
use super::admin::Admin;
use super::conn::{CertificateReloader, Dialer, Endpoint, EstablishedSession};
use super::denial_cache::DenialCache;
use super::driver::CallDriver;
use super::options::{CallOptions, OnUnavailable, RetryPolicy, Routing};
use super::pool::PoolContext;
use super::reporter::{OutcomeCallback, Reporter};
use super::route_watch::watch_routes;
use super::router::ClientRouter;
use super::tasks::ClientTasks;

/// The default of [`ClientBuilder::connections`]. With two, one survives the loss of the other, and
/// the node can serve them on two cores.
pub const DEFAULT_CONNECTIONS: usize = 2;

/// The maximum of [`ClientBuilder::connections`].
pub const MAX_CONNECTIONS: usize = 1024;

/// The default of [`ClientBuilder::max_pending`]. It is far more than is needed to saturate a node,
/// and takes a few megabytes at most.
pub const DEFAULT_MAX_PENDING: usize = 16_384;

/// The maximum of [`ClientBuilder::denial_cache_size`].
pub const MAX_DENIAL_CACHE_SIZE: usize = 1 << 20;

/// One minute: the default of [`ClientBuilder::rebalance_interval`].
pub const DEFAULT_REBALANCE_INTERVAL: Duration = Duration::from_secs(60);

/// Configures a [`Client`]. [`endpoints`](Self::endpoints) and [`tls`](Self::tls) are required,
/// unless they come [from the environment](Self::from_env).
///
/// An option that is out of range makes connecting fail with [`ConnectError::InvalidOption`].
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing until it connects"]
pub struct ClientBuilder {
    endpoints: Vec<Endpoint>,
    tls: Option<Credentials>,
    reloader: Option<CertificateReloader>,
    udp: UdpOptions,
    options: CallOptions,
    connections: usize,
    max_pending: usize,
    denial_cache_size: usize,
    leases: bool,
    routing: Routing,
    avoids_owners: bool,
    rebalance_interval: Duration,
    on_outcome: Option<OutcomeCallback>,
}

/// Sends each request to a node other than its key's owner, to test or measure forwarding.
pub fn avoid_owners(builder: ClientBuilder) -> ClientBuilder {
    ClientBuilder {
        routing: Routing::Owners,
        avoids_owners: true,
        ..builder
    }
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            tls: None,
            reloader: None,
            udp: UdpOptions::default(),
            options: CallOptions::default(),
            connections: DEFAULT_CONNECTIONS,
            max_pending: DEFAULT_MAX_PENDING,
            denial_cache_size: 0,
            leases: false,
            routing: Routing::default(),
            avoids_owners: false,
            rebalance_interval: DEFAULT_REBALANCE_INTERVAL,
            on_outcome: None,
        }
    }
}

impl ClientBuilder {
    /// Returns a builder with the settings that `ratelimitctl` reads from the environment, and that
    /// `ratelimitd dev` and `ratelimitd start` print:
    ///
    /// | Variable | Meaning |
    /// |---|---|
    /// | `RATELIMIT_ENDPOINTS` | The [endpoints](Self::endpoints), as `host:port` with commas in between. URLs in the list are for the SDKs, and are skipped. |
    /// | `RATELIMIT_CERTS` | A directory with the [certificates](Self::tls) `ca.pem` and `client.pem`, and the key `client.key`. |
    ///
    /// If a variable is not set, call the corresponding method, or connecting fails.
    ///
    /// # Errors
    /// [`ConnectError::Tls`] if the certificates cannot be loaded.
    pub fn from_env() -> Result<Self, ConnectError> {
        let list = env::var_os("RATELIMIT_ENDPOINTS").unwrap_or_default();
        let list = list.to_string_lossy();
        let endpoints = list.split(',').map(str::trim);
        let addresses = endpoints.filter(|entry| !entry.is_empty() && !entry.contains("://"));
        let builder = Self::default().endpoints(addresses);

        match env::var_os("RATELIMIT_CERTS").filter(|dir| !dir.is_empty()) {
            Some(dir) => Ok(builder.tls(Credentials::load(dir, Role::Client)?)),
            None => Ok(builder),
        }
    }

    /// Sets the nodes to contact first, as `host:port` strings or socket addresses. All of them
    /// must belong to the same cluster.
    ///
    /// The client discovers the other nodes from the first endpoint that responds, and falls back
    /// to those if no endpoint is reachable later. Host names are resolved on every attempt and may
    /// stand for several nodes. Each client tries the addresses in its own random order, to spread
    /// the load; an [`Admin`] tries them in the order given.
    pub fn endpoints<S: Into<Endpoint>>(mut self, endpoints: impl IntoIterator<Item = S>) -> Self {
        self.endpoints = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the CA to trust and the client certificate to present.
    ///
    /// If a client or admin certificate was [loaded from files](Credentials::load), the client
    /// [reads them again](Credentials::reload) whenever it opens a connection, so a renewal needs
    /// no restart. If they are unusable, it keeps the old certificate, and logs a warning at most
    /// once a minute. A new CA, or a certificate with another name, does need a restart.
    pub fn tls(mut self, credentials: Credentials) -> Self {
        self.reloader = CertificateReloader::new(&credentials);
        self.tls = Some(credentials);
        self
    }

    /// Sets the time limit of each call, including its retries. It is accurate to a few
    /// milliseconds. The default is [`DEFAULT_TIMEOUT`](ratelimit_core::api::DEFAULT_TIMEOUT).
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Sets the fallback for calls that no node can decide. The default is to return the error.
    ///
    /// It does not apply to [`connect`](Self::connect). To start while no node is reachable, use
    /// [`connect_lazy`](Self::connect_lazy).
    pub const fn on_unavailable(mut self, on_unavailable: OnUnavailable) -> Self {
        self.options.on_unavailable = on_unavailable;
        self
    }

    /// Sets a callback for the application's own metrics. It gets the [`Outcome`] of every check,
    /// peek, atomic check, reservation request and charge that returns, even if no node was asked.
    ///
    /// It runs in the caller's task, so it must not block. If it panics, the call is not affected.
    pub fn on_outcome(mut self, callback: impl Fn(&Outcome<'_>) + Send + Sync + 'static) -> Self {
        self.on_outcome = Some(OutcomeCallback(Arc::new(callback)));
        self
    }

    /// Sets whether checks that may already have been counted are resent. By default they are.
    pub const fn retry_policy(mut self, retry_policy: RetryPolicy) -> Self {
        self.options.retry_policy = retry_policy;
        self
    }

    /// Sets the number of connections to the endpoints and to each node in use, from 1 to
    /// [`MAX_CONNECTIONS`]. The default is [`DEFAULT_CONNECTIONS`].
    pub const fn connections(mut self, connections: usize) -> Self {
        self.connections = connections;
        self
    }

    /// Sets the maximum number of pending calls per connection, at least 1. The default is
    /// [`DEFAULT_MAX_PENDING`].
    ///
    /// When all connections to a key's owner are full, a check fails with
    /// [`Error::Overloaded`](ratelimit_core::api::Error::Overloaded). A request that returns
    /// permits, such as a refund, is sent through another node instead.
    pub const fn max_pending(mut self, calls: usize) -> Self {
        self.max_pending = calls;
        self
    }

    /// Sets which node a request is sent to. The default is [`Routing::Nearest`].
    pub const fn routing(mut self, routing: Routing) -> Self {
        self.routing = routing;
        self
    }

    /// Sets about how often a client with [`Routing::Endpoints`] chooses its endpoint again at
    /// random, so that clients spread out after a node has restarted. Pending calls finish where
    /// they are.
    ///
    /// It must be at least 1 ms. The default is [`DEFAULT_REBALANCE_INTERVAL`].
    pub const fn rebalance_interval(mut self, interval: Duration) -> Self {
        self.rebalance_interval = interval;
        self
    }

    /// Sets the approximate number of denials to cache, up to [`MAX_DENIAL_CACHE_SIZE`]. The
    /// default is 0, which disables the cache; 10,000 entries take about a megabyte.
    ///
    /// The cache saves a round trip and the node's work for each repeated denial, which helps
    /// against a caller that floods one key. But no node sees those checks, so they are missing
    /// from the metrics, the console and the key's recent denials. Only
    /// [`on_outcome`](Self::on_outcome) still gets them.
    ///
    /// For a second after a denial, or until its `retry_after` if that is sooner, checks and
    /// reservations of that key with the same cost are denied locally, with
    /// [`Source::Cached`](ratelimit_core::types::Source::Cached) and the remaining retry time.
    /// Peeks, inline policies, reservations with an id and the denials of a concurrency limit
    /// bypass the cache.
    ///
    /// A refund, settlement, reset or override through this client drops the key's entry at once.
    /// Those of other clients, and policy changes, take effect within a second.
    pub const fn denial_cache_size(mut self, size: usize) -> Self {
        self.denial_cache_size = size;
        self
    }

    /// Sets whether checks of hot keys are granted locally, from permits that the key's owner has
    /// counted in advance. The default is `false`.
    ///
    /// Such decisions have [`Source::Leased`](ratelimit_core::types::Source::Leased), and no window
    /// exceeds its limit. A lease lasts at most a second, after which its unspent permits are
    /// refunded. Until then they count against other clients, and a block or a lowered limit does
    /// not affect them. A reset, an override or a change of usage through this client ends the
    /// key's lease at once.
    ///
    /// Leases apply to [`Client::check`] under configured policies whose limits are all sliding
    /// windows of more than 64 permits, for up to 1,024 keys at a time. They need `CLOCK_BOOTTIME`,
    /// so the option has no effect on systems other than Linux.
    ///
    /// After a `fork`, leases stay with the parent. The child needs a client of its own.
    pub const fn leases(mut self, enabled: bool) -> Self {
        self.leases = enabled;
        self
    }

    /// Sets whether to send each packet with a system call of its own, without generic segmentation
    /// offload (GSO). The default is `false`.
    ///
    /// Some virtual network devices accept offloaded packets and then drop them, so that single
    /// checks work while large batches are slow or time out.
    pub const fn disable_gso(mut self, disable: bool) -> Self {
        self.udp.disable_gso = disable;
        self
    }

    /// Limits the size of the IP packets that the client sends, in bytes including headers, from
    /// 1280 to the default of 9000.
    ///
    /// The client probes for the size that a path carries (RFC 8899), up to this or 1500, whichever
    /// is less. Lower it if a path carries large packets only some of the time.
    pub const fn max_mtu(mut self, bytes: u16) -> Self {
        self.udp.max_mtu = bytes;
        self
    }

    /// Connects to the first endpoint that responds. Further connections are made in the
    /// background.
    ///
    /// This must be called in a tokio runtime with I/O and time enabled. That runtime runs the
    /// client's tasks, including its timeouts, while calls may be awaited on any executor. Note
    /// that a `current_thread` runtime runs tasks only inside `block_on`. Once the runtime shuts
    /// down, calls fail with [`Error::Closed`](ratelimit_core::api::Error::Closed).
    ///
    /// This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, or with the most informative error if no endpoint is
    /// reachable.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let dialer = self.dialer(ALPN_CLIENT)?.shuffled();
        let session = dialer.connect().await?;
        Ok(self.start(dialer, Some(session)))
    }

    /// Returns a client immediately and connects in the background, for programs that must start
    /// even if no node is reachable.
    ///
    /// Calls wait for the first connection, up to their timeout. Once an attempt has failed, new
    /// calls get the [`on_unavailable`](Self::on_unavailable) fallback at once, until a later
    /// attempt succeeds.
    ///
    /// ```no_run
    /// # use ratelimit_client::{Client, Credentials, OnUnavailable};
    /// # fn example(tls: Credentials) -> Result<(), Box<dyn std::error::Error>> {
    /// let client = Client::builder()
    ///     .endpoints(["limits.example:7400"])
    ///     .tls(tls)
    ///     .on_unavailable(OnUnavailable::Allow)
    ///     .connect_lazy()?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    ///
    /// # Panics
    /// Panics outside a tokio runtime. See [`connect`](Self::connect).
    pub fn connect_lazy(self) -> Result<Client, ConnectError> {
        let dialer = self.dialer(ALPN_CLIENT)?.shuffled();
        Ok(self.start(dialer, None))
    }

    /// Connects to the first endpoint that responds, for administration. The credentials must have
    /// the admin or node role. Of the other options, only the timeout,
    /// [`disable_gso`](Self::disable_gso) and [`max_mtu`](Self::max_mtu) are used.
    ///
    /// # Errors
    /// The same as for [`connect`](Self::connect).
    pub async fn connect_admin(self) -> Result<Admin, ConnectError> {
        let session = self.dialer(ALPN_ADMIN)?.connect().await?;
        Ok(Admin::new(session, self.options.timeout))
    }

    /// Validates the configuration and creates a dialer for the protocol `alpn`.
    pub(crate) fn dialer(&self, alpn: &[u8]) -> Result<Dialer, ConnectError> {
        check_range("connections", self.connections, 1..=MAX_CONNECTIONS)?;
        check_range("max_pending", self.max_pending, 1..=usize::MAX)?;
        let cache_size = self.denial_cache_size;
        check_range("denial_cache_size", cache_size, 0..=MAX_DENIAL_CACHE_SIZE)?;
        let interval_ms =
            usize::try_from(self.rebalance_interval.as_millis()).unwrap_or(usize::MAX);
        check_range("rebalance_interval (in ms)", interval_ms, 1..=usize::MAX)?;
        let mtu_range = usize::from(MIN_MTU)..=usize::from(MAX_MTU);
        check_range("max_mtu", self.udp.max_mtu.into(), mtu_range)?;
        if self.endpoints.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }
        for endpoint in &self.endpoints {
            endpoint.parse()?;
        }
        let tls = self.tls.as_ref().ok_or(ConnectError::NoTls)?;
        let dialer = Dialer::new(
            self.endpoints.clone(),
            client_config(tls, alpn, self.udp)?,
            revocations_of(tls).clone(),
        );
        Ok(dialer.reloading(self.reloader.clone()))
    }

    fn start(self, dialer: Dialer, session: Option<EstablishedSession>) -> Client {
        let context = Arc::new(PoolContext {
            connections: self.connections,
            max_pending: self.max_pending,
            routing: self.routing,
            avoids_owners: self.avoids_owners,
            dialer,
            tasks: ClientTasks::on_current_runtime(),
            clock: Stopwatch::start(),
            connected: Notify::new(),
            unresponsive: watch::Sender::default(),
            lost_slot_at: parking_lot::Mutex::default(),
        });
        let denials = Arc::new(DenialCache::new(self.denial_cache_size));
        let router = ClientRouter::new(Arc::clone(&context), Arc::clone(&denials));
        router.start(session);
        context.tasks.spawn(watch_routes(Arc::clone(&router)));
        if self.routing == Routing::Endpoints {
            let rebalance = Arc::clone(&router).rebalance(self.rebalance_interval);
            context.tasks.spawn(rebalance);
        }
        let reporter = Reporter::new(self.on_outcome);
        let driver = CallDriver::new(router, denials, reporter, self.leases);
        Client::new(driver, self.options)
    }
}

fn check_range(
    option: &'static str,
    value: usize,
    range: RangeInclusive<usize>,
) -> Result<(), ConnectError> {
    if range.contains(&value) {
        return Ok(());
    }
    let (min, max) = range.into_inner();
    Err(new_connect_error::invalid_option(option, value, min, max))
}
