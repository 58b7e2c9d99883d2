//! Lines that can be read, but hardly mean what they say. They are refused only in a new file.

use ratelimit_core::policy::address::is_address;
use ratelimit_core::policy::descriptors::{EntryMatch, KeyTemplate, ValueMatch};

/// Whether an entry of a `tier` or `override` table with this name was meant for another table.
/// TOML puts a line into the table whose header is above it, however many blank lines are between.
pub(super) fn is_stray_limit(name: &str) -> bool {
    matches!(name, "limit" | "limits")
}

/// Whether an entry of a `tier` table with this name was meant as a file override.
pub(super) fn is_stray_override(name: &str) -> bool {
    is_address(name)
}

/// Returns an entry that the `template` names without taking its value, so that all values share a
/// key. That is the case for `user`, `$user` and `{{user}}`, but not for `user:{user}`.
pub(super) fn entry_without_braces<'e>(
    template: &KeyTemplate,
    entries: &'e [EntryMatch],
) -> Option<&'e str> {
    let names = entries.iter().map(|entry| entry.key.as_str());
    let blanks: Vec<_> = names.clone().map(|name| (name, " ")).collect();
    let literal_text = template.render(&blanks);

    let is_forgotten = |entry: &&EntryMatch| {
        let other_names = names.clone().filter(|name| *name != entry.key);
        let is_used = template.first_missing_entry(&other_names).is_some();
        let is_meant_to_share = match &entry.value {
            ValueMatch::Any => false,
            ValueMatch::Exact(_) => true,
            // `policy import envoy` names a shared key after its pattern, such as `/path/*`.
            pattern => literal_text.contains(&pattern.to_string()),
        };
        !is_used && !is_meant_to_share && has_words(&literal_text, &entry.key)
    };
    let forgotten = entries.iter().find(is_forgotten)?;
    Some(&forgotten.key)
}

/// Whether `text` has the words of `name` in a row, in any case and with any punctuation.
fn has_words(text: &str, name: &str) -> bool {
    let name = words(name);
    !name.is_empty() && words(text).windows(name.len()).any(|found| found == name)
}

fn words(text: &str) -> Vec<String> {
    text.split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty())
        .map(str::to_lowercase)
        .collect()
}
