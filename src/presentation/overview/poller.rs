//! Discovers the nodes of a cluster and queries them concurrently.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::mem;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use ratelimit_client::admin::{Admin, NodeState, NodeStatus, RingNode};
use ratelimit_client::internal::datagrams_received;
use ratelimit_client::{ClientBuilder, ConnectError, Error};
use ratelimit_core::telemetry::error_chain;
use ratelimit_engine::clock::mono_now;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio::{join, select};

use super::format::DisplayNodeId;
use super::report::{CounterSample, NoResponse, NodeReply, NodeReport, damage_of, find_member};

/// How long a node may stay silent once another has responded. Connecting takes two round trips,
/// or three if the node is busy, so this suffices for a round-trip time of 250 ms.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(900);

/// Longer than any attempt to connect.
const FULL_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of a request to a node that has shown a sign of life.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The time between the first two samples from which rates are computed.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// How many more polls a node gets that is silent, but echoes the pings of its peers.
const SLOW_NODE_RETRIES: usize = 5;

const MAX_NODES: usize = 1000;

/// Why a node gave no report.
#[derive(Debug, thiserror::Error)]
pub enum PollError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Request(#[from] Error),
    #[error("no response")]
    Silent,
    #[error("a different node, {0}, is at its address")]
    DifferentNode(DisplayNodeId),
    /// See [`NoResponse::Damaged`].
    #[error("{explanation}")]
    Damaged {
        cause: String,
        /// The node's own account, which includes the cause and the way out.
        explanation: String,
    },
}

impl PollError {
    /// Explains a failed request for the ring. A damaged node has none, but reports its status.
    fn without_ring(error: Error, status: Option<&NodeStatus>) -> Self {
        if let Some(status) = status
            && let Some(cause) = damage_of(status)
            && let Some(explanation) = &status.replacement_blocked
        {
            return Self::Damaged {
                cause: cause.to_owned(),
                explanation: explanation.clone(),
            };
        }
        error.into()
    }

    fn to_no_response(&self) -> NoResponse {
        // TLS has the same alert for a certificate that is not valid yet, which points to a clock.
        let is_expiry = |reason: &str| !reason.contains("not valid yet");
        match self {
            Self::Damaged { cause, .. } => NoResponse::Damaged(cause.clone()),
            Self::Connect(ConnectError::NodeExpired { reason, .. }) if is_expiry(reason) => {
                NoResponse::Expired
            }
            Self::Connect(ConnectError::CertificateExpired { reason, .. }) if is_expiry(reason) => {
                NoResponse::ObserverExpired
            }
            _ => NoResponse::Failed(error_chain(self)),
        }
    }
}

/// An attempt to connect. It outlives the poll that started it, so that a later poll finds a node
/// that is too distant or too busy for [`STRAGGLER_TIMEOUT`].
type Dial = JoinHandle<Result<Admin, ConnectError>>;

/// Keeps an admin connection to every node that can be found from the endpoints.
///
/// A dead node delays a poll by about a second. Once it has missed a poll and the other nodes
/// consider it down, it delays none.
#[derive(Debug)]
pub struct ClusterPoller {
    builder: ClientBuilder,
    endpoints: Vec<String>,
    /// The nodes that responded to the last poll, with their advertised addresses.
    connections: BTreeMap<DisplayNodeId, (String, Admin)>,
    /// The addresses that did not respond to the last poll.
    failures: BTreeMap<String, Failure>,
    last_samples: BTreeMap<DisplayNodeId, CounterSample>,
}

#[derive(Debug)]
struct Failure {
    error: PollError,
    dial: Option<Dial>,
}

impl ClusterPoller {
    /// `builder` must have credentials with the admin or the node role.
    pub fn new(builder: ClientBuilder, endpoints: Vec<String>) -> Self {
        Self {
            builder: builder.timeout(REQUEST_TIMEOUT),
            endpoints,
            connections: BTreeMap::new(),
            failures: BTreeMap::new(),
            last_samples: BTreeMap::new(),
        }
    }

    /// Returns a reply for every node, sorted by ID.
    ///
    /// # Errors
    /// Fails only if no node responds.
    pub async fn poll(&mut self) -> Result<Vec<NodeReply>, PollError> {
        self.poll_within(STRAGGLER_TIMEOUT).await
    }

