//! Imports Limitador files: lists of limits, each with a namespace, conditions and variables.
//!
//! In Limitador, a limit applies to every request that satisfies its conditions and has its
//! variables, whatever else the request contains. Here a rule matches only a descriptor with
//! exactly those entries, conditions first. That is a difference for every limit, and whether it
//! matters depends on Envoy's configuration, which the import cannot see.
//!
//! Only variables create separate counters: all values that satisfy a condition share one.

use std::time::Duration;

use ratelimit_core::policy::descriptors::{EntryMatch, MAX_ENTRIES, ValueMatch, Wildcard};
use ratelimit_core::policy::{Limit, Limits, MAX_LIMITS, Policy};

use super::builder::{DescriptorEntry, ImportedAction, PolicySetBuilder, matchers};
use super::report::Report;
use super::search::InputFormat;
use super::yaml::YamlNode;
use crate::format::{descriptor_entries, escape_truncated};

pub(super) const LIMITADOR: InputFormat = InputFormat {
    command: "limitador",
    marker: "max_value:",
    is_file: |node, _| node.items().into_iter().flatten().any(is_limit),
    is_limit,
    expected: "a list of limits",
    import,
};

const FIELDS: &[&str] = &[
    "namespace",
    "max_value",
    "seconds",
    "conditions",
    "variables",
    "name",
    "id",
];

const MAX_QUOTED_CHARS: usize = 200;

fn is_limit(node: YamlNode<'_>) -> bool {
    node.has("namespace") && (node.has("max_value") || node.has("seconds"))
}

fn import(file: YamlNode<'_>, _is_root: bool, builder: &mut PolicySetBuilder) {
    for node in file.items().into_iter().flatten() {
        if let Some(limit) = read_limit(node, &mut builder.report)
            && let Err(reason) = add_limit(node.line(), &limit, builder)
        {
            builder.report.skip(node.line(), &reason);
        }
    }
}

#[derive(Debug)]
struct LimitadorLimit {
    namespace: String,
    permits: u64,
    seconds: u64,
    descriptor: Vec<DescriptorEntry>,
}

fn read_limit(node: YamlNode<'_>, report: &mut Report) -> Option<LimitadorLimit> {
    report.deny_unknown_fields(node, FIELDS);
    let namespace = report.required_text(node, "namespace");
    let [permits, seconds] = ["max_value", "seconds"].map(|name| {
        report.required_text(node, name)?;
        report.integer(node, name)
    });
    let conditions = parse_list(node, "conditions", parse_condition, report);
    let variables = parse_list(node, "variables", parse_variable, report);
    Some(LimitadorLimit {
        namespace: namespace?,
        permits: permits?,
        seconds: seconds?,
        descriptor: build_descriptor(conditions?, variables?),
    })
}

/// Returns the reason if the limit cannot be imported.
fn add_limit(
    line: usize,
    source: &LimitadorLimit,
    builder: &mut PolicySetBuilder,
) -> Result<(), String> {
    let namespace = &source.namespace;
    let descriptor = &source.descriptor;
    if descriptor.is_empty() {
        let reason = "the limit applies to the whole namespace; make Envoy send a constant entry \
                      and write a rule for that";
        return Err(reason.to_owned());
    }
    if descriptor.len() > MAX_ENTRIES {
        return Err(format!("more than {MAX_ENTRIES} entries"));
    }
    let limit = Limit::new(source.permits.max(1), Duration::from_secs(source.seconds))
        .map_err(|_| "the window must be from 1 second to 366 days")?;
    let action = if source.permits == 0 {
        ImportedAction::Blocked
    } else if let Some(policy) = builder.policy_for(namespace, descriptor) {
        let limits = [policy.limits.as_slice(), &[limit]].concat();
        policy.limits = Limits::new(limits)
            .ok_or_else(|| format!("more than {MAX_LIMITS} limits have the same entries"))?;
        return Ok(());
    } else {
        ImportedAction::Limit(Box::new(Policy::new(limit)))
    };
    let entries = matchers(descriptor);
    let rules = builder.add_domain(namespace);
    let rival = rules.iter().find(|rule| compete(&rule.entries, &entries));
    let rival = rival.map(|rule| quote(&rule.entries));
    if builder.add_rule(line, namespace, descriptor, action.into()) {
        let message = format!(
            "applies only to descriptors with exactly these entries, in this order: {}",
            quote(&entries)
        );
        builder.report.difference(line, &message);
        if let Some(rival) = rival {
            let message = format!(
                "overlaps the limit for {rival}; a descriptor gets only the rule that takes \
                 precedence, whereas Limitador applies every limit"
            );
            builder.report.difference(line, &message);
        }
    }
    Ok(())
}

fn quote(entries: &[EntryMatch]) -> String {
    escape_truncated(&descriptor_entries(entries), MAX_QUOTED_CHARS)
}

/// Returns whether one value can match both rules at the first entry where they differ. The lookup
/// then follows only one of them.
fn compete(one: &[EntryMatch], other: &[EntryMatch]) -> bool {
    let covers = |wide: &ValueMatch, narrow: &ValueMatch| {
        !matches!(wide, ValueMatch::Exact(_))
            && Wildcard::new(&wide.to_string()).matches(&narrow.to_string())
    };
    let fork = one.iter().zip(other).find(|(a, b)| a != b);
    fork.is_some_and(|(a, b)| {
        a.key == b.key && (covers(&a.value, &b.value) || covers(&b.value, &a.value))
    })
}

/// Returns the entries of the conditions, followed by the variables that have no condition.
fn build_descriptor(conditions: Vec<EntryMatch>, variables: Vec<String>) -> Vec<DescriptorEntry> {
    let condition_entry = |matcher: EntryMatch| DescriptorEntry {
        shared: matches!(matcher.value, ValueMatch::Wildcard(_))
            && !variables.contains(&matcher.key),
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
    limit: YamlNode<'_>,
    name: &str,
    parse: fn(&str) -> Option<T>,
    report: &mut Report,
) -> Option<Vec<T>> {
    let items = report.list(limit, name);
    let mut parsed = Vec::new();
    for item in &items {
        let text = item.text().unwrap_or_default();
        if let Some(value) = parse(&text) {
            parsed.push(value);
        } else {
            let text = escape_truncated(&text, MAX_QUOTED_CHARS);
            report.skip(item.line(), &format!("unsupported expression: {text}"));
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
    let prefix = unquote(argument.strip_suffix(')')?).filter(|prefix| !prefix.contains('*'))?;
    Some(EntryMatch {
        key: parse_variable(variable)?,
        value: ValueMatch::Wildcard(format!("{prefix}*")),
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
