//! Stored keys, and listings of usage and overrides.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::policy::{
    Durability, KeyOverride, Limit, LimitKind, OverrideLayer, Policy, PolicySet,
};
use ratelimit_core::protocol::client::{PolicyKey, RequestBody, ResponseBody};
use ratelimit_core::protocol::error::{Outage, WireError};
use ratelimit_core::protocol::listing::{
    Cursor, ListEntry, ListFilter, ListRequest, OverrideFilter, UsageFilter,
};
use ratelimit_core::types::{Slot, SlotSet};

use crate::engine::NO_CLUSTER;
use crate::maintenance::secret_keys::conceal_slot;
use crate::storage::memory::MemoryStore;
use crate::test_util::{options, policies};
use crate::{Engine, NodeRole, OnEvicted, open_store};

/// `api` stores no keys. `plan` allows 10 per hour, and has a tier `pro`.
fn policy_set(store_keys: bool) -> PolicySet {
    let mut plan = Policy::new(Limit::per_hour(10));
    plan.store_keys = store_keys;
    plan.tiers
        .insert("pro".into(), "100/hour, 1/day burst 20".parse().unwrap());
    let mut set = policies(Durability::Process);
    set.policies.insert("plan".into(), plan);
    set
}

/// All engines hash keys alike, so that one can take over another's store.
fn open_on(store: &Arc<MemoryStore>, policies: &PolicySet) -> Arc<Engine> {
    let mut options = options(None, NodeRole::Standalone);
    options.max_keys = 100_000;
    let mut opened = open_store(&options).unwrap();
    opened.store = Arc::<MemoryStore>::clone(store);
    opened.info.persistent = true;
    opened.info.key_secret = [7; 16];
    let (engine, _) = Engine::open_in_cluster(opened, &options, policies, &NO_CLUSTER).unwrap();
    engine
}

fn open(store_keys: bool) -> (Arc<MemoryStore>, Arc<Engine>) {
    let store = Arc::new(MemoryStore::new());
    let engine = open_on(&store, &policy_set(store_keys));
    (store, engine)
}

fn execute(engine: &Engine, command: &RequestBody<'_>) {
    let response = engine
        .commands()
        .execute(command, OnEvicted::Load)
        .unwrap()
        .body;
    response.into_result().unwrap();
}

fn set(engine: &Engine, policy: &str, key: &str, value: KeyOverride) {
    let target = PolicyKey::named(policy, key);
    execute(engine, &RequestBody::SetOverride { target, value });
}

fn unblock(engine: &Engine, policy: &str, key: &str) {
    let target = PolicyKey::named(policy, key);
    execute(
        engine,
        &RequestBody::DeleteOverride {
            target,
            layer: OverrideLayer::Block,
        },
    );
}

async fn evict_all(engine: &Engine) {
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    engine.table().evictor().evict_all(engine.now());
    assert_eq!(engine.table().counters().keys, 0);
}

/// Describes an override by its key, and a usage as `KEY=USED`.
fn page(
    engine: &Engine,
    filter: &ListFilter,
    cursor: Option<Cursor>,
) -> Result<(Vec<String>, Option<Cursor>), WireError> {
    let filter = filter.clone();
    let response = engine
        .list(&ListRequest { filter, cursor })
        .ok_or(WireError::Unavailable)?
        .body;
    assert!(postcard::to_vec(&response).unwrap().len() < 52 << 10);
    let ResponseBody::Page { entries, next } = response.into_result()? else {
        panic!("not a page");
    };
    let describe = |entry| match entry {
        ListEntry::Override(entry) => entry.key,
        ListEntry::Usage(entry) => {
            format!("{}={}", entry.key, entry.limits[0].used)
        }
    };
    Ok((entries.into_iter().map(describe).collect(), next))
}

fn list(engine: &Engine, filter: &ListFilter) -> Result<Vec<String>, WireError> {
    let (mut all, mut cursor) = page(engine, filter, None)?;
    while cursor.is_some() {
        let (entries, next) = page(engine, filter, cursor)?;
        all.extend(entries);
        cursor = next;
    }
    all.sort();
    Ok(all)
}

fn usage(engine: &Engine) -> Result<Vec<String>, WireError> {
    list(engine, &ListFilter::Usage(UsageFilter::new("plan")))
}

