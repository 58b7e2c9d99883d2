//! A faulty QUIC proxy in front of a real node, with the faults that `tests/sdk/README.md` lists.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::{ClientConfig, Connection, Endpoint, Incoming, RecvStream, SendStream};
use ratelimit_client::error::{Outage, QueueScope};
use ratelimit_client::{Credentials, Role, WireError};
use ratelimit_core::protocol::client::{Request, RequestBody, Response, ResponseBody};
use ratelimit_core::protocol::frame::{self, FrameBuffer};
use ratelimit_core::protocol::hello::ALPN_CLIENT;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::{
    ServerEndpointConfig, UdpOptions, bind, client_config, client_endpoint_from,
};
use ratelimit_transport::tls::ClientAuth;
use ratelimit_transport::with_ping_replies;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{items, text};
use crate::support::Cluster;

pub(super) fn credentials(authority: &CertificateAuthority, role: Role) -> Credentials {
    let issued = authority.issue(role, "conformance", &[]).unwrap();
    authority.credentials(&issued).unwrap()
}

pub(super) struct Proxy {
    pub(super) addresses: Vec<SocketAddr>,
    /// Signs the certificates of the proxy and of its clients.
    pub(super) authority: CertificateAuthority,
    state: Arc<State>,
    _listeners: JoinSet<()>,
}

struct State {
    node: SocketAddr,
    node_config: ClientConfig,
    /// The last `fault` step.
    fault: watch::Sender<Value>,
    /// The number of requests for each key since that step.
    counts: Mutex<BTreeMap<String, u64>>,
    /// The `kind`, `key` and `endpoint` of every request.
    requests: Mutex<Vec<Value>>,
}

impl Proxy {
    /// Opens `endpoints` addresses that all lead to the cluster's first node.
    pub(super) fn start(cluster: &Cluster, endpoints: u64) -> Self {
        let authority = CertificateAuthority::create("proxy").unwrap();
        let identity = credentials(&authority, Role::Node);
        let config =
            ServerEndpointConfig::new(&identity, ClientAuth::Required, UdpOptions::default())
                .unwrap();
        let state = Arc::new(State {
            node: cluster.address(0),
            node_config: client_config(
                &cluster.credentials(Role::Admin),
                ALPN_CLIENT,
                UdpOptions::default(),
            )
            .unwrap(),
            fault: watch::Sender::new(json!({"fault": "none"})),
            counts: Mutex::default(),
            requests: Mutex::default(),
        });

        let mut addresses = Vec::new();
        let mut listeners = JoinSet::new();
        for index in 0..endpoints {
            let socket = bind(([127, 0, 0, 1], 0).into(), 1).unwrap().remove(0);
            let endpoint = config.endpoint(socket).unwrap();
            addresses.push(endpoint.local_addr().unwrap());
            let state = Arc::clone(&state);
            listeners.spawn(Listener { state, index }.run(endpoint));
        }
        Self {
            addresses,
            authority,
            state,
            _listeners: listeners,
        }
    }

    pub(super) fn set_fault(&self, step: &Value) {
        self.state.counts.lock().clear();
        self.state.fault.send_replace(step.clone());
    }

    /// Returns the endpoint of each request that a `requests` step selects.
    pub(super) fn requests(&self, step: &Value) -> Vec<u64> {
        let is_selected = |request: &&Value| {
            let matches = |field| step.get(field).is_none_or(|value| *value == request[field]);
            ["kind", "key", "endpoint"].into_iter().all(matches)
        };
        let requests = self.state.requests.lock();
        requests
            .iter()
            .filter(is_selected)
            .filter_map(|request| request["endpoint"].as_u64())
            .collect()
    }
}

/// One endpoint of the proxy. Its methods return `None` when a connection has been closed.
#[derive(Clone)]
struct Listener {
    state: Arc<State>,
    index: u64,
}

impl Listener {
    async fn run(self, endpoint: Endpoint) {
        let mut connections = JoinSet::new();
        while let Some(incoming) = endpoint.accept().await {
            connections.spawn(self.clone().serve(incoming));
        }
    }

