//! A fake node: a real QUIC server whose responses are scripted by the test.

use std::sync::Arc;

use quinn::{Connection, Endpoint, RecvStream, SendStream};
use ratelimit_core::api::Stopwatch;
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::protocol::client::{
    CheckRequest, Receipt, Request, RequestBody, Response, ResponseBody, WireDecision,
    WireReservation, WireSource,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame;
use ratelimit_core::protocol::frame::FrameBuffer;
use ratelimit_core::protocol::hello::{ALPN_CLIENT, HelloResponse, VERSIONS, Welcome};
use ratelimit_core::protocol::routes::{ReplicaRoutes, RouteNode, SlotRun};
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{Grant, RefundTag, Role, SLOT_COUNT, Slot, SlotTime};
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::{ServerEndpointConfig, UdpOptions, bind};
use ratelimit_transport::tls::{ClientAuth, Credentials};
use ratelimit_transport::with_ping_replies;
use serde::Serialize;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use crate::conn::{Dialer, Health};
use crate::pool::PoolContext;
use crate::retry::{RequestClass, RetryState};
use crate::tasks::ClientTasks;
use crate::topology::SendParams;
use crate::{Client, ClientBuilder, Routing};

/// An outage that ends a call at once, because its retry time is after every deadline.
pub(super) const LONG_OVERLOAD: WireError = WireError::Overloaded { retry_ms: u32::MAX };

#[derive(Clone)]
pub(super) struct FakeNode {
    /// The node id. All fake nodes belong to cluster 1.
    pub(super) node: u128,
    pub(super) endpoint: Endpoint,
    pub(super) authority: Arc<CertificateAuthority>,
}

/// The node's end of a client connection, and one of its streams.
#[derive(Debug)]
pub(super) struct NodeStream {
    pub(super) connection: Connection,
    send: SendStream,
    recv: RecvStream,
    frames: FrameBuffer,
    _ping_replies: JoinSet<()>,
}

/// The body of a request frame.
pub(super) struct Frame(Vec<u8>);

impl FakeNode {
    pub(super) fn start() -> Self {
        Self::with_client_auth(ClientAuth::Required)
    }

    pub(super) fn with_client_auth(client_auth: ClientAuth) -> Self {
        Self::new(
            1,
            Arc::new(CertificateAuthority::create("test").unwrap()),
            client_auth,
        )
    }

    /// Starts another node of the same cluster.
    pub(super) fn sibling(&self) -> Self {
        let node = self.node + 1;
        Self::new(node, Arc::clone(&self.authority), ClientAuth::Required)
    }

    pub(super) fn new(
        id: u128,
        authority: Arc<CertificateAuthority>,
        client_auth: ClientAuth,
    ) -> Self {
        let node = credentials(&authority, Role::Node);
        let setup = ServerEndpointConfig::new(&node, client_auth, UdpOptions::default()).unwrap();
        let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
        Self {
            node: id,
            endpoint: setup.endpoint(socket).unwrap(),
            authority,
        }
    }

    /// Returns a builder for a client with one connection to this node.
    pub(super) fn client(&self) -> ClientBuilder {
        Client::builder()
            .endpoints([self.endpoint.local_addr().unwrap()])
            .tls(credentials(&self.authority, Role::Client))
            .connections(1)
            .timeout(std::time::Duration::from_secs(60))
    }

    /// Accepts the next connection, skipping attempts that the client has abandoned.
    pub(super) async fn accept(&self) -> Connection {
        loop {
            if let Ok(connection) = self.endpoint.accept().await.unwrap().await {
                return connection;
            }
        }
    }

    /// Refuses the next connection before its handshake.
    pub(super) async fn refuse(&self) {
        self.endpoint.accept().await.unwrap().refuse();
    }

    /// Refuses the next connection, and waits until `client` has noticed.
    pub(super) async fn refuse_until_down(&self, client: &Client) {
        self.refuse().await;
        let endpoints = Arc::clone(&client.driver.router().topology().pools()[0]);
        while !endpoints.has_connection(Health::Down) {
            tokio::task::yield_now().await;
        }
    }

    pub(super) async fn accept_client(&self) -> NodeStream {
        let node = self.node;
        self.accept_client_with(Ok(Welcome { node, ..welcome() }))
            .await
    }

    pub(super) fn address(&self) -> String {
        self.endpoint.local_addr().unwrap().to_string()
    }

    pub(super) async fn accept_client_with(&self, response: HelloResponse) -> NodeStream {
        let connection = self.accept().await;
        let halves = connection.accept_bi().await.unwrap();
        let mut stream = NodeStream::new(connection, halves);
        stream.next().await.unwrap();
        stream.send(&response).await;
        stream
    }

    /// Connects a client, and returns it with the node's end of the connection.
    pub(super) async fn connected(&self, builder: ClientBuilder) -> (Client, NodeStream) {
        let (client, stream) = tokio::join!(builder.connect(), self.accept_client());
        (client.unwrap(), stream)
    }
}

impl NodeStream {
    fn new(connection: Connection, (send, recv): (SendStream, RecvStream)) -> Self {
        let mut ping_replies = JoinSet::new();
        let pinged = connection.clone();
        ping_replies.spawn(async move {
            with_ping_replies(&pinged, || true, pinged.closed()).await;
        });
        Self {
            _ping_replies: ping_replies,
            connection,
            send,
            recv,
            frames: FrameBuffer::default(),
        }
    }

    /// Accepts the client's route watch stream and reads its first poll.
    pub(super) async fn watch(&self) -> RouteWatch {
        let stream = self.connection.accept_bi().await.unwrap();
        let mut watch = RouteWatch(Self::new(self.connection.clone(), stream));
        watch.next_poll().await;
        watch
    }

    /// Returns the next frame, or `None` once the connection is closed.
    pub(super) async fn next(&mut self) -> Option<Frame> {
        loop {
            if let Some(body) = self.frames.take().unwrap() {
                return Some(Frame(body.to_vec()));
            }
            let chunk = self.recv.read_chunk(1 << 20, true).await.ok()??;
            self.frames.push(&chunk.bytes);
        }
    }

    /// Returns the next frame, and panics if the connection is closed.
    pub(super) async fn frame(&mut self) -> Frame {
        self.next().await.expect("the client is connected")
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) {
        let mut bytes = Vec::new();
        frame::encode(message, &mut bytes).unwrap();
        self.send_bytes(&bytes).await;
    }

    pub(super) async fn send_bytes(&mut self, bytes: &[u8]) {
        self.send.write_all(bytes).await.unwrap();
    }

    pub(super) async fn respond(&mut self, id: u64, body: ResponseBody) {
        self.send(&Response { id, body }).await;
    }

    /// Responds to every check of `frame` with the result of `decide`.
    pub(super) async fn decide(
        &mut self,
        frame: &Frame,
        decide: impl FnMut(&CheckRequest<'_>) -> Result<WireDecision, WireError>,
    ) {
        let results = frame.checks().iter().map(decide).collect();
        self.respond(frame.request().id, ResponseBody::Decisions(results))
            .await;
    }

    /// Grants everything until the client disconnects. Returns the numbers of frames and checks.
    pub(super) async fn grant_all(mut self) -> (usize, usize) {
        let mut frames = 0;
        let mut checks = 0;
        while let Some(frame) = self.next().await {
            frames += 1;
            checks += frame.checks().len();
            self.decide(&frame, |check| Ok(granted(check.cost))).await;
        }
        (frames, checks)
    }

    /// Responds to every check with the result of `decide`, until the client disconnects.
    pub(super) async fn decide_all(
        mut self,
        mut decide: impl FnMut(&CheckRequest<'_>) -> Result<WireDecision, WireError>,
    ) {
        while let Some(frame) = self.next().await {
            self.decide(&frame, &mut decide).await;
        }
    }

    pub(super) fn close(&self) {
        self.connection.close(0_u32.into(), b"");
    }

    /// Stops reading, as a node does when it shuts down.
    pub(super) fn stop_reading(&mut self) {
        self.recv.stop(0_u32.into()).unwrap();
    }
}

/// The stream on which the client polls for routes.
pub(super) struct RouteWatch(NodeStream);

impl RouteWatch {
    /// Waits for the next poll, and returns its id and the tag of the client's routes.
    pub(super) async fn next_poll(&mut self) -> (u64, Option<u64>) {
        let frame = self.0.frame().await;
        let request = frame.request();
        match request.body {
            RequestBody::ReplicaRoutes { known_tag } => (request.id, known_tag),
            other => panic!("{other:?}"),
        }
    }

    /// Responds to the open poll, whose id is `n`, and waits for the next one.
    pub(super) async fn send_routes(&mut self, n: u64, routes: &ReplicaRoutes) {
        let body = ResponseBody::ReplicaRoutes(Box::new(routes.clone()));
        self.0.respond(n, body).await;
        assert_eq!(self.next_poll().await, (n + 1, Some(routes.tag)));
    }

    pub(super) async fn refuse(&mut self, n: u64) {
        let reason = "no such request".to_owned();
        self.fail(n, WireError::Malformed { reason }).await;
    }

    pub(super) async fn fail(&mut self, n: u64, error: WireError) {
        self.0.respond(n, ResponseBody::Failed(error)).await;
    }
}

/// Returns routes that split the slots evenly among `owners`, without replicas.
pub(super) fn routes(tag: u64, owners: &[&FakeNode]) -> ReplicaRoutes {
    let share = SLOT_COUNT / u16::try_from(owners.len()).unwrap();
    let nodes = owners.iter().map(|owner| RouteNode {
        node: owner.node,
        address: owner.address(),
    });
    let indices = (0..).take(owners.len());
    ReplicaRoutes {
        tag,
        policies: 1,
        ipv6_prefix: Ipv6Prefix::default(),
        nodes: nodes.collect(),
        sets: indices.clone().map(|n| [Some(n), None, None]).collect(),
        runs: indices.map(|set| SlotRun { slots: share, set }).collect(),
    }
}

/// The tag of every grant.
const TAG: RefundTag = RefundTag([7; 4]);

pub(super) const fn grant_at(at: SlotTime, cost: u64) -> Grant {
    Receipt::new(at, TAG).grant(cost)
}

/// Returns the slot of `key` under the secret in [`welcome`].
pub(super) fn slot_of(key: &str) -> Slot {
    KeyHasher::new(&[0; 16]).key(key).state_id(0).slot()
}

/// Returns the parameters of the first attempt of a request for `slot`.
pub(crate) fn params_for(slot: u16) -> SendParams {
    let now = std::time::Duration::ZERO;
    let timeout = std::time::Duration::from_secs(60);
    *RetryState::new(RequestClass::Repeatable, Slot::new(slot), now, timeout).params()
}

/// Returns the first key from `key-{n}` on whose slot is in `slots`.
pub(super) fn key_in(n: u32, slots: std::ops::Range<u16>) -> String {
    let mut keys = (n..).map(|n| format!("key-{n}"));
    keys.find(|key| slots.contains(&slot_of(key).number()))
        .unwrap()
}

impl Frame {
    pub(super) fn request(&self) -> Request<'_> {
        frame::decode(&self.0).unwrap()
    }

    /// Returns the frame's checks or peeks.
    pub(super) fn checks(&self) -> Vec<CheckRequest<'_>> {
        match self.request().body {
            RequestBody::Check(checks) | RequestBody::Peek(checks) => checks,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn keys(&self) -> Vec<&str> {
        self.checks().iter().map(|check| check.target.key).collect()
    }
}

pub(super) fn credentials(authority: &CertificateAuthority, role: Role) -> Credentials {
    let issued = authority.issue(role, "someone", &[]).unwrap();
    authority.credentials(&issued).unwrap()
}

pub(super) fn welcome() -> Welcome {
    Welcome {
        version: VERSIONS.0,
        node: 1,
        cluster: 1,
        slot_count: 4096,
        key_secret: [0; 16],
        max_in_flight: 8192,
    }
}

/// Returns a denial with a retry time of one minute.
pub(super) fn denied() -> WireDecision {
    WireDecision {
        allowed: false,
        retry_after_ms: 60_000,
        receipt: None,
        ..granted(0)
    }
}

/// Returns a grant. Tests use `remaining` to tell responses apart.
pub(super) fn granted(remaining: u64) -> WireDecision {
    WireDecision {
        allowed: true,
        shadow_denied: false,
        limit: 100,
        window_ms: 60_000,
        remaining,
        reset_after_ms: 7,
        replenish_after_ms: 7,
        retry_after_ms: 0,
        source: WireSource::Owner,
        receipt: Some(Receipt { at_ms: 5, tag: TAG }),
        cause: None,
        limits: None,
        permanent_block: false,
    }
}

/// Returns a request's operation, its key, and its cost or (for a cancellation) reservation id.
pub(super) fn describe(frame: &Frame) -> (&'static str, String, u64) {
    match frame.request().body {
        RequestBody::Reserve { check, .. } => ("reserve", check.target.key.to_owned(), check.cost),
        RequestBody::Charge(check) => ("charge", check.target.key.to_owned(), check.cost),
        RequestBody::Cancel {
            target,
            reservation,
        } => ("cancel", target.key.to_owned(), reservation),
        RequestBody::Rollback { target, .. } => ("rollback", target.key.to_owned(), 0),
        RequestBody::Refund { target, cost, .. } => ("refund", target.key.to_owned(), cost),
        RequestBody::Check(checks) if checks.len() == 1 => {
            ("check", checks[0].target.key.to_owned(), checks[0].cost)
        }
        RequestBody::Peek(checks) if checks.len() == 1 => {
            ("peek", checks[0].target.key.to_owned(), checks[0].cost)
        }
        RequestBody::Settle { target, actual, .. } => ("settle", target.key.to_owned(), actual),
        other => panic!("{other:?}"),
    }
}

/// Asserts that the next request matches, and responds to it.
pub(super) async fn expect_request(
    stream: &mut NodeStream,
    expected: (&str, &str, u64),
    response: ResponseBody,
) {
    let frame = stream.frame().await;
    let (operation, key, number) = describe(&frame);
    assert_eq!((operation, key.as_str(), number), expected);
    stream.respond(frame.request().id, response).await;
}

pub(super) fn decided(decision: WireDecision) -> ResponseBody {
    ResponseBody::Decisions(vec![Ok(decision)])
}

/// Returns the id that a reserve request proposes.
pub(super) fn proposed_id(frame: &Frame) -> u64 {
    match frame.request().body {
        RequestBody::Reserve { terms, .. } => terms.id,
        other => panic!("{other:?}"),
    }
}

pub(super) fn reserved(decision: WireDecision, reservation: u64) -> ResponseBody {
    ResponseBody::Reserved {
        reservation: decision.allowed.then_some(WireReservation {
            id: reservation,
            ttl_ms: 60_000,
        }),
        decision,
    }
}

/// Returns a dialer whose only endpoint does not respond.
pub(crate) fn unconnected_dialer() -> Dialer {
    let tls = credentials(&CertificateAuthority::create("test").unwrap(), Role::Client);
    let builder = Client::builder().endpoints(["127.0.0.1:1"]).tls(tls);
    builder.dialer(ALPN_CLIENT).unwrap()
}

pub(crate) fn pool_context(connections: usize, max_pending: usize) -> Arc<PoolContext> {
    Arc::new(PoolContext {
        connections,
        max_pending,
        routing: Routing::default(),
        avoids_owners: false,
        dialer: unconnected_dialer(),
        tasks: ClientTasks::on_current_runtime(),
        clock: Stopwatch::start(),
        connected: Notify::new(),
        unresponsive: watch::Sender::default(),
        lost_slot_at: parking_lot::Mutex::default(),
    })
}

/// Returns how many of the client's pools have a healthy connection.
pub(super) fn healthy_pools(client: &Client) -> usize {
    let topology = client.driver.router().topology();
    let pools = topology.pools().iter();
    pools.filter(|pool| pool.has_connection(Health::Up)).count()
}

/// Yields until exactly `count` pools have a healthy connection.
pub(super) async fn wait_for_healthy_pools(client: &Client, count: usize) {
    while healthy_pools(client) != count {
        tokio::task::yield_now().await;
    }
}
