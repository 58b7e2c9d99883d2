//! The cases of Gubernator's own functional tests (`functional_test.go`, version 2). Each step
//! gives either the same result here or a different one for a stated reason.

use super::*;
use crate::algorithm::KeyState;
use crate::policy::{Limit, Limits};
use crate::types::SlotTime;

const TOKEN: i32 = 0;
const LEAKY: i32 = 1;

/// How our result compares with the one that Gubernator's test expects.
#[derive(Debug, Clone, Copy)]
enum Ours {
    Same,
    /// Our result, and the reason for the difference.
    Differs(&'static str, &'static str),
}
use Ours::{Differs, Same};

impl Ours {
    fn expected<'a>(&self, theirs: &'a str) -> &'a str
    where
        Self: 'a,
    {
        match *self {
            Same => theirs,
            Differs(ours, reason) => {
                assert!(ours != theirs && !reason.is_empty(), "{ours}: {reason}");
                ours
            }
        }
    }
}

const CAPPED: &str = "a refund never exceeds what was counted, or a window could exceed its limit";
const DENIALS_NOT_RECORDED: &str =
    "denials are not recorded, so a peek at an exhausted limit is always over the limit";
const ONE_WINDOW: &str =
    "both algorithms share one window, which keeps its counts when the algorithm or limit changes";
const WHOLE_WINDOW: &str =
    "a permit returns only after a whole window; gradual refill would allow twice the limit";
const NO_BURST: &str = "a burst above the limit would exceed the limit within one window";

/// Algorithm, limit, hits, behavior flags, Gubernator's result and ours.
type Step = (i32, i64, i64, i32, &'static str, Ours);

/// Cases in which no time passes. Each has its own key.
const INSTANTANEOUS: &[(&str, &[Step])] = &[
    (
        "TestOverTheLimit",
        &[
            (TOKEN, 2, 1, 0, "UNDER 1", Same),
            (TOKEN, 2, 1, 0, "UNDER 0", Same),
            (TOKEN, 2, 1, 0, "OVER 0", Same),
        ],
    ),
    (
        "TestTokenBucketNegativeHits",
        &[
            (TOKEN, 2, -1, 0, "UNDER 3", Differs("UNDER 2", CAPPED)),
            (TOKEN, 2, -1, 0, "UNDER 4", Differs("UNDER 2", CAPPED)),
            (TOKEN, 2, 4, 0, "UNDER 0", Differs("OVER 2", CAPPED)),
            (TOKEN, 2, -1, 0, "UNDER 1", Differs("UNDER 2", CAPPED)),
        ],
    ),
    (
        "TestLeakyBucketNegativeHits",
        &[
            (LEAKY, 10, 1, 0, "UNDER 9", Same),
            (LEAKY, 10, -1, 0, "UNDER 10", Same),
            (LEAKY, 10, 10, 0, "UNDER 0", Same),
            (LEAKY, 10, -1, 0, "UNDER 1", Same),
        ],
    ),
    (
        "TestDrainOverLimit, TOKEN_BUCKET",
        &[
            (TOKEN, 10, 0, DRAIN, "UNDER 10", Same),
            (TOKEN, 10, 1, DRAIN, "UNDER 9", Same),
            (TOKEN, 10, 100, DRAIN, "OVER 0", Same),
            (
                TOKEN,
                10,
                0,
                DRAIN,
                "UNDER 0",
                Differs("OVER 0", DENIALS_NOT_RECORDED),
            ),
        ],
    ),
    (
        "TestDrainOverLimit, LEAKY_BUCKET",
        &[
            (LEAKY, 10, 0, DRAIN, "UNDER 10", Same),
            (LEAKY, 10, 1, DRAIN, "UNDER 9", Same),
            (LEAKY, 10, 100, DRAIN, "OVER 0", Same),
            (LEAKY, 10, 0, DRAIN, "UNDER 0", Same),
        ],
    ),
    (
        "TestTokenBucketRequestMoreThanAvailable",
        &[
            (TOKEN, 2000, 1000, 0, "UNDER 1000", Same),
            (TOKEN, 2000, 1500, 0, "OVER 1000", Same),
            (TOKEN, 2000, 500, 0, "UNDER 500", Same),
            (TOKEN, 2000, 400, 0, "UNDER 100", Same),
            (TOKEN, 2000, 100, 0, "UNDER 0", Same),
            (TOKEN, 2000, 1, 0, "OVER 0", Same),
        ],
    ),
    (
        "TestLeakyBucketRequestMoreThanAvailable",
        &[
            (LEAKY, 2000, 1000, 0, "UNDER 1000", Same),
            (LEAKY, 2000, 1500, 0, "OVER 1000", Same),
            (LEAKY, 2000, 500, 0, "UNDER 500", Same),
            (LEAKY, 2000, 400, 0, "UNDER 100", Same),
            (LEAKY, 2000, 100, 0, "UNDER 0", Same),
            (LEAKY, 2000, 1, 0, "OVER 0", Same),
        ],
    ),
    (
        "TestLeakyBucketDivBug",
        &[
            (LEAKY, 2000, 1, 0, "UNDER 1999", Same),
            (LEAKY, 2000, 100, 0, "UNDER 1899", Same),
        ],
    ),
    (
        "TestChangeLimit",
        &[
            (TOKEN, 100, 1, 0, "UNDER 99", Same),
            (TOKEN, 100, 1, 0, "UNDER 98", Same),
            (TOKEN, 10, 1, 0, "UNDER 7", Same),
            (TOKEN, 10, 1, 0, "UNDER 6", Same),
            (TOKEN, 200, 1, 0, "UNDER 195", Same),
            (
                LEAKY,
                100,
                1,
                0,
                "UNDER 99",
                Differs("UNDER 94", ONE_WINDOW),
            ),
            (LEAKY, 10, 1, 0, "UNDER 9", Differs("UNDER 3", ONE_WINDOW)),
            (LEAKY, 10, 1, 0, "UNDER 8", Differs("UNDER 2", ONE_WINDOW)),
        ],
    ),
    (
        "TestResetRemaining",
        &[
            (TOKEN, 100, 1, 0, "UNDER 99", Same),
            (TOKEN, 100, 1, 0, "UNDER 98", Same),
            (TOKEN, 100, 1, RESET, "UNDER 100", Same),
            (TOKEN, 100, 1, 0, "UNDER 99", Same),
        ],
    ),
];

#[tokio::test]
async fn instantaneous_cases_match_except_for_stated_reasons() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    for (case, hits) in INSTANTANEOUS {
        for (n, &(algorithm, limit, hits, behavior, theirs, ours)) in hits.iter().enumerate() {
            let request = RateLimitReq {
                // Use one policy per case, because one case changes its limit.
                name: case.replace(", ", "-"),
                algorithm,
                limit,
                ..request(case, hits, behavior)
            };
            let responses = get_rate_limits(&node, vec![request]).await.unwrap();
            assert_eq!(
                summarize(&responses[0]),
                ours.expected(theirs),
                "{case}, hit {n}"
            );
            assert_eq!(responses[0].limit, limit, "{case}, hit {n}");
        }
    }
}