    fn is_affected_by(&self, step: &Value) -> bool {
        step.get("endpoints")
            .is_none_or(|list| items(list).any(|index| *index == self.index))
    }

    /// Returns whether `step` applies `fault` to handshakes and pings too.
    fn has_total_fault(&self, step: &Value, fault: &str) -> bool {
        self.is_affected_by(step) && step["fault"] == fault && step["count"].is_null()
    }

    async fn serve(self, incoming: Incoming) -> Option<()> {
        let mut faults = self.state.fault.subscribe();
        let responds = |step: &Value| !self.has_total_fault(step, "hang");
        let refuses = |step: &Value| self.has_total_fault(step, "refuse");
        faults.wait_for(responds).await.ok()?;
        if refuses(&faults.borrow()) {
            incoming.refuse();
            return None;
        }

        let client = incoming.await.ok()?;
        let echoes = || responds(&self.state.fault.borrow());
        tokio::select! {
            _ = with_ping_replies(&client, echoes, self.relay_connection(&client)) => {}
            _ = faults.wait_for(refuses) => {}
        }
        client.close(0_u32.into(), b"");
        None
    }

    async fn relay_connection(&self, client: &Connection) -> Option<()> {
        let address = self.state.node;
        let config = self.state.node_config.clone();
        let endpoint = client_endpoint_from(None, address).unwrap();
        let connecting = endpoint.connect_with(config, address, &address.ip().to_string());
        let node = connecting.unwrap().await.ok()?;

        // The first stream carries the handshake, and then the calls.
        let mut from_client = FrameStream::new(client.accept_bi().await.ok()?);
        let mut to_node = FrameStream::new(node.open_bi().await.ok()?);
        to_node.write(&from_client.read().await?).await?;
        from_client.write(&to_node.read().await?).await?;
        tokio::select! {
            end = self.relay_calls(&mut from_client, &mut to_node) => end,
            end = relay_route_watches(client, &node) => end,
        }
    }

    /// Relays one request at a time, except that a waiter without a fault holds up no other.
    async fn relay_calls(&self, client: &mut FrameStream, node: &mut FrameStream) -> Option<()> {
        // Once a request hangs, the next `fault` step ends the connection.
        let mut hanging = JoinSet::new();
        loop {
            let body = tokio::select! {
                body = client.read() => body?,
                response = node.read() => {
                    client.write(&response?).await?;
                    continue;
                }
                Some(_) = hanging.join_next() => return None,
            };
            let request: Request<'_> = frame::decode(&body).unwrap();
            if let RequestBody::Abandon { .. } = request.body {
                node.write(&body).await?;
                continue;
            }
            let mut faults = self.state.fault.subscribe();
            let step = faults.borrow().clone();
            let fault = self.record(&request.body, &step);

            let response = match fault {
                "refuse" => return None,
                "hang" => {
                    hanging.spawn(async move { faults.changed().await });
                    continue;
                }
                "none" if request.body.as_wait().is_some() => {
                    node.write(&body).await?;
                    continue;
                }
                "answer" => Response {
                    id: request.id,
                    body: ResponseBody::Failed(to_error(&step)),
                },
                _ => {
                    node.write(&body).await?;
                    node.read_final_response(request.id, client).await?
                }
            };
            match fault {
                "drop" => return None,
                "hold" => faults.changed().await.ok()?,
                _ => {}
            }
            let mut bytes = Vec::new();
            frame::encode(&response, &mut bytes).unwrap();
            client.send.write_all(&bytes).await.ok()?;
        }
    }

