//! The calls over HTTP, Envoy's protocol and the Redis protocol. Here a node coordinates the keys of
//! a call, which the Rust client does by itself.

use std::io;
use std::net::SocketAddr;

use rand::RngExt as _;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::input::{Input, Target};
use crate::support::Cluster;
use crate::support::http::{Connection, Reply};

/// The admin token.
pub(super) const TOKEN: &str = "0123456789abcdef";

/// What the response to a request that has panicked says, in every protocol.
const INTERNAL_ERROR: &str = "internal error";

/// The TCP addresses of one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Listeners {
    http: SocketAddr,
    resp: SocketAddr,
}

impl Listeners {
    pub(super) fn of(cluster: &Cluster) -> Vec<Self> {
        let of_node = |index| Self {
            http: cluster.http(index),
            resp: cluster.resp(index),
        };
        cluster.running().into_iter().map(of_node).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TcpCall {
    Check,
    Wait,
    CheckAll,
    WaitAll,
    Batch,
    ReserveAll,
    ChargeAll,
    Usage,
    SetUsage,
    Reset,
    Pause,
    SetOverride,
    GetOverride,
    DeleteOverride,
    ListOverrides,
    ListUsage,
    Envoy,
    Redis,
}

impl TcpCall {
    pub(super) const ALL: [Self; 18] = [
        Self::Check,
        Self::Wait,
        Self::CheckAll,
        Self::WaitAll,
        Self::Batch,
        Self::ReserveAll,
        Self::ChargeAll,
        Self::Usage,
        Self::SetUsage,
        Self::Reset,
        Self::Pause,
        Self::SetOverride,
        Self::GetOverride,
        Self::DeleteOverride,
        Self::ListOverrides,
        Self::ListUsage,
        Self::Envoy,
        Self::Redis,
    ];

    /// Calls with several keys have the most orders of events.
    pub(super) const fn weight(self) -> u32 {
        match self {
            Self::WaitAll | Self::ReserveAll => 10,
            Self::CheckAll | Self::Batch | Self::Envoy => 3,
            _ => 1,
        }
    }

    /// Makes the call with random arguments, and returns whether it has succeeded.
    pub(super) async fn send(self, node: Listeners, input: &mut Input) -> bool {
        self.try_send(node, input).await.unwrap_or(false)
    }

    async fn try_send(self, node: Listeners, input: &mut Input) -> io::Result<bool> {
        let Target { policy, key, cost } = input.target();
        let single_check = format!("GET /v1/check/{policy}?key={key}&cost={cost}");
        let key_path = format!("/v1/keys/{policy}/{key}");
        let override_path = format!("/v1/overrides/{policy}/{key}");
        let wait_ms = input.millis(600);
        let post = |path: &str, body| (format!("POST {path}"), Some(body));

        let (start, body) = match self {
            Self::Check => (single_check, None),
            Self::Wait => (format!("{single_check}&wait_ms={wait_ms}"), None),
            Self::CheckAll => post("/v1/check", atomic_check(input)),
            Self::WaitAll => post(&format!("/v1/check?wait_ms={wait_ms}"), atomic_check(input)),
            Self::Batch => {
                let requests = [atomic_check(input), atomic_check(input)];
                post("/v1/batch", json!({"requests": requests}))
            }
            Self::ReserveAll => return reserve_and_close(node.http, input).await,
            Self::ChargeAll => post("/v1/charge", atomic_check(input)),
            Self::Usage => (format!("GET {key_path}"), None),
            Self::SetUsage => (format!("PUT {key_path}"), Some(json!({"used": [cost]}))),
            Self::Reset => (format!("DELETE {key_path}"), None),
            Self::Pause => post(
                &format!("{key_path}/pause"),
                json!({"duration_ms": wait_ms}),
            ),
            Self::SetOverride => {
                let value = json!({"limits": "2/s", "expires_in_ms": input.millis(2000)});
                (format!("PATCH {override_path}"), Some(value))
            }
            Self::GetOverride => (format!("GET {override_path}"), None),
            Self::DeleteOverride => (format!("DELETE {override_path}?layer=block"), None),
            Self::ListOverrides => ("GET /v1/overrides".to_owned(), None),
            Self::ListUsage => ("GET /v1/usage?policy=closed".to_owned(), None),
            Self::Envoy => post("/json", envoy_request(input)),
            Self::Redis => return redis_pipeline(node.resp, input).await,
        };
        let reply = request(node.http, &start, body).await?;
        Ok(reply.status < 300 || reply.body.contains("no-override"))
    }
}

async fn request(node: SocketAddr, start: &str, body: Option<Value>) -> io::Result<Reply> {
    let authorization = format!("Authorization: Bearer {TOKEN}");
    let headers = [authorization.as_str(), "Content-Type: application/json"];
    let body = body.map_or_default(|body| body.to_string());
    let mut connection = Connection::try_open(node).await?;
    let reply = connection.send(start, &headers, &body).await?;
    let has_panicked = reply.body.contains(INTERNAL_ERROR);
    assert!(!has_panicked, "{start} {body}: {reply:?}");
    Ok(reply)
}

fn atomic_check(input: &mut Input) -> Value {
    let to_json =
        |Target { policy, key, cost }| json!({"policy": policy, "key": key, "cost": cost});
    let checks: Value = input.targets().into_iter().map(to_json).collect();
    json!({"checks": checks})
}

async fn reserve_and_close(node: SocketAddr, input: &mut Input) -> io::Result<bool> {
    let mut body = atomic_check(input);
    let keys = body["checks"].as_array().unwrap().len();
    body["ttl_ms"] = input.millis(2000).into();
    if input.random.random() {
        body["wait_ms"] = input.millis(600).into();
    }
    if input.random.random() {
        body["id"] = input.target().key.into();
    }
    let reply = request(node, "POST /v1/reservations", Some(body)).await?;
    if reply.status != 201 {
        return Ok(false);
    }

    let reserved = reply.json();
    let token = reserved["reservation"].as_str().unwrap();
    let path = format!("/v1/reservations/{token}");
    let (start, body) = match input.random.random_range(0..3) {
        0 => {
            let costs: Value = (0..keys).map(|_| input.cost()).collect();
            (format!("POST {path}/settle"), Some(json!({"costs": costs})))
        }
        1 => (format!("POST {path}/renew"), None),
        _ => (format!("DELETE {path}"), None),
    };
    Ok(request(node, &start, body).await?.status == 204)
}

/// Descriptors that are checked, that report their own hits, or that ask for a refund.
fn envoy_request(input: &mut Input) -> Value {
    let targets = input.targets();
    let to_descriptor = |Target { policy, key, cost }| {
        let mut descriptor = json!({"entries": [{"key": policy, "value": key}]});
        if input.random.random_bool(0.3) {
            descriptor["hits_addend"] = cost.to_string().into();
            descriptor["is_negative_hits"] = input.random.random_bool(0.3).into();
        }
        descriptor
    };
    let descriptors: Value = targets.into_iter().map(to_descriptor).collect();
    json!({"domain": "edge", "descriptors": descriptors})
}

async fn redis_pipeline(node: SocketAddr, input: &mut Input) -> io::Result<bool> {
    let mut commands = vec![format!("AUTH {TOKEN}")];
    for Target { policy, key, cost } in input.targets() {
        commands.push(match input.random.random_range(0..4) {
            0 => format!("CL.THROTTLE {key} 3 5 1 {cost}"),
            1 => format!("DEL {key}"),
            _ => format!("RATELIMIT {policy} {key} {cost}"),
        });
    }
    commands.push("QUIT\r\n".to_owned());

    let mut stream = TcpStream::connect(node).await?;
    stream.write_all(commands.join("\r\n").as_bytes()).await?;
    let mut replies = String::new();
    stream.read_to_string(&mut replies).await?;
    assert!(!replies.contains(INTERNAL_ERROR), "{commands:?}: {replies}");
    // A decision is an array of five integers.
    Ok(replies.contains("*5\r\n"))
}
