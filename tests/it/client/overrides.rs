//! Overrides, usage and concurrency limits, against a real node.

use std::collections::BTreeSet;

use distributed_rate_limiter::limit::LimitKind;
use distributed_rate_limiter::listing::OverrideFilter;
use distributed_rate_limiter::overrides::OverrideLayer;
use distributed_rate_limiter::testing::Server;
use distributed_rate_limiter::{
    Client, Decision, Error, KeyOverride, Limits, Policy, Role, Source, WireError,
};

use crate::support::{client_of, connect};

/// Starts a node whose policies `api` and `other` have these limits. Returns it and an admin.
async fn start(limits: &str) -> (Server, Client) {
    let policy = Policy::new(limits.parse::<Limits>().unwrap());
    let server = Server::start([("api", policy.clone()), ("other", policy)]).unwrap();
    let credentials = server.credentials(Role::Admin).unwrap();
    let admin = connect(client_of(&server).tls(credentials)).await;
    (server, admin)
}

fn limits(text: &str) -> KeyOverride {
    KeyOverride::limits(text.parse().unwrap())
}

#[tokio::test]
async fn an_override_applies_until_it_is_deleted_and_the_key_keeps_its_usage() {
    let (_server, admin) = start("1/hour").await;
    let check = async || admin.check("api", "user").await.unwrap();
    assert!(check().await.allowed);
    assert!(!check().await.allowed);
    assert_eq!(admin.get_override("api", "user").await.unwrap(), None);

    let raised = limits("5/hour");
    admin
        .set_override("api", "user", raised.clone())
        .await
        .unwrap();
    assert_eq!(
        admin.get_override("api", "user").await.unwrap(),
        Some(raised)
    );
    assert_eq!(check().await.remaining, 3);

    for _ in 0..2 {
        admin
            .delete_override("api", "user", OverrideLayer::Permanent)
            .await
            .unwrap();
    }
    assert_eq!(admin.get_override("api", "user").await.unwrap(), None);
    assert!(!check().await.allowed);
}

#[tokio::test]
async fn an_invalid_override_or_usage_is_rejected_and_changes_nothing() {
    let (_server, admin) = start("5/hour").await;
    for result in [
        admin
            .set_override("api", "user", KeyOverride::tier("gold"))
            .await
            .map(drop),
        admin.set_usage("api", "user", &[Some(1); 2]).await,
        admin.set_usage("api", "user", &vec![Some(1); 2000]).await,
    ] {
        let error = result.unwrap_err();
        let is_invalid = matches!(error.refusal(), Some(WireError::InvalidArgument { .. }));
        assert!(is_invalid, "{error:?}");
    }
    let oversized = KeyOverride::tier("x".repeat(70_000));
    let error = admin
        .set_override("api", "user", oversized)
        .await
        .unwrap_err();
    assert!(
        !error.may_have_counted() && !error.is_unavailable(),
        "{error:?}"
    );
    assert_eq!(admin.get_override("api", "user").await.unwrap(), None);
    assert_eq!(admin.usage("api", "user").await.unwrap().limits[0].used, 0);
}

#[tokio::test]
async fn set_usage_changes_only_the_limits_that_it_gives() {
    let (_server, admin) = start("5/hour, 100/calendar-year").await;
    assert!(admin.check("api", "user").await.unwrap().allowed);
    admin
        .set_usage("api", "user", &[None, Some(70)])
        .await
        .unwrap();
    let usage = admin.usage("api", "user").await.unwrap();
    let usage: Vec<_> = usage
        .limits
        .iter()
        .map(|limit| (limit.kind, limit.used))
        .collect();
    let expected = [
        (LimitKind::SlidingWindow, 1),
        (LimitKind::CalendarQuota, 70),
    ];
    assert_eq!(usage, expected);
}

#[tokio::test]
async fn the_pages_list_each_override_of_each_policy_once() {
    let (_server, admin) = start("1/hour").await;
    let mut unlisted = BTreeSet::new();
    for (policy, n) in [("api", 0), ("api", 1), ("api", 2), ("other", 0)] {
        let key = format!("key-{n}");
        admin
            .set_override(policy, &key, KeyOverride::blocked())
            .await
            .unwrap();
        unlisted.insert((policy.to_owned(), key));
    }
    let mut cursor = None;
    loop {
        let page = admin
            .list_overrides(&OverrideFilter::default(), cursor)
            .await
            .unwrap();
        for entry in page.entries {
            assert!(entry.value.is_block());
            assert!(unlisted.remove(&(entry.policy, entry.key)));
        }
        cursor = page.next;
        if cursor.is_none() {
            break;
        }
    }
    assert!(unlisted.is_empty(), "{unlisted:?}");
}

#[tokio::test]
async fn a_permit_that_another_client_releases_is_available_at_once() {
    let (server, holder) = start("1 concurrent").await;
    let waiter = connect(client_of(&server)).await;
    let error = waiter.check("api", "user").await.unwrap_err();
    assert_eq!(error.refusal(), Some(&WireError::ReservationRequired));

    let held = holder.reserve("api", "user", 1).await.unwrap().reservation;
    for _ in 0..3 {
        let decision = denials(waiter.reserve("api", "user", 1).await.unwrap_err())[0];
        assert_eq!((decision.allowed, decision.source), (false, Source::Owner));
    }
    held.settle(1).await.unwrap();
    let reserved = waiter.reserve("api", "user", 1).await.unwrap();
    assert!(reserved.decision.allowed);
}

#[tokio::test]
async fn a_rollback_reports_one_concurrency_permit_as_returned_whatever_the_cost() {
    let (_server, admin) = start("4 concurrent").await;
    admin
        .set_override("other", "user", KeyOverride::blocked())
        .await
        .unwrap();
    let _held = admin.reserve("api", "user", 1).await.unwrap();
    let checks = [("api", "user", 100), ("other", "user", 1)];
    let denied = denials(admin.reserve_all(checks).await.unwrap_err());
    assert_eq!(denied[0].remaining, 3);
}

fn denials(error: Error) -> Vec<Decision> {
    match error {
        Error::RateLimitExceeded { decisions, .. } => decisions,
        error => unreachable!("{error}"),
    }
}