/// The keys of the selected overrides, sorted.
pub(super) fn overrides(
    engine: &Engine,
    policy: Option<&str>,
    layer: Option<OverrideLayer>,
) -> Vec<String> {
    let policy = policy.map(str::to_owned);
    list(
        engine,
        &ListFilter::Overrides(OverrideFilter { policy, layer }),
    )
    .unwrap()
}

#[tokio::test]
async fn usage_is_filtered_by_the_share_of_each_keys_own_limits() {
    let (_, engine) = open(true);
    set(&engine, "plan", "pro", KeyOverride::tier("pro"));
    for (key, cost) in [("low", 7), ("2001:db8::1", 8), ("blocked", 9), ("pro", 18)] {
        engine.check_one("plan", key, cost);
    }
    set(&engine, "plan", "blocked", KeyOverride::blocked());

    for _ in ["in memory", "evicted"] {
        let select = |filter| list(&engine, &ListFilter::Usage(filter)).unwrap();
        let high = || UsageFilter::new("plan").min_share(0.8);
        assert_eq!(select(high()), ["2001:db8::/64=8", "blocked=9", "pro=18"]);
        assert_eq!(
            select(high().kind(LimitKind::SlidingWindow)),
            ["2001:db8::/64=8", "blocked=9"]
        );
        assert_eq!(
            select(UsageFilter::new("plan").kind(LimitKind::TokenBucket)),
            ["pro=18"]
        );
        evict_all(&engine).await;
    }
}

#[tokio::test]
async fn a_key_is_still_listed_after_a_crash_a_reset_and_the_end_of_its_override() {
    let (store, engine) = open(true);
    engine.check_one("plan", "saved", 1);
    evict_all(&engine).await;
    for key in ["logged", "reset", "unblocked"] {
        engine.check_one("plan", key, 2);
    }
    let target = PolicyKey::named("plan", "reset");
    execute(&engine, &RequestBody::Reset { target });
    engine.check_one("plan", "reset", 3);
    set(&engine, "plan", "unblocked", KeyOverride::blocked());
    unblock(&engine, "plan", "unblocked");
    engine.committer().flush().await.unwrap();

    let engine = open_on(&Arc::new(store.kill()), &policy_set(true));
    assert_eq!(
        usage(&engine).unwrap(),
        ["logged=2", "reset=3", "saved=1", "unblocked=2"]
    );
}

#[tokio::test]
async fn existing_keys_follow_the_setting_when_they_are_used_and_keep_their_counts() {
    // The two limits have states of different forms.
    for limits in ["10/hour", "1/day burst 10"] {
        let (_, engine) = open(false);
        let switch = |store_keys| {
            let mut set = policy_set(store_keys);
            set.policies.get_mut("plan").unwrap().limits = limits.parse().unwrap();
            engine.activate_policies(&set).unwrap();
        };
        switch(false);
        for key in ["denied", "granted", "read", "idle"] {
            engine.check_one("plan", key, 6);
        }
        assert!(
            usage(&engine)
                .unwrap_err()
                .to_string()
                .contains("store_keys = true")
        );
        evict_all(&engine).await;

        switch(true);
        engine.check_one("plan", "denied", 5);
        engine.check_one("plan", "granted", 1);
        let target = PolicyKey::named("plan", "read");
        execute(&engine, &RequestBody::Usage { target });
        evict_all(&engine).await;
        assert_eq!(usage(&engine).unwrap(), ["denied=6", "granted=7", "read=6"]);

        set(&engine, "plan", "read", KeyOverride::default().reset_day(5));
        switch(false);
        for key in ["denied", "read"] {
            engine.check_one("plan", key, 5);
        }
        assert_eq!(
            engine
                .check_one("plan", "granted", 1)
                .decision
                .unwrap()
                .remaining,
            2
        );
        evict_all(&engine).await;
        switch(true);
        assert_eq!(usage(&engine).unwrap(), ["read=6"]);
    }
}

