//! Imports Limitador files: lists of limits, each with a namespace, conditions and variables.
//!
//! In Limitador, a limit applies to every request that satisfies its conditions and has its
//! variables, whatever else the request contains. Here a rule matches only a descriptor with
//! exactly those entries, conditions first. Each imported limit gets a note saying so.
//!
//! Only variables create separate counters: all values that satisfy a condition share one.

use std::time::Duration;

use distributed_rate_limiter::policy::MAX_LIMITS;
use distributed_rate_limiter::policy::descriptors::{EntryMatch, ValueMatch};
use distributed_rate_limiter::{Limit, Limits, Policy};

use super::builder::{DescriptorEntry, ImportedAction, PolicySetBuilder};
use super::yaml::{YamlField, YamlNode};
use crate::format::{descriptor_entries, escape_truncated};

pub(super) fn import(document: YamlNode<'_>, builder: &mut PolicySetBuilder) {
    let Some(items) = document.items() else {
        return builder.skip(document.line(), "expected a list of limits");
    };
    for item in items {
        if let Err(reason) = import_limit(item, builder) {
            builder.skip(item.line(), &reason);
        }
    }
}

/// Returns the reason if the limit cannot be imported.
fn import_limit(node: YamlNode<'_>, builder: &mut PolicySetBuilder) -> Result<(), String> {
    let (mut namespace, mut name, mut permits, mut seconds) = (None, None, None, None);
    let (mut conditions, mut variables) = (Some(Vec::new()), Some(Vec::new()));
    for field in node.fields().ok_or("expected a limit with its fields")? {
        let integer = || field.value.text()?.parse::<u64>().ok();
        match field.name.as_str() {
            "namespace" => namespace = field.value.text().filter(|text| !text.is_empty()),
            "max_value" => permits = integer(),
            "seconds" => seconds = integer(),
            "name" | "id" => name = name.or_else(|| field.value.text()),
            "conditions" => conditions = parse_list(&field, parse_condition, builder),
            "variables" => variables = parse_list(&field, parse_variable, builder),
            _ => builder.ignore_field(field.line, &field.name, "unknown field"),
        }
    }
    let namespace = namespace.ok_or("the limit has no `namespace`")?;
    let (conditions, variables) = conditions
        .zip(variables)
        .ok_or("without the unsupported expression, the limit would apply too broadly")?;
    let descriptor = build_descriptor(conditions, variables);
    if descriptor.is_empty() {
        let reason = "the limit applies to the whole namespace; make Envoy send a constant entry \
                      and write a rule for that";
        return Err(reason.to_owned());
    }
    let (permits, seconds) = permits
        .zip(seconds)
        .ok_or("`max_value` and `seconds` must be integers")?;
    let limit = Limit::new(permits.max(1), Duration::from_secs(seconds))
        .map_err(|_| "the window must be from 1 second to 366 days")?;

    let action = if permits == 0 {
        ImportedAction::Blocked
    } else if let Some(policy) = builder.policy_for(&namespace, &descriptor) {
        let limits = [policy.limits.as_slice(), &[limit]].concat();
        policy.limits = Limits::new(limits)
            .ok_or_else(|| format!("more than {MAX_LIMITS} limits have the same entries"))?;
        return Ok(());
    } else {
        let policy = Box::new(Policy::new(limit));
        ImportedAction::Limit { policy, name }
    };
    if builder.add_rule(node.line(), &namespace, &descriptor, action) {
        let entries: Vec<_> = descriptor.into_iter().map(|entry| entry.matcher).collect();
        let message = format!(
            "applies only to descriptors with exactly these entries, in this order: {}",
            descriptor_entries(&entries)
        );
        builder.note(node.line(), message);
    }
    Ok(())
}

/// Returns the entries of the conditions, followed by the variables that have no condition.
fn build_descriptor(conditions: Vec<EntryMatch>, variables: Vec<String>) -> Vec<DescriptorEntry> {
    let condition_entry = |matcher: EntryMatch| DescriptorEntry {
        shared: matches!(matcher.value, ValueMatch::Prefix(_)) && !variables.contains(&matcher.key),
        matcher,
    };
    let mut entries: Vec<_> = conditions.into_iter().map(condition_entry).collect();
    for key in variables {
        if !entries.iter().any(|entry| entry.matcher.key == key) {
            let value = ValueMatch::Any;
            entries.push(DescriptorEntry {
                matcher: EntryMatch { key, value },
                shared: false,
            });
        }
    }
    entries
}

/// Parses a list of expressions. If any is unsupported, notes each such one and returns `None`.
fn parse_list<T>(
    field: &YamlField<'_>,
    parse: fn(&str) -> Option<T>,
    builder: &mut PolicySetBuilder,
) -> Option<Vec<T>> {
    let Some(items) = field.value.items() else {
        builder.note(field.line, format!("`{}` must be a list", field.name));
        return None;
    };
    let mut parsed = Vec::new();
    for item in &items {
        let text = item.text().unwrap_or_default();
        if let Some(value) = parse(&text) {
            parsed.push(value);
        } else {
            let text = escape_truncated(&text, 80);
            builder.note(item.line(), format!("unsupported expression: {text}"));
        }
    }
    (parsed.len() == items.len()).then_some(parsed)
}

/// Parses the subset of CEL that a rule can express: `VARIABLE == 'GET'`, `VARIABLE == GET` and
/// `VARIABLE.startsWith('/api')`.
fn parse_condition(text: &str) -> Option<EntryMatch> {
    if let Some((variable, literal)) = text.split_once("==") {
        let literal = literal.trim();
        let value = unquote(literal).or_else(|| bare_word(literal))?;
        return Some(EntryMatch {
            key: parse_variable(variable)?,
            value: ValueMatch::Exact(value.to_owned()),
        });
    }
    let (variable, argument) = text.trim().split_once(".startsWith(")?;
    let prefix = unquote(argument.strip_suffix(')')?).filter(|prefix| !prefix.is_empty())?;
    Some(EntryMatch {
        key: parse_variable(variable)?,
        value: ValueMatch::Prefix(prefix.to_owned()),
    })
}

/// Returns the entry name in `name`, `descriptors[0].name` or `descriptors[0]['name']`. Other
/// indices are unsupported, because a rule does not know a descriptor's position in the request.
fn parse_variable(text: &str) -> Option<String> {
    let text = text.trim();
    let name = match text.strip_prefix("descriptors[0]") {
        None => bare_word(text)?,
        Some(accessor) => match accessor.strip_prefix('.') {
            Some(name) => bare_word(name)?,
            None => unquote(accessor.strip_prefix('[')?.strip_suffix(']')?)?,
        },
    };
    (!name.is_empty()).then(|| name.to_owned())
}

fn bare_word(text: &str) -> Option<&str> {
    let is_word_char = |c: char| c.is_alphanumeric() || "_-.".contains(c);
    (!text.is_empty() && text.chars().all(is_word_char)).then_some(text)
}

/// Strips single or double quotes from a string that contains no escapes or further quotes.
fn unquote(text: &str) -> Option<&str> {
    let strip = |quote: char| text.trim().strip_prefix(quote)?.strip_suffix(quote);
    let inner = strip('\'').or_else(|| strip('"'))?;
    (!inner.contains(['\'', '"', '\\'])).then_some(inner)
}
