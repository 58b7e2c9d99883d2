//! A feature that should not matter does not.
//!
//! The same calls go to two set-ups that differ in one [`Feature`], and must get the same answers.
//! This is metamorphic testing (Chen et al., 1998), which needs no model of the right answer.

mod owners;
mod setup;

use std::collections::BTreeSet;
use std::fmt;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use serde_json::Value;
use strum::VariantArray;

use self::owners::in_simulated_time;
use self::setup::Setup;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
enum Feature {
    /// Each policy has a limit on trial.
    ShadowLimit,
    /// Each request also checks a policy on trial.
    ShadowPolicy,
    /// A tier that nobody is in, with a concurrency limit.
    UnusedTier,
    /// A concurrency limit that is never reached. Checks then need a `reservation_id`.
    Concurrency,
    SecretKeys,
    StoreKeys,
    /// Keys leave the memory whenever time has passed.
    Eviction,
    ReservationId,
    SeveralOwners,
}

/// The limits of a policy or an override.
type Plan = &'static [&'static str];

const PLANS: &[Plan] = &[
    &["5/min"],
    &["8/min"],
    &["4/s", "10/hour"],
    &["6/min burst 5"],
    &["6/calendar-minute"],
    &["4/10s", "9/calendar-day"],
];

#[derive(Debug, Clone, Copy)]
enum Key {
    User(u8),
    Team(u8),
    /// Its policy has `block_for`.
    Login,
}

const KEYS: &[Key] = &[
    Key::User(0),
    Key::User(1),
    Key::Team(0),
    Key::Team(1),
    Key::Login,
];

impl Key {
    const fn policy(self) -> &'static str {
        match self {
            Self::User(_) => "user",
            Self::Team(_) => "team",
            Self::Login => "login",
        }
    }

    fn text(self) -> String {
        match self {
            Self::User(number) | Self::Team(number) => format!("key-{number}"),
            Self::Login => "192.0.2.1".to_owned(),
        }
    }

    const fn costing(self, cost: u64) -> Check {
        Check { key: self, cost }
    }
}

/// The key's part of a path.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.policy(), self.text())
    }
}

#[derive(Debug, Clone, Copy)]
struct Check {
    key: Key,
    cost: u64,
}

/// Durations are in milliseconds.
#[derive(Debug, Clone)]
enum Call {
    /// A request that passes through middleware, and then keeps running.
    Check(Vec<Check>),
    Batch(Vec<Vec<Check>>),
    FinishRequests,
    Reserve(Vec<Check>),
    /// Settles the oldest estimate at this cost.
    Settle(u64),
    Charge(Vec<Check>),
    Peek(Check),
    Usage(Key),
    Reset(Key),
    Override(Key, Plan, Option<u64>),
    Upgrade(Key),
    Downgrade(Key),
    Block(Key, u64),
    /// Sets the plans of users and of teams.
    EditPolicies(Plan, Plan),
    Sleep(u64),
}

fn user_and_team(user: u8, team: u8, cost: u64) -> Vec<Check> {
    vec![Key::User(user).costing(cost), Key::Team(team).costing(cost)]
}

fn any_call() -> impl Strategy<Value = Call> {
    let key = || select(KEYS);
    let plan = || select(PLANS);
    let cost = || 0..=4u64;
    let duration = || select(&[300, 1500, 12_000, 45_000, 70_000][..]);
    let check = || (key(), cost()).prop_map(|(key, cost)| key.costing(cost));
    let checks = || {
        prop_oneof![
            check().prop_map(|check| vec![check]),
            (0..2u8, 0..2u8, cost()).prop_map(|(user, team, cost)| user_and_team(user, team, cost)),
        ]
    };
    // Its requests share no key, so their order does not matter.
    let batch = |(first, second)| vec![user_and_team(0, 1, first), user_and_team(1, 0, second)];

    prop_oneof![
        12 => checks().prop_map(Call::Check),
        3 => (cost(), cost()).prop_map(batch).prop_map(Call::Batch),
        1 => Just(Call::FinishRequests),
        3 => checks().prop_map(Call::Reserve),
        3 => cost().prop_map(Call::Settle),
        1 => checks().prop_map(Call::Charge),
        2 => check().prop_map(Call::Peek),
        2 => key().prop_map(Call::Usage),
        1 => key().prop_map(Call::Reset),
        2 => (key(), plan(), prop::option::of(duration()))
            .prop_map(|(key, plan, expires_in)| Call::Override(key, plan, expires_in)),
        1 => key().prop_map(Call::Upgrade),
        1 => key().prop_map(Call::Downgrade),
        1 => (key(), duration()).prop_map(|(key, ms)| Call::Block(key, ms)),
        1 => (plan(), plan()).prop_map(|(user, team)| Call::EditPolicies(user, team)),
        6 => duration().prop_map(Call::Sleep),
    ]
}

