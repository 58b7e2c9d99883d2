//! Token buckets, calendar quotas and concurrency limits keep their guarantees through crashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distributed_rate_limiter::{Client, Error, KeyOverride, Limit, Reservation, Reserved};
use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::{random, wait_for_decisions, workload};
use crate::support::{
    Cluster, HANG_TIMEOUT, Hold, Load, SECOND_NS, Workload, assert_within_bucket,
    assert_within_quota, most_held, now_ns, ns, until_available,
};

/// The bucket refills slowly, so that a lost state would show as a second burst.
const RATE_PER_SECOND: u64 = 5;
const BURST: u64 = 40;
const QUOTA_PER_MINUTE: u64 = 100;
const CONCURRENT: usize = 2;
const KEYS: u32 = 8;

const TTL: Duration = Duration::from_secs(3);

/// Keeps taking permits of `key`, and holds each for about as long as a failover takes.
async fn hold_permits(client: Client, key: u32, seed: u64, stop: Arc<AtomicBool>) -> Vec<Hold> {
    let name = format!("key-{key}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut holds = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let sent_ns = now_ns();
        let reserved = client.reserve("held", &name, 1).ttl(TTL).await;
        if let Some(reservation) = reserved.ok().map(|reserved| reserved.reservation) {
            let from_ns = now_ns();
            sleep(Duration::from_millis(random.random_range(0..2000))).await;
            // Renewals are not relied on, because this process could notice a failed one late.
            let until_ns = now_ns().min(sent_ns + ns(TTL) - SECOND_NS / 100);
            holds.push(Hold {
                key,
                from_ns,
                until_ns,
            });
            reservation.settle(1).await.ok();
        }
        sleep(Duration::from_millis(50)).await;
    }
    holds
}

