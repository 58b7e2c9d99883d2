//! What a replica does with a bucket that it is told of, the quick way and the plain one.

use proptest::prelude::*;

use super::*;

proptest! {
    #[test]
    fn raising_in_place_does_what_raising_and_forgetting_do(
        told in prop::collection::vec((0..3u64, 0..4u64, 0..9u64), 1..200),
        long_pause_after in 0..200usize,
    ) {
        let span = WindowSpec { window_ms: 60_000, bucket_ms: 1000 };
        let shape = WindowLayout::from_specs([span].into_iter());
        let (mut quick, mut plain, mut now) = (KeyState::new(), KeyState::new(), 100_000);
        let raise = |state: &mut KeyState, bucket, now| {
            state.drop_expired(&shape, now);
            state.raise(0, bucket);
            state.drop_expired(&shape, now);
        };
        let mut in_place = 0;
        for (n, (gap, behind, permits)) in told.iter().enumerate() {
            now += gap * 1000 + if n == long_pause_after { 100_000 } else { 0 };
            let start = SlotTime::from_ms(now - behind * 1000);
            let bucket = Bucket { start, permits: *permits };
            let at = SlotTime::from_ms(now);
            raise(&mut plain, bucket, at);
            let heap = quick.heap_bytes();
            if quick.raise_in_place(bucket, span, at) {
                in_place += 1;
                prop_assert_eq!(quick.heap_bytes(), heap);
            } else {
                raise(&mut quick, bucket, at);
            }
            prop_assert!(quick.buckets(0).eq(plain.buckets(0)), "{:?} {:?}", quick, plain);
            prop_assert_eq!(quick.heap_bytes(), plain.heap_bytes());
        }
        // Not all: those that are the first or that need more room.
        prop_assert!(told.len() < 100 || in_place > told.len() / 4, "{} of {}", in_place, told.len());
    }
}
