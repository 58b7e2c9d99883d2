//! What Gubernator's own functional tests expect (`functional_test.go`, version 2), case by case, and
//! what is answered here: the same, or something else for a reason that each such case names.

use super::*;
use crate::algorithm::KeyState;
use crate::policy::{Limit, Limits};
use crate::types::SlotTime;

const TOKEN: i32 = 0;
const LEAKY: i32 = 1;

/// What is answered here, where Gubernator's test expects something.
#[derive(Debug, Clone, Copy)]
enum Here {
    Same,
    /// This, for this reason.
    Else(&'static str, &'static str),
}
use Here::{Else, Same};

impl Here {
    fn or<'a>(&self, theirs: &'a str) -> &'a str
    where
        Self: 'a,
    {
        match *self {
            Same => theirs,
            Else(here, why) => {
                assert!(here != theirs && !why.is_empty(), "{here}: {why}");
                here
            }
        }
    }
}

const CAPPED: &str = "what is given back is never more than was counted: no window may see more \
                      than its limit";
const NO_TRACE: &str = "only what is granted is kept, so that whether a hit was denied before is \
                        not known; who looks before it acts is stopped rather than let through";
const ONE_WINDOW: &str = "both algorithms are one window, which keeps its counts when a request \
                          changes its algorithm or its limit";
const WHOLE_WINDOW: &str = "a permit comes back when it is a whole window old, not little by little: \
                            else one window would see up to twice its limit";
const NO_BURST: &str = "a burst above the limit is more than the limit in one window";

/// A hit or several: algorithm, limit, hits, flags, what Gubernator's test expects, and what is here.
type Hit = (i32, i64, i64, i32, &'static str, Here);

/// Cases in which no time passes, each with a key of its own.
const AT_ONCE: &[(&str, &[Hit])] = &[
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
            (TOKEN, 2, -1, 0, "UNDER 3", Else("UNDER 2", CAPPED)),
            (TOKEN, 2, -1, 0, "UNDER 4", Else("UNDER 2", CAPPED)),
            (TOKEN, 2, 4, 0, "UNDER 0", Else("OVER 2", CAPPED)),
            (TOKEN, 2, -1, 0, "UNDER 1", Else("UNDER 2", CAPPED)),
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
            (TOKEN, 10, 0, DRAIN, "UNDER 0", Else("OVER 0", NO_TRACE)),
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
            (LEAKY, 100, 1, 0, "UNDER 99", Else("UNDER 94", ONE_WINDOW)),
            (LEAKY, 10, 1, 0, "UNDER 9", Else("UNDER 3", ONE_WINDOW)),
            (LEAKY, 10, 1, 0, "UNDER 8", Else("UNDER 2", ONE_WINDOW)),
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
async fn gubernators_cases_are_answered_alike_but_where_a_window_must_not() {
    let bed = TestNode::start(ON).await;
    for (case, hits) in AT_ONCE {
        for (n, &(algorithm, limit, hits, behavior, theirs, here)) in hits.iter().enumerate() {
            let request = RateLimitReq {
                // Each has a window of its own, since one of them changes its limit.
                name: case.replace(", ", "-"),
                algorithm,
                limit,
                ..request(case, hits, behavior)
            };
            let answers = ask(&bed, vec![request]).await.unwrap();
            assert_eq!(short(&answers[0]), here.or(theirs), "{case}, hit {n}");
            assert_eq!(answers[0].limit, limit, "{case}, hit {n}");
        }
    }
}

/// `TestMultipleAsync`, and the order that `TestGetPeerRateLimits` asks of batches.
#[tokio::test]
async fn answers_are_in_the_order_of_the_requests() {
    let bed = TestNode::start(ON).await;
    for count in [1, 2, 5, 10, 100] {
        let limits = 1000..1000 + count;
        let requests = limits.clone().map(|limit| RateLimitReq {
            limit,
            ..request(&format!("{count} {limit}"), limit - 999, 0)
        });
        let answers = ask(&bed, requests.collect()).await.unwrap();
        let told = answers.iter().map(|answer| (answer.limit, short(answer)));
        let expected = limits.map(|limit| (limit, "UNDER 999".to_owned()));
        assert!(told.eq(expected), "{count}: {answers:?}");
    }
}

/// A hit and what passes after it: milliseconds, hits, and what is expected.
type Timed = (u64, i64, &'static str, Here);

/// Cases in which time passes: permits, window, hits.
const OVER_TIME: &[(&str, u64, u64, &[Timed])] = &[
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
            (3000, 0, "UNDER 8", Else("UNDER 7", WHOLE_WINDOW)),
            (0, 0, "UNDER 9", Else("UNDER 7", WHOLE_WINDOW)),
            (0, 9, "UNDER 0", Else("OVER 7", WHOLE_WINDOW)),
            (3000, 1, "OVER 0", Else("UNDER 6", WHOLE_WINDOW)),
            (60_000, 0, "UNDER 1", Else("UNDER 6", WHOLE_WINDOW)),
            (60_000, 0, "UNDER 10", Same),
            (29_000, 10, "UNDER 0", Same),
            (3000, 9, "UNDER 0", Else("OVER 0", WHOLE_WINDOW)),
            (1000, 1, "UNDER 0", Else("UNDER 9", WHOLE_WINDOW)),
        ],
    ),
    (
        "TestLeakyBucketWithBurst",
        10,
        30_000,
        &[
            (1000, 1, "UNDER 19", Else("UNDER 9", NO_BURST)),
            (1000, 1, "UNDER 18", Else("UNDER 8", NO_BURST)),
            (1500, 1, "UNDER 17", Else("UNDER 7", NO_BURST)),
            (3000, 0, "UNDER 18", Else("UNDER 7", NO_BURST)),
            (0, 0, "UNDER 19", Else("UNDER 7", NO_BURST)),
            (0, 19, "UNDER 0", Else("OVER 7", NO_BURST)),
            (3000, 1, "OVER 0", Else("UNDER 6", NO_BURST)),
            (60_000, 0, "UNDER 1", Else("UNDER 6", WHOLE_WINDOW)),
            (1000, 0, "UNDER 20", Else("UNDER 10", NO_BURST)),
        ],
    ),
];

/// On the window itself, which takes the time as an argument.
#[test]
fn gubernators_cases_over_time_differ_only_by_when_permits_come_back() {
    for (case, permits, window_ms, hits) in OVER_TIME {
        let limits = Limits::from(Limit::from_millis(*permits, *window_ms).unwrap());
        let (mut state, mut now_ms) = (KeyState::new(), 1_000_000);
        for (n, (wait_ms, hits, theirs, here)) in hits.iter().enumerate() {
            let (cost, now) = (u64::try_from(*hits).unwrap(), SlotTime::from_ms(now_ms));
            let verdict = state.check(&limits, cost, now);
            let granted = verdict.is_ok_and(|verdict| verdict.granted);
            let left = state.peek(&limits, 0, now).unwrap().remaining;
            let told = format!("{} {left}", if granted { "UNDER" } else { "OVER" });
            assert_eq!(told, here.or(theirs), "{case}, hit {n}");
            now_ms += wait_ms;
        }
    }
}
