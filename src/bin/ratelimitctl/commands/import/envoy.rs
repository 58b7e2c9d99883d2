//! Imports envoyproxy/ratelimit files, in which each document is a domain with a descriptor tree.
//!
//! A descriptor with a limit becomes a policy and a rule. A leaf without a limit becomes an
//! `unlimited` rule, because in envoyproxy/ratelimit it shadows more general descriptors. Fixed
//! windows become sliding windows.

use std::time::Duration;

use distributed_rate_limiter::policy::descriptors::{EntryMatch, MAX_ENTRIES, ValueMatch};
use distributed_rate_limiter::{Limit, Policy};

use super::builder::{DescriptorEntry, ImportedAction, PolicySetBuilder};
use super::yaml::{YamlField, YamlNode};

const DAY_MS: u64 = 86_400_000;

/// The units of envoyproxy/ratelimit, in milliseconds.
const UNITS: [(&str, u64); 7] = [
    ("second", 1000),
    ("minute", 60_000),
    ("hour", 3_600_000),
    ("day", DAY_MS),
    ("week", 7 * DAY_MS),
    ("month", 30 * DAY_MS),
    ("year", 365 * DAY_MS),
];

pub(super) fn import(document: YamlNode<'_>, builder: &mut PolicySetBuilder) {
    if document.is_null() {
        return;
    }
    let Some(fields) = document.fields() else {
        return builder.skip(document.line(), "expected `domain` and `descriptors`");
    };
    let (mut domain, mut descriptors) = (None, Vec::new());
    for YamlField { name, line, value } in fields {
        match name.as_str() {
            "domain" => domain = value.text().filter(|text| !text.is_empty()),
            "descriptors" => match value.items() {
                Some(items) => descriptors = items,
                None => builder.ignore_field(line, &name, "expected a list"),
            },
            _ => builder.ignore_field(line, &name, "unknown field"),
        }
    }
    let Some(domain) = domain else {
        return builder.skip(document.line(), "the document has no `domain`");
    };
    builder.add_domain(&domain);
    import_siblings(descriptors, &domain, &[], builder);
}

/// Imports the descriptors under `parents`, and their subtrees.
fn import_siblings(
    nodes: Vec<YamlNode<'_>>,
    domain: &str,
    parents: &[DescriptorEntry],
    builder: &mut PolicySetBuilder,
) {
    let mut earlier_prefixes = Vec::new();
    for node in nodes {
        let line = node.line();
        let Some(descriptor) = EnvoyDescriptor::parse(node, builder) else {
            continue;
        };
        let value = match descriptor.value_match(&mut earlier_prefixes) {
            Ok(value) => value,
            Err(reason) => {
                builder.skip(line, &reason);
                continue;
            }
        };
        let mut path = parents.to_vec();
        path.push(DescriptorEntry {
            matcher: EntryMatch {
                key: descriptor.key,
                value,
            },
            shared: descriptor.share_threshold,
        });
        let action = match &descriptor.rate_limit {
            Some(field) => parse_rate_limit(field, descriptor.shadow_mode, builder),
            None if descriptor.children.is_empty() => Some(ImportedAction::Unlimited),
            None => None,
        };
        if let Some(action) = action {
            builder.add_rule(line, domain, &path, action);
        }
        if path.len() < MAX_ENTRIES {
            import_siblings(descriptor.children, domain, &path, builder);
        } else if !descriptor.children.is_empty() {
            let reason = format!("its nested descriptors have more than {MAX_ENTRIES} entries");
            builder.skip(line, &reason);
        }
    }
}

#[derive(Debug, Default)]
struct EnvoyDescriptor<'y> {
    key: String,
    value: Option<String>,
    rate_limit: Option<YamlField<'y>>,
    children: Vec<YamlNode<'y>>,
    shadow_mode: bool,
    share_threshold: bool,
}

