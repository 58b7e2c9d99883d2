//! The cases of Gubernator's own functional tests (`functional_test.go`, version 2). Each step
//! gives either the same result here or a different one for a stated reason.

use ratelimit_algorithm::KeyState;
use ratelimit_core::policy::Limits;
use ratelimit_core::types::SlotTime;

use super::*;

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
const USAGE_KEPT: &str = "a change of the algorithm or the limit hands out no fresh budget";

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
            (TOKEN, 10, 0, DRAIN, "UNDER 0", Same),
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
                Differs("UNDER 94", USAGE_KEPT),
            ),
            (LEAKY, 10, 1, 0, "UNDER 9", Differs("UNDER 3", USAGE_KEPT)),
            (LEAKY, 10, 1, 0, "UNDER 8", Differs("UNDER 2", USAGE_KEPT)),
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
                name: case.replace(", ", "-").into(),
                algorithm,
                limit,
                // So long that no bucket regains a permit during the test.
                duration: 365 * 24 * HOUR_MS,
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

/// Milliseconds that pass after the step, hits, and the result.
type TimedStep = (u64, u64, &'static str);

/// Cases in which time passes: name, the limit that serves them, and steps.
const OVER_TIME: &[(&str, &str, &[TimedStep])] = &[
    (
        "TestTokenBucket",
        "2/5ms",
        &[(0, 1, "UNDER 1"), (100, 1, "UNDER 0"), (0, 1, "UNDER 1")],
    ),
    (
        "TestLeakyBucket",
        "10/30s burst 10",
        &[
            (1000, 1, "UNDER 9"),
            (1000, 1, "UNDER 8"),
            (1500, 1, "UNDER 7"),
            (3000, 0, "UNDER 8"),
            (0, 0, "UNDER 9"),
            (0, 9, "UNDER 0"),
            (3000, 1, "OVER 0"),
            (60_000, 0, "UNDER 1"),
            (60_000, 0, "UNDER 10"),
            (29_000, 10, "UNDER 0"),
            (3000, 9, "UNDER 0"),
            (1000, 1, "UNDER 0"),
        ],
    ),
    (
        "TestLeakyBucketWithBurst",
        "10/30s burst 20",
        &[
            (1000, 1, "UNDER 19"),
            (1000, 1, "UNDER 18"),
            (1500, 1, "UNDER 17"),
            (3000, 0, "UNDER 18"),
            (0, 0, "UNDER 19"),
            (0, 19, "UNDER 0"),
            (3000, 1, "OVER 0"),
            (60_000, 0, "UNDER 1"),
            (1000, 0, "UNDER 20"),
        ],
    ),
    (
        "TestLeakyBucketGregorian",
        "60/min burst 60",
        &[
            (500, 1, "UNDER 59"),
            (1200, 1, "UNDER 58"),
            (0, 1, "UNDER 58"),
        ],
    ),
];

/// Runs against `KeyState` directly, which takes the time as an argument.
#[test]
fn timed_cases_match() {
    for (case, limit, steps) in OVER_TIME {
        let limits: Limits = limit.parse().unwrap();
        let mut state = KeyState::new();
        let mut now = SlotTime::from_ms(1_000_000);
        for (n, &(wait_ms, hits, expected)) in steps.iter().enumerate() {
            let verdict = state.check(&limits, hits, now).unwrap();
            let status = if verdict.granted { "UNDER" } else { "OVER" };
            let actual = format!("{status} {}", verdict.remaining);
            assert_eq!(actual, expected, "{case}, hit {n}");
            now = now.plus_ms(wait_ms);
        }
    }
}
