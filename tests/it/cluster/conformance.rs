//! The Rust client passes the conformance table of the SDKs. See `tests/sdk/README.md`.

use std::collections::BTreeMap;

use distributed_rate_limiter::policy::Limits;
use distributed_rate_limiter::{Check, Client, Decision, Error, KeyError, Reservation, WireError};
use serde_json::{Value, json};

use crate::support::{Cluster, HANG_TIMEOUT};

const POLICIES: &str = include_str!("../../sdk/limits.toml");
const CASES: &str = include_str!("../../sdk/conformance.json");

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().unwrap().iter()
}

fn inline_limits(step: &Value) -> Option<Limits> {
    let limits: Vec<&str> = items(step.get("limit")?).map(text).collect();
    Some(limits.join(", ").parse().unwrap())
}

fn to_check(step: &Value) -> Check<'_> {
    let cost = step["cost"].as_u64().unwrap_or(1);
    let check = Check::new(text(&step["policy"]), text(&step["key"])).cost(cost);
    match inline_limits(step) {
        Some(limits) => check.limits(limits),
        None => check,
    }
}

fn decision_json(decision: &Decision) -> Value {
    json!({
        "allowed": decision.allowed,
        "limit": decision.limit,
        "window_ms": decision.window.as_millis(),
        "remaining": decision.remaining,
        "retry_after_ms": decision.retry_after.as_millis(),
        "source": decision.source,
        "shadow_denied": decision.shadow_denied,
    })
}

/// Returns the code with which the HTTP API reports the same error.
const fn problem_code(error: &Error) -> &'static str {
    match error {
        Error::InvalidKey(KeyError::Empty) => "key-empty",
        Error::InvalidKey(KeyError::TooLong { .. }) => "key-too-long",
        Error::Refused(WireError::UnknownPolicy { .. }) => "unknown-policy",
        Error::Refused(WireError::CostAboveLimit { .. }) => "cost-above-limit",
        Error::Refused(WireError::UnknownReservation) => "unknown-reservation",
        _ => "unexpected",
    }
}

/// Runs a step, and returns its result in the form of the HTTP API.
async fn run(
    client: &Client,
    reservations: &mut BTreeMap<String, Reservation>,
    step: &Value,
) -> Result<Value, Error> {
    let checks = || items(&step["checks"]).map(to_check);
    let name = || text(&step["reservation"]);
    match text(&step["op"]) {
        "check" => {
            let check = to_check(step);
            let mut call = client.check(check.policy(), check.key());
            if let Some(limits) = inline_limits(step) {
                call = call.limits(limits);
            }
            return Ok(decision_json(&call.cost(check.permits()).await?));
        }
        "check_all" => {
            let all = client.check_all(checks()).await?;
            let decisions: Value = all.decisions.iter().map(decision_json).collect();
            return Ok(json!({"allowed": all.allowed, "decisions": decisions}));
        }
        "usage" => {
            let mut call = client.usage(text(&step["policy"]), text(&step["key"]));
            if let Some(limits) = inline_limits(step) {
                call = call.limits(limits);
            }
            let limits = call.await?.into_iter().map(|usage| {
                json!({
                    "limit": usage.limit,
                    "window_ms": usage.window.as_millis(),
                    "used": usage.used,
                    "remaining": usage.remaining,
                })
            });
            return Ok(json!({"limits": limits.collect::<Value>()}));
        }
        "reserve" => {
            let mut call = client.reserve_all(checks());
            if let Some(id) = step["id"].as_str() {
                call = call.id(id);
            }
            let reserved = call.await?;
            if let Some(name) = step["as"].as_str() {
                reservations.insert(name.to_owned(), reserved.reservation.unwrap());
            }
            return Ok(json!({"allowed": reserved.decision.allowed}));
        }
        "settle" => {
            let costs: Vec<u64> = serde_json::from_value(step["costs"].clone()).unwrap();
            let reservation = reservations.remove(name()).unwrap();
            reservation.settle_all(costs).await?;
        }
        "renew" => reservations[name()].renew().await?,
        "cancel" => reservations.remove(name()).unwrap().cancel().await?,
        "reset" => {
            let check = to_check(step);
            client.reset(check.policy(), check.key()).await?;
        }
        op => unreachable!("unknown operation {op}"),
    }
    Ok(Value::Null)
}

fn is_subset(expected: &Value, actual: &Value) -> bool {
    match (expected, actual) {
        (Value::Object(fields), _) => fields
            .iter()
            .all(|(name, value)| is_subset(value, &actual[name])),
        (Value::Array(expected), Value::Array(actual)) => {
            expected.len() == actual.len()
                && expected.iter().zip(actual).all(|(e, a)| is_subset(e, a))
        }
        _ => expected == actual,
    }
}

#[tokio::test]
async fn the_client_passes_the_conformance_table() {
    let cluster = Cluster::start(3, POLICIES).await;
    let builder = cluster.client().timeout(HANG_TIMEOUT);
    let client = builder.connect().await.unwrap();
    let cases: Value = serde_json::from_str(CASES).unwrap();
    let mut failures = Vec::new();
    for case in items(&cases) {
        let mut reservations = BTreeMap::new();
        for step in items(&case["steps"]) {
            let result = run(&client, &mut reservations, step).await;
            let passed = match (&result, step.get("error")) {
                (Ok(actual), None) => step.get("expect").is_none_or(|e| is_subset(e, actual)),
                (Err(error), Some(code)) => code == problem_code(error),
                _ => false,
            };
            if !passed {
                failures.push(format!("{}: {step} gave {result:?}", case["name"]));
                break;
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