impl<'y> EnvoyDescriptor<'y> {
    fn parse(node: YamlNode<'y>, builder: &mut PolicySetBuilder) -> Option<Self> {
        let Some(fields) = node.fields() else {
            builder.skip(node.line(), "expected a descriptor with a `key`");
            return None;
        };
        let mut descriptor = Self::default();
        for field in fields {
            let mut ignore = |reason| builder.ignore_field(field.line, &field.name, reason);
            let value = field.value;
            match field.name.as_str() {
                "key" => descriptor.key = value.text().unwrap_or_default(),
                "value" => descriptor.value = value.text(),
                "rate_limit" if !value.is_null() => descriptor.rate_limit = Some(field),
                "descriptors" => match value.items() {
                    Some(items) => descriptor.children = items,
                    None => ignore("expected a list"),
                },
                "shadow_mode" => descriptor.shadow_mode = value.is_true(),
                "share_threshold" => descriptor.share_threshold = value.is_true(),
                "detailed_metric" | "value_to_metric" => {
                    ignore("metrics never include descriptor values");
                }
                "quota_mode" if value.is_true() => ignore("the limit is enforced like any other"),
                "rate_limit" | "quota_mode" => {}
                _ => ignore("unknown field"),
            }
        }
        if descriptor.key.is_empty() {
            builder.skip(node.line(), "the descriptor has no `key`");
            return None;
        }
        if descriptor.key.ends_with('*') && descriptor.value.is_none() {
            builder.note(
                node.line(),
                "a `*` at the end of a key is imported literally",
            );
        }
        Some(descriptor)
    }

    /// Converts `value`, or returns why a rule cannot express it.
    ///
    /// Among matching wildcards, envoyproxy/ratelimit takes the first and we take the longest. So a
    /// wildcard that an earlier sibling covers must be dropped. `earlier_prefixes` holds the key
    /// and prefix of those siblings.
    fn value_match(
        &self,
        earlier_prefixes: &mut Vec<(String, String)>,
    ) -> Result<ValueMatch, String> {
        let Some(value) = self.value.as_deref().filter(|value| !value.is_empty()) else {
            return Ok(ValueMatch::Any);
        };
        let prefix = value.strip_suffix('*');
        if prefix.unwrap_or(value).contains('*') {
            return Err("`*` is supported only at the end of a value".to_owned());
        }
        let Some(prefix) = prefix else {
            return Ok(ValueMatch::Exact(value.to_owned()));
        };
        let covering = earlier_prefixes
            .iter()
            .find(|(key, earlier)| *key == self.key && prefix.starts_with(earlier.as_str()));
        if let Some((_, earlier)) = covering {
            return Err(format!("the earlier `{earlier}*` always matches first"));
        }
        earlier_prefixes.push((self.key.clone(), prefix.to_owned()));
        Ok(match prefix {
            "" => ValueMatch::Any,
            prefix => ValueMatch::Prefix(prefix.to_owned()),
        })
    }
}

fn parse_rate_limit(
    field: &YamlField<'_>,
    shadow: bool,
    builder: &mut PolicySetBuilder,
) -> Option<ImportedAction> {
    let Some(fields) = field.value.fields() else {
        builder.skip(field.line, "`rate_limit` has no fields");
        return None;
    };
    let (mut unit, mut permits, mut multiplier, mut unlimited) = (None, None, None, false);
    for YamlField { name, line, value } in fields {
        let mut ignore = |reason| builder.ignore_field(line, &name, reason);
        match name.as_str() {
            "unit" => unit = value.text(),
            "requests_per_unit" => permits = value.text(),
            "unit_multiplier" => multiplier = value.text(),
            "unlimited" => unlimited = value.is_true(),
            "name" => ignore("the policy is named after the descriptor"),
            "replaces" => ignore("if both limits match, both apply"),
            _ => ignore("unknown field"),
        }
    }
    if unlimited {
        return Some(ImportedAction::Unlimited);
    }
    let permits = match permits.as_deref().unwrap_or("0").parse::<u64>() {
        Ok(0) if shadow => {
            builder.note(
                field.line,
                "a limit of 0 in shadow mode is imported as unlimited",
            );
            return Some(ImportedAction::Unlimited);
        }
        Ok(0) => return Some(ImportedAction::Blocked),
        Ok(permits) => permits,
        Err(_) => {
            builder.skip(field.line, "`requests_per_unit` must be an integer");
            return None;
        }
    };
    let unit = unit.unwrap_or_default();
    let limit = window_ms(&unit, multiplier.as_deref())
        .and_then(|window_ms| Limit::new(permits, Duration::from_millis(window_ms)).ok());
    let Some(limit) = limit else {
        let reason = format!("the unit `{unit}` does not give a window of 1 ms to 366 days");
        builder.skip(field.line, &reason);
        return None;
    };
    let mut policy = Box::new(Policy::new(limit));
    policy.shadow = shadow;
    Some(ImportedAction::Limit { policy, name: None })
}

fn window_ms(unit: &str, multiplier: Option<&str>) -> Option<u64> {
    let (_, unit_ms) = UNITS
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    let multiplier: u64 = multiplier.unwrap_or("1").parse().ok()?;
    unit_ms.checked_mul(multiplier.max(1))
}
