//! Writes a [`PolicySet`] as a `limits.toml`.

use std::fmt::{self, Display, Formatter};

use ratelimit_core::policy::descriptors::{
    DescriptorRule, EntryMatch, Hits, RuleAction, ValueMatch,
};
use ratelimit_core::policy::{FileOverride, FileOverrideKeys, Limits, Policy, PolicySet, TimeZone};
use ratelimit_core::types::quote_for_toml;
use toml_writer::{ToTomlKey, ToTomlValue, TomlStringBuilder};

use super::pattern::KeyPattern;
use crate::units::format_duration;

/// Renders `set` as a `limits.toml` that parses to the same set. Defaults are written explicitly,
/// except those of `durability`, `tolerance`, `timezone`, `block_for`, `max_pause`, `max_ttl`, `max_keys`,
/// `store_keys` and `secret_keys`, which most policies lack, and of `max_inline_pause`.
pub fn render_policies(set: &PolicySet) -> String {
    LimitsToml(set).to_string()
}

/// The header of the table that has the file overrides of `policy`.
pub fn file_override_table(policy: &str) -> String {
    format!("[policy.{}.override]", policy.to_toml_key())
}

/// The line in that table for an `entry` that has matched `key`.
pub fn file_override_line(key: &str, entry: &FileOverride) -> String {
    let keys = match &entry.keys {
        FileOverrideKeys::Key => KeyPattern::Exact(key.to_owned()).to_string(),
        FileOverrideKeys::Range(range) => range.clone(),
        FileOverrideKeys::Prefix(prefix) => KeyPattern::Prefix(prefix.clone()).to_string(),
    };
    let keys = quote_for_toml(&keys);
    format!("{keys} = {}", limits_value(&entry.limits))
}

struct LimitsToml<'a>(&'a PolicySet);

impl Display for LimitsToml<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self(set) = self;
        writeln!(f, "max_policies = {}", set.max_policies)?;
        writeln!(f, "allow_inline_limits = {}", set.allow_inline_limits)?;
        if let Some(duration) = set.max_inline_pause {
            writeln!(f, "max_inline_pause = {}", quote(format_duration(duration)))?;
        }
        writeln!(f, "ipv6_prefix = {}", set.ipv6_prefix)?;
        for (name, policy) in &set.policies {
            write_policy(f, &name.to_toml_key(), policy)?;
        }
        for (domain, rules) in set.descriptors.domains() {
            writeln!(f, "\n[[envoy]]")?;
            writeln!(f, "domain = {}", quote(domain))?;
            writeln!(f, "headers = {}", quote(rules.headers()))?;
            for rule in rules.rules() {
                write_rule(f, rule)?;
            }
        }
        Ok(())
    }
}

