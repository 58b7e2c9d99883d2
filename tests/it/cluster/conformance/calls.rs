//! Runs the steps that are calls of the client, and verifies their results.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use distributed_rate_limiter::call::KeyCall;
use distributed_rate_limiter::error::KeyError;
use distributed_rate_limiter::listing::OverrideFilter;
use distributed_rate_limiter::overrides::{OverrideField, OverridePatch};
use distributed_rate_limiter::policy::{Limits, OverrideLayer, OverrideLimits};
use distributed_rate_limiter::{
    AtomicDecision, Charge, Check, Client, Decision, Error, KeyOverride, Reservation, UsageReport,
    WireError, retry_after,
};
use futures_util::FutureExt;
use serde_json::{Value, json};

use super::{items, middleware, text};

/// The open reservations of a case, by name.
pub(super) type Reservations = BTreeMap<String, Held>;

pub(super) enum Held {
    Attached(Reservation),
    Detached { token: String },
}

fn to_limits(list: &Value) -> Limits {
    let limits: Vec<&str> = items(list).map(text).collect();
    limits.join(", ").parse().unwrap()
}

fn inline_limits(step: &Value) -> Option<Limits> {
    step.get("limit").map(to_limits)
}

fn with_inline_limits<'a, T>(call: KeyCall<'a, T>, step: &Value) -> KeyCall<'a, T> {
    match inline_limits(step) {
        Some(limits) => call.limits(limits),
        None => call,
    }
}

fn to_patch(step: &Value) -> OverridePatch {
    let mut value = match (step.get("limits"), step["tier"].as_str()) {
        (Some(limits), _) => KeyOverride::limits(to_limits(limits)),
        (None, Some(tier)) => KeyOverride::tier(tier),
        (None, None) if step["op"] == "block" => KeyOverride::blocked(),
        (None, None) => KeyOverride::default(),
    };
    value.expires_in_ms = step["expires_in_ms"].as_u64();
    value.reset_day = serde_json::from_value(step["reset_day"].clone()).unwrap();
    value.timezone = step["timezone"].as_str().map(str::to_owned);
    value.note = step["note"].as_str().map(str::to_owned);
    let mut patch = OverridePatch::from(value).literal(step["literal"] == true);
    if step.get("tier").is_some_and(Value::is_null) {
        patch = patch.clear(OverrideField::Tier);
    }
    for field in step["clear"].as_array().into_iter().flatten() {
        patch = patch.clear(serde_json::from_value(field.clone()).unwrap());
    }
    patch
}

fn to_layer(step: &Value) -> Option<OverrideLayer> {
    step["layer"].as_str().map(|name| name.parse().unwrap())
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
        "replenish_after_ms": decision.replenish_after.as_millis(),
        "source": decision.source,
        "shadow_denied": decision.shadow_denied,
        "cause": decision.cause,
    })
}

fn charge_json(charge: &Charge) -> Value {
    json!({
        "within_limit": charge.within_limit,
        "limit": charge.limit,
        "window_ms": charge.window.as_millis(),
        "remaining": charge.remaining,
        "reset_after_ms": charge.reset_after.as_millis(),
    })
}

fn usage_json(report: &UsageReport) -> Value {
    let block = report.block.map(|block| {
        let expires_in_ms = block.expires_in.map(|left| left.as_millis());
        json!({"expires_in_ms": expires_in_ms, "automatic": block.automatic})
    });
    let limits = report.limits.iter().map(|usage| {
        let resets_at = usage
            .resets_at
            .map(|at| at.duration_since(UNIX_EPOCH).unwrap());
        json!({
            "type": usage.kind,
            "limit": usage.limit,
            "window_ms": usage.window.as_millis(),
            "used": usage.used,
            "remaining": usage.remaining,
            "resets_at_ms": resets_at.map(|at| at.as_millis()),
        })
    });
    json!({"limits": limits.collect::<Value>(), "block": block, "tier": report.tier})
}

fn atomic_json(atomic: &AtomicDecision) -> Value {
    let decisions: Value = atomic.decisions.iter().map(decision_json).collect();
    json!({"allowed": atomic.allowed, "decisions": decisions})
}

fn override_json(policy: &str, key: &str, value: &KeyOverride) -> Value {
    let (limits, tier) = match &value.limits {
        Some(OverrideLimits::Limits(limits)) => (Some(limits.to_strings()), None),
        Some(OverrideLimits::Tier(tier)) => (None, Some(tier)),
        None => (None, None),
    };
    json!({
        "policy": policy,
        "key": key,
        "limits": limits,
        "tier": tier,
        "expires": value.expires_in_ms.is_some(),
        "reset_day": value.reset_day,
        "timezone": value.timezone,
        "layer": value.layer(),
        "automatic": value.automatic,
        "note": value.note,
    })
}