fn any_features() -> impl Strategy<Value = BTreeSet<Feature>> {
    subsequence(Feature::VARIANTS, 0..=Feature::VARIANTS.len()).prop_map(BTreeSet::from_iter)
}

/// Makes `calls` one at a time, a few milliseconds apart, and returns their results.
fn run(features: BTreeSet<Feature>, (user, team): (Plan, Plan), calls: &[Call]) -> Vec<Value> {
    in_simulated_time(async {
        let mut setup = Setup::start(features, user, team);
        let mut results = Vec::new();
        for call in calls {
            tokio::time::sleep(std::time::Duration::from_millis(3)).await;
            results.push(setup.call(call).await);
        }
        results
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    #[ignore = "takes long (tools/test --all)"]
    fn a_feature_changes_no_decision_cause_retry_time_or_usage(
        others in any_features(),
        feature in select(Feature::VARIANTS),
        plans in (select(PLANS), select(PLANS)),
        mut calls in vec(any_call(), 0..80),
    ) {
        calls.extend(KEYS.iter().copied().map(Call::Usage));
        // To save memory, a key with nothing but windows retires none that leaves the policy file.
        if matches!(feature, Feature::StoreKeys | Feature::Concurrency) {
            calls.retain(|call| !matches!(call, Call::EditPolicies(..)));
        }
        let difference = BTreeSet::from([feature]);
        let without = run(&others - &difference, plans, &calls);
        let with = run(&others | &difference, plans, &calls);
        for (step, call) in calls.iter().enumerate() {
            prop_assert_eq!(&without[step], &with[step], "step {}: {:?}", step, call);
        }
    }

    /// Which requests of the burst pass is up to their race.
    #[test]
    fn a_burst_in_a_batch_exceeds_no_limit_and_denies_no_colleague(
        features in any_features(),
        (user, colleague, team) in (0..2u8, 2..4u8, 0..2u8),
        requests_before in 0..40usize,
        requests_after in 5..10usize,
    ) {
        let mut requests = vec![user_and_team(user, team, 1); requests_before + requests_after];
        requests.insert(requests_before, user_and_team(colleague, team, 1));
        in_simulated_time(async {
            let mut setup = Setup::start(features, &["5/hour"], &["20/hour"]);
            let mut results = setup.batch(&requests).await;
            let bystander = results.remove(requests_before);
            prop_assert_eq!(&bystander["allowed"], true, "{}", bystander);

            let allowed = results.iter().filter(|result| result["allowed"] == true);
            prop_assert_eq!(allowed.count(), 5);
            prop_assert_eq!(setup.used(Key::User(user)).await, [5]);
            prop_assert_eq!(setup.used(Key::Team(team)).await, [6]);
            Ok(())
        })?;
    }
}

#[test]
fn an_open_reservation_does_not_keep_the_first_check_under_a_new_window_from_rolling_back() {
    let calls = [
        Call::Reserve(user_and_team(0, 0, 2)),
        Call::EditPolicies(&["5/min"], &["8/min"]),
        Call::Check(user_and_team(0, 0, 4)),
        Call::Usage(Key::Team(0)),
    ];
    let results = run(BTreeSet::new(), (&["5/min"], &["10/hour"]), &calls);
    assert_eq!(results[2]["allowed"], false);
    assert_eq!(results[3][0], 2);
}