    /// Records a request, and returns the fault that `step` has for it.
    fn record<'a>(&self, body: &RequestBody<'_>, step: &'a Value) -> &'a str {
        let kind = match body {
            RequestBody::Wait { request, .. } if request.reservation.is_some() => "reserve",
            RequestBody::Check(_)
            | RequestBody::Wait { .. }
            | RequestBody::Reserve {
                if_needed: true, ..
            } => "check",
            RequestBody::Reserve { .. } => "reserve",
            RequestBody::Charge(_) => "charge",
            RequestBody::Settle { .. } => "settle",
            RequestBody::Renew { .. } => "renew",
            RequestBody::Cancel { .. } | RequestBody::Rollback { .. } => "cancel",
            _ => "other",
        };
        let keys: Vec<&str> = match body {
            RequestBody::Check(checks) | RequestBody::Peek(checks) => {
                checks.iter().map(|check| check.target.key).collect()
            }
            command => vec![command.command_target().unwrap().key],
        };
        let entries = keys
            .iter()
            .map(|key| json!({"kind": kind, "key": key, "endpoint": self.index}));
        self.state.requests.lock().extend(entries);
        if !self.is_affected_by(step) {
            return "none";
        }

        let mut counts = self.state.counts.lock();
        let count = counts.entry(keys[0].to_owned()).or_default();
        *count += 1;
        if step["count"].as_u64().is_none_or(|limit| *count <= limit) {
            text(&step["fault"])
        } else {
            step["then"].as_str().unwrap_or("none")
        }
    }
}

/// Relays the further streams of a connection, without faults.
async fn relay_route_watches(client: &Connection, node: &Connection) -> Option<()> {
    let mut copies = JoinSet::new();
    loop {
        let (mut to_client, mut from_client) = client.accept_bi().await.ok()?;
        let (mut to_node, mut from_node) = node.open_bi().await.ok()?;
        copies.spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await });
        copies.spawn(async move { tokio::io::copy(&mut from_node, &mut to_client).await });
    }
}

fn to_error(step: &Value) -> WireError {
    let retry_ms = step["retry_after_ms"].as_u64().unwrap_or(0);
    match text(&step["code"]) {
        "overloaded" => WireError::Overloaded {
            retry_ms: retry_ms.try_into().unwrap(),
        },
        "counts-unavailable" => WireError::CountsUnavailable {
            cause: if step["lasting"] == true {
                Outage::NoQuorum
            } else {
                Outage::Quarantine
            },
            retry_ms,
        },
        "key-overloaded" => WireError::KeyOverloaded {
            retry_ms: retry_ms.try_into().unwrap(),
        },
        "queue-full" => WireError::QueueFull {
            scope: QueueScope::Key,
        },
        "unavailable" => WireError::Unavailable,
        "deadline-exceeded" => WireError::DeadlineExceeded,
        "response-lost" => WireError::ResponseLost,
        "storage-failed" => WireError::StorageFailed,
        "internal" => WireError::Internal,
        code => unreachable!("unknown code {code}"),
    }
}

struct FrameStream {
    send: SendStream,
    recv: RecvStream,
    frames: FrameBuffer,
}

impl FrameStream {
    fn new((send, recv): (SendStream, RecvStream)) -> Self {
        Self {
            send,
            recv,
            frames: FrameBuffer::default(),
        }
    }

    /// Returns the body of the next frame. Cancel safe.
    async fn read(&mut self) -> Option<Vec<u8>> {
        loop {
            if let Some(body) = self.frames.take().unwrap() {
                return Some(body.to_vec());
            }
            let chunk = self.recv.read_chunk(usize::MAX, true).await.ok()??;
            self.frames.push(&chunk.bytes);
        }
    }

    /// Reads the final response to request `id`. Responses to waiters go straight to `client`.
    async fn read_final_response(&mut self, id: u64, client: &mut Self) -> Option<Response> {
        loop {
            let body = self.read().await?;
            let response: Response = frame::decode(&body).unwrap();
            if response.id != id {
                client.write(&body).await?;
            } else if !matches!(response.body, ResponseBody::EarlyDecisions(_)) {
                return Some(response);
            }
        }
    }

    async fn write(&mut self, body: &[u8]) -> Option<()> {
        let length = u32::try_from(body.len()).unwrap().to_le_bytes();
        self.send.write_all(&[&length, body].concat()).await.ok()
    }
}
