//! Narrows down which of many wildcards can match a text.

use std::collections::{BTreeMap, BTreeSet};

/// Files each pattern under one of its literal pieces, which every text that it matches contains.
///
/// For example, `/api/*/orders/*` has the pieces `/api/` and `/orders/`. It is filed under the one
/// that has fewer patterns so far, so a piece that all patterns share selects few of them.
#[derive(Debug, Clone, Default)]
pub(super) struct PieceIndex {
    patterns_by_piece: BTreeMap<Box<[u8]>, Vec<usize>>,
    piece_lengths: BTreeSet<usize>,
    /// Patterns such as `*`.
    without_piece: Vec<usize>,
}

impl PieceIndex {
    pub(super) fn new<'a>(patterns: impl Iterator<Item = &'a str>) -> Self {
        let mut index = Self::default();
        for (position, pattern) in patterns.enumerate() {
            let pieces = pattern.split(['*', char::MAX]).map(str::as_bytes);
            let rarest = pieces
                .filter(|piece| !piece.is_empty())
                .min_by_key(|piece| index.filed_under(piece).len());
            let Some(piece) = rarest else {
                index.without_piece.push(position);
                continue;
            };
            index.piece_lengths.insert(piece.len());
            let filed = index.patterns_by_piece.entry(piece.into()).or_default();
            filed.push(position);
        }
        index
    }

    /// Returns the positions of the patterns that may match `text`.
    pub(super) fn candidates(&self, text: &str) -> BTreeSet<usize> {
        let lengths = self.piece_lengths.iter();
        let pieces = lengths.flat_map(|&length| text.as_bytes().windows(length));
        let filed = pieces.flat_map(|piece| self.filed_under(piece));
        filed.chain(&self.without_piece).copied().collect()
    }

    fn filed_under(&self, piece: &[u8]) -> &[usize] {
        self.patterns_by_piece.get(piece).map_or(&[], Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::policy::descriptors::Wildcard;

    proptest! {
        #[test]
        fn every_pattern_that_matches_is_a_candidate(
            patterns in prop::collection::vec("[aé*]{1,5}", 1..20),
            text in "[aé*]{0,6}",
        ) {
            let candidates = PieceIndex::new(patterns.iter().map(String::as_str)).candidates(&text);
            for (position, pattern) in patterns.iter().enumerate() {
                let matches = Wildcard::new(pattern).matches(&text);
                prop_assert!(!matches || candidates.contains(&position), "{pattern}");
            }
        }
    }

    #[test]
    fn patterns_that_differ_anywhere_have_few_candidates() {
        for form in ["/rN/*", "*.hN.example.com", "/api/*/rN/*"] {
            let patterns: Vec<_> = (0..1000)
                .map(|n| form.replace('N', &n.to_string()))
                .collect();
            let index = PieceIndex::new(patterns.iter().map(String::as_str));
            for pattern in &patterns {
                assert!(index.candidates(pattern).len() < 10, "{pattern}");
            }
        }
    }
}
