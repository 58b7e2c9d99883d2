//! Spelling suggestions for unknown keys, values and units.

/// No known word is this long, so longer input is not worth comparing.
const MAX_WORD_CHARS: usize = 80;

/// Returns the word in `known` that is closest to `given`, if it is close enough for a typo: one
/// edit, or one per three characters. Case is ignored.
pub(super) fn closest<'k>(
    given: &str,
    known: impl IntoIterator<Item = &'k str>,
) -> Option<&'k str> {
    let normalize = |word: &str| word.to_lowercase().replace('-', "_");
    let given = normalize(given);
    let length = given.chars().count();
    if length == 0 || length > MAX_WORD_CHARS {
        return None;
    }
    let max_edits = (length / 3).max(1);
    known
        .into_iter()
        .map(|word| (strsim::damerau_levenshtein(&given, &normalize(word)), word))
        .filter(|&(edits, word)| edits <= max_edits && edits < word.chars().count())
        .min_by_key(|&(edits, _)| edits)
        .map(|(_, word)| word)
}

/// Formats the result of [`closest`] as a hint.
pub(super) fn did_you_mean<'k>(
    given: &str,
    known: impl IntoIterator<Item = &'k str>,
) -> Option<String> {
    closest(given, known).map(|word| format!("did you mean `{word}`?"))
}

/// Formats `words` as `"a", "b" or "c"`.
pub(super) fn alternatives<'k>(words: impl IntoIterator<Item = &'k str>) -> String {
    let quoted: Vec<String> = words.into_iter().map(|word| format!("{word:?}")).collect();
    match quoted.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} or {last}", rest.join(", ")),
        _ => quoted.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_get_a_suggestion_and_unrelated_words_do_not() {
        let known = ["limit", "limits", "on_failure", "durability", "shadow", "s"];
        for (given, expected) in [
            ("limt", Some("limit")),
            ("Limits", Some("limits")),
            ("on-failure", Some("on_failure")),
            ("durabilty", Some("durability")),
            ("shadwo", Some("shadow")),
            ("x", None),
            ("color", None),
            ("", None),
        ] {
            assert_eq!(closest(given, known), expected, "{given}");
        }
        assert_eq!(closest(&"a".repeat(1 << 20), known), None);
    }
}