async fn list_overrides(client: &Client, step: &Value) -> Result<Value, Error> {
    let filter = OverrideFilter {
        policy: step["policy"].as_str().map(str::to_owned),
        layer: step["layer"].as_str().map(|name| name.parse().unwrap()),
    };
    let mut page = client.list_overrides(&filter, None).await?;
    let mut entries = page.entries;
    while page.next.is_some() {
        page = client.list_overrides(&filter, page.next).await?;
        entries.extend(page.entries);
    }
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    let overrides = entries
        .iter()
        .map(|it| override_json(&it.policy, &it.key, &it.value));
    Ok(json!({"overrides": overrides.collect::<Value>()}))
}

/// Returns the code with which the HTTP API reports the same error.
pub(super) fn problem_code(error: &Error) -> &'static str {
    match error {
        Error::InvalidKey(KeyError::Empty) => "key-empty",
        Error::InvalidKey(KeyError::TooLong { .. }) => "key-too-long",
        Error::Refused(WireError::UnknownPolicy { .. }) => "unknown-policy",
        Error::Refused(WireError::CostAboveLimit { .. }) => "cost-above-limit",
        Error::Refused(WireError::UnknownReservation) => "unknown-reservation",
        Error::Refused(WireError::ReservationRequired) => "reservation-required",
        Error::Refused(WireError::InvalidArgument { .. }) => "invalid-argument",
        Error::Refused(WireError::NewKeyRefused { .. }) => "new-key-refused",
        Error::Refused(WireError::Overloaded { .. }) => "overloaded",
        Error::Refused(WireError::CountsUnavailable { .. }) => "counts-unavailable",
        Error::Refused(WireError::ResponseLost) => "response-lost",
        Error::Refused(WireError::StorageFailed) => "storage-failed",
        Error::Refused(WireError::Internal) => "internal",
        Error::QueueFull { .. } => "queue-full",
        Error::RateLimitExceeded { .. } => "denied",
        Error::PartlyCharged { source, .. } => problem_code(source),
        Error::Closed => "closed",
        _ => "unexpected",
    }
}

/// Runs a step, and returns its result in the form of the HTTP API.
pub(super) async fn run(
    client: &Client,
    reservations: &mut Reservations,
    step: &Value,
) -> Result<Value, Error> {
    let checks = || items(&step["checks"]).map(to_check);
    match text(&step["op"]) {
        op @ ("check" | "peek") => {
            let check = to_check(step);
            let mut call = match op {
                "peek" => client.peek(check.policy(), check.key()),
                _ => client.check(check.policy(), check.key()),
            };
            if let Some(limits) = inline_limits(step) {
                call = call.limits(limits);
            }
            return Ok(decision_json(&call.cost(check.permits()).await?));
        }
        "wait" => {
            let check = to_check(step);
            let max_wait = Duration::from_millis(step["max_wait_ms"].as_u64().unwrap());
            let call = client.wait(check.policy(), check.key()).max_wait(max_wait);
            return Ok(decision_json(&call.cost(check.permits()).await?.decision));
        }
        "wait_all" => {
            let max_wait = Duration::from_millis(step["max_wait_ms"].as_u64().unwrap());
            let granted = client.wait_all(checks()).max_wait(max_wait).await?;
            return Ok(atomic_json(&granted.decision));
        }
        "check_all" => return Ok(atomic_json(&client.check_all(checks()).await?)),
        "charge" => {
            let check = to_check(step);
            let call = client.charge(check.policy(), check.key());
            let call = with_inline_limits(call, step).cost(check.permits());
            return Ok(charge_json(&call.await?));
        }
        "charge_all" => {
            let charges = client.charge_all(checks()).await?;
            return Ok(json!({"charges": charges.iter().map(charge_json).collect::<Value>()}));
        }
        "request" => return Ok(middleware::request(client, step).await),
        "usage" => {
            let call = client.usage(text(&step["policy"]), text(&step["key"]));
            return Ok(usage_json(&with_inline_limits(call, step).await?));
        }
        "reserve" => {
            let mut call = client.reserve_all(checks());
            if let Some(id) = step["id"].as_str() {
                call = call.id(id);
            }
            if let Some(ttl_ms) = step["ttl_ms"].as_u64() {
                call = call.ttl(Duration::from_millis(ttl_ms));
            }
            if let Some(max_hold_ms) = step["max_hold_ms"].as_u64() {
                call = call.max_hold(Duration::from_millis(max_hold_ms));
            }
            if let Some(max_wait_ms) = step["max_wait_ms"].as_u64() {
                call = call.max_wait(Duration::from_millis(max_wait_ms));
            }
            let reserved = call.await?;
            if let Some(name) = step["as"].as_str() {
                reservations.insert(name.to_owned(), Held::Attached(reserved.reservation));
            }
            return Ok(atomic_json(&reserved.decision));
        }
        "settle" | "cancel" | "renew" | "detach" => {
            use_reservation(client, reservations, step).await?;
        }
        "look" => {
            let Held::Attached(reservation) = &reservations[text(&step["reservation"])] else {
                unreachable!("cannot look at a detached reservation");
            };
            let loss = reservation.renewal_failed().now_or_never();
            return Ok(json!({"lost": loss.is_some()}));
        }
        "sleep" => tokio::time::sleep(Duration::from_millis(step["ms"].as_u64().unwrap())).await,
        "list_overrides" => return list_overrides(client, step).await,
        _ => return administer_key(client, step).await,
    }
    Ok(Value::Null)
}

