//! What the edge itself counts: responses, and what went wrong. Atomics only.

use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::response::Response;

use super::page::{Family, counter, counters};
use crate::server::http::problem::Problem;

/// Classes of statuses.
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// See the module.
#[derive(Debug, Default)]
pub(in crate::server::http) struct Counts {
    responses: [AtomicU64; CLASSES.len()],
    problems: [AtomicU64; Problem::ALL.len()],
    handshakes_failed: AtomicU64,
}

impl Counts {
    /// A request was answered.
    pub(in crate::server::http) fn answered<B>(&self, response: &Response<B>) {
        let class = usize::from(response.status().as_u16() / 100).saturating_sub(1);
        add(self.responses.get(class), 1);
        if let Some(problem) = response.extensions().get::<Problem>() {
            let place = Problem::ALL.iter().position(|it| it == problem);
            add(place.and_then(|place| self.problems.get(place)), 1);
        }
    }

    /// A connection has ended with an error. If it was a request that cannot be read, `hyper` has answered that,
    /// and no route.
    pub(in crate::server::http) fn ended(&self, error: &(dyn Error + Send + Sync + 'static)) {
        let error = error.downcast_ref();
        if error.is_some_and(hyper::Error::is_parse) {
            self.answered(&Problem::BadRequest.because("").into_http());
        }
    }

    /// A handshake of TLS failed or took too long.
    pub(in crate::server::http) fn handshake_failed(&self) {
        add(Some(&self.handshakes_failed), 1);
    }

    /// All of it.
    #[rustfmt::skip]
    pub(super) fn families(&self) -> Vec<Family> {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let classes = CLASSES.iter().zip(&self.responses);
        let classes =
            classes.map(|(class, count)| (vec![("class", (*class).to_owned())], load(count)));
        let problems = Problem::ALL.iter().zip(&self.problems);
        let problems = problems
            .filter(|(problem, _)| **problem != Problem::Denied)
            .map(|(problem, count)| (vec![("kind", problem.info().code.to_owned())], load(count)));
        vec![
            counters("ratelimit_http_responses", classes.collect(),
                "Responses of the HTTP edge, by class of their status."),
            counters("ratelimit_http_errors", problems.collect(),
                "Requests that the HTTP edge could not answer with a decision, by what was wrong."),
            counter("ratelimit_http_handshakes_failed", load(&self.handshakes_failed),
                "Connections to the HTTP edge that ended before TLS was agreed on."),
        ]
    }
}

fn add(counter: Option<&AtomicU64>, number: u64) {
    if let Some(counter) = counter {
        counter.fetch_add(number, Ordering::Relaxed);
    }
}
