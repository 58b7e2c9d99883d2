//! The reservation and usage commands.

use ratelimit_core::policy::{Durability, Limits, OnFailure, Policy};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ReservationTerms, ResponseBody, WireUsage,
};
use ratelimit_core::protocol::error::{Outage, WireError};

use crate::test_util::{open_with, policies};
use crate::{CommitBarrier, Engine, OnEvicted};

const TARGET: PolicyKey<'static> = PolicyKey::named("api", "key");
const UNKNOWN: ResponseBody = ResponseBody::Failed(WireError::UnknownReservation);

fn execute(engine: &Engine, body: &RequestBody<'_>) -> (ResponseBody, Option<CommitBarrier>) {
    engine
        .commands()
        .execute(body, OnEvicted::Load)
        .unwrap()
        .unreleased()
}

/// Reserves 2 of the 3 permits. Returns the reservation's id if that is allowed.
fn reserve(engine: &Engine, id: u64, idempotency_key: Option<u64>) -> Option<u64> {
    let body = RequestBody::Reserve {
        check: CheckRequest::named("api", "key", 2),
        terms: ReservationTerms {
            ttl_ms: Some(3_600_000),
            id,
            idempotency_key,
        },
        if_needed: false,
    };
    let (
        ResponseBody::Reserved {
            decision,
            reservation,
        },
        barrier,
    ) = execute(engine, &body)
    else {
        panic!("the reservation failed")
    };
    assert_eq!(
        (decision.allowed, barrier.is_some()),
        (reservation.is_some(), reservation.is_some())
    );
    reservation.map(|open| open.id)
}

fn cancel(engine: &Engine, reservation: u64) -> ResponseBody {
    execute(
        engine,
        &RequestBody::Cancel {
            target: TARGET,
            reservation,
        },
    )
    .0
}

fn roll_back(engine: &Engine, reservation: u64) -> ResponseBody {
    execute(
        engine,
        &RequestBody::Rollback {
            target: TARGET,
            reservation,
        },
    )
    .0
}

fn usage(engine: &Engine) -> Result<Vec<WireUsage>, WireError> {
    match execute(engine, &RequestBody::Usage { target: TARGET }) {
        (ResponseBody::Usage { limits, .. }, None) => Ok(limits),
        (response, _) => Err(response.into_error().unwrap()),
    }
}

fn used(engine: &Engine) -> u64 {
    usage(engine).unwrap()[0].used
}

#[tokio::test]
async fn a_repeated_reservation_counts_once_and_is_a_new_one_after_it_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    for (id, key, expected) in [
        (u64::MAX, Some(7), Some(u64::MAX)),
        (u64::MAX, Some(7), Some(u64::MAX)),
        (2, Some(7), Some(u64::MAX)),
        (3, Some(8), None),
        (4, None, None),
    ] {
        assert_eq!((reserve(&engine, id, key), used(&engine)), (expected, 2));
    }
    assert_eq!(cancel(&engine, u64::MAX), ResponseBody::Done);
    assert_eq!(reserve(&engine, 5, Some(7)), Some(5));
    assert_eq!((cancel(&engine, u64::MAX), used(&engine)), (UNKNOWN, 2));
}

#[tokio::test]
async fn a_rollback_keeps_a_reservation_that_another_attempt_relies_on_even_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let open = || open_with(dir.path(), &policies(Durability::Process));
    let engine = open();
    // A resent request is not another attempt.
    assert_eq!([1, 1].map(|id| reserve(&engine, id, Some(7))), [Some(1); 2]);
    assert_eq!(
        (roll_back(&engine, 1), used(&engine)),
        (ResponseBody::Done, 0)
    );

    assert_eq!([2, 3].map(|id| reserve(&engine, id, Some(7))), [Some(2); 2]);
    engine.committer().flush().await.unwrap();
    drop(engine);
    let engine = open();
    assert_eq!(
        (roll_back(&engine, 2), used(&engine)),
        (ResponseBody::Done, 2)
    );
    assert_eq!((roll_back(&engine, 3), used(&engine)), (UNKNOWN, 2));
    assert_eq!((cancel(&engine, 2), used(&engine)), (ResponseBody::Done, 0));
}