/// Keeps setting overrides for new keys, and returns those that were acknowledged.
async fn set_overrides(
    admin: Client,
    writer: u32,
    stop: Arc<AtomicBool>,
) -> Vec<(String, KeyOverride)> {
    let mut acknowledged = Vec::new();
    let mut permits = 1;
    while !stop.load(Ordering::Relaxed) {
        permits += 1;
        let key = format!("key-{writer}-{permits}");
        let value = KeyOverride::limits(Limit::per_minute(permits).into());
        if admin
            .set_override("plan", &key, value.clone())
            .await
            .is_ok()
        {
            acknowledged.push((key, value));
        }
        sleep(Duration::from_millis(20)).await;
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn no_limit_is_exceeded_and_no_override_is_lost_while_nodes_are_killed() {
    let mut random = random("no_limit_is_exceeded_and_no_override");
    let policies = format!(
        "[policy.bucket]\nlimit = \"{RATE_PER_SECOND}/s burst {BURST}\"\n\
         [policy.quota]\nlimit = \"{QUOTA_PER_MINUTE}/calendar-minute\"\n\
         [policy.held]\nlimit = \"{CONCURRENT} concurrent\"\n\
         [policy.plan]\nlimit = \"1/min\"\n"
    );
    let mut cluster = Cluster::start_replicated(3, 3, &policies).await;
    cluster.wait_in_sync().await;
    let admin = cluster.client_as_admin().await;
    let workload = Workload {
        policies: &["bucket", "quota"],
        keys: KEYS,
        tasks: 6,
        ..workload()
    };
    let client = cluster.client().connect().await.unwrap();
    let load = Load::start(&client, &workload, random.random());
    let stop = Arc::new(AtomicBool::new(false));
    let holders: Vec<_> = (0..4 * KEYS)
        .map(|n| hold_permits(client.clone(), n % KEYS, random.random(), Arc::clone(&stop)))
        .map(tokio::spawn)
        .collect();
    let writers: Vec<_> = (0..4)
        .map(|writer| tokio::spawn(set_overrides(admin.clone(), writer, Arc::clone(&stop))))
        .collect();

    wait_for_decisions(&load, 2_000).await;
    for (index, restarts) in [(1, true), (0, false)] {
        cluster.kill(index);
        for key in (0..KEYS).map(|n| format!("key-{n}")) {
            until_available(async || admin.usage("bucket", &key).await).await;
        }
        wait_for_decisions(&load, 2_000).await;
        if restarts {
            cluster.restart(index);
            cluster.wait_balanced().await;
            cluster.wait_in_sync().await;
        }
    }

    // Verify while node 0 is still down.
    stop.store(true, Ordering::Relaxed);
    let history = load.stop().await;
    assert!(history.denied > 500, "the load was too light");
    assert_eq!(history.granted.len(), 2 * KEYS as usize);
    for ((policy, key), granted) in &history.granted {
        match *policy {
            "bucket" => assert_within_bucket(key, granted, RATE_PER_SECOND, BURST),
            _ => assert_within_quota(key, granted, QUOTA_PER_MINUTE),
        }
    }
    let holds = join_all(holders).await.into_iter().flat_map(Result::unwrap);
    assert_eq!(most_held(&holds.collect::<Vec<_>>()), CONCURRENT);
    for writer in writers {
        let acknowledged = writer.await.unwrap();
        assert!(!acknowledged.is_empty());
        for (key, value) in acknowledged {
            let stored = until_available(async || admin.get_override("plan", &key).await).await;
            assert_eq!(stored, Some(value), "{key}");
        }
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn the_permit_of_a_dead_holder_returns_after_its_time_to_live_and_not_before() {
    let cluster = Cluster::start(1, "[policy.held]\nlimit = \"1 concurrent\"\n").await;
    let client = cluster.client().connect().await.unwrap();
    // The process takes the permit and exits, which leaves it neither renewed nor released.
    let started_ns = now_ns();
    let ttl = format!("{}s", TTL.as_secs());
    let (code, printed) = cluster.ctl(0, &["reservation", "reserve", "held", "key", "--ttl", &ttl]);
    assert_eq!(code, Some(0), "{printed}");

    loop {
        let reserved = client.reserve("held", "key", 1).await;
        let waited = Duration::from_nanos(now_ns() - started_ns);
        if unless_denied(reserved).is_some() {
            assert!(waited >= TTL, "the permit returned after {waited:?}");
            break;
        }
        assert!(waited < HANG_TIMEOUT, "the permit never returned");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Settles a reservation, even if the first attempts go to connections that are dead.
async fn settle(reservation: Reservation) {
    let mut open = Some(reservation);
    while let Some(reservation) = open.take() {
        if let Err(error) = reservation.settle(1).await {
            open = error.into_reservation();
            sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn five_thousand_holders_of_one_key_survive_a_crash() {
    let mut cluster = Cluster::start(1, "[policy.held]\nlimit = \"5000 concurrent\"\n").await;
    let client = cluster.client().timeout(HANG_TIMEOUT).connect();
    let client = client.await.unwrap();
    let reserve = async || {
        let call = client
            .reserve("held", "key", 1)
            .ttl(Duration::from_secs(3600));
        unless_denied(call.await)
    };
    let held = async || {
        until_available(async || client.usage("held", "key").await)
            .await
            .limits[0]
            .used
    };

    let mut waves = Vec::new();
    for _ in 0..10 {
        waves.push(join_all((0..510).map(|_| reserve())).await);
    }
    assert_eq!(waves.iter().flatten().flatten().count(), 5000);

    cluster.kill(0);
    cluster.restart(0);
    assert_eq!(held().await, 5000);
    for wave in waves {
        let settlements = join_all(wave.into_iter().flatten().map(settle));
        tokio::time::timeout(HANG_TIMEOUT, settlements)
            .await
            .unwrap();
    }
    assert_eq!(held().await, 0);
}

fn unless_denied(result: Result<Reserved, Error>) -> Option<Reservation> {
    match result {
        Err(Error::RateLimitExceeded { .. }) => None,
        result => Some(result.unwrap().reservation),
    }
}
