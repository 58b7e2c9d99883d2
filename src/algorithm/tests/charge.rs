//! Charges: work that is counted after it was done.

use proptest::prelude::*;
use proptest::sample::select;

use super::{DAY, Key};

#[test]
fn a_charge_counts_in_full_in_every_limit_but_a_token_bucket_caps_its_debt() {
    let mut key = Key::new("1000/s, 10/s burst 50, 20000/calendar-month");
    assert!(!key.charge(50_000).granted);
    assert_eq!(key.used(), [50_000, 200, 50_000]);
}

#[test]
fn a_charge_that_does_not_fit_says_when_as_much_will() {
    let mut key = Key::new("10/min");
    assert_eq!(key.charge(6).remaining, 4);
    key.wait(1000);
    let verdict = key.charge(5);
    assert_eq!((verdict.granted, verdict.remaining), (false, 0));
    key.assert_denied_for(5, verdict.retry_after_ms);
}

proptest! {
    #[test]
    fn a_charge_counts_like_a_settlement_above_the_estimate_and_fits_like_a_check(
        limits in select(vec![
            "20/min",
            "100/s, 300/min",
            "1/s burst 30",
            "40/calendar-minute",
            "20/min, 1/s burst 30, 40/calendar-minute",
        ]),
        steps in prop::collection::vec(
            (0..40_000u64, prop_oneof![8 => 0..25u64, 2 => 0..500u64, 1 => Just(u64::MAX)]),
            1..30,
        ),
    ) {
        let mut charged = Key::new(limits);
        let mut settled = charged.clone();
        for (wait_ms, cost) in steps {
            charged.wait(wait_ms);
            settled.wait(wait_ms);
            let fits = cost <= charged.limits.min_permits() && charged.peek(cost).granted;
            prop_assert_eq!(charged.charge(cost).granted, fits);

            // An estimate of zero is granted however much has been used.
            prop_assert!(settled.reserve(1, 0, DAY).granted);
            prop_assert!(settled.settle(1, cost));
            prop_assert_eq!(charged.used(), settled.used());
        }
    }
}