    /// Like [`Self::poll`], for callers that must not mistake a slow node for a dead one.
    ///
    /// # Errors
    /// Fails only if no node responds.
    pub async fn poll_with_full_timeout(&mut self) -> Result<Vec<NodeReply>, PollError> {
        self.poll_within(FULL_TIMEOUT).await
    }

    /// Like [`Self::poll`], but waits a few seconds for a silent node that its peers still hear.
    /// Only that node can say whether its CPU, its disk or its network slows it down.
    ///
    /// # Errors
    /// Fails only if no node responds.
    pub async fn poll_with_slow_nodes(&mut self) -> Result<Vec<NodeReply>, PollError> {
        let mut replies = self.poll().await?;
        for _ in 0..SLOW_NODE_RETRIES {
            if !has_slow_node(&replies) {
                break;
            }
            replies = self.poll().await?;
        }
        Ok(replies)
    }

    /// Like [`Self::poll`], but polls twice the first time, so that the rates are current.
    ///
    /// # Errors
    /// Fails only if no node responds.
    pub async fn poll_with_rates(&mut self) -> Result<Vec<NodeReply>, PollError> {
        if !self.last_samples.is_empty() {
            return self.poll().await;
        }
        let interval = sleep(SAMPLE_INTERVAL);
        self.poll().await?;
        interval.await;
        let mut round = Round::new(self, STRAGGLER_TIMEOUT);
        round.waits_for_failed_nodes = false;
        round.run(None).await;
        round.finish_or_fail()
    }

    /// Polls the peers of the node that made the `local` report. The replies include that report.
    pub async fn poll_peers(&mut self, local: NodeReport) -> Vec<NodeReply> {
        let mut round = Round::new(self, STRAGGLER_TIMEOUT);
        round.run(Some(local)).await;
        round.finish()
    }

    /// Returns the connection to a node that responded to the last poll.
    pub fn connection(&self, node: DisplayNodeId) -> Option<&Admin> {
        self.connections.get(&node).map(|(_, admin)| admin)
    }

    /// Closes all connections. A later poll opens new ones.
    pub async fn close(&mut self) {
        self.failures.clear();
        let mut closing = Vec::new();
        for (_, admin) in mem::take(&mut self.connections).into_values() {
            closing.push(admin.close());
        }
        join_all(closing).await;
    }

    async fn poll_within(&mut self, limit: Duration) -> Result<Vec<NodeReply>, PollError> {
        let mut round = Round::new(self, limit);
        round.run(None).await;
        round.finish_or_fail()
    }
}

/// Whether a node without a report has a working replication stream from another.
fn has_slow_node(replies: &[NodeReply]) -> bool {
    let reports = replies.iter().filter_map(NodeReply::response);
    let statuses = reports.filter_map(|report| report.status.as_ref());
    let links = statuses.flat_map(|status| &status.replica_links);
    let linked: BTreeSet<_> = links
        .filter(|link| link.connected)
        .map(|link| link.node)
        .collect();
    replies
        .iter()
        .any(|reply| reply.result.is_err() && linked.contains(&reply.node.0))
}

/// One poll. It queries each address once, as soon as any report names it, so that the waits for
/// dead nodes overlap.
#[derive(Debug)]
struct Round<'a> {
    poller: &'a mut ClusterPoller,
    min_timeout: Duration,
    /// Whether to wait again for a node that missed the last poll, if others consider it alive.
    waits_for_failed_nodes: bool,
    /// `None` until the first response: with nothing else to report, there is no hurry.
    straggler_timeout: watch::Sender<Option<Duration>>,
    previous_failures: BTreeMap<String, Failure>,
    queried: BTreeSet<String>,
    queued: Vec<Query>,
    /// The addresses of the current members that the reports name.
    members: BTreeMap<DisplayNodeId, String>,
    replies: BTreeMap<DisplayNodeId, NodeReply>,
}

impl<'a> Round<'a> {
    fn new(poller: &'a mut ClusterPoller, min_timeout: Duration) -> Self {
        Self {
            previous_failures: mem::take(&mut poller.failures),
            poller,
            min_timeout,
            waits_for_failed_nodes: true,
            straggler_timeout: watch::Sender::new(None),
            queried: BTreeSet::new(),
            queued: Vec::new(),
            members: BTreeMap::new(),
            replies: BTreeMap::new(),
        }
    }

