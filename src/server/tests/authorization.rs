//! Every operation, by every kind of caller, over every protocol that has it, on a real node.

use std::time::Duration;

use ratelimit_config::{PolicyFile, TokenConfig, TokenRole};
use ratelimit_core::policy::{KeyOverride, Limit, OverrideLayer};
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse};
use ratelimit_core::protocol::client::{
    Namespace, PolicyKey, PolicyRef, Receipt, ReservationTerms, WaitContext, WaitRequest,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::hello::ALPN_ADMIN;
use ratelimit_core::protocol::listing::{ListFilter, ListRequest, OverrideFilter, UsageFilter};
use ratelimit_core::types::RefundTag;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::*;
use crate::node::{Node, NodeOptions};

const POLICIES: &str = r#"
allow_inline_limits = true
policy.api = { limit = "1000/hour", max_pause = "1s", store_keys = true }

[[envoy]]
domain = "edge"

[[envoy.rule]]
match = [{ key = "user" }]
policy = "api"
"#;

/// The policies that the operations use. `throttle` is their inline limit.
const USED: &[&str] = &["api", "throttle"];

#[derive(Debug, Clone, Copy)]
enum Credential {
    None,
    /// An unknown token. An unknown certificate does not get past the TLS handshake.
    Unknown,
    Full(TokenRole),
    /// Only a token can be limited to some policies.
    Limited(TokenRole, &'static [&'static str]),
}

/// Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Nothing,
    Client,
    PolicyAdmin,
    ClusterAdmin,
}

/// The callers of a node that requires credentials, and what they may do.
#[rustfmt::skip]
const CALLERS: [(Credential, Level); 8] = [
    (Credential::None,                                   Level::Nothing),
    (Credential::Unknown,                                Level::Nothing),
    (Credential::Limited(TokenRole::Client, &["other"]), Level::Nothing),
    (Credential::Limited(TokenRole::Admin, &["other"]),  Level::Nothing),
    (Credential::Limited(TokenRole::Client, USED),       Level::Client),
    (Credential::Full(TokenRole::Client),                Level::Client),
    (Credential::Limited(TokenRole::Admin, USED),        Level::PolicyAdmin),
    (Credential::Full(TokenRole::Admin),                 Level::ClusterAdmin),
];

/// The same for a node that is `insecure` and has no client token.
const CALLERS_OF_AN_OPEN_NODE: [(Credential, Level); 2] = [
    (Credential::None, Level::Client),
    (Credential::Full(TokenRole::Admin), Level::ClusterAdmin),
];