#[tokio::test]
async fn a_name_expires_with_its_counts() {
    let (_, engine) = open(true);
    engine.check_one("plan", "evicted", 1);
    evict_all(&engine).await;
    engine.check_one("plan", "in memory", 1);
    engine.check_one("plan", "never counted", 0);
    engine.committer().flush().await.unwrap();
    assert_eq!(usage(&engine).unwrap(), ["evicted=1", "in memory=1"]);

    engine.table().sweep(engine.now().plus_ms(2 * 3_600_000));
    assert_eq!(engine.table().counters().keys, 0);
    assert_eq!(usage(&engine), Ok(Vec::new()));
}

#[tokio::test]
async fn a_listing_reads_only_the_rows_that_are_stored_for_it() {
    let (store, engine) = open(true);
    for n in 0..2000 {
        let key = format!("key-{n}");
        engine.check_one("api", &key, 1);
        if n % 4 == 0 {
            set(
                &engine,
                "api",
                &key,
                KeyOverride::limits("9/hour".parse().unwrap()),
            );
        }
    }
    set(&engine, "api", "abuser", KeyOverride::blocked());
    set(&engine, "plan", "pro", KeyOverride::tier("pro"));
    engine.check_one("plan", "free", 1);
    evict_all(&engine).await;

    // A key takes up to two reads of its range, and one of its row.
    let allow_reads_for = |keys: u64| store.fail_reads(3 * keys + 1, u64::MAX);
    let blocks = || overrides(&engine, None, Some(OverrideLayer::Block));
    allow_reads_for(1);
    assert_eq!(blocks(), ["abuser"]);
    allow_reads_for(1);
    assert_eq!(overrides(&engine, Some("plan"), None), ["pro"]);
    allow_reads_for(2);
    assert_eq!(usage(&engine).unwrap(), ["free=1", "pro=0"]);
    assert_eq!(engine.table().counters().keys, 0, "a listing loads nothing");
    allow_reads_for(0);
    assert_eq!(usage(&engine), Err(WireError::StorageFailed));

    // Memory takes precedence over the row, and a deleted layer is looked for only once.
    store.fail_reads(0, 0);
    unblock(&engine, "api", "abuser");
    assert!(blocks().is_empty());
    evict_all(&engine).await;
    assert!(blocks().is_empty());
    allow_reads_for(0);
    assert!(blocks().is_empty());
}

#[tokio::test]
async fn a_page_visits_a_bounded_number_of_keys_and_only_those_that_are_stored_for_it() {
    let (_, engine) = open(true);
    for n in 0..9000 {
        engine.check_one("plan", &n.to_string(), 1);
    }
    let full_keys = ListFilter::Usage(UsageFilter::new("plan").min_share(1.0));
    let (entries, next) = page(&engine, &full_keys, None).unwrap();
    assert!(entries.is_empty() && next.is_some());

    let all_overrides = ListFilter::Overrides(OverrideFilter::default());
    assert_eq!(page(&engine, &all_overrides, None), Ok((Vec::new(), None)));
}

#[tokio::test]
async fn each_key_is_listed_once_while_keys_are_evicted_and_slots_move() {
    let (store, first) = open(true);
    let keys: Vec<_> = (0..800).map(|n| format!("{n:0250}")).collect();
    for key in &keys {
        first.check_one("plan", key, 1);
    }
    first.committer().flush().await.unwrap();
    let second = open_on(&Arc::new(store.snapshot()), &policy_set(true));

    let filter = ListFilter::Usage(UsageFilter::new("plan"));
    let (mut listed, mut cursor) = page(&first, &filter, None).unwrap();
    evict_all(&first).await;
    // Half of the slots move, including some that were listed already.
    let (even, odd): (SlotSet, SlotSet) = Slot::all().partition(|slot| slot.number() % 2 == 0);
    first.table().slots().freeze(&odd, first.now());
    second.table().slots().freeze(&even, second.now());

    let mut pages = 1;
    while cursor.is_some() {
        let request = ListRequest {
            filter: filter.clone(),
            cursor: cursor.clone(),
        };
        let owner = if even.contains(request.slot()) {
            &first
        } else {
            &second
        };
        let (entries, next) = page(owner, &filter, cursor).unwrap();
        listed.extend(entries);
        cursor = next;
        pages += 1;
    }
    listed.sort();
    assert_eq!(
        listed,
        keys.iter()
            .map(|key| format!("{key}=1"))
            .collect::<Vec<_>>()
    );
    assert!(pages <= 6, "{pages} pages");
    assert_eq!(usage(&first), Err(WireError::Unavailable));
}