    async fn run(&mut self, local: Option<NodeReport>) {
        for (address, admin) in mem::take(&mut self.poller.connections).into_values() {
            self.queried.insert(address.clone());
            self.queued.push(self.query(address, Some(admin)));
        }
        if let Some(report) = local {
            self.straggler_timeout.send_replace(Some(self.min_timeout));
            self.record_report("", report);
        }
        self.run_queries().await;

        if self.replies.is_empty() {
            // All endpoints instead of just one, to notice if they belong to different clusters.
            self.queried.clear();
            for endpoint in self.poller.endpoints.clone() {
                self.enqueue(endpoint, true);
            }
            self.run_queries().await;
        }
    }

    async fn run_queries(&mut self) {
        let start = mono_now();
        let mut running = FuturesUnordered::new();
        loop {
            for query in mem::take(&mut self.queued) {
                running.push(query.run());
            }
            let Some((address, result)) = running.next().await else {
                return;
            };
            if result.is_ok() && self.replies.is_empty() {
                // If the nearest node is far away, so are the others.
                let limit = self.min_timeout.max(mono_now().since(start) * 3 / 2);
                self.straggler_timeout.send_replace(Some(limit));
            }
            match result.and_then(|(admin, report)| self.record_success(&address, admin, report)) {
                Ok(()) => self.poller.failures.remove(&address),
                Err(failure) => self.poller.failures.insert(address, failure),
            };
        }
    }

    fn query(&self, address: String, connection: Option<Admin>) -> Query {
        Query {
            builder: self.poller.builder.clone().endpoints([&address]),
            address,
            connection,
            previous: None,
            waits_again: true,
            straggler_timeout: self.straggler_timeout.subscribe(),
        }
    }

    fn enqueue(&mut self, address: String, waits_again: bool) {
        if self.queried.insert(address.clone()) {
            let previous = self.previous_failures.remove(&address);
            self.queued.push(Query {
                previous,
                waits_again,
                ..self.query(address, None)
            });
        } else if let Some(query) = self.queued.iter_mut().find(|q| q.address == address) {
            // A new node shares its address with the dead one that it has replaced.
            query.waits_again |= waits_again;
        }
    }

    fn record_success(
        &mut self,
        dialed: &str,
        admin: Admin,
        report: NodeReport,
    ) -> Result<(), Failure> {
        let node = report.node();
        let is_expected = self.members.contains_key(&node)
            || self.poller.last_samples.contains_key(&node)
            || self.poller.endpoints.iter().any(|e| e == dialed);
        if !is_expected {
            return Err(PollError::DifferentNode(node).into());
        }
        if !self.replies.contains_key(&node) {
            let address = self.record_report(dialed, report);
            self.poller.connections.insert(node, (address, admin));
        }
        Ok(())
    }

    /// Queues the members that the report names. Returns the address of its node.
    fn record_report(&mut self, dialed: &str, mut report: NodeReport) -> String {
        let node = report.node();
        for member in &report.ring.nodes {
            self.discover(member, node);
        }

        let advertised = find_member(&report.ring, node).map(|member| member.address.as_str());
        let address = advertised
            .filter(|a| !a.is_empty())
            .unwrap_or(dialed)
            .to_owned();
        let sample = CounterSample::new(&report.ring.load, report.status.as_ref());
        let previous = self.poller.last_samples.insert(node, sample);
        report.rates = sample.rates_since(previous);

        let reply = NodeReply {
            node,
            address: address.clone(),
            result: Ok(report),
        };
        self.replies.insert(node, reply);
        address
    }

    fn discover(&mut self, member: &RingNode, reporter: DisplayNodeId) {
        let node = DisplayNodeId(member.node);
        if member.state.has_departed()
            || self.members.contains_key(&node)
            || self.members.len() >= MAX_NODES
        {
            return;
        }
        self.members.insert(node, member.address.clone());
        if node != reporter && !self.replies.contains_key(&node) {
            let is_alive = matches!(member.state, NodeState::Alive | NodeState::Draining);
            let waits_again = is_alive && self.waits_for_failed_nodes;
            self.enqueue(member.address.clone(), waits_again);
        }
    }

    fn finish_or_fail(self) -> Result<Vec<NodeReply>, PollError> {
        if !self.replies.is_empty() {
            return Ok(self.finish());
        }
        let first = self.poller.endpoints.first();
        let failure = first.and_then(|endpoint| self.poller.failures.remove(endpoint));
        Err(failure.map_or_else(|| ConnectError::NoEndpoints.into(), |failure| failure.error))
    }