fn write_policy(f: &mut Formatter<'_>, name: &str, policy: &Policy) -> fmt::Result {
    // Without `..`, so that a new field does not compile until it is handled here.
    let Policy {
        limits: _,
        shadow_limits: _,
        on_failure,
        durability,
        shadow,
        exact,
        ranges,
        prefixes,
        literal_overrides,
        tiers,
        tier_shadow_limits: _,
        timezone,
        block_for,
        max_pause,
        max_ttl,
        max_keys,
        store_keys,
        secret_keys,
        tolerance,
    } = policy;
    writeln!(f, "\n[policy.{name}]")?;
    let limits = policy.limit_list().to_strings();
    let key = if limits.len() == 1 { "limit" } else { "limits" };
    writeln!(f, "{key} = {}", list_value(&limits))?;
    writeln!(f, "on_failure = {}", quote(on_failure))?;
    if let Some(durability) = durability {
        writeln!(f, "durability = {}", quote(durability))?;
    }
    if let Some(tolerance) = tolerance {
        writeln!(f, "tolerance = {}", quote(tolerance))?;
    }
    writeln!(f, "shadow = {shadow}")?;
    if *timezone != TimeZone::UTC {
        writeln!(f, "timezone = {}", quote(timezone))?;
    }
    for (key, duration) in [
        ("block_for", block_for),
        ("max_pause", max_pause),
        ("max_ttl", max_ttl),
    ] {
        if let Some(duration) = duration {
            writeln!(f, "{key} = {}", quote(format_duration(*duration)))?;
        }
    }
    if let Some(max_keys) = max_keys {
        writeln!(f, "max_keys = {max_keys}")?;
    }
    if *store_keys {
        writeln!(f, "store_keys = true")?;
    }
    if let Some(secret_keys) = secret_keys {
        writeln!(f, "secret_keys = {secret_keys}")?;
    }
    if !tiers.is_empty() {
        writeln!(f, "\n[policy.{name}.tier]")?;
    }
    for (tier, limits) in policy.tier_lists() {
        let value = list_value(&limits.to_strings());
        writeln!(f, "{} = {value}", tier.to_toml_key())?;
    }
    if policy.overrides().next().is_some() {
        writeln!(f, "\n[policy.{name}.override]")?;
    }
    let line = |name: String, limits: &Limits| {
        let value = limits_value(limits);
        if literal_overrides.contains(&name) {
            format!("{} = {{ limits = {value}, literal = true }}", quote(name))
        } else {
            format!("{} = {value}", quote(name))
        }
    };
    for (key, limits) in exact {
        let pattern = KeyPattern::Exact(key.clone());
        writeln!(f, "{}", line(pattern.to_string(), limits))?;
    }
    for (range, limits) in ranges {
        writeln!(f, "{} = {}", quote(range), limits_value(limits))?;
    }
    for (prefix, limits) in prefixes {
        let pattern = KeyPattern::Prefix(prefix.clone());
        writeln!(f, "{}", line(pattern.to_string(), limits))?;
    }
    Ok(())
}

fn write_rule(f: &mut Formatter<'_>, rule: &DescriptorRule) -> fmt::Result {
    let entries: Vec<_> = rule.entries.iter().map(entry_value).collect();
    writeln!(f, "\n[[envoy.rule]]")?;
    writeln!(f, "match = [{}]", entries.join(", "))?;
    match &rule.action {
        RuleAction::Limit { policy, key } => {
            writeln!(f, "policy = {}", quote(policy))?;
            if let Some(key) = key {
                writeln!(f, "key = {}", quote(key.as_str()))?;
            }
        }
        RuleAction::Unlimited => writeln!(f, "unlimited = true")?,
        RuleAction::Blocked => writeln!(f, "blocked = true")?,
    }
    if let Some(name) = &rule.name {
        writeln!(f, "name = {}", quote(name))?;
    }
    if !rule.replaces.is_empty() {
        let names: Vec<_> = rule.replaces.iter().map(quote).collect();
        writeln!(f, "replaces = [{}]", names.join(", "))?;
    }
    if rule.hits != Hits::default() {
        writeln!(f, "hits = {}", quote(rule.hits))?;
    }
    if rule.allow_refunds {
        writeln!(f, "allow_refunds = true")?;
    }
    Ok(())
}

fn entry_value(entry: &EntryMatch) -> String {
    let key = quote(&entry.key);
    let field = match &entry.value {
        ValueMatch::Any => return format!("{{ key = {key} }}"),
        value if value.needs_quoting() => "exact",
        _ => "value",
    };
    format!("{{ key = {key}, {field} = {} }}", quote(&entry.value))
}

fn limits_value(limits: &Limits) -> String {
    list_value(&limits.to_strings())
}

fn list_value(limits: &[String]) -> String {
    match limits {
        [only] => quote(only),
        limits => {
            let quoted: Vec<_> = limits.iter().map(quote).collect();
            format!("[{}]", quoted.join(", "))
        }
    }
}

/// Formats `value` as a single-line TOML string, which is also valid as a key.
fn quote(value: impl Display) -> String {
    TomlStringBuilder::new(&value.to_string())
        .as_basic()
        .to_toml_value()
}
