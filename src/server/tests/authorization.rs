//! Every operation, by every kind of caller, over every protocol that has it, on a real node.

use std::time::Duration;

use ratelimit_config::{PolicyFile, TokenConfig, TokenRole};
use ratelimit_core::policy::{KeyOverride, Limit, OverrideLayer, Precondition};
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse, InitStep, NodeCommand};
use ratelimit_core::protocol::backup::BackupPageRequest;
use ratelimit_core::protocol::client::{
    Namespace, PolicyKey, PolicyRef, Receipt, ReservationTerms, WaitContext, WaitRequest,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::hello::ALPN_ADMIN;
use ratelimit_core::protocol::listing::{ListFilter, ListRequest, OverrideFilter, UsageFilter};
use ratelimit_core::types::{ClusterVersion, RefundTag};
use ratelimit_transport::tls::Credentials;
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use self::Right::{
    Client, ClusterAdmin, KeyUsage, Listing, OwnRole, Peer, PolicyAdmin, Public, Traffic, Viewer,
};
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

/// A group of operations that the same callers may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Right {
    /// Everybody has this one.
    Public,
    /// A policy's traffic is public, but not shown to a token for other policies.
    Traffic,
    OwnRole,
    KeyUsage,
    Client,
    /// The response is reduced to the caller's policies.
    Listing,
    Viewer,
    PolicyAdmin,
    ClusterAdmin,
    /// No caller has this one.
    Peer,
}

type Rights = &'static [Right];

const CLIENT: Rights = &[Traffic, OwnRole, KeyUsage, Client];
const VIEWER: Rights = &[Traffic, OwnRole, KeyUsage, Listing, Viewer];
#[rustfmt::skip]
const POLICY_ADMIN: Rights = &[Traffic, OwnRole, KeyUsage, Client, Listing, Viewer, PolicyAdmin];
#[rustfmt::skip]
const ADMIN: Rights = &[Traffic, OwnRole, KeyUsage, Client, Listing, Viewer, PolicyAdmin, ClusterAdmin];

/// The callers of a node that requires credentials, and what they may do.
#[rustfmt::skip]
const CALLERS: [(Credential, Rights); 11] = [
    (Credential::None,                                   &[Traffic]),
    (Credential::Unknown,                                &[Traffic]),
    (Credential::Limited(TokenRole::Client, &["other"]), &[OwnRole]),
    (Credential::Limited(TokenRole::Viewer, &["other"]), &[OwnRole, Listing]),
    (Credential::Limited(TokenRole::Admin, &["other"]),  &[OwnRole, Listing]),
    (Credential::Limited(TokenRole::Client, USED),       CLIENT),
    (Credential::Full(TokenRole::Client),                CLIENT),
    (Credential::Limited(TokenRole::Viewer, USED),       VIEWER),
    (Credential::Full(TokenRole::Viewer),                VIEWER),
    (Credential::Limited(TokenRole::Admin, USED),        POLICY_ADMIN),
    (Credential::Full(TokenRole::Admin),                 ADMIN),
];