/// Covers `TestMultipleAsync` and the batch order that `TestGetPeerRateLimits` expects.
#[tokio::test]
async fn responses_are_in_request_order() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    for count in [1, 2, 5, 10, 100] {
        let limits = 1000..1000 + count;
        let requests = limits.clone().map(|limit| RateLimitReq {
            limit,
            ..request(&format!("{count} {limit}"), limit - 999, 0)
        });
        let responses = get_rate_limits(&node, requests.collect()).await.unwrap();
        let actual = responses
            .iter()
            .map(|response| (response.limit, summarize(response)));
        let expected = limits.map(|limit| (limit, "UNDER 999".to_owned()));
        assert!(actual.eq(expected), "{count}: {responses:?}");
    }
}

/// Milliseconds that pass after the step, hits, Gubernator's result and ours.
type TimedStep = (u64, i64, &'static str, Ours);

/// Cases in which time passes: name, permits, window and steps.
const OVER_TIME: &[(&str, u64, u64, &[TimedStep])] = &[
    (
        "TestTokenBucket",
        2,
        5,
        &[
            (0, 1, "UNDER 1", Same),
            (100, 1, "UNDER 0", Same),
            (0, 1, "UNDER 1", Same),
        ],
    ),
    (
        "TestLeakyBucket",
        10,
        30_000,
        &[
            (1000, 1, "UNDER 9", Same),
            (1000, 1, "UNDER 8", Same),
            (1500, 1, "UNDER 7", Same),
            (3000, 0, "UNDER 8", Differs("UNDER 7", WHOLE_WINDOW)),
            (0, 0, "UNDER 9", Differs("UNDER 7", WHOLE_WINDOW)),
            (0, 9, "UNDER 0", Differs("OVER 7", WHOLE_WINDOW)),
            (3000, 1, "OVER 0", Differs("UNDER 6", WHOLE_WINDOW)),
            (60_000, 0, "UNDER 1", Differs("UNDER 6", WHOLE_WINDOW)),
            (60_000, 0, "UNDER 10", Same),
            (29_000, 10, "UNDER 0", Same),
            (3000, 9, "UNDER 0", Differs("OVER 0", WHOLE_WINDOW)),
            (1000, 1, "UNDER 0", Differs("UNDER 9", WHOLE_WINDOW)),
        ],
    ),
    (
        "TestLeakyBucketWithBurst",
        10,
        30_000,
        &[
            (1000, 1, "UNDER 19", Differs("UNDER 9", NO_BURST)),
            (1000, 1, "UNDER 18", Differs("UNDER 8", NO_BURST)),
            (1500, 1, "UNDER 17", Differs("UNDER 7", NO_BURST)),
            (3000, 0, "UNDER 18", Differs("UNDER 7", NO_BURST)),
            (0, 0, "UNDER 19", Differs("UNDER 7", NO_BURST)),
            (0, 19, "UNDER 0", Differs("OVER 7", NO_BURST)),
            (3000, 1, "OVER 0", Differs("UNDER 6", NO_BURST)),
            (60_000, 0, "UNDER 1", Differs("UNDER 6", WHOLE_WINDOW)),
            (1000, 0, "UNDER 20", Differs("UNDER 10", NO_BURST)),
        ],
    ),
];

/// Runs against `KeyState` directly, which takes the time as an argument.
#[test]
fn timed_cases_differ_only_in_when_permits_return() {
    for (case, permits, window_ms, hits) in OVER_TIME {
        let limits = Limits::from(Limit::from_millis(*permits, *window_ms).unwrap());
        let (mut state, mut now_ms) = (KeyState::new(), 1_000_000);
        for (n, (wait_ms, hits, theirs, ours)) in hits.iter().enumerate() {
            let (cost, now) = (u64::try_from(*hits).unwrap(), SlotTime::from_ms(now_ms));
            let verdict = state.check(&limits, cost, now);
            let granted = verdict.is_ok_and(|verdict| verdict.granted);
            let remaining = state.peek(&limits, 0, now).unwrap().remaining;
            let actual = format!("{} {remaining}", if granted { "UNDER" } else { "OVER" });
            assert_eq!(actual, ours.expected(theirs), "{case}, hit {n}");
            now_ms += wait_ms;
        }
    }
}