/// An operation as one protocol spells it.
#[derive(Debug)]
enum Call {
    Quic(RequestBody<'static>),
    QuicAdmin(AdminRequest<'static>),
    /// The method and path, and the body. `RESERVATION` stands for the token of a new reservation.
    Http(&'static str, &'static str),
    Envoy,
    Redis(&'static str),
}

const CHECKS: &str = r#"{"checks": [{"policy": "api", "key": "k"}]}"#;

/// What each operation needs, and its calls.
#[rustfmt::skip]
fn operations() -> Vec<(Level, Vec<Call>)> {
    use Call::{Envoy, Http, Quic, QuicAdmin, Redis};
    use Level::{Client, ClusterAdmin, PolicyAdmin};
    use RequestBody as Body;

    let key = |key| PolicyKey::named("api", key);
    let receipt = Receipt { at_ms: 0, tag: RefundTag([0; 4]) };
    let check = || single_check("api", "k");
    let waiter = WaitRequest::new(check(), None, Duration::from_secs(60));
    let inline = || {
        let limits = vec![Limit::per_minute(1000).into()];
        let policy = PolicyRef::Inline { namespace: Namespace::Native, name: "throttle", limits };
        PolicyKey { policy, key: "k" }
    };
    let list = |filter| Body::List(ListRequest { filter, cursor: None });
    let overrides = |policy: Option<&str>| {
        list(ListFilter::Overrides(OverrideFilter { policy: policy.map(Into::into), layer: None }))
    };
    let usage = UsageFilter { policy: "api".into(), min_share: 0.0, kind: None };

    vec![
        (Client, vec![
            Quic(Body::Check(vec![check()])),
            Quic(Body::Peek(vec![check()])),
            Quic(Body::Lease { check: check(), want: 2 }),
            Quic(Body::Charge(check())),
            Http("GET /v1/check/api?key=k", ""),
            Http("POST /v1/check", CHECKS),
            Http("POST /v1/charge", CHECKS),
            Envoy,
            Redis("RATELIMIT api k"),
        ]),
        (Client, vec![
            Quic(Body::Check(vec![CheckRequest { target: inline(), cost: 1 }])),
            Http("GET /v1/check/throttle?key=k&limit=1000/min", ""),
            Redis("CL.THROTTLE k 1000 1000 60"),
        ]),
        (Client, vec![
            Quic(Body::Reset { target: inline() }),
            Http("DELETE /v1/keys/throttle/k?limit=1000/min", ""),
            Redis("DEL k"),
        ]),
        (Client, vec![
            Quic(Body::Wait { request: waiter, context: WaitContext::NEW }),
            Http("GET /v1/check/api?key=k&wait_ms=60000", ""),
        ]),
        (Client, vec![
            Quic(Body::Reserve { check: check(), terms: ReservationTerms { ttl_ms: 60_000, id: 1, idempotency_key: None } }),
            Http("POST /v1/reservations", CHECKS),
        ]),
        (Client, vec![
            Quic(Body::Renew { target: key("k"), reservation: 1 }),
            Http("POST /v1/reservations/RESERVATION/renew", ""),
        ]),
        (Client, vec![
            Quic(Body::Settle { target: key("k"), reservation: 1, actual: 1 }),
            Http("POST /v1/reservations/RESERVATION/settle", r#"{"costs": [1]}"#),
        ]),
        (Client, vec![
            Quic(Body::Cancel { target: key("k"), reservation: 1 }),
            Quic(Body::Rollback { target: key("k"), reservation: 1 }),
            Quic(Body::Refund { target: key("k"), receipt, cost: 1 }),
            Http("DELETE /v1/reservations/RESERVATION", ""),
        ]),
        (Client, vec![Quic(Body::Usage { target: key("k") }), Http("GET /v1/keys/api/k", "")]),
        (Client, vec![
            Quic(Body::Pause { target: key("paused"), duration_ms: 1, literal: false }),
            Http("POST /v1/keys/api/paused/pause", r#"{"duration_ms": 1}"#),
        ]),
        (PolicyAdmin, vec![Quic(Body::Reset { target: key("k") }), Http("DELETE /v1/keys/api/k", "")]),
        (PolicyAdmin, vec![
            Quic(Body::SetUsage { target: key("k"), used: vec![Some(1)], literal: false }),
            Http("PUT /v1/keys/api/k", r#"{"used": [1]}"#),
        ]),
        (PolicyAdmin, vec![
            Quic(Body::SetOverride { target: key("blocked"), value: KeyOverride::blocked() }),
            Quic(Body::PatchOverride { target: key("blocked"), patch: KeyOverride::blocked().into() }),
            Http("PUT /v1/overrides/api/blocked", r#"{"limits": ["blocked"]}"#),
            Http("PATCH /v1/overrides/api/blocked", r#"{"limits": ["blocked"]}"#),
        ]),
        (PolicyAdmin, vec![
            Quic(Body::GetOverride { target: key("blocked") }),
            Http("GET /v1/overrides/api/blocked", ""),
        ]),
        (PolicyAdmin, vec![
            Quic(Body::DeleteOverride { target: key("blocked"), layer: OverrideLayer::Block }),
            Http("DELETE /v1/overrides/api/blocked?layer=block", ""),
        ]),
        (PolicyAdmin, vec![Quic(overrides(Some("api"))), Http("GET /v1/overrides?policy=api", "")]),
        (PolicyAdmin, vec![Quic(list(ListFilter::Usage(usage))), Http("GET /v1/usage?policy=api", "")]),
        (ClusterAdmin, vec![Quic(overrides(None)), Http("GET /v1/overrides", "")]),
        (ClusterAdmin, vec![QuicAdmin(AdminRequest::ActivePolicies), Http("GET /v1/policies", "")]),
        (ClusterAdmin, vec![QuicAdmin(AdminRequest::PolicyHistory), Http("GET /v1/policies/history", "")]),
        (ClusterAdmin, vec![QuicAdmin(AdminRequest::ApplyPolicies { text: POLICIES, expected: None }), Http("PUT /v1/policies", POLICIES)]),
    ]
}

#[tokio::test]
async fn every_protocol_gives_a_caller_the_same_verdict() {
    for (callers, insecure) in [(&CALLERS[..], false), (&CALLERS_OF_AN_OPEN_NODE, true)] {
        let node = RealNode::start(callers, insecure);
        for &(credential, level) in callers {
            for (needed, calls) in operations() {
                for call in calls {
                    if let Some(is_permitted) = node.permits(credential, &call).await {
                        assert_eq!(is_permitted, level >= needed, "{credential:?} {call:?}");
                    }
                }
            }
        }
    }
}

impl Credential {
    fn token(self) -> Option<String> {
        let name = match self {
            Self::None => return None,
            Self::Unknown => "unknown".to_owned(),
            Self::Full(role) => format!("{role:?}"),
            Self::Limited(role, policies) => format!("{role:?}-{}", policies[0]),
        };
        Some(format!("{name}-0123456789"))
    }
}

struct RealNode {
    node: Node,
    authority: CertificateAuthority,
}

impl RealNode {
    fn start(callers: &[(Credential, Level)], insecure: bool) -> Self {
        let authority = CertificateAuthority::create("test").unwrap();
        let issued = authority.issue(Role::Node, "n", &[]).unwrap();
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut options = NodeOptions::new(Credentials::issued(&authority, &issued).unwrap());
        options.insecure = insecure;
        options.listen = any_port;
        options.http.listen = Some(any_port);
        options.http.timeout = Duration::from_secs(60);
        options.resp.listen = Some(any_port);

        let dir = TempDir::new().unwrap();
        for (index, &(credential, _)) in callers.iter().enumerate() {
            let file = dir.path().join(index.to_string());
            options.http.tokens.push(match credential {
                Credential::None | Credential::Unknown => continue,
                Credential::Full(role) => TokenConfig::new(&file, role),
                Credential::Limited(role, policies) => TokenConfig {
                    policies: Some(policies.iter().map(|&name| name.to_owned()).collect()),
                    ..TokenConfig::new(&file, role)
                },
            });
            std::fs::write(file, credential.token().unwrap()).unwrap();
        }

        let policies = PolicyFile::parse("limits.toml", POLICIES).unwrap().value;
        let node = Node::start(&options, &policies).unwrap();
        Self { node, authority }
    }

    /// Returns `None` if the call's protocol has no such credential.
    async fn permits(&self, credential: Credential, call: &Call) -> Option<bool> {
        Some(match call {
            Call::Quic(body) => {
                self.permits_quic(&self.certificate(credential)?, body)
                    .await
            }
            Call::QuicAdmin(request) => {
                self.permits_admin(&self.certificate(credential)?, request)
                    .await
            }
            Call::Http(start, body) => self.permits_http(credential, start, body).await,
            Call::Envoy => self.permits_envoy(credential).await,
            Call::Redis(command) => self.permits_redis(credential, command).await,
        })
    }

    fn certificate(&self, credential: Credential) -> Option<Credentials> {
        let role = match credential {
            Credential::None => return Some(Credentials::anonymous(&self.authority).unwrap()),
            Credential::Full(TokenRole::Client) => Role::Client,
            Credential::Full(TokenRole::Admin) => Role::Admin,
            Credential::Unknown | Credential::Limited(..) => return None,
        };
        let issued = self.authority.issue(role, "caller", &[]).unwrap();
        Some(Credentials::issued(&self.authority, &issued).unwrap())
    }

    /// Opens a stream after the hello. Returns `None` if the node refuses the connection.
    async fn connect(&self, certificate: &Credentials, alpn: &[u8]) -> Option<TestClient> {
        let address = self.node.address();
        let config = client_config(certificate, alpn, UdpOptions::default()).unwrap();
        let endpoint = client_endpoint(address).unwrap();
        let connecting = endpoint.connect_with(config, address, "localhost").unwrap();
        let connection = connecting.await.ok()?;

        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        let mut frame = Vec::new();
        encode(&hello(), &mut frame).unwrap();
        send.write_all(&frame).await.ok()?;
        recv.read_exact(&mut [0]).await.ok()?;
        Some(TestClient::open(connection).await)
    }

    async fn permits_quic(&self, certificate: &Credentials, body: &RequestBody<'static>) -> bool {
        let Some(mut client) = self.connect(certificate, ALPN_CLIENT).await else {
            return false;
        };
        client.send_frames(&[request(1, body.clone())]).await;
        let response = client.response().await.body;
        !matches!(
            response,
            ResponseBody::Failed(WireError::RoleRefused { .. })
        )
    }

    async fn permits_admin(&self, certificate: &Credentials, request: &AdminRequest<'_>) -> bool {
        let Some(mut client) = self.connect(certificate, ALPN_ADMIN).await else {
            return false;
        };
        client.send_frames(&[request]).await;
        !matches!(client.read_frame().await.unwrap(), AdminResponse::Failed(_))
    }

    async fn permits_http(&self, credential: Credential, start: &str, body: &str) -> bool {
        let mut start = start.to_owned();
        if start.contains("RESERVATION") {
            let admin = Credential::Full(TokenRole::Admin);
            let (_, reserved) = self.http(admin, "POST /v1/reservations", CHECKS).await;
            let reserved: serde_json::Value = serde_json::from_str(&reserved).unwrap();
            start = start.replace("RESERVATION", reserved["reservation"].as_str().unwrap());
        }
        match self.http(credential, &start, body).await {
            (200..300, _) => true,
            (401 | 403, _) => false,
            other => panic!("{start}: {other:?}"),
        }
    }

    async fn permits_envoy(&self, credential: Credential) -> bool {
        let body = r#"{"domain": "edge", "descriptors": [{"entries": [{"key": "user"}]}]}"#;
        match self.http(credential, "POST /json", body).await {
            (200, _) => true,
            // Envoy would fail open on an error, so a known caller is refused with a denial.
            (401 | 429, _) => false,
            other => panic!("{other:?}"),
        }
    }

    async fn permits_redis(&self, credential: Credential, command: &str) -> bool {
        let first = credential
            .token()
            .map_or_else(|| "PING".to_owned(), |token| format!("AUTH {token}"));
        let commands = format!("{first}\r\n{command}\r\nQUIT\r\n");
        let replies = exchange(self.node.resp_address().unwrap(), &commands).await;
        let reply = replies.lines().nth(1).unwrap();
        let is_refused = reply.starts_with("-NOAUTH") || reply.starts_with("-NOPERM");
        assert_eq!(is_refused, reply.starts_with('-'), "{reply}");
        !is_refused
    }

    /// Returns the status and the body.
    async fn http(&self, credential: Credential, start: &str, body: &str) -> (u16, String) {
        let format = if body == POLICIES { "toml" } else { "json" };
        let mut head = vec![
            format!("{start} HTTP/1.1\r\nHost: h\r\nIf-Match: *\r\nConnection: close"),
            format!("Content-Type: application/{format}"),
            format!("Content-Length: {}", body.len()),
        ];
        head.extend(
            credential
                .token()
                .map(|token| format!("Authorization: Bearer {token}")),
        );
        let request = format!("{}\r\n\r\n{body}", head.join("\r\n"));

        let reply = exchange(self.node.http_address().unwrap(), &request).await;
        let (head, body) = reply.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, body.to_owned())
    }
}

/// Sends `request`, and reads until the node closes the connection.
async fn exchange(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.unwrap();
    reply
}
