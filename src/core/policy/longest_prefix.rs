//! Longest-prefix matching. It runs for every check, and a policy may have 100,000 prefixes, so a
//! linear scan is too slow.

use std::collections::BTreeMap;
use std::ops::Bound;

/// Returns the value of the longest prefix of `key` in `by_prefix`.
///
/// Everything that sorts between a prefix of `key` and `key` itself starts with that prefix. So if
/// the last entry up to `key` differs from it at some position, every matching prefix ends before
/// that position, and the search can continue with `key` truncated there.
///
/// Suppose that the prefixes are `a` and `abc`, and the key is `abd`. The last entry is `abc`,
/// which differs in the third character. The search continues with `ab`, and finds `a`.
pub fn longest_prefix<'a, T>(by_prefix: &'a BTreeMap<String, T>, key: &str) -> Option<&'a T> {
    longest_prefix_entry(by_prefix, key).map(|(_, value)| value)
}

/// Like [`longest_prefix`], and also returns the prefix.
#[inline]
pub(super) fn longest_prefix_entry<'a, T>(
    by_prefix: &'a BTreeMap<String, T>,
    key: &str,
) -> Option<(&'a str, &'a T)> {
    let mut rest = key;
    loop {
        let up_to_rest = (Bound::Unbounded, Bound::Included(rest));
        let (last, value) = by_prefix.range::<str, _>(up_to_rest).next_back()?;
        let mismatch = rest
            .char_indices()
            .zip(last.chars())
            .find_map(|((index, own), other)| (own != other).then_some(index));
        let Some(mismatch) = mismatch else {
            return Some((last, value));
        };
        rest = rest.split_at(mismatch).0;
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// `è` and `é` start with the same UTF-8 byte.
        #[test]
        fn matches_a_linear_scan(
            by_prefix in btree_map("[aèé]{0,4}", any::<u32>(), 0..12),
            key in "[aèé]{0,6}",
        ) {
            let matching = by_prefix.iter().filter(|(prefix, _)| key.starts_with(prefix.as_str()));
            let longest = matching.max_by_key(|(prefix, _)| prefix.len());
            prop_assert_eq!(longest_prefix(&by_prefix, &key), longest.map(|(_, value)| value));
        }
    }
}
