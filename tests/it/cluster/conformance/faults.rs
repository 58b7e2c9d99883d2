//! Runs a fault case, which has a client and a proxy of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_client::outcome::{Operation, Outcome, OutcomeResult};
use ratelimit_client::{Client, ClientBuilder, Error, OnUnavailable, Role, Routing};
use ratelimit_transport::certs::CertificateAuthority;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::instrument::WithSubscriber;

use super::calls::{self, Reservations, problem_code, verify};
use super::middleware::HeldRequest;
use super::proxy::{Proxy, credentials};
use super::{items, text};
use crate::support::{Cluster, HANG_TIMEOUT};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// `direct` is a client that bypasses the proxy.
pub(super) async fn run(cluster: &Cluster, direct: &Client, case: &Value) -> Result<(), String> {
    let proxy = Proxy::start(cluster, case["endpoints"].as_u64().unwrap_or(1));
    let outcomes = Arc::<Mutex<Vec<Value>>>::default();
    let recorded = Arc::clone(&outcomes);
    let callback_fails = case["client"]["callback_fails"] == true;
    let builder = to_builder(case, &proxy).on_outcome(move |outcome| {
        if callback_fails {
            // Unlike `panic!`, this does not stall the other cases to print a backtrace.
            std::panic::resume_unwind(Box::new("the callback fails"));
        }
        recorded.lock().push(outcome_json(outcome));
    });

    let log = tempfile::Builder::new().append(true).tempfile().unwrap();
    let writer = log.as_file().try_clone().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(writer).finish();
    let mut runner = Runner {
        direct: direct.clone(),
        client: None,
        builder,
        proxy,
        reservations: Reservations::new(),
        started: BTreeMap::new(),
        held: BTreeMap::new(),
        outcomes,
        log,
    };
    runner.run_steps(case).with_subscriber(subscriber).await
}

fn to_builder(case: &Value, proxy: &Proxy) -> ClientBuilder {
    let options = &case["client"];
    let duration = |name: &str| options[name].as_u64().map(Duration::from_millis);
    let tls = match case["setup"].as_str() {
        Some("wrong-credentials") => proxy.authority.anonymous_credentials().unwrap(),
        Some("untrusted-certificate") => credentials(
            &CertificateAuthority::create("other").unwrap(),
            Role::Client,
        ),
        _ => credentials(&proxy.authority, Role::Client),
    };
    let on_unavailable = match options["on_unavailable"].as_str() {
        Some("allow") => OnUnavailable::Allow,
        Some("deny") => OnUnavailable::Deny,
        _ => OnUnavailable::Error,
    };
    let mut builder = Client::builder();
    if let Some(size) = options["denial_cache_size"].as_u64() {
        builder = builder.denial_cache_size(size.try_into().unwrap());
    }
    builder
        .endpoints(proxy.addresses.clone())
        .routing(Routing::Endpoints)
        .tls(tls)
        .on_unavailable(on_unavailable)
        .timeout(duration("timeout_ms").unwrap_or(HANG_TIMEOUT))
        .rebalance_interval(duration("rebalance_interval_ms").unwrap_or(Duration::MAX))
}

fn outcome_json(outcome: &Outcome<'_>) -> Value {
    let operation = match outcome.operation {
        Operation::Check => "check",
        Operation::CheckAll => "check_all",
        Operation::Peek => "peek",
        Operation::Reserve => "reserve",
        Operation::Wait => "wait",
        Operation::Charge => "charge",
        _ => "other",
    };
    let result = match outcome.result() {
        OutcomeResult::Allowed => "allowed",
        OutcomeResult::Denied => "denied",
        OutcomeResult::Error => "error",
    };
    json!({
        "operation": operation,
        "policies": outcome.policies().collect::<Value>(),
        "result": result,
        "degraded": outcome.is_degraded(),
        "error": outcome.error.map(problem_code),
    })
}

struct Runner {
    direct: Client,
    builder: ClientBuilder,
    /// Created by the first call, which is when an SDK first connects.
    client: Option<Client>,
    proxy: Proxy,
    reservations: Reservations,
    started: BTreeMap<String, JoinHandle<Result<Value, Error>>>,
    held: BTreeMap<String, HeldRequest>,
    outcomes: Arc<Mutex<Vec<Value>>>,
    log: NamedTempFile,
}

