//! A limiter with some [`Feature`]s, and the application that calls its HTTP handlers.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use ratelimit_config::PolicyFile;
use ratelimit_core::policy::PolicySet;
use ratelimit_engine::clock;
use serde_json::{Value, json};
use tower_service::Service as _;

use super::owners::Owners;
use super::{Call, Check, Feature, Key, Plan};
use crate::http::api::{charges, checks, keys, overrides, reservations};
use crate::http::routes::Routes;
use crate::http::tests::{TOKEN, settings};
use crate::http::{HttpFrontend, router};
use crate::{Dispatcher, ServerLimits};

/// What an application acts on in a response.
const COMPARED_FIELDS: [&str; 7] = [
    "code",
    "allowed",
    "within_limit",
    "cause",
    "retry_after_ms",
    "limit",
    "remaining",
];

pub(super) struct Setup {
    features: Features,
    owners: Arc<Owners>,
    router: Router,
    requests_sent: u64,
    /// The requests that hold a concurrency permit.
    running: Vec<Reservation>,
    estimates: VecDeque<Reservation>,
}

struct Reservation {
    token: String,
    costs: Vec<u64>,
}

impl Setup {
    pub(super) fn start(features: BTreeSet<Feature>, user: Plan, team: Plan) -> Self {
        let features = Features(features);
        let policies = features.policies(user, team);
        let owners = Arc::new(Owners::new(&policies, features.has(Feature::SeveralOwners)));
        let limits = ServerLimits::default();
        let dispatcher = Dispatcher::new(Arc::clone(&owners), limits, clock::mono_now);
        let api = HttpFrontend::new(&settings()).rest_api(&dispatcher);

        let mut routes = Routes::new();
        checks::add_routes(&mut routes, &api);
        reservations::add_routes(&mut routes, &api);
        charges::add_routes(&mut routes, &api);
        keys::add_routes(&mut routes, &api);
        overrides::add_routes(&mut routes, &api);
        Self {
            features,
            owners,
            router: router(routes.table, Router::new()),
            requests_sent: 0,
            running: Vec::new(),
            estimates: VecDeque::new(),
        }
    }

    /// Makes `call`, and returns the part of its result that no feature may change.
    pub(super) async fn call(&mut self, call: &Call) -> Value {
        match call {
            Call::Check(checks) => {
                let request = self.middleware_request(checks);
                let response = self.send("POST", "check", &request).await;
                self.running.extend(Reservation::of(&request, &response));
                summary(&response)
            }
            Call::Batch(requests) => self.batch(requests).await.into(),
            Call::FinishRequests => {
                for request in std::mem::take(&mut self.running) {
                    self.settle(&request).await;
                }
                Value::Null
            }
            Call::Reserve(checks) => {
                let request = self.features.request(checks);
                let response = self.send("POST", "reservations", &request).await;
                self.estimates.extend(Reservation::of(&request, &response));
                summary(&response)
            }
            Call::Settle(actual) => {
                let Some(mut oldest) = self.estimates.pop_front() else {
                    return Value::Null;
                };
                oldest.costs.fill(*actual);
                self.settle(&oldest).await;
                Value::Null
            }
            Call::Charge(checks) => {
                let request = self.features.request(checks);
                summary(&self.send("POST", "charge", &request).await)
            }
            Call::Peek(Check { key, cost }) => {
                let path = format!("peek/{}", key.policy());
                let request = json!({"key": key.text(), "cost": cost});
                summary(&self.send("POST", &path, &request).await)
            }
            Call::Usage(key) => self.used(*key).await.into(),
            Call::Reset(key) => {
                self.change("DELETE", &format!("keys/{key}"), json!({}))
                    .await
            }
            Call::Override(key, plan, expires_in_ms) => {
                let mut fields = json!({"limits": self.features.enforced_limits(plan)});
                if let Some(ms) = expires_in_ms {
                    fields["expires_in_ms"] = json!(ms);
                }
                self.change("PUT", &format!("overrides/{key}"), fields)
                    .await
            }
            Call::Upgrade(key) => {
                let fields = json!({"tier": "pro"});
                self.change("PUT", &format!("overrides/{key}"), fields)
                    .await
            }
            Call::Block(key, expires_in_ms) => {
                let fields = json!({"limits": "blocked", "expires_in_ms": expires_in_ms});
                self.change("PUT", &format!("overrides/{key}"), fields)
                    .await
            }
            Call::Downgrade(key) => {
                let path = format!("overrides/{key}?layer=permanent");
                self.change("DELETE", &path, json!({})).await
            }
            Call::EditPolicies(user, team) => {
                self.owners.activate(&self.features.policies(user, team));
                Value::Null
            }
            Call::Sleep(ms) => {
                tokio::time::sleep(Duration::from_millis(*ms)).await;
                if self.features.has(Feature::Eviction) {
                    self.owners.evict_all().await;
                }
                Value::Null
            }
        }
    }

    pub(super) async fn batch(&mut self, requests: &[Vec<Check>]) -> Vec<Value> {
        let requests = requests
            .iter()
            .map(|checks| self.middleware_request(checks));
        let requests: Vec<_> = requests.collect();
        let response = self
            .send("POST", "batch", &json!({"requests": requests}))
            .await;
        let results = response["results"].as_array().unwrap();
        for (request, result) in requests.iter().zip(results) {
            self.running.extend(Reservation::of(request, result));
        }
        results.iter().map(summary).collect()
    }