/// The same for a node that is `insecure` and has no client token.
const CALLERS_OF_AN_OPEN_NODE: [(Credential, Rights); 3] = [
    (Credential::None, &[Traffic, KeyUsage, Client]),
    (Credential::Full(TokenRole::Viewer), VIEWER),
    (Credential::Full(TokenRole::Admin), ADMIN),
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
#[expect(clippy::too_many_lines, reason = "a table")]
fn operations() -> Vec<(Right, Vec<Call>)> {
    use Call::{Envoy, Http, Quic, QuicAdmin, Redis};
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
    let page = BackupPageRequest { cluster: 0, cursors: Vec::new(), policy_version: None, cluster_version: ClusterVersion::V1 };

    vec![
        (Client, vec![
            Quic(Body::Check(vec![check()])),
            Quic(Body::Peek(vec![check()])),
            Quic(Body::Lease { check: check(), want: 2 }),
            Quic(Body::Charge(check())),
            Http("GET /v1/check/api?key=k", ""),
            Http("GET /v1/peek/api?key=k", ""),
            Http("POST /v1/peek/api", r#"{"key": "k"}"#),
            Http("POST /v1/check", CHECKS),
            Http("HEAD /v1/check/api?key=k", ""),
            Http("POST /v1/check/api", r#"{"key": "k"}"#),
            Http("GET /v1/forward-auth/policy=api&key_from=client-address&trusted_proxies=0", ""),
            Http("HEAD /v1/forward-auth/policy=api&key_from=client-address&trusted_proxies=0", ""),
            Http("POST /v1/batch", r#"{"requests": [{"checks": [{"policy": "api", "key": "k"}]}]}"#),
            Http("POST /v1/charge", CHECKS),
            Envoy,
            Redis("RATELIMIT api k"),
        ]),
        (Client, vec![
            Quic(Body::Check(vec![CheckRequest::new(inline(), 1)])),
            Http("GET /v1/check/throttle?key=k&limit=1000/min", ""),
            Redis("CL.THROTTLE k 1000 1000 60"),
        ]),
        (Client, vec![
            Quic(Body::Reset { target: inline() }),
            Http("DELETE /v1/keys/throttle/k?limit=1000/min", ""),
            Redis("DEL k"),
            Redis("UNLINK k"),
        ]),
        (Client, vec![
            Quic(Body::Wait { request: waiter, context: WaitContext::NEW }),
            Quic(Body::Abandon { request: 9 }),
            Quic(Body::ReplicaRoutes { known_tag: None }),
            Http("GET /v1/check/api?key=k&wait_ms=60000", ""),
        ]),
        (Client, vec![
            Quic(Body::Reserve { check: check(), terms: ReservationTerms { ttl_ms: Some(60_000), id: 1, idempotency_key: None }, if_needed: false }),
            Http("POST /v1/reservations", CHECKS),
        ]),
        (Client, vec![
            Quic(Body::Renew { target: key("k"), reservation: 1 }),
            Http("POST /v1/reservations/RESERVATION/renew", ""),
        ]),
        (Client, vec![
            Quic(Body::Settle { target: key("k"), reservation: 1, actual: 1 }),
            Http("POST /v1/reservations/RESERVATION/settle", r#"{"costs": [1]}"#),
            Http("POST /v1/settlements", r#"{"requests": [{"reservation": "RESERVATION", "costs": [1]}]}"#),
        ]),
        (Client, vec![
            Quic(Body::Cancel { target: key("k"), reservation: 1 }),
            Quic(Body::Rollback { target: key("k"), reservation: 1 }),
            Quic(Body::Refund { target: key("k"), receipt, cost: 1 }),
            Http("DELETE /v1/reservations/RESERVATION", ""),
        ]),
        (KeyUsage, vec![
            Quic(Body::Usage { target: key("k") }),
            Http("GET /v1/keys/api/k", ""),
            Http("GET /v1/keys/api?key=k", ""),
            Http("GET /v1/explanations/api/k", ""),
            Http("GET /v1/explanations/api?key=k", ""),
        ]),
        (Client, vec![
            Quic(Body::Pause { target: key("paused"), duration_ms: 1, literal: false }),
            Http("POST /v1/keys/api/paused/pause", r#"{"duration_ms": 1}"#),
            Http("POST /v1/keys/api/pause?key=paused", r#"{"duration_ms": 1}"#),
        ]),
        (PolicyAdmin, vec![Quic(Body::Reset { target: key("k") }), Http("DELETE /v1/keys/api/k", "")]),
        (PolicyAdmin, vec![
            Quic(Body::SetUsage { target: key("k"), used: vec![Some(1)], literal: false }),
            Http("PUT /v1/keys/api/k", r#"{"used": [1]}"#),
            Http("PUT /v1/keys/api?key=k", r#"{"used": [1]}"#),
            Http("DELETE /v1/keys/api?key=k", ""),
        ]),
        (PolicyAdmin, vec![
            Quic(Body::SetOverride { target: key("blocked"), value: KeyOverride::blocked() }),
            Quic(Body::PatchOverride { target: key("blocked"), patch: KeyOverride::blocked().into() }),
            Http("PUT /v1/overrides/api/blocked", r#"{"limits": ["blocked"]}"#),
            Http("PUT /v1/overrides/api?key=blocked", r#"{"limits": ["blocked"]}"#),
            Http("PATCH /v1/overrides/api/blocked", r#"{"limits": ["blocked"]}"#),
            Http("PATCH /v1/overrides/api?key=blocked", r#"{"limits": ["blocked"]}"#),
        ]),
        (Viewer, vec![
            Quic(Body::GetOverride { target: key("blocked") }),
            Quic(Body::Explain { target: key("blocked") }),
            Http("GET /v1/overrides/api/blocked", ""),
            Http("GET /v1/overrides/api?key=blocked", ""),
        ]),
        (PolicyAdmin, vec![
            Quic(Body::PatchOverrideIf { target: key("blocked"), patch: KeyOverride::blocked().into(), expected: Precondition::NotEmpty.into() }),
            Quic(Body::DeleteOverrideIf { target: key("blocked"), layer: OverrideLayer::Block, expected: Precondition::NotEmpty.into() }),
            Quic(Body::LiftDenialBlock { target: key("blocked") }),
            Quic(Body::DeleteOverride { target: key("blocked"), layer: OverrideLayer::Block }),
            Http("DELETE /v1/overrides/api/blocked?layer=block", ""),
            Http("DELETE /v1/overrides/api?key=blocked&layer=block", ""),
        ]),
        (Viewer, vec![Quic(overrides(Some("api"))), Http("GET /v1/overrides?policy=api", "")]),
        (Viewer, vec![Quic(list(ListFilter::Usage(usage))), Http("GET /v1/usage?policy=api", "")]),
        (Listing, vec![Quic(overrides(None)), Http("GET /v1/overrides", "")]),
        (Listing, vec![QuicAdmin(AdminRequest::ActivePolicies), Http("GET /v1/policies", "")]),
        (Listing, vec![QuicAdmin(AdminRequest::PolicyHistory), Http("GET /v1/policies/history", "")]),
        (ClusterAdmin, vec![QuicAdmin(AdminRequest::ApplyPolicies { text: POLICIES, expected: None, force: false }), Http("PUT /v1/policies", POLICIES)]),
        (Listing, vec![QuicAdmin(AdminRequest::PolicyText(1)), Http("GET /v1/policies/history/1", "")]),
        (Listing, vec![QuicAdmin(AdminRequest::HotKeys { policy: None }), Http("GET /v1/hot-keys", "")]),
        (Viewer, vec![
            QuicAdmin(AdminRequest::Denials { policy: "api", key: "k" }),
            Http("GET /v1/denials/api/k", ""),
            Http("GET /v1/denials/api?key=k", ""),
            Http("GET /v1/hot-keys?policy=api", ""),
        ]),
        (ClusterAdmin, vec![
            QuicAdmin(AdminRequest::NodeStatus),
            QuicAdmin(AdminRequest::Activity { max_samples: 1 }),
            QuicAdmin(AdminRequest::Node(NodeCommand::Resume)),
            QuicAdmin(AdminRequest::Init(InitStep::FindFounder)),
            QuicAdmin(AdminRequest::RingStatus),
            QuicAdmin(AdminRequest::Slot(0)),
            QuicAdmin(AdminRequest::Inspect(key("k"))),
            QuicAdmin(AdminRequest::KeyOwner("k")),
            QuicAdmin(AdminRequest::Policies),
            QuicAdmin(AdminRequest::BackupHeader),
            QuicAdmin(AdminRequest::BackupPage(page)),
        ]),
        (Peer, vec![Quic(Body::RefundOldest { target: key("k"), cost: 1 }), Quic(Body::Report(vec![]))]),
        (OwnRole, vec![Http("GET /v1/token", "")]),
        (Traffic, vec![Http("GET /v1/cluster/policies/api", "")]),
        (Public, vec![
            Http("GET /v1/cluster", ""),
            Http("GET /healthz", ""),
            Http("GET /readyz", ""),
            Http("GET /healthcheck", ""),
            Http("GET /metrics", ""),
            Http("GET /openapi.json", ""),
        ]),
    ]
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn every_protocol_gives_a_caller_the_same_verdict() {
    for (callers, insecure) in [(&CALLERS[..], false), (&CALLERS_OF_AN_OPEN_NODE, true)] {
        let node = RealNode::start(callers, insecure);
        for &(credential, rights) in callers {
            for (needed, calls) in operations() {
                for call in calls {
                    if let Some(is_permitted) = node.permits(credential, &call).await {
                        let expected = needed == Public || rights.contains(&needed);
                        assert_eq!(is_permitted, expected, "{credential:?} {call:?}");
                    }
                }
            }
        }
    }
}

#[tokio::test]
async fn the_table_lists_every_operation() {
    let calls = operations().into_iter().flat_map(|(_, calls)| calls);
    let listed: Vec<_> = calls.map(|call| call.name()).collect();

    let node = RealNode::start(&CALLERS_OF_AN_OPEN_NODE, true);
    for mut operations in [
        variants::<RequestBody<'_>>(),
        variants::<AdminRequest<'_>>(),
        node.http_operations().await,
        node.redis_commands().await,
    ] {
        assert!(!operations.is_empty());
        operations.retain(|operation| !listed.iter().any(|name| is_call_of(name, operation)));
        assert!(operations.is_empty(), "add {operations:?} to the table");
    }
}

/// For example, `GET /v1/keys/api` is a call of `GET /v1/keys/{policy}`.
fn is_call_of(name: &str, operation: &str) -> bool {
    let mut segments = name.split('/').zip(operation.split('/'));
    name.split('/').count() == operation.split('/').count()
        && segments.all(|(actual, expected)| actual == expected || expected.starts_with('{'))
}

/// Takes the variants of an enum from serde's error, which quotes an unknown name and then all
/// known ones.
fn variants<T: Deserialize<'static>>() -> Vec<String> {
    let error = serde_json::from_str::<T>("\"?\"")
        .err()
        .unwrap()
        .to_string();
    let quoted = error.split('`').skip(1).step_by(2);
    quoted.skip(1).map(str::to_owned).collect()
}

impl Call {
    /// The call without its arguments.
    fn name(&self) -> String {
        let before = |text: &str, ends: &[char]| text.split(ends).next().unwrap().to_owned();
        match self {
            Self::Quic(body) => before(&format!("{body:?}"), &[' ', '(']),
            Self::QuicAdmin(request) => before(&format!("{request:?}"), &[' ', '(']),
            Self::Http(start, _) => before(start, &['?']),
            Self::Envoy => "POST /json".to_owned(),
            Self::Redis(command) => before(command, &[' ']),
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
    fn start(callers: &[(Credential, Rights)], insecure: bool) -> Self {
        let authority = CertificateAuthority::create("test").unwrap();
        let issued = authority.issue(Role::Node, "n", &[]).unwrap();
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut options = NodeOptions::new(authority.credentials(&issued).unwrap());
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

    /// The operations of the OpenAPI document, apart from `HEAD`, which uses the handler of `GET`.
    async fn http_operations(&self) -> Vec<String> {
        let (_, document) = self.http(Credential::None, "GET /openapi.json", "").await;
        let document: Value = serde_json::from_str(&document).unwrap();
        let mut operations = Vec::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            let methods = methods.as_object().unwrap().keys();
            for method in methods.filter(|method| *method != "head") {
                operations.push(format!("{} {path}", method.to_uppercase()));
            }
        }
        operations
    }

    /// The commands that take a key. The others concern only the connection.
    async fn redis_commands(&self) -> Vec<String> {
        let reply = exchange(self.node.resp_address().unwrap(), "COMMAND\r\nQUIT\r\n").await;
        // Each entry is an array of ten, which starts with the length of the name, and the name.
        let entries = reply
            .split("*10\r\n")
            .filter(|entry| entry.contains("+write"));
        entries
            .map(|entry| entry.lines().nth(1).unwrap().to_uppercase())
            .collect()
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
            Credential::None => return Some(self.authority.anonymous_credentials().unwrap()),
            Credential::Full(TokenRole::Client) => Role::Client,
            Credential::Full(TokenRole::Admin) => Role::Admin,
            Credential::Unknown | Credential::Full(TokenRole::Viewer) | Credential::Limited(..) => {
                return None;
            }
        };
        let issued = self.authority.issue(role, "caller", &[]).unwrap();
        Some(self.authority.credentials(&issued).unwrap())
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
        !matches!(
            client.read_frame().await.unwrap(),
            AdminResponse::Failed(WireError::RoleRefused { .. })
        )
    }

    async fn permits_http(&self, credential: Credential, start: &str, body: &str) -> bool {
        let mut start = start.to_owned();
        let mut body = body.to_owned();
        if start.contains("RESERVATION") || body.contains("RESERVATION") {
            let admin = Credential::Full(TokenRole::Admin);
            let (_, reserved) = self.http(admin, "POST /v1/reservations", CHECKS).await;
            let reserved: Value = serde_json::from_str(&reserved).unwrap();
            let token = reserved["reservation"].as_str().unwrap();
            start = start.replace("RESERVATION", token);
            body = body.replace("RESERVATION", token);
        }
        match self.http(credential, &start, &body).await {
            // A batch has a result for each of its requests.
            (200, body) if start == "POST /v1/batch" || start == "POST /v1/settlements" => {
                !body.contains("forbidden")
            }
            (200..300, _) => true,
            (404, body) if body.contains("no-override") => true,
            // The node may not be ready yet.
            (500 | 503, _) if start == "GET /readyz" || start == "GET /healthcheck" => true,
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
            format!("{start} HTTP/1.1\r\nHost: h\r\nConnection: close"),
            format!("Content-Type: application/{format}"),
            format!("Content-Length: {}", body.len()),
        ];
        if start == "PUT /v1/policies" {
            head.push("If-Match: *".to_owned());
        }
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
