use std::collections::BTreeMap;

use proptest::prelude::*;
use ratelimit_core::types::ReservationId;

use super::Key;

proptest! {
    #[test]
    fn a_reservation_is_granted_exactly_if_fewer_than_the_limit_are_open(
        limit in 1..5usize,
        steps in prop::collection::vec((0..300u64, 0..4u8, 0..8u64, 1..30u64), 1..80),
    ) {
        let mut key = Key::new(&format!("{limit} concurrent"));
        // Each holder's time to live and expiry.
        let (mut holders, mut now) = (BTreeMap::<u64, (u64, u64)>::new(), 0);
        for (wait_ms, action, id, amount) in steps {
            // Whole tenths of a second, so that steps often fall on an expiry.
            let wait_ms = wait_ms / 100 * 100;
            let ttl_ms = amount * 100;
            key.wait(wait_ms);
            now += wait_ms;
            holders.retain(|_, &mut (_, expiry)| expiry > now);
            match action {
                0 => prop_assert_eq!(key.settle(id, amount), holders.remove(&id).is_some()),
                1 => {
                    let renewed = key.open.renew(ReservationId(id), key.clocks.now).is_ok();
                    let holder = holders.get_mut(&id);
                    let expected = holder.map(|(ttl_ms, expiry)| *expiry = now + *ttl_ms);
                    prop_assert_eq!(renewed, expected.is_some());
                }
                _ if holders.contains_key(&id) => {}
                _ => {
                    let verdict = key.reserve(id, amount - 1, ttl_ms);
                    prop_assert_eq!(verdict.granted, holders.len() < limit);
                    if verdict.granted {
                        holders.insert(id, (ttl_ms, now + ttl_ms));
                    } else {
                        let first_expiry = holders.values().map(|holder| holder.1).min().unwrap();
                        prop_assert_eq!(verdict.retry_after_ms, 1000.min(first_expiry - now));
                    }
                    prop_assert_eq!(verdict.remaining, (limit - holders.len()) as u64);
                }
            }
            prop_assert_eq!(key.used(), [holders.len() as u64]);
        }
    }
}
