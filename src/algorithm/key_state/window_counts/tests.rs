//! Compares the sliding window with an exact model: a log of all grants.

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Step {
    Wait(u64),
    Check(u64),
    /// Refunds the grant with this index, modulo the number of grants so far.
    Refund(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let wait = prop_oneof![0..4u64, 0..400u64, 0..20_000u64].prop_map(Step::Wait);
    let check = prop_oneof![Just(1u64), 0..6u64, 0..100u64].prop_map(Step::Check);
    prop::collection::vec(
        prop_oneof![3 => wait, 6 => check, 1 => (0..1000usize).prop_map(Step::Refund)],
        1..300,
    )
}

fn limits(any: impl Strategy<Value = (u64, u64)>) -> impl Strategy<Value = Limits> {
    prop::collection::vec(any, 1..=MAX_LIMITS).prop_map(|pairs| {
        let limits = pairs
            .into_iter()
            .filter_map(|(permits, ms)| Limit::from_millis(permits, ms));
        Limits::new(limits.collect()).unwrap()
    })
}

fn any_limits() -> impl Strategy<Value = Limits> {
    limits((
        prop_oneof![1..=64u64, 60..200u64],
        prop_oneof![1..100u64, 1000..20_000u64],
    ))
}

/// Every grant that has not been refunded.
#[derive(Default)]
struct Log {
    grants: Vec<GrantedPermits>,
}

impl Log {
    /// Permits granted in `(from, to]`.
    fn within(&self, from: Option<u64>, to: u64) -> u64 {
        let inside = |at: u64| at <= to && from.is_none_or(|from| at > from);
        self.grants
            .iter()
            .filter(|g| inside(g.at.as_ms()))
            .map(|g| g.cost)
            .sum()
    }

    /// The maximum permits in any window of this length. It suffices to check windows that end at a
    /// grant.
    fn max_in_any_window(&self, window_ms: u64) -> u64 {
        let ends = self.grants.iter().map(|grant| grant.at.as_ms());
        ends.map(|to| self.within(to.checked_sub(window_ms), to))
            .max()
            .unwrap_or(0)
    }
}

/// Runs `steps`. `observe` receives the log before each check, and the check's verdict, cost and
/// time.
fn run(limits: &Limits, steps: &[Step], mut observe: impl FnMut(&Log, &Verdict, u64, u64)) -> Log {
    let mut state = WindowCounts::new();
    let mut log = Log::default();
    let mut now = SlotTime::ZERO;
    for step in steps {
        match *step {
            Step::Wait(ms) => now = now.plus_ms(ms),
            Step::Check(cost) => {
                let Ok(verdict) = state.check(limits, cost, now) else {
                    continue;
                };
                observe(&log, &verdict, cost, now.as_ms());
                if verdict.granted && cost > 0 {
                    log.grants.push(GrantedPermits::new(now, cost));
                }
            }
            Step::Refund(n) if !log.grants.is_empty() => {
                let grant = log.grants.remove(n % log.grants.len());
                state.refund(&WindowLayout::from_limits(limits), grant, now);
            }
            Step::Refund(_) => {}
        }
    }
    log
}

proptest! {
    #[test]
    fn no_real_window_ever_exceeds_the_limit(limits in any_limits(), steps in steps()) {
        // Refunds rewrite the log, so histories with them are checked at each grant instead of at
        // the end.
        let without_refunds: Vec<_> =
            steps.iter().filter(|step| !matches!(step, Step::Refund(_))).cloned().collect();
        let log = run(&limits, &without_refunds, |_, _, _, _| {});
        for limit in limits.as_slice() {
            prop_assert!(log.max_in_any_window(limit.window_ms()) <= limit.permits());
        }
        let mut violation = None;
        run(&limits, &steps, |log, verdict, cost, now| {
            for limit in limits.as_slice() {
                let outstanding = log.within(now.checked_sub(limit.window_ms()), now);
                if verdict.granted && outstanding + cost > limit.permits() {
                    violation = Some((limit.to_string(), outstanding, cost, now));
                }
            }
        });
        prop_assert_eq!(violation, None);
    }

    #[test]
    fn limits_up_to_64_agree_with_the_log_to_a_millisecond(
        limits in limits((1..=64u64, prop_oneof![1..100u64, 1000..20_000u64])),
        steps in steps(),
    ) {
        let mut mismatch = None;
        run(&limits, &steps, |log, verdict, cost, now| {
            // A grant exactly one window ago still counts, because its sub-millisecond time is
            // unknown.
            let fits = |limit: &Limit| {
                let from = now.checked_sub(limit.window_ms()).and_then(|from| from.checked_sub(1));
                log.within(from, now) + cost <= limit.permits()
            };
            if verdict.granted != limits.as_slice().iter().all(fits) {
                mismatch = Some((*verdict, cost, now));
            }
        });
        prop_assert_eq!(mismatch, None);
    }

    #[test]
    fn retry_after_is_exact_to_a_millisecond(
        limits in any_limits(), steps in steps(), cost in 1..100u64, overshoot in 0..100u64,
    ) {
        let mut state = WindowCounts::new();
        let mut now = SlotTime::ZERO;
        for step in steps {
            match step {
                Step::Wait(ms) => now = now.plus_ms(ms),
                Step::Check(cost) => {
                    state.check(&limits, cost, now).ok();
                }
                Step::Refund(_) => {}
            }
        }
        // Exceed the limit, as happens when it is lowered.
        if overshoot > 50 {
            state.count(limits.as_slice(), overshoot, now);
        }
        let Ok(verdict) = state.peek(&limits, cost, now) else { return Ok(()) };
        let retry_at = now.plus_ms(verdict.retry_after_ms);
        prop_assert!(state.peek(&limits, cost, retry_at).unwrap().granted);
        if !verdict.granted {
            prop_assert!(verdict.retry_after_ms > 0);
            prop_assert!(!state.peek(&limits, cost, retry_at.minus_ms(1)).unwrap().granted);
        }
        let reset_at = now.plus_ms(verdict.reset_after_ms);
        let is_empty = |(n, limit): (usize, &Limit)| {
            limit.permits() == verdict.limit
                && window::live_buckets(*limit, state.buckets(n), reset_at).next().is_none()
        };
        prop_assert!(limits.as_slice().iter().enumerate().any(is_empty));
    }

    #[test]
    fn a_layout_change_that_dates_at_the_end_loses_no_live_grant(
        before in any_limits(), after in any_limits(), steps in steps(),
        wait in 0..20_000u64, more in steps(),
    ) {
        let steps: Vec<_> = steps.into_iter().filter(|s| !matches!(s, Step::Refund(_))).collect();
        let mut state = WindowCounts::new();
        let mut log = Log::default();
        let mut now = SlotTime::ZERO;
        let play = |state: &mut WindowCounts, limits: &Limits, log: &mut Log, now: &mut SlotTime, steps: &[Step]| {
            for step in steps {
                match *step {
                    Step::Wait(ms) => *now = now.plus_ms(ms),
                    Step::Check(cost) => {
                        let granted = state.check(limits, cost, *now).is_ok_and(|v| v.granted);
                        if granted && cost > 0 {
                            log.grants.push(GrantedPermits::new(*now, cost));
                        }
                    }
                    Step::Refund(_) => {}
                }
            }
        };
        play(&mut state, &before, &mut log, &mut now, &steps);
        now = now.plus_ms(wait);
        let changed = now;
        let extended = crate::key_state::ExtendedState::from_windows(&state, &WindowLayout::from_limits(&before));
        state = extended.to_windows(&WindowLayout::from_limits(&after), crate::Dating::End, now);
        play(&mut state, &after, &mut log, &mut now, &more);
        // After the change, no grant may exceed a new limit whose window the old limits fully
        // covered.
        let known_ms = before.longest_window_ms();
        for limit in after.as_slice().iter().filter(|limit| limit.window_ms() <= known_ms) {
            for grant in log.grants.iter().filter(|grant| grant.at > changed) {
                let to = grant.at.as_ms();
                let sum = log.within(to.checked_sub(limit.window_ms()), to);
                prop_assert!(sum <= limit.permits(), "{limit}: {sum} up to {to}");
            }
        }
    }
}

/// Sends checks at `per_mille` thousandths of the limit's rate. Returns the permits granted in 16
/// windows, after a warm-up of four, by a [`WindowCounts`] and by an exact log.
fn granted_at_a_steady_rate(limit: Limit, per_mille: u64) -> (u64, u64) {
    let limits = Limits::from(limit);
    let mut state = WindowCounts::new();
    let mut log = std::collections::VecDeque::new();
    let mut by_state = 0;
    let mut by_log = 0;
    let window_us = limit.window_ms() * 1000;
    let every_us = window_us * 1000 / (limit.permits() * per_mille);
    for n in 0..20 * window_us / every_us {
        let now_ms = n * every_us / 1000;
        let is_measured = u64::from(now_ms >= 4 * limit.window_ms());
        let verdict = state.check(&limits, 1, SlotTime::from_ms(now_ms)).unwrap();
        by_state += u64::from(verdict.granted) * is_measured;
        while log
            .front()
            .is_some_and(|at| at + limit.window_ms() < now_ms)
        {
            log.pop_front();
        }
        if (log.len() as u64) < limit.permits() {
            log.push_back(now_ms);
            by_log += is_measured;
        }
    }
    (by_state, by_log)
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn sustained_overload_gets_98_percent_of_what_an_exact_log_grants() {
    let small = (1..=300).zip([1000, 10_000, 60_000].into_iter().cycle());
    let below_98_with_60_buckets = [65, 69, 80, 100, 110].map(|permits| (permits, 1000));
    let large = [(1000, 3_600_000), (5000, 60_000), (10_000, 1000)];
    for (permits, window_ms) in small.chain(below_98_with_60_buckets).chain(large) {
        for per_mille in [1001, 1010, 1050, 1100, 1500] {
            let limit = Limit::from_millis(permits, window_ms).unwrap();
            let (granted, exact) = granted_at_a_steady_rate(limit, per_mille);
            assert!(
                granted * 100 >= exact * 98,
                "{limit} at {per_mille}: {granted} of {exact}"
            );
            assert!(
                permits > 64 || granted == exact,
                "{limit} at {per_mille} is exact"
            );
        }
    }
}

#[test]
fn a_denial_by_one_limit_costs_the_others_nothing() {
    let limits = Limits::new(vec!["2/s".parse().unwrap(), "100/hour".parse().unwrap()]).unwrap();
    let mut state = WindowCounts::new();
    let now = SlotTime::from_ms(5000);
    let granted = (0..10)
        .filter(|_| state.check(&limits, 1, now).unwrap().granted)
        .count();
    let hour: u64 = state.buckets(1).map(|bucket| bucket.permits).sum();
    assert_eq!((granted, hour), (2, 2));
    let denied = state.check(&limits, 1, now).unwrap();
    assert_eq!(
        (denied.limit, denied.remaining, denied.retry_after_ms),
        (2, 0, 1001)
    );
}

#[test]
fn a_cost_above_the_limit_is_an_error_and_costs_nothing() {
    let limits = Limits::from(Limit::from_millis(10, 1000).unwrap());
    let mut state = WindowCounts::new();
    for (cost, expected) in [
        (0, Some(true)),
        (11, None),
        (u64::MAX, None),
        (10, Some(true)),
        (1, Some(false)),
    ] {
        let verdict = state.check(&limits, cost, SlotTime::ZERO);
        assert_eq!(
            verdict.ok().map(|verdict| verdict.granted),
            expected,
            "cost {cost}"
        );
    }
}

#[test]
fn the_largest_limits_do_not_overflow() {
    let limits =
        Limits::from(Limit::from_millis(u64::MAX, ratelimit_core::policy::MAX_WINDOW_MS).unwrap());
    let mut state = WindowCounts::new();
    assert!(
        state
            .check(&limits, u64::MAX, SlotTime::from_ms(1))
            .unwrap()
            .granted
    );
    let second = state
        .check(&limits, u64::MAX, SlotTime::from_ms(u64::MAX / 2))
        .unwrap();
    assert!(second.granted, "the first grant has expired");
    assert!(
        !state
            .check(&limits, 1, SlotTime::from_ms(u64::MAX / 2))
            .unwrap()
            .granted
    );
}

#[test]
fn a_grant_of_unknown_time_is_refunded_from_the_oldest_buckets() {
    let limits = Limits::new(vec![
        Limit::from_millis(10, 1000).unwrap(),
        Limit::from_millis(100, 6000).unwrap(),
    ])
    .unwrap();
    let mut state = WindowCounts::new();
    for (ms, cost) in [(0, 4), (500, 3), (2000, 2), (2100, 1)] {
        state.check(&limits, cost, SlotTime::from_ms(ms)).unwrap();
    }
    let layout = WindowLayout::from_limits(&limits);
    let now = SlotTime::from_ms(2100);
    assert_eq!(state.refund_oldest(&layout, 5, now), 5);
    let permits = |n, state: &WindowCounts| -> Vec<u64> {
        let first = window::oldest_live_start(limits.as_slice()[n], now);
        state
            .buckets_since(n, first)
            .map(|bucket| bucket.permits)
            .collect()
    };
    // The short limit counts three of the ten permits, and all five may be among the other seven.
    assert_eq!(permits(0, &state), [2, 1]);
    assert_eq!(permits(1, &state), [2, 2, 1]);
    assert_eq!(state.refund_oldest(&layout, u64::MAX, now), 5);
    assert_eq!(state.refund_oldest(&layout, 1, now), 0);
    assert!(state.lists.is_empty());
}

proptest! {
    #[test]
    fn refunding_a_live_grant_without_its_time_never_over_admits(limits in any_limits(), steps in steps()) {
        let longest_ms = limits.as_slice().iter().map(|limit| limit.window_ms()).max().unwrap();
        let mut state = WindowCounts::new();
        let mut log = Log::default();
        let mut now = SlotTime::ZERO;
        for step in steps {
            match step {
                Step::Wait(ms) => now = now.plus_ms(ms),
                Step::Check(cost) => {
                    let Ok(verdict) = state.check(&limits, cost, now) else { continue };
                    if verdict.granted && cost > 0 {
                        log.grants.push(GrantedPermits::new(now, cost));
                        for limit in limits.as_slice() {
                            let first = now.as_ms().checked_sub(limit.window_ms());
                            prop_assert!(log.within(first, now.as_ms()) <= limit.permits());
                        }
                    }
                }
                Step::Refund(n) if !log.grants.is_empty() => {
                    let n = n % log.grants.len();
                    if now.ms_since(log.grants[n].at) < longest_ms {
                        let cost = log.grants.remove(n).cost;
                        let refunded = state.refund_oldest(&WindowLayout::from_limits(&limits), cost, now);
                        prop_assert_eq!(refunded, cost);
                    }
                }
                Step::Refund(_) => {}
            }
        }
    }
}

#[test]
fn a_refund_applies_only_while_its_bucket_is_live() {
    let limits = Limits::from(Limit::from_millis(10, 1000).unwrap());
    let mut state = WindowCounts::new();
    state.check(&limits, 4, SlotTime::ZERO).unwrap();
    let grant = GrantedPermits::new(SlotTime::ZERO, 3);
    assert_eq!(
        state.refund(
            &WindowLayout::from_limits(&limits),
            GrantedPermits { cost: 9, ..grant },
            SlotTime::from_ms(1002)
        ),
        0
    );
    assert_eq!(
        state.refund(
            &WindowLayout::from_limits(&limits),
            grant,
            SlotTime::from_ms(1000)
        ),
        3
    );
    assert_eq!(
        state.refund(
            &WindowLayout::from_limits(&limits),
            grant,
            SlotTime::from_ms(1000)
        ),
        1,
        "a refund is capped at the bucket's count"
    );
    assert!(state.lists.is_empty());
}

proptest! {
    #[test]
    fn a_compact_grant_agrees_with_the_general_check(
        permits in 65..3000u64,
        steps in prop::collection::vec((prop_oneof![0..40u64, 0..4000u64], 0..40u64), 1..200),
    ) {
        let limit = Limit::from_millis(permits, 10_000).unwrap();
        let limits = Limits::from(limit);
        let mut now = SlotTime::ZERO;
        let mut state = WindowCounts::new();
        let mut compact_grants = 0;
        for (wait, cost) in steps {
            now = now.plus_ms(wait);
            let mut general = state.clone();
            let expected = general.check_general(&limits, cost, now);
            if let Some(verdict) = state.grant_compact(&limits, cost, now) {
                prop_assert_eq!(Ok(verdict), expected);
                compact_grants += 1;
            } else {
                prop_assert_eq!(state.check(&limits, cost, now), expected);
            }
            let live = |state: &WindowCounts| -> Vec<_> {
                window::live_buckets(limit, state.buckets(0), now).collect()
            };
            prop_assert_eq!(live(&state), live(&general));
        }
        prop_assume!(compact_grants > 0);
    }

    #[test]
    fn merging_keeps_the_highest_count_of_each_live_bucket(
        updates in prop::collection::vec((0..3u64, 0..4u64, 0..9u64), 1..200),
        long_pause_at in 0..200usize,
    ) {
        let spec = WindowSpec { window_ms: 60_000, bucket_ms: 1000 };
        let mut state = WindowCounts::new();
        let mut now = SlotTime::from_ms(100_000);
        let mut model = std::collections::BTreeMap::new();
        for (index, (gap, age, permits)) in updates.into_iter().enumerate() {
            now = now.plus_ms(gap * 1000 + if index == long_pause_at { 100_000 } else { 0 });
            let start = now.minus_ms(age * 1000);
            state.merge(0, spec, [Bucket { start, permits }], now);
            let highest = model.entry(start).or_insert(0);
            *highest = permits.max(*highest);
            model.retain(|&start, &mut permits| permits > 0 && start >= spec.oldest_live_start(now));
            let actual = state.buckets(0).map(|bucket| (bucket.start, bucket.permits));
            prop_assert!(actual.eq(model.clone()), "{:?}", state);
        }
    }
}

#[test]
fn the_verdict_names_the_deciding_window_among_limits_of_equal_size() {
    const MINUTE: u64 = 60_000;
    for order in [["100/min", "100/hour"], ["100/hour", "100/min"]] {
        let limits = Limits::new(order.map(|text| text.parse().unwrap()).into()).unwrap();
        let mut state = WindowCounts::new();
        for (at_ms, cost, granted) in [
            (0, 60, true),
            (2 * MINUTE, 40, true),
            (2 * MINUTE, 1, false),
        ] {
            let verdict = state
                .check(&limits, cost, SlotTime::from_ms(at_ms))
                .unwrap();
            assert_eq!((verdict.granted, verdict.window_ms), (granted, 60 * MINUTE));
            assert!(verdict.reset_after_ms > 60 * MINUTE);
        }
        assert_eq!(limits.smallest().window_ms(), 60 * MINUTE);
    }

    let limits = Limits::new(vec!["100/hour".parse().unwrap(), "5/min".parse().unwrap()]).unwrap();
    let verdict = WindowCounts::new()
        .check(&limits, 1, SlotTime::ZERO)
        .unwrap();
    assert_eq!(
        (verdict.limit, verdict.window_ms, verdict.reset_after_ms),
        (5, MINUTE, MINUTE + 1)
    );
}
