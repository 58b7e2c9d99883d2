//! Compares imported rules with a model of envoyproxy/ratelimit's lookup.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;
use regex::Regex;
use serde_json::{Value, json};

use super::{import, resolve};

#[derive(Debug, Clone)]
struct Descriptor {
    key: String,
    /// Empty for any value.
    value: String,
    shared: bool,
    permits: Option<u32>,
    children: Vec<Self>,
}

fn any_descriptors(depth: u32) -> BoxedStrategy<Vec<Descriptor>> {
    if depth == 0 {
        return Just(Vec::new()).boxed();
    }
    let fields = (
        "[ab]",
        "[x?*]{0,3}",
        any::<bool>(),
        prop::option::weighted(0.8, 0..1000_u32),
        any_descriptors(depth - 1),
    );
    let descriptor = fields.prop_map(|(key, value, shared, permits, children)| Descriptor {
        shared: shared && value.contains('*'),
        key,
        value,
        permits,
        children,
    });
    let distinct = |mut list: Vec<Descriptor>| {
        let mut seen = BTreeSet::new();
        list.retain(|d| seen.insert((d.key.clone(), d.value.clone())));
        list
    };
    vec(descriptor, 0..7).prop_map(distinct).boxed()
}

fn to_yaml(descriptors: &[Descriptor]) -> Value {
    let one = |d: &Descriptor| {
        json!({
            "key": d.key,
            "value": d.value,
            "share_threshold": d.shared,
            "rate_limit": d.permits.map(|n| json!({"unit": "hour", "requests_per_unit": n})),
            "descriptors": to_yaml(&d.children),
        })
    };
    descriptors.iter().map(one).collect()
}

fn matches(pattern: &str, value: &str) -> bool {
    let regex = format!("^{}$", regex::escape(pattern).replace(r"\*", ".*"));
    pattern.contains('*') && Regex::new(&regex).unwrap().is_match(value)
}

/// Returns the permits and the counter's key, if a limit applies.
fn lookup(mut level: &[Descriptor], entries: &[(String, String)]) -> Option<(u32, String)> {
    let mut permits = None;
    let mut counter = Vec::new();
    for (key, value) in entries {
        let siblings = || level.iter().filter(|d| d.key == *key);
        let found = (siblings().find(|d| !value.is_empty() && d.value == *value))
            .or_else(|| siblings().find(|d| matches(&d.value, value)))
            .or_else(|| siblings().find(|d| d.value.is_empty()))?;
        counter.push(if found.shared { &found.value } else { value }.clone());
        permits = found.permits;
        level = &found.children;
    }
    Some((permits?, counter.join("|")))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    #[ignore = "takes long (tools/test --all)"]
    fn every_descriptor_gets_the_limit_and_counter_of_the_original(
        tree in any_descriptors(3),
        requests in vec(vec(("[ab]", "[x?*y]{1,3}|x"), 1..4), 60),
    ) {
        let file = json!({"domain": "d", "descriptors": to_yaml(&tree)});
        let (set, notes) = import(&file.to_string());
        prop_assert!(notes.is_empty(), "{:?}", notes);
        for entries in requests {
            let text: Vec<_> = entries.iter().map(|(k, v)| format!("{k}={v}")).collect();
            let actual = resolve(&set, "d", &text.join(" ")).replace("unlimited", "none");
            let expected = match lookup(&tree, &entries) {
                None => "none".to_owned(),
                Some((0, _)) => "blocked".to_owned(),
                Some((permits, counter)) => format!("{permits}/hour by {counter}"),
            };
            prop_assert_eq!(actual, expected, "{:?}", text);
        }
    }
}