    /// The usage of each of the key's limits, other than a concurrency limit.
    pub(super) async fn used(&mut self, key: Key) -> Vec<u64> {
        let usage = self.send("GET", &format!("keys/{key}"), &json!({})).await;
        let limits = usage["limits"].as_array().unwrap().iter();
        limits
            .filter(|limit| limit["type"] != "concurrency")
            .map(|limit| limit["used"].as_u64().unwrap())
            .collect()
    }

    fn middleware_request(&mut self, checks: &[Check]) -> Value {
        self.requests_sent += 1;
        let mut request = self.features.request(checks);
        if self.features.has(Feature::ReservationId) || self.features.has(Feature::Concurrency) {
            request["reservation_id"] = self.requests_sent.to_string().into();
        }
        request
    }

    async fn settle(&mut self, reservation: &Reservation) {
        let path = format!("reservations/{}/settle", reservation.token);
        self.send("POST", &path, &json!({"costs": reservation.costs}))
            .await;
    }

    /// Makes a change that must succeed.
    async fn change(&mut self, method: &str, path: &str, body: Value) -> Value {
        let response = self.send(method, path, &body).await;
        assert_eq!(response.get("code"), None, "{response}");
        Value::Null
    }

    async fn send(&mut self, method: &str, path: &str, body: &Value) -> Value {
        let request = http::Request::builder()
            .method(method)
            .uri(format!("/v1/{path}"))
            .header("authorization", format!("Bearer {TOKEN}"))
            .header("content-type", "application/json")
            .body(Body::from(body.to_string()));
        let response = self.router.call(request.unwrap()).await.unwrap();
        let status = response.status();
        let bytes = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        let body: Value = serde_json::from_slice(&bytes).unwrap_or_default();

        // Two set-ups that both reject a call would agree without having tested anything.
        let is_decided = body["code"] == "denied" || body["code"] == "unknown-reservation";
        assert!(status.is_success() || is_decided, "{method} {path}: {body}");
        body
    }
}

impl Reservation {
    fn of(request: &Value, response: &Value) -> Option<Self> {
        let checks = request["checks"].as_array().unwrap().iter();
        Some(Self {
            token: response["reservation"].as_str()?.to_owned(),
            costs: checks
                .map(|check| check["cost"].as_u64().unwrap())
                .collect(),
        })
    }
}

/// The [`COMPARED_FIELDS`] of a response and of its decisions, without what a trial reports.
fn summary(response: &Value) -> Value {
    let mut compared = json!({});
    for name in COMPARED_FIELDS {
        let is_from_trial = name == "cause" && response["shadow_denied"] == true;
        if !is_from_trial && !response[name].is_null() {
            compared[name] = response[name].clone();
        }
    }
    for list in ["decisions", "charges"] {
        if let Some(entries) = response[list].as_array() {
            let enforced = entries.iter().filter(|entry| entry["policy"] != "trial");
            compared[list] = enforced.map(summary).collect();
        }
    }
    compared
}

/// Turns features into the policy file and the requests that use them.
struct Features(BTreeSet<Feature>);

impl Features {
    fn has(&self, feature: Feature) -> bool {
        self.0.contains(&feature)
    }

    fn policies(&self, user: Plan, team: Plan) -> PolicySet {
        let user = self.policy(user);
        let team = self.policy(team);
        let login = self.policy(&["4/10s"]);
        let text = format!(
            "[policy.user]
            {user}
            [policy.team]
            {team}
            [policy.login]
            {login}
            block_for = '20s'
            [policy.trial]
            limit = '3/min'
            shadow = true"
        );
        PolicyFile::parse("limits.toml", &text).unwrap().value
    }

    fn policy(&self, plan: Plan) -> String {
        let mut limits = self.enforced_limits(plan);
        if self.has(Feature::ShadowLimit) {
            limits.push("3/2min shadow");
        }
        let mut lines = vec![
            format!("limits = {limits:?}"),
            format!("secret_keys = {}", self.has(Feature::SecretKeys)),
            format!("store_keys = {}", self.has(Feature::StoreKeys)),
            format!("tier.pro = {:?}", self.enforced_limits(&["12/min"])),
        ];
        if self.has(Feature::UnusedTier) {
            lines.push("tier.unused = ['7/day', '2 concurrent']".to_owned());
        }
        lines.join("\n")
    }

    fn enforced_limits(&self, plan: Plan) -> Vec<&'static str> {
        let mut limits = plan.to_vec();
        if self.has(Feature::Concurrency) {
            limits.push("1000 concurrent");
        }
        limits
    }

    fn request(&self, checks: &[Check]) -> Value {
        let body = |Check { key, cost }: &Check| json!({"policy": key.policy(), "key": key.text(), "cost": cost});
        let mut checks: Vec<_> = checks.iter().map(body).collect();
        if self.has(Feature::ShadowPolicy) {
            let mut trial = checks[0].clone();
            trial["policy"] = json!("trial");
            checks.push(trial);
        }
        json!({"checks": checks})
    }
}