impl Runner {
    async fn run_steps(&mut self, parent: &Value) -> Result<(), String> {
        for step in items(&parent["steps"]) {
            Box::pin(self.run_step(step)).await?;
        }
        Ok(())
    }

    async fn run_step(&mut self, step: &Value) -> Result<(), String> {
        match text(&step["op"]) {
            "fault" => self.proxy.set_fault(step),
            "requests" => self.verify_requests(step).await?,
            "repeat" => {
                for _ in 0..step["times"].as_u64().unwrap() {
                    self.run_steps(step).await?;
                }
            }
            "eventually" => self.run_until_passed(step).await?,
            "join" => {
                let call = self.started.remove(text(&step["call"])).unwrap();
                verify(step, &call.await.unwrap())?;
            }
            "finish" => {
                let request = self.held.remove(text(&step["request"])).unwrap();
                verify(step, &Ok(request.finish().await))?;
            }
            "abandon" => {
                let call = self.started.remove(text(&step["call"])).unwrap();
                call.abort();
                _ = call.await;
            }
            "close" => self.client.clone().unwrap().close().await.unwrap(),
            "reopen" => {
                if let Some(client) = self.client.take() {
                    client.close().await.unwrap();
                }
            }
            "logs" => verify(step, &Ok(self.log_json()))?,
            "clear_logs" => self.log.as_file().set_len(0).unwrap(),
            "outcomes" => verify(step, &Ok(json!({"outcomes": *self.outcomes.lock()})))?,
            "usage" | "set_override" | "delete_override" => {
                let result = calls::run(&self.direct, &mut self.reservations, step).await;
                verify(step, &result)?;
            }
            _ => self.call(step.clone()).await?,
        }
        Ok(())
    }

    async fn call(&mut self, mut step: Value) -> Result<(), String> {
        if step["key"] == "*" {
            step["key"] = rand::random::<u64>().to_string().into();
        }
        let connect = || self.builder.clone().connect_lazy().unwrap();
        let client = self.client.get_or_insert_with(connect).clone();
        if let Some(name) = step["hold"].as_str() {
            let request = HeldRequest::start(&client, &step).await?;
            self.held.insert(name.to_owned(), request);
            return Ok(());
        }
        let Some(name) = step["start"].as_str().map(str::to_owned) else {
            let result = calls::run(&client, &mut self.reservations, &step).await;
            return verify(&step, &result);
        };

        let reservation = step["reservation"]
            .as_str()
            .and_then(|name| self.reservations.remove_entry(name));
        let mut reservations = reservation.into_iter().collect();
        let call = async move { calls::run(&client, &mut reservations, &step).await };
        self.started
            .insert(name, tokio::spawn(call.with_current_subscriber()));
        Ok(())
    }

    async fn run_until_passed(&mut self, step: &Value) -> Result<(), String> {
        let mut last_failure = format!("{step} hangs");
        let passed = async {
            while let Err(failure) = self.run_steps(step).await {
                last_failure = failure;
                sleep(POLL_INTERVAL).await;
            }
        };
        let result = timeout(HANG_TIMEOUT, passed).await;
        result.map_err(|_| last_failure)
    }

    async fn verify_requests(&self, step: &Value) -> Result<(), String> {
        let bound = |name: &str| step[name].as_u64().map(|n| usize::try_from(n).unwrap());
        let expected = bound("min").unwrap_or(0)..=bound("max").unwrap_or(usize::MAX);
        let arrived = async {
            while self.proxy.requests(step).len() < *expected.start() {
                sleep(POLL_INTERVAL).await;
            }
        };
        _ = timeout(HANG_TIMEOUT, arrived).await;

        let requests = self.proxy.requests(step);
        let endpoints: BTreeSet<_> = requests.iter().collect();
        let is_spread = endpoints.len() >= bound("min_endpoints").unwrap_or(0);
        if expected.contains(&requests.len()) && is_spread {
            return Ok(());
        }
        Err(format!(
            "{step} found requests at the endpoints {requests:?}"
        ))
    }

    fn log_json(&self) -> Value {
        let log = fs::read_to_string(&self.log).unwrap();
        assert!(!log.contains("secret"), "{log}");
        json!({
            "warnings": log.matches("rate limiter check failed").count(),
            "recoveries": log.matches("rate limiter recovered").count(),
        })
    }
}
