//! Reads the application's record.

use std::ops::Range;

use serde_json::Value;

use crate::support::Outcome;

/// A request to the application, as one of its policies saw it.
#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) policy: String,
    pub(super) key: String,
    pub(super) cost: u64,
    pub(super) outcome: Outcome,
    pub(super) arrived_ns: u64,
    /// When the handler ran. If it did, the request counts against the limits whatever its outcome.
    pub(super) handler_ns: Option<Range<u64>>,
    pub(super) ended_ns: u64,
}

impl Request {
    /// The latest time at which the limiter can have decided.
    pub(super) fn decided_ns(&self) -> u64 {
        self.handler_ns
            .as_ref()
            .map_or(self.ended_ns, |handler| handler.start)
    }
}

/// Returns one `Request` for each policy of each line. A denied request appears only under the
/// policies that denied it.
pub(super) fn parse(record: &str) -> Vec<Request> {
    let number = |value: &Value| value.as_u64().unwrap();
    let mut requests = Vec::new();
    for line in record.lines() {
        let entry: Value = serde_json::from_str(line).unwrap();
        let denials = entry["denials"]
            .as_object()
            .filter(|denials| !denials.is_empty());
        let handler = entry.get("handler_ns");
        for (policy, cost) in entry["costs"].as_object().unwrap() {
            let outcome = match (number(&entry["status"]), denials) {
                (200, _) => Outcome::Granted,
                (429, Some(denials)) if denials.contains_key(policy) => Outcome::Denied,
                (429, Some(_)) => continue,
                _ => Outcome::Failed,
            };
            requests.push(Request {
                policy: policy.clone(),
                key: entry["key"].as_str().unwrap().to_owned(),
                cost: number(cost),
                outcome,
                arrived_ns: number(&entry["arrived_ns"]),
                handler_ns: handler.map(|times| number(&times[0])..number(&times[1])),
                ended_ns: number(&entry["ended_ns"]),
            });
        }
    }
    requests
}