#[tokio::test]
async fn lost_counts_fail_a_listing_of_usage_even_if_no_name_is_left() {
    let is_quarantined = |engine: &Engine| {
        matches!(
            usage(engine),
            Err(WireError::CountsUnavailable {
                cause: Outage::Quarantine,
                ..
            })
        )
    };
    let (_, engine) = open(true);
    let last_slot = Slot::all().next_back().unwrap();
    engine
        .table()
        .quarantines()
        .add_slot(last_slot, 3_600_000, engine.now());
    assert!(is_quarantined(&engine));
    assert!(overrides(&engine, None, None).is_empty());

    let (_, engine) = open(true);
    for (policy, expected) in [("api", false), ("plan", true)] {
        let id = engine.state_id(engine.policies().current().named(policy).unwrap(), "key");
        engine.table().quarantines().add_key(id, engine.now());
        assert_eq!(is_quarantined(&engine), expected, "{policy}");
    }
}

#[tokio::test]
async fn an_automatic_block_is_listed_while_its_policy_has_block_for() {
    let (_, engine) = open(false);
    let mut blocking = policy_set(false);
    blocking.policies.get_mut("plan").unwrap().block_for = Some(Duration::from_hours(24));
    engine.activate_policies(&blocking).unwrap();
    engine.check_one("plan", "key", 10);
    engine.check_one("plan", "key", 1);
    evict_all(&engine).await;
    assert_eq!(
        overrides(&engine, None, Some(OverrideLayer::Block)),
        ["key"]
    );

    engine.activate_policies(&policy_set(false)).unwrap();
    assert!(overrides(&engine, None, None).is_empty());
}

#[tokio::test]
async fn the_text_of_an_evicted_key_is_replaced_once_it_is_secret() {
    let (_, engine) = open(false);
    set(&engine, "plan", "token", KeyOverride::blocked());
    evict_all(&engine).await;
    let mut secret = policy_set(false);
    secret.policies.get_mut("plan").unwrap().secret_keys = Some(true);
    engine.activate_policies(&secret).unwrap();
    let hashes = overrides(&engine, None, None);
    assert!(hashes[0].starts_with("hash:"));

    conceal_slot(&engine, engine.resolver().slot_of("token")).unwrap();
    evict_all(&engine).await;
    // Without the option, a listing shows what is stored.
    engine.activate_policies(&policy_set(false)).unwrap();
    assert_eq!(overrides(&engine, None, None), hashes);
}

#[tokio::test]
async fn no_key_breaks_the_listings_of_a_policy_with_prefixes() {
    let mut set = policy_set(true);
    let prefixes = &mut set.policies.get_mut("plan").unwrap().prefixes;
    prefixes.insert("hash:b".into(), "5/day".parse().unwrap());
    let engine = open_on(&Arc::new(MemoryStore::new()), &set);
    let hasher = engine.policies().hasher();
    let keys = [
        format!("hash:{}-{}", "a".repeat(32), "b".repeat(8)),
        format!("hash:{}-{}", "b".repeat(32), "b".repeat(8)),
        hasher.show(hasher.key("victim")).to_string(),
        "hash:".to_owned(),
        "2001:db8::/48".to_owned(),
        "\0\n\u{1b}*".to_owned(),
        "é".repeat(128),
    ];
    for key in &keys {
        engine.check_one("plan", key, 2);
    }
    let listed = usage(&engine).unwrap();
    assert_eq!(listed.len(), keys.len());
    assert!(listed.iter().all(|it| it.ends_with("=2")), "{listed:?}");
    assert!(overrides(&engine, None, None).is_empty());
}

#[tokio::test]
async fn a_text_that_looks_like_a_hash_is_listed_by_its_own_hash() {
    let (_, engine) = open(false);
    let hasher = engine.policies().hasher();
    let imitation = hasher.show(hasher.key("victim")).to_string();
    set(&engine, "plan", &imitation, KeyOverride::blocked());
    let listed = overrides(&engine, None, None);
    assert_ne!(listed, [imitation]);
    unblock(&engine, "hash/plan", &listed[0]);
    assert!(overrides(&engine, None, None).is_empty());
}
