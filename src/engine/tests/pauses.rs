//! Pauses of inline keys, and pauses beneath an admin's block.

use std::time::Duration;

use ratelimit_core::api::{Check, to_target};
use ratelimit_core::policy::{Durability, KeyOverride, Limits, PolicySet};
use ratelimit_core::protocol::client::{RequestBody, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::Source;

use crate::test_util::{open_engine, options, policies};
use crate::{Limiter, LimiterOptions, NodeRole, OnEvicted};

const HOUR: Duration = Duration::from_secs(3600);

fn with_inline_limits() -> PolicySet {
    PolicySet {
        allow_inline_limits: true,
        ..policies(Durability::Process)
    }
}

fn daily() -> Limits {
    "5/day".parse().unwrap()
}

#[tokio::test]
async fn an_inline_key_keeps_its_counts_through_a_pause_a_restart_and_an_unblock() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Limiter::open(LimiterOptions::at(dir.path(), with_inline_limits())).unwrap();
    let limiter = open();
    let first = limiter.check("site", "k").limits(daily()).await.unwrap();
    assert!(first.allowed);
    let other_limits: Limits = "1/s".parse().unwrap();
    limiter
        .pause("site", "k", HOUR)
        .limits(other_limits)
        .await
        .unwrap();
    limiter.close().await.unwrap();

    let limiter = open();
    let check = || limiter.check("site", "k").limits(daily());
    assert_eq!(check().await.unwrap().source, Source::Blocked);
    assert!(limiter.unblock("http/site", "k").await.unwrap().is_none());
    assert!(limiter.unblock("native/site", "k").await.unwrap().is_some());
    assert_eq!(check().await.unwrap().remaining, 3);
}

#[tokio::test]
async fn a_paused_inline_key_counts_against_the_key_budget() {
    let engine = open_engine(&options(None, NodeRole::Standalone), &with_inline_limits()).unwrap();
    engine
        .policies()
        .inline_bounds()
        .key_budget
        .set_disk_room(Some(1));
    let pause = |key| {
        let request = RequestBody::Pause {
            target: to_target(&Check::new("site", key).limits(daily())).unwrap(),
            duration_ms: 3_600_000,
            literal: false,
        };
        engine
            .commands()
            .execute(&request, OnEvicted::Load)
            .unwrap()
            .unreleased()
            .0
    };
    assert!(matches!(pause("a"), ResponseBody::Paused { .. }));
    assert!(matches!(
        pause("b"),
        ResponseBody::Failed(WireError::NewKeyRefused { .. })
    ));
}

#[tokio::test]
async fn a_pause_outlasts_a_shorter_block_of_an_admin() {
    let dir = tempfile::tempdir().unwrap();
    let limiter = Limiter::open(LimiterOptions::at(dir.path(), with_inline_limits())).unwrap();
    limiter.pause("api", "k", 9 * HOUR).await.unwrap();

    let block = KeyOverride::blocked().expires_in(2 * HOUR);
    let change = limiter.set_override("api", "k", block).await.unwrap();
    assert_eq!(change.old, None);
    assert!(limiter.peek("api", "k").await.unwrap().retry_after > 8 * HOUR);
}