    fn finish(mut self) -> Vec<NodeReply> {
        for (node, address) in self.members {
            self.replies.entry(node).or_insert_with(|| {
                let reason = match self.poller.failures.get(&address) {
                    Some(failure) => failure.error.to_no_response(),
                    None => "a different node is at its address".into(),
                };
                NodeReply {
                    node,
                    address,
                    result: Err(reason),
                }
            });
        }
        self.replies.into_values().collect()
    }
}

impl From<PollError> for Failure {
    fn from(error: PollError) -> Self {
        Self { error, dial: None }
    }
}

/// Fetches the report of the node at one address.
#[derive(Debug)]
struct Query {
    builder: ClientBuilder,
    address: String,
    connection: Option<Admin>,
    /// The failure of this address in the last poll.
    previous: Option<Failure>,
    /// Whether to wait for a connection despite that failure.
    waits_again: bool,
    straggler_timeout: watch::Receiver<Option<Duration>>,
}

impl Query {
    async fn run(mut self) -> (String, Result<(Admin, NodeReport), Failure>) {
        let result = self.fetch().await;
        (self.address, result)
    }

    async fn fetch(&mut self) -> Result<(Admin, NodeReport), Failure> {
        if let Some(admin) = self.connection.take() {
            match self.fetch_unless_silent(&admin).await {
                Ok(report) => return Ok((admin, report)),
                // The node may have restarted.
                Err(PollError::Request(Error::ConnectionLost)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let admin = self.connect().await?;
        let report = self.fetch_unless_silent(&admin).await?;
        Ok((admin, report))
    }

    async fn connect(&mut self) -> Result<Admin, Failure> {
        let waits = self.waits_again || self.previous.is_none();
        let previous = self.previous.take();
        let Failure { mut error, dial } = previous.unwrap_or_else(|| PollError::Silent.into());

        // A dial from the last poll may have finished since, or may still be running.
        let mut dial = match dial {
            Some(mut dial) if dial.is_finished() => match finish_dial(&mut dial).await {
                Ok(admin) => return Ok(admin),
                Err(newer) => {
                    error = newer;
                    self.dial()
                }
            },
            Some(dial) => dial,
            None => self.dial(),
        };

        if waits {
            select! {
                biased;
                result = finish_dial(&mut dial) => return Ok(result?),
                () = self.wait_for_timeout() => {}
            }
        }
        let dial = Some(dial);
        Err(Failure { error, dial })
    }

    fn dial(&self) -> Dial {
        tokio::spawn(self.builder.clone().connect_admin())
    }

    /// A node with a stalled disk takes long to respond, but acknowledges the request at once.
    async fn fetch_unless_silent(&mut self, admin: &Admin) -> Result<NodeReport, PollError> {
        let received = datagrams_received(admin);
        let silence = async {
            self.wait_for_timeout().await;
            if datagrams_received(admin) > received {
                pending::<()>().await;
            }
        };
        select! {
            biased;
            result = fetch_report(admin) => result,
            () = silence => Err(PollError::Silent),
        }
    }

    async fn wait_for_timeout(&mut self) {
        let start = mono_now();
        // The timeout is set when the first node responds.
        let limit = match self.straggler_timeout.wait_for(Option::is_some).await {
            Ok(limit) => limit.unwrap_or_default(),
            Err(_round_ended) => Duration::ZERO,
        };
        sleep(limit.saturating_sub(mono_now().since(start))).await;
    }
}

async fn finish_dial(dial: &mut Dial) -> Result<Admin, PollError> {
    Ok(dial.await.map_err(|_| Error::Closed)??)
}

async fn fetch_report(admin: &Admin) -> Result<NodeReport, PollError> {
    let start = mono_now();
    let ring = async { (admin.ring().await, mono_now().since(start)) };
    let ((ring, round_trip), status) = join!(ring, admin.status());
    let ring = match ring {
        Ok(ring) => ring,
        Err(error) => return Err(PollError::without_ring(error, status.as_ref().ok())),
    };
    Ok(NodeReport {
        ring,
        status: status.ok(),
        round_trip_us: u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX),
        ..NodeReport::default()
    })
}
