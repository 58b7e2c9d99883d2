//! The longest of many prefixes that a key begins with. Every check asks for it, and a policy may have a
//! hundred thousand, so they are not tried one by one.

use std::collections::BTreeMap;
use std::ops::Bound;

/// What `by_prefix` has for the longest prefix of `key` in it.
///
/// All that sorts between a prefix of `key` and `key` itself begins with that prefix. So does the last
/// entry up to `key`: if the two differ somewhere, every prefix of `key` ends before that place.
pub(crate) fn longest_prefix<'a, T>(
    by_prefix: &'a BTreeMap<String, T>,
    key: &str,
) -> Option<&'a T> {
    let mut rest = key;
    loop {
        let up_to_rest = (Bound::Unbounded, Bound::Included(rest));
        let (last, value) = by_prefix.range::<str, _>(up_to_rest).next_back()?;
        let mut pairs = rest.char_indices().zip(last.chars());
        let Some(((at, _), _)) = pairs.find(|((_, own), other)| own != other) else {
            return Some(value);
        };
        rest = rest.split_at(at).0;
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// `è` and `é` begin with the same byte.
        #[test]
        fn it_is_the_one_that_is_found_by_trying_all(
            by_prefix in btree_map("[aèé]{0,4}", any::<u32>(), 0..12),
            key in "[aèé]{0,6}",
        ) {
            let matching = by_prefix.iter().filter(|(prefix, _)| key.starts_with(prefix.as_str()));
            let longest = matching.max_by_key(|(prefix, _)| prefix.len());
            prop_assert_eq!(longest_prefix(&by_prefix, &key), longest.map(|(_, value)| value));
        }
    }
}
