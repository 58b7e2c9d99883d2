//! Receives the requests of test suites to reset a test node, and decides what becomes of each.
//!
//! A suite sends `PUT /dev/reset` to a node, which relays the body here. The reset kills that node,
//! so the suite gets no response. It repeats its request until the new node relays it, and is then
//! told that the reset is done.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Context as _;
use ratelimit_config::{PolicyFile, check_file_overrides};
use ratelimit_core::policy::PolicySet;
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::http::ResetResponse;

/// The same as axum's limit on the body that the node relays.
const MAX_REQUEST_BYTES: u64 = 2 << 20;

/// A node that freezes while it relays a request holds up the supervisor for at most this long.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

const MAX_ID_BYTES: usize = 64;

/// How many resets are remembered.
const MAX_HISTORY: usize = 10_000;

/// The body of `PUT /dev/reset`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResetRequest {
    /// Identifies the test process.
    suite: String,
    /// Identifies this reset among those of the suite.
    id: String,
    /// The text of a policy file. `None` stands for the policies that `dev` was started with.
    pub(crate) policies: Option<String>,
}

impl ResetRequest {
    /// Reads a request from a node, and validates it.
    pub(crate) async fn read(stream: &mut TcpStream) -> anyhow::Result<Self> {
        let mut body = Vec::new();
        let mut reader = stream.take(MAX_REQUEST_BYTES);
        timeout(RELAY_TIMEOUT, reader.read_to_end(&mut body)).await??;

        let request: Self = serde_json::from_slice(&body)
            .context("the body must be a JSON object with the strings `suite` and `id`")?;
        anyhow::ensure!(
            request.suite.len() <= MAX_ID_BYTES && request.id.len() <= MAX_ID_BYTES,
            "`suite` and `id` may each have at most {MAX_ID_BYTES} bytes"
        );
        if let Some(text) = &request.policies {
            let policies = PolicyFile::parse("the tests' policy file", text)?.value;
            check_file_overrides(&PolicySet::default(), &policies, true)
                .map_err(anyhow::Error::msg)?;
        }
        Ok(request)
    }
}

/// Ignores errors, because the node may have been killed. The suite then repeats its request.
pub(crate) async fn respond(mut stream: TcpStream, response: &ResetResponse) {
    let body = serde_json::to_vec(response).expect("a response consists of strings");
    timeout(RELAY_TIMEOUT, stream.write_all(&body)).await.ok();
}

/// How a request relates to those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// It calls for a reset. A suite's first one takes the node over from any other suite.
    New,
    /// The suite that has the node repeats a request that has been carried out.
    Repeated,
    /// Another suite has taken over. If both went on, each would discard the other's counts.
    Conflict,
}

/// The latest resets that were carried out.
#[derive(Debug, Default)]
pub(crate) struct ResetHistory {
    /// Each reset's suite and id, newest first.
    resets: VecDeque<(String, String)>,
}

impl ResetHistory {
    /// Classifies a request, and remembers it if it calls for a reset.
    pub(crate) fn record(&mut self, request: &ResetRequest) -> RequestKind {
        let reset = (request.suite.clone(), request.id.clone());
        let is_same_suite = |(suite, _): &(String, String)| *suite == request.suite;
        let is_known = self.resets.iter().any(is_same_suite);
        let is_newest = self.resets.front().is_some_and(is_same_suite);
        if is_known && !is_newest {
            return RequestKind::Conflict;
        }
        if self.resets.contains(&reset) {
            return RequestKind::Repeated;
        }

        self.resets.push_front(reset);
        self.resets.truncate(MAX_HISTORY);
        RequestKind::New
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Killed nodes leave requests behind, so these arrive in any order and any number of times.
        #[test]
        fn the_newest_suite_resets_once_per_id(requests in vec((0..3_u8, 0..3_u8), 0..30)) {
            let mut history = ResetHistory::default();
            let mut suites = Vec::new();
            let mut seen = HashSet::new();
            for (suite, id) in requests {
                if !suites.contains(&suite) {
                    suites.push(suite);
                }
                let is_newest = suites.last() == Some(&suite);
                let is_new_request = seen.insert((suite, id));

                let kind = history.record(&ResetRequest {
                    suite: suite.to_string(),
                    id: id.to_string(),
                    policies: None,
                });
                prop_assert_eq!(kind == RequestKind::New, is_newest && is_new_request);
                prop_assert_eq!(kind == RequestKind::Conflict, !is_newest);
            }
        }
    }
}
