//! What clients are told of their limit: of all descriptors the one that is over, else the one with
//! the least left. What passed without the counts is left out, since nothing is known of what is left.

use envoy_types::pb::envoy::config::core::v3::HeaderValue;

use super::answer::{Told, ToldLimit};
use crate::types::HeaderStyle;

/// Headers to add to the response.
pub(super) fn headers(told: &[Told], style: HeaderStyle) -> Vec<HeaderValue> {
    let limits = told
        .iter()
        .filter_map(|told| told.limit.as_ref().map(|limit| (told.over, limit)))
        .filter(|(over, limit)| *over || limit.known);
    let nearest = limits.min_by_key(|(over, limit)| (!over, limit.remaining));
    let Some((over, limit)) = nearest else {
        return Vec::new();
    };
    if style == HeaderStyle::None {
        return Vec::new();
    }
    let mut headers = Vec::new();
    if limit.known && style.has_ietf() {
        headers.extend(ietf_headers(limit));
    }
    if limit.known && style.has_x_ratelimit() {
        headers.extend(x_headers(limit));
    }
    if over && limit.retry_after_ms > 0 {
        headers.push(header(
            "retry-after",
            seconds(limit.retry_after_ms).to_string(),
        ));
    }
    headers
}

/// By draft 10 of the IETF's `RateLimit` header fields.
fn ietf_headers(limit: &ToldLimit) -> [HeaderValue; 2] {
    let name = &limit.policy;
    // As over HTTP: there is no word for parts of a second.
    let window = if limit.window_ms.is_multiple_of(1000) {
        format!(";w={}", seconds(limit.window_ms))
    } else {
        String::new()
    };
    let policy = format!("\"{name}\";q={}{window}", limit.permits);
    let (left, more_after) = (limit.remaining, seconds(limit.more_after_ms()));
    let state = format!("\"{name}\";r={left};t={more_after}");
    [
        header("ratelimit-policy", policy),
        header("ratelimit", state),
    ]
}

fn x_headers(limit: &ToldLimit) -> [HeaderValue; 3] {
    let reset = seconds(limit.reset_after_ms).to_string();
    [
        header("x-ratelimit-limit", limit.permits.to_string()),
        header("x-ratelimit-remaining", limit.remaining.to_string()),
        header("x-ratelimit-reset", reset),
    ]
}

/// Never shorter than the truth.
pub(super) const fn seconds(ms: u64) -> u64 {
    ms.div_ceil(1000)
}

fn header(name: &str, value: String) -> HeaderValue {
    HeaderValue {
        key: name.to_owned(),
        value,
        raw_value: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::answer::{passing, response};
    use super::*;

    fn told(over: bool, known: bool, remaining: u64) -> Told {
        let mut told = passing();
        told.over = over;
        told.limit = Some(ToldLimit {
            policy: "login".to_owned(),
            permits: 5,
            window_ms: 60_000,
            known,
            remaining,
            reset_after_ms: 2000,
            retry_after_ms: if over { 2000 } else { 0 },
        });
        told
    }

    #[test]
    fn a_window_that_is_no_whole_number_of_seconds_is_left_out() {
        let mut limit = told(false, true, 3).limit.unwrap();
        for (window_ms, expected) in [
            (60_000, "\"login\";q=5;w=60"),
            (500, "\"login\";q=5"),
            (1500, "\"login\";q=5"),
        ] {
            limit.window_ms = window_ms;
            let [policy, _] = ietf_headers(&limit);
            assert_eq!(policy.value, expected);
        }
    }

    #[test]
    fn envoy_is_told_no_shorter_time_than_the_truth() {
        // It makes `x-ratelimit-reset` and `Retry-After` of the seconds alone. Who is denied need not wait
        // until all is free again.
        for (reset_after_ms, retry_after_ms, expected) in [
            (0, 0, 0),
            (1, 0, 1),
            (1000, 0, 1),
            (59_001, 0, 60),
            (37_000, 8001, 9),
        ] {
            let mut told = told(retry_after_ms > 0, true, 0);
            let limit = told.limit.as_mut().unwrap();
            (limit.reset_after_ms, limit.retry_after_ms) = (reset_after_ms, retry_after_ms);
            let answer = response(vec![told], HeaderStyle::None);
            let reset = answer.statuses[0].duration_until_reset.as_ref().unwrap();
            assert_eq!((reset.seconds, reset.nanos), (expected, 0));
        }
    }

    #[test]
    fn what_is_left_is_told_only_where_the_counts_decided() {
        let headers = |told: &[Told]| headers(told, HeaderStyle::Both);
        assert_eq!(headers(&[told(false, false, 0)]), []);
        let counted = headers(&[told(false, true, 3)]);
        assert_eq!(counted.len(), 5);
        assert_eq!(
            headers(&[told(false, false, 0), told(false, true, 3)]),
            counted
        );
        // Envoy would make headers of its own of it.
        let answer = response(vec![told(false, false, 0)], HeaderStyle::None);
        assert_eq!(answer.statuses[0].current_limit, None);
        // Who is denied is told when to come back.
        let denied = headers(&[told(true, false, 0)]);
        assert_eq!(denied, [header("retry-after", "2".to_owned())]);
    }
}