async fn use_reservation(
    client: &Client,
    reservations: &mut Reservations,
    step: &Value,
) -> Result<(), Error> {
    let name = text(&step["reservation"]);
    let costs = || serde_json::from_value::<Vec<u64>>(step["costs"].clone()).unwrap();
    let op = text(&step["op"]);
    match (op, &reservations[name]) {
        ("renew", Held::Attached(reservation)) => return reservation.renew().await,
        ("settle", Held::Detached { token }) => return client.settle(token, costs()).await,
        ("cancel", Held::Detached { token }) => return client.cancel(token).await,
        _ => {}
    }

    let Some(Held::Attached(reservation)) = reservations.remove(name) else {
        unreachable!("cannot {op} a detached reservation");
    };
    match op {
        "settle" => reservation.settle_all(costs()).await?,
        "cancel" => reservation.cancel().await?,
        _ => {
            let token = client.detach(reservation);
            reservations.insert(name.to_owned(), Held::Detached { token });
        }
    }
    Ok(())
}

async fn administer_key(client: &Client, step: &Value) -> Result<Value, Error> {
    let policy = text(&step["policy"]);
    let key = text(&step["key"]);
    match text(&step["op"]) {
        "reset" => {
            with_inline_limits(client.reset(policy, key), step).await?;
        }
        "set_usage" => {
            let used: Vec<_> = items(&step["used"]).map(Value::as_u64).collect();
            let call = client.set_usage(policy, key, &used);
            call.literal(step["literal"] == true).await?;
        }
        "set_override" | "block" => {
            let change = client.set_override(policy, key, to_patch(step)).await?;
            let to_json = |value| override_json(policy, &change.key, value);
            let new = change.new.as_ref().map(to_json);
            let hidden_by: Vec<_> = change.hidden_by.iter().map(to_json).collect();
            return Ok(json!({"override": new, "hidden_by": hidden_by}));
        }
        "pause" => {
            let duration = match step["duration_ms"].as_u64() {
                Some(ms) => Duration::from_millis(ms),
                None => retry_after(step["retry_after"].as_str()),
            };
            let call = client
                .pause(policy, key, duration)
                .literal(step["literal"] == true);
            let paused_for = with_inline_limits(call, step).await?;
            return Ok(json!({"paused_for_ms": paused_for.as_millis()}));
        }
        "unblock" => {
            client.unblock(policy, key).await?;
        }
        "get_override" => {
            let value = match to_layer(step) {
                Some(layer) => client.get_override_layer(policy, key, layer).await?,
                None => client.get_override(policy, key).await?,
            };
            let value = value.map(|value| override_json(policy, key, &value));
            return Ok(json!({"override": value}));
        }
        "delete_override" => {
            let layer = to_layer(step).unwrap();
            client.delete_override(policy, key, layer).await?;
        }
        op => unreachable!("unknown operation {op}"),
    }
    Ok(Value::Null)
}

fn is_subset(expected: &Value, actual: &Value) -> bool {
    match (expected, actual) {
        (Value::Object(range), Value::Number(number)) => {
            (range["min"].as_u64()..=range["max"].as_u64()).contains(&number.as_u64())
        }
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

/// Compares the result of a step with its `expect`, `error` and `may_have_counted`.
pub(super) fn verify(step: &Value, result: &Result<Value, Error>) -> Result<(), String> {
    let passed = match (result, step.get("error")) {
        (Ok(actual), None) => step.get("expect").is_none_or(|e| is_subset(e, actual)),
        (Err(Error::RateLimitExceeded { decisions, .. }), Some(code)) => {
            let denial = if step["op"] == "wait" {
                decision_json(&decisions[0])
            } else {
                atomic_json(&decisions.clone().into())
            };
            code == "denied" && step.get("expect").is_none_or(|e| is_subset(e, &denial))
        }
        (Err(error), Some(code)) => {
            let has_code = code == true || code == problem_code(error);
            let may_have_counted = step["may_have_counted"].as_bool();
            has_code && may_have_counted.is_none_or(|e| e == error.may_have_counted())
        }
        _ => false,
    };
    if passed {
        Ok(())
    } else {
        Err(format!("{step} gave {result:?}"))
    }
}