#[tokio::test]
async fn renewing_waits_for_a_commit_and_needs_an_open_reservation() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    let renew = RequestBody::Renew {
        target: TARGET,
        reservation: 1,
    };
    assert_eq!(execute(&engine, &renew), (UNKNOWN, None));
    reserve(&engine, 1, None);
    assert!(matches!(
        execute(&engine, &renew),
        (ResponseBody::Done, Some(_))
    ));
    cancel(&engine, 1);
    assert_eq!(execute(&engine, &renew), (UNKNOWN, None));
}

#[tokio::test]
async fn usage_reports_every_limit_of_a_key_even_if_it_was_evicted() {
    let dir = tempfile::tempdir().unwrap();
    let limits = Limits::new(vec!["3/hour".parse().unwrap(), "9/day".parse().unwrap()]).unwrap();
    let mut set = policies(Durability::Process);
    set.policies.insert("api".to_owned(), Policy::new(limits));
    let engine = open_with(dir.path(), &set);
    let summary = || -> Vec<_> {
        let limits = usage(&engine).unwrap().into_iter();
        limits
            .map(|u| {
                (
                    u.limit,
                    u.window_ms,
                    u.used,
                    u.remaining,
                    u.reset_after_ms > u.window_ms / 2,
                )
            })
            .collect()
    };
    assert_eq!(
        summary(),
        [(3, 3_600_000, 0, 3, false), (9, 86_400_000, 0, 9, false)]
    );
    reserve(&engine, 1, None);
    execute(
        &engine,
        &RequestBody::Settle {
            target: TARGET,
            reservation: 1,
            actual: 5,
        },
    );
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    assert_eq!(engine.table().evictor().evict_all(engine.now()), 1);
    assert_eq!(
        summary(),
        [(3, 3_600_000, 5, 0, true), (9, 86_400_000, 5, 4, true)]
    );
}

#[tokio::test]
async fn the_usage_of_a_quarantined_key_is_an_error_even_if_its_policy_fails_open() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = policies(Durability::Process);
    set.policies.get_mut("api").unwrap().on_failure = OnFailure::Allow;
    let engine = open_with(dir.path(), &set);
    engine.quarantine().begin(engine.now());
    let error = usage(&engine).unwrap_err();
    assert!(
        matches!(
            error,
            WireError::CountsUnavailable {
                cause: Outage::Quarantine,
                retry_ms: 1_800_000..
            }
        ),
        "{error:?}"
    );
}

#[tokio::test]
async fn settling_at_the_largest_cost_exhausts_the_key_without_overflowing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    for id in 0..3 {
        let check = CheckRequest::named("api", "key", 1);
        execute(
            &engine,
            &RequestBody::Reserve {
                check,
                terms: ReservationTerms {
                    ttl_ms: Some(u64::MAX),
                    id,
                    idempotency_key: None,
                },
                if_needed: false,
            },
        );
    }
    for reservation in 0..3 {
        let settle = RequestBody::Settle {
            target: TARGET,
            reservation,
            actual: u64::MAX,
        };
        assert_eq!(execute(&engine, &settle).0, ResponseBody::Done);
    }
    assert!(used(&engine) > 3);
    assert_eq!(reserve(&engine, 9, None), None);
}

#[test]
fn a_repeated_reservation_waits_for_a_sync_as_the_first_does() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Fsync));
    for id in [1, 2] {
        let body = RequestBody::Reserve {
            check: CheckRequest::named("api", "key", 2),
            terms: ReservationTerms {
                ttl_ms: None,
                id,
                idempotency_key: Some(7),
            },
            if_needed: false,
        };
        let (_, barrier) = execute(&engine, &body);
        assert_eq!(barrier.unwrap().durability, Durability::Fsync, "{id}");
    }
}
