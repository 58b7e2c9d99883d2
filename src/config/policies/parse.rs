//! Converts a `limits.toml` into a [`PolicySet`].

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::Duration;

use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::policy::descriptors::{
    DescriptorRule, DescriptorRules, DomainRules, EntryMatch, KeyTemplate, MAX_ENTRIES, RuleAction,
    ValueMatch,
};
use ratelimit_core::policy::{
    LimitError, LimitKind, LimitList, Limits, ListedLimit, MAX_POLICY_NAME_BYTES,
    MAX_RESERVATION_TTL, MAX_WINDOW_MS, Policy, PolicySet, TimeZone, is_policy_name,
};
use ratelimit_core::types::HeaderStyle;
use toml::de::DeValue;

use super::ambiguity::{entry_without_braces, is_stray_limit, is_stray_override};
use super::file_overrides::FileOverrideTarget;
use super::reader::{TomlField, TomlTable};
use super::redundancy::{ineffective_block, redundant_limits};
use super::tolerance::read_tolerance;
use super::{MAX_POLICY_TEXT_BYTES, render_policies};
use crate::diagnostic::{ConfigError, Diagnostic, Severity, Validated};
use crate::source::{Reporter, SourceFile, Span};
use crate::units::suggest_period;

/// The upper bound of `max_policies`. Each policy takes memory and has its own metrics.
const MAX_POLICIES: usize = 65_536;

/// Tiers are plans, which many keys share. A key with limits of its own needs only an override.
const MAX_TIERS: usize = 256;

/// The upper bound of `max_keys`: more than one node can hold.
const MAX_KEYS: usize = 4_000_000_000;

const MAX_BLOCK_FOR: Duration = Duration::from_millis(MAX_WINDOW_MS);

pub(crate) const TOP_LEVEL_KEYS: &[&str] = &[
    "max_policies",
    "allow_inline_limits",
    "max_inline_pause",
    "ipv6_prefix",
    "policy",
    "envoy",
];
pub(super) const POLICY_KEYS: &[&str] = &[
    "limit",
    "limits",
    "on_failure",
    "durability",
    "tolerance",
    "shadow",
    "timezone",
    "block_for",
    "max_pause",
    "max_ttl",
    "max_keys",
    "store_keys",
    "secret_keys",
    "tier",
    "override",
];
const LITERAL_KEYS: &[&str] = &["limits", "literal"];
pub(super) const DOMAIN_KEYS: &[&str] = &["domain", "headers", "rule"];
pub(super) const RULE_KEYS: &[&str] = &[
    "match",
    "policy",
    "key",
    "unlimited",
    "blocked",
    "name",
    "replaces",
    "hits",
    "allow_refunds",
];
pub(super) const ENTRY_KEYS: &[&str] = &["key", "value", "exact"];

/// What a text is read for, which decides how much is demanded of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The first file of a cluster. Unlike in an edit, all of its file overrides are known to be new.
    NewCluster,
    /// A new file, which any cluster must be able to take.
    Cluster,
    /// A new file of a single node, which does not have to fit into a message.
    SingleNode,
    /// Policies that a cluster has accepted before, perhaps under a release that refused less.
    Stored,
}

pub(crate) fn parse(
    source: &SourceFile,
    purpose: Purpose,
) -> Result<Validated<PolicySet>, ConfigError> {
    let (root, reporter) = source.parse();
    let mut parser = PolicyParser {
        reporter: &reporter,
        purpose,
        policy_names: BTreeSet::new(),
        concurrency_policies: BTreeSet::new(),
        ipv6_prefix: Ipv6Prefix::default(),
    };
    let set = parser.policy_set(&TomlTable::root(root.get_ref(), &reporter));
    let mut set = reporter.finish(set)?;
    if set.value.is_empty() {
        set.warnings.push(Diagnostic::new(
            Severity::Warning,
            source.name(),
            None,
            "the file defines no policies, so every check will fail",
            Some("add one, such as `policy.api.limit = \"100/min\"`"),
        ));
    }
    if matches!(purpose, Purpose::NewCluster | Purpose::Cluster) {
        set.warnings.extend(check_length(source, &set.value));
    }
    Validated::new(set.value, set.warnings)
}

/// `policy apply` sends the file as it is written, and a node sends its own file as it is rendered.
fn check_length(source: &SourceFile, set: &PolicySet) -> Option<Diagnostic> {
    let written = source.text().len();
    let rendered = render_policies(set).len();
    let length = if written > MAX_POLICY_TEXT_BYTES {
        format!("the file has {written} bytes")
    } else if rendered > MAX_POLICY_TEXT_BYTES {
        format!("with their defaults written out, the policies have {rendered} bytes")
    } else {
        return None;
    };
    Some(Diagnostic::new(
        Severity::Error,
        source.name(),
        None,
        &format!("{length}, but a cluster accepts at most {MAX_POLICY_TEXT_BYTES}"),
        Some(
            "move the overrides of single keys out of the file, with `ratelimitctl override import`",
        ),
    ))
}

/// Each method reports the errors in its part of the file and returns what it could read.
struct PolicyParser<'a> {
    reporter: &'a Reporter<'a>,
    purpose: Purpose,
    /// Includes invalid policies, so that rules which refer to them cause no further errors.
    policy_names: BTreeSet<&'a str>,
    /// The policies with a concurrency limit, also in a tier or a file override.
    concurrency_policies: BTreeSet<&'a str>,
    ipv6_prefix: Ipv6Prefix,
}

impl<'a> PolicyParser<'a> {
    fn policy_set(&mut self, root: &TomlTable<'a>) -> PolicySet {
        let others = [("policy.NAME", POLICY_KEYS)];
        root.deny_unknown_keys(TOP_LEVEL_KEYS, &others);
        let mut set = PolicySet::default();
        if let Some(field) = root.get("max_policies")
            && let Some(max) = field.integer(1..=MAX_POLICIES)
        {
            set.max_policies = max;
        }
        set.allow_inline_limits = root.flag("allow_inline_limits");
        set.max_inline_pause = root
            .get("max_inline_pause")
            .and_then(|field| field.duration(MAX_BLOCK_FOR));
        if let Some(field) = root.get("ipv6_prefix") {
            let bounds = Ipv6Prefix::MIN.bits().into()..=Ipv6Prefix::MAX.bits().into();
            let bits = field.integer(bounds);
            let prefix = bits.and_then(|bits| Ipv6Prefix::new(bits.try_into().ok()?));
            // After an error, use the longest prefix, so that no file override fails because of it.
            self.ipv6_prefix = prefix.unwrap_or(Ipv6Prefix::MAX);
        }
        set.ipv6_prefix = self.ipv6_prefix;

        if let Some(policies) = root.subtable("policy") {
            self.add_policies(&policies, &mut set);
        }
        if let Some(field) = root.get("envoy") {
            set.descriptors = self.descriptor_rules(root, &field);
        }
        set
    }

    fn add_policies(&mut self, policies: &TomlTable<'a>, set: &mut PolicySet) {
        for (index, (key, field)) in policies.entries().into_iter().enumerate() {
            let name = field.key;
            self.policy_names.insert(name);
            if index == set.max_policies {
                let message = format!("policy `{name}` exceeds `max_policies` ({index})");
                let hint = "raise `max_policies` at the top level";
                self.reporter.error(&key.span(), message, Some(hint));
            }
            self.check_name("policy", name, &key.span());
            if let Some(table) = field.table(policies)
                && let Some(policy) = self.policy(&table)
            {
                if policy
                    .all_limits()
                    .any(|limits| limits.contains(LimitKind::Concurrency))
                {
                    self.concurrency_policies.insert(name);
                }
                set.policies.insert(name.to_owned(), policy);
            }
        }
    }

    /// Checks the name of a policy or a tier.
    fn check_name(&self, noun: &str, name: &str, span: &Span) {
        if !is_policy_name(name) {
            let hint = format!(
                "use 1 to {MAX_POLICY_NAME_BYTES} ASCII letters, digits, `-`, `_`, `.` or `:`"
            );
            let message = format!("invalid {noun} name `{}`", truncate(name));
            self.reporter.error(span, message, Some(&hint));
        }
    }

    fn policy(&self, table: &TomlTable<'a>) -> Option<Policy> {
        table.deny_unknown_keys(POLICY_KEYS, &[("", TOP_LEVEL_KEYS)]);
        let limits = self.policy_limits(table);
        let on_failure = table.get("on_failure").and_then(|field| field.one_of());
        let durability = table.get("durability").and_then(|field| field.one_of());
        let shadow = table.flag("shadow");
        let store_keys = table.flag("store_keys");
        let secret_keys = table.get("secret_keys").and_then(|field| field.boolean());

        let timezone = table
            .get("timezone")
            .and_then(|field| self.timezone(&field));
        let duration = |key, max| table.get(key)?.duration(max);
        let block_for = duration("block_for", MAX_BLOCK_FOR);
        let max_pause = duration("max_pause", MAX_BLOCK_FOR);
        let max_ttl = duration("max_ttl", MAX_RESERVATION_TTL);
        let max_keys = table
            .get("max_keys")
            .and_then(|field| field.integer(1..=MAX_KEYS));

        let tiers = table
            .subtable("tier")
            .map_or_else(BTreeMap::new, |table| self.tiers(&table));
        let file_overrides = table
            .subtable("override")
            .map_or_else(BTreeMap::new, |table| self.file_overrides(&table));
        if secret_keys == Some(true)
            && !file_overrides.keys().all(FileOverrideTarget::is_address)
            && let Some(field) = table.get("secret_keys")
        {
            let message = "file overrides match the text of keys, which `secret_keys` hides";
            let hint = "keep only IP addresses and ranges in the `override` table, and set the \
                        limits of other keys with `ratelimitctl override set`";
            self.reporter.error(&field.span, message, Some(hint));
        }

        // Return for invalid limits only now, so that the policy's other errors are reported too.
        let limits = limits?;
        let mut policy = Policy::new(limits.enforced);
        policy.shadow_limits = limits.shadow;
        policy.on_failure = on_failure.unwrap_or_default();
        policy.durability = durability;
        policy.shadow = shadow;
        policy.timezone = timezone.unwrap_or_default();
        policy.block_for = block_for;
        policy.max_pause = max_pause;
        policy.max_ttl = max_ttl;
        policy.max_keys = max_keys.map(|max| max as u64);
        policy.store_keys = store_keys;
        policy.secret_keys = secret_keys;
        for (name, limits) in tiers {
            if let Some(shadow) = limits.shadow {
                policy.tier_shadow_limits.insert(name.clone(), shadow);
            }
            policy.tiers.insert(name, limits.enforced);
        }
        for (target, (limits, is_literal)) in file_overrides {
            if is_literal {
                policy.literal_overrides.insert(target.name());
            }
            match target {
                FileOverrideTarget::Key(key) => policy.exact.insert(key, limits),
                FileOverrideTarget::Range(range) => policy.ranges.insert(range, limits),
                FileOverrideTarget::Prefix(prefix) => policy.prefixes.insert(prefix, limits),
            };
        }
        if let Some(field) = table.get("block_for")
            && let Some((message, hint)) = ineffective_block(&policy)
        {
            self.reporter.warn(&field.span, message, Some(hint));
        }
        if let Some(field) = table.get("tolerance") {
            policy.tolerance = read_tolerance(&field, &policy, self.reporter);
        }
        Some(policy)
    }

    /// Reads `limit` or `limits`. Exactly one of them must be present.
    fn policy_limits(&self, table: &TomlTable<'a>) -> Option<LimitList> {
        let Some(list) = table.get("limits") else {
            let single = table.require("limit", "\"100/min\"")?;
            if single.value.is_array() {
                let hint = "for several limits, write `limits = […]`";
                single.wrong_type("a string", Some(hint));
                return None;
            }
            return self.limits_in_string(&single, "a string");
        };
        if let Some(single) = table.get("limit") {
            let later = std::cmp::max_by_key(&single.span, &list.span, |span| span.start);
            let message = format!("[{}] has both `limit` and `limits`", table.name);
            let hint = "move all limits into `limits`";
            self.reporter.error(later, message, Some(hint));
            self.limits_in_string(&single, "a string");
        } else if list.value.is_str() {
            let hint = "for a single limit, write `limit = \"…\"`";
            list.wrong_type("an array of strings", Some(hint));
            return None;
        }
        self.limits(&list)
    }

    fn timezone(&self, field: &TomlField<'a>) -> Option<TimeZone> {
        let text = field.string()?;
        let error = match text.parse::<TimeZone>() {
            Ok(zone) => return Some(zone),
            Err(error) => error,
        };

        // Suggest `America/New_York` for "new york", or else a name with a similar spelling.
        let names = TimeZone::names();
        let city = format!("/{}", text.to_lowercase().replace(' ', "_"));
        let zone_of_city = names
            .iter()
            .find(|name| name.to_lowercase().ends_with(&city));
        let hint = match zone_of_city {
            Some(name) => Some(format!("did you mean `{name}`?")),
            None => self
                .reporter
                .did_you_mean(text, names.iter().map(String::as_str)),
        };
        self.reporter.error(&field.span, error, hint.as_deref());
        None
    }

    fn tiers(&self, table: &TomlTable<'a>) -> BTreeMap<String, LimitList> {
        let mut tiers = BTreeMap::new();
        for (index, (key, field)) in table.entries().into_iter().enumerate() {
            let name = field.key;
            self.check_name("tier", name, &key.span());
            if index == MAX_TIERS {
                let message = format!("[{}] has more than {MAX_TIERS} tiers", table.name);
                let hint = "for limits that only one key has, set an override instead";
                self.reporter.error(&key.span(), message, Some(hint));
            }
            let is_bare = self.reporter.slice(&key.span()) == name;
            if is_stray_override(name) {
                let message = format!("a tier in [{}] is named like an address", table.name);
                let hint = "move the line under [policy.NAME.override]";
                self.refuse_if_new(&key.span(), message, hint);
            }
            if is_bare && self.report_stray_setting(table, &field, &key.span()) {
                continue;
            }
            if field.value.is_table() {
                let hint = "write `NAME = [\"600/min\", …]`, and quote a name that contains dots";
                let expected = "a limit or an array of limits";
                field.wrong_type(expected, Some(hint));
            } else if let Some(limits) = self.limits(&field) {
                tiers.insert(name.to_owned(), limits);
            }
        }
        tiers
    }

    /// Returns the limits of each entry, and whether it is literal.
    fn file_overrides(
        &self,
        table: &TomlTable<'a>,
    ) -> BTreeMap<FileOverrideTarget, (Limits, bool)> {
        let mut file_overrides = BTreeMap::new();
        for (key, mut field) in table.entries() {
            let text = field.key;
            let is_bare = self.reporter.slice(&key.span()) == text;
            if is_bare && self.report_stray_setting(table, &field, &key.span()) {
                continue;
            }
            // Diagnostics are logged, so they must not mention the rate limit key.
            field.key = "override";
            let target =
                FileOverrideTarget::read(text, self.ipv6_prefix, &key.span(), self.reporter);
            let Some((field, is_literal)) = self.unwrap_literal(table, field) else {
                continue;
            };
            if let Some(target) = &target {
                self.check_meaning(target, is_literal, &key.span());
            }
            let mistake_hint = match field.value {
                DeValue::Integer(_) | DeValue::Boolean(_) if TOP_LEVEL_KEYS.contains(&text) => {
                    Some(format!("`{text}` belongs at the top level"))
                }
                DeValue::Table(_) => Some("quote a key that contains dots: \"10.0.0.1\"".into()),
                _ => None,
            };
            if let Some(hint) = mistake_hint {
                let expected = "a limit or an array of limits";
                field.wrong_type(expected, Some(&hint));
            } else if let Some(limits) = self.enforced_limits(&field)
                && let Some(target) = target
                && file_overrides
                    .insert(target, (limits, is_literal))
                    .is_some()
            {
                let message = "an earlier file override is for the same addresses";
                let hint = "remove one of the two";
                self.reporter.error(&key.span(), message, Some(hint));
            }
        }
        file_overrides
    }

    /// Takes the limits out of `{ limits = …, literal = true }`. Any other value is returned as it is.
    fn unwrap_literal(
        &self,
        parent: &TomlTable<'a>,
        field: TomlField<'a>,
    ) -> Option<(TomlField<'a>, bool)> {
        if field.value.get("literal").is_none() {
            return Some((field, false));
        }
        let table = field.table(parent)?;
        table.deny_unknown_keys(LITERAL_KEYS, &[]);
        // Otherwise a text that the previous release cannot read would leave no mark on its policy.
        if let Some(literal) = table.get("literal")
            && literal.boolean() == Some(false)
        {
            let hint = "for an ordinary entry, write only its limits";
            self.reporter
                .error(&literal.span, "`literal` can only be true", Some(hint));
        }
        Some((table.require("limits", "\"blocked\"")?, true))
    }

    /// Reports a file override that would match other keys than it says.
    ///
    /// A file alone does not show whether an edit has added the entry. So this is usually a warning,
    /// and [`check_file_overrides`](super::check_file_overrides) refuses the edit.
    fn check_meaning(&self, target: &FileOverrideTarget, is_literal: bool, span: &Span) {
        match (target.mistake(self.ipv6_prefix), is_literal) {
            (Some((message, hint)), false) if self.purpose == Purpose::NewCluster => {
                self.reporter.error(span, message, Some(&hint));
            }
            (Some((message, hint)), false) => {
                let message =
                    format!("{message}, so the limiter refuses it unless it is active already");
                self.reporter.warn(span, message, Some(&hint));
            }
            (None, true) if !matches!(target, FileOverrideTarget::Key(_)) => {
                let message = "`literal` does not turn a range or a prefix into one key";
                let hint = "remove it; for a key that ends with an asterisk, write `\\*`";
                self.reporter.error(span, message, Some(hint));
            }
            _ => {}
        }
    }

    /// Reports a policy's setting that was written under its `tier` or `override` header, and returns
    /// whether it did.
    ///
    /// `shadow = "10/min"` is a tier, because the setting of that name takes no limit.
    fn report_stray_setting(
        &self,
        table: &TomlTable<'a>,
        field: &TomlField<'a>,
        span: &Span,
    ) -> bool {
        let name = field.key;
        let is_stray = if is_stray_limit(name) {
            self.purpose != Purpose::Stored
        } else {
            let is_limit = |text: &str| text.parse::<LimitList>().is_ok();
            let has_limits = field.value.is_array() || field.value.as_str().is_some_and(is_limit);
            POLICY_KEYS.contains(&name) && !has_limits
        };
        if is_stray {
            let message = format!("the setting `{name}` is under the header [{}]", table.name);
            let hint = "move the line above that header; if a tier or key has this name, quote it";
            self.reporter.error(span, message, Some(hint));
        }
        is_stray
    }

    /// Reports an error that must not keep stored policies from loading.
    fn refuse_if_new(&self, span: &Span, message: String, hint: &str) {
        if self.purpose != Purpose::Stored {
            self.reporter.error(span, message, Some(hint));
        }
    }

    /// Like [`Self::limits`], where there can be no shadow limit.
    fn enforced_limits(&self, field: &TomlField<'a>) -> Option<Limits> {
        let limits = self.limits(field)?;
        if let Some(entry) = limits.entries().iter().find(|entry| entry.is_shadow) {
            let text = entry.to_string();
            self.reporter
                .error(&field.span, LimitError::Shadow { text }, None);
        }
        Some(limits.enforced)
    }

    /// Reads a string of limits, or an array with one limit per element.
    fn limits(&self, field: &TomlField<'a>) -> Option<LimitList> {
        let Some(elements) = field.elements() else {
            return self.limits_in_string(field, "a limit or an array of limits");
        };
        if let [only] = elements.as_slice() {
            return self.limits_in_string(only, "an array of strings");
        }

        let entries: Vec<ListedLimit> = elements
            .iter()
            .filter_map(|element| self.parse_limit(element, "an array of strings"))
            .collect();
        if entries.len() < elements.len() {
            return None;
        }
        self.warn_about_redundant(&entries, |index| &elements[index].span);
        LimitList::new(&entries)
            .map_err(|error| self.reporter.error(&field.span, error, None))
            .ok()
    }

    fn limits_in_string(&self, field: &TomlField<'a>, expected: &str) -> Option<LimitList> {
        let limits: LimitList = self.parse_limit(field, expected)?;
        self.warn_about_redundant(&limits.entries(), |_| &field.span);
        Some(limits)
    }

    fn warn_about_redundant<'s>(
        &self,
        limits: &[ListedLimit],
        span_of: impl Fn(usize) -> &'s Span,
    ) {
        for (index, stricter) in redundant_limits(limits) {
            let limit = limits[index];
            let stricter = limits[stricter];
            let message = if limit == stricter {
                format!("duplicate limit `{limit}`")
            } else {
                format!("`{limit}` has no effect because `{stricter}` is always reached first")
            };
            let hint = "remove it, or check the numbers";
            self.reporter.warn(span_of(index), message, Some(hint));
        }
    }

    fn parse_limit<T: FromStr<Err = LimitError>>(
        &self,
        field: &TomlField<'a>,
        expected: &str,
    ) -> Option<T> {
        let text = field.string_expecting(expected)?;
        let error = match text.parse() {
            Ok(limit) => return Some(limit),
            Err(error) => error,
        };

        // `part` is the piece of the text to underline, or empty for all of it.
        let (part, hint) = match &error {
            LimitError::Permits { text }
            | LimitError::ThousandsSeparator { text, .. }
            | LimitError::Window { text }
            | LimitError::CalendarUnit { text, .. }
            | LimitError::Burst { text }
            | LimitError::NotAlone { text } => (text.as_str(), None),
            LimitError::Unit { text } | LimitError::CalendarPeriod { text } => {
                let hint = suggest_period(text).map(|unit| format!("did you mean `{unit}`?"));
                (text.as_str(), hint)
            }
            LimitError::Syntax { text } => {
                let number = text.split(' ').next().unwrap_or_default();
                let concurrent = format!("{number} concurrent");
                let known = ["unlimited", "blocked", concurrent.as_str()];
                ("", self.reporter.did_you_mean(text, known))
            }
            _ => ("", None),
        };

        let message = if part.is_empty() || part == text {
            error.to_string()
        } else {
            format!("invalid limit `{}`: {error}", truncate(text))
        };
        let span = self.reporter.subspan(&field.span, part);
        self.reporter.error(&span, message, hint.as_deref());
        None
    }

    /// Reads the `[[envoy]]` tables.
    fn descriptor_rules(&self, root: &TomlTable<'a>, field: &TomlField<'a>) -> DescriptorRules {
        let mut domains = DescriptorRules::default();
        for table in field.tables(root, "an array of tables ([[envoy]])") {
            let rules = self.domain_rules(&table);
            if let Some(field) = table.require("domain", "\"…\"")
                && let Some(name) = field.non_empty_string()
            {
                if domains.domain(name).is_some() {
                    let message = format!("duplicate domain `{}`", truncate(name));
                    let hint = "move all its rules under one [[envoy]]";
                    self.reporter.error(&field.span, message, Some(hint));
                }
                domains.insert(name.to_owned(), rules);
            }
        }
        domains
    }

    fn domain_rules(&self, domain: &TomlTable<'a>) -> DomainRules {
        let others = [("envoy.rule", RULE_KEYS), ("", TOP_LEVEL_KEYS)];
        domain.deny_unknown_keys(DOMAIN_KEYS, &others);
        let headers = domain.get("headers").and_then(|field| field.one_of());
        let tables = domain.get("rule").map_or_else(Vec::new, |field| {
            let expected = "an array of tables ([[envoy.rule]])";
            field.tables(domain, expected)
        });
        let names: BTreeSet<&str> = tables
            .iter()
            .filter_map(|table| table.get("name")?.value.as_str())
            .collect();

        let mut rules = Vec::new();
        let mut spans = Vec::new();
        let mut seen = BTreeSet::new();
        for table in &tables {
            let Some(rule) = self.rule(table, &names) else {
                continue;
            };
            let Some(field) = table.get("match") else {
                continue;
            };
            if !seen.insert(rule.entries.clone()) {
                let message = "an earlier rule of this domain matches the same entries";
                let hint = "remove one of the two";
                self.reporter.error(&field.span, message, Some(hint));
            }
            rules.push(rule);
            spans.push(field.span);
        }

        let rules = DomainRules::new(headers.unwrap_or(HeaderStyle::None), rules);
        for (rule, span) in rules.rules().iter().zip(&spans) {
            if let Some(earlier) = rules.hiding_wildcard(rule) {
                let message = format!("the earlier `{}` matches first", truncate(earlier));
                let hint = "put the more specific rule first";
                self.reporter.warn(span, message, Some(hint));
            }
        }
        rules
    }

    /// `names` holds the names of all rules of the domain.
    fn rule(&self, table: &TomlTable<'a>, names: &BTreeSet<&str>) -> Option<DescriptorRule> {
        let others = [("envoy", DOMAIN_KEYS), ("", TOP_LEVEL_KEYS)];
        table.deny_unknown_keys(RULE_KEYS, &others);
        let entries = self.rule_entries(table);
        let action = self.rule_action(table);
        let name = table.get("name").and_then(|field| field.non_empty_string());
        let replaces = table
            .get("replaces")
            .map_or_else(Vec::new, |field| self.replaces(&field, name, names));
        let hits = table.get("hits").and_then(|field| field.one_of());
        let allow_refunds = table.flag("allow_refunds");

        let entries = entries?;
        let mut action = action?;
        match (&mut action, table.get("key")) {
            (_, None) => {}
            (RuleAction::Limit { key, .. }, Some(field)) => {
                *key = self.key_template(&field, &entries);
            }
            (_, Some(field)) => {
                let message = "`key` is allowed only in a rule with `policy`";
                self.reporter.error(&field.span, message, None);
            }
        }
        Some(DescriptorRule {
            entries,
            action,
            name: name.map(str::to_owned),
            replaces,
            hits: hits.unwrap_or_default(),
            allow_refunds,
        })
    }

    fn replaces(
        &self,
        field: &TomlField<'a>,
        own_name: Option<&str>,
        names: &BTreeSet<&str>,
    ) -> Vec<String> {
        let expected = "an array of rule names";
        let Some(elements) = field.elements() else {
            field.wrong_type(expected, None);
            return Vec::new();
        };
        let read = |element: &TomlField<'a>| {
            let name = element.string_expecting(expected)?;
            if own_name == Some(name) {
                let message = "a rule cannot replace itself";
                self.reporter.error(&element.span, message, None);
            } else if !names.contains(name) {
                let message = format!("no rule of this domain is named `{}`", truncate(name));
                let hint = self.reporter.did_you_mean(name, names.iter().copied());
                let hint = hint.as_deref().unwrap_or("give the replaced rule a `name`");
                self.reporter.error(&element.span, message, Some(hint));
            }
            Some(name.to_owned())
        };
        elements.iter().filter_map(read).collect()
    }

    fn rule_action(&self, table: &TomlTable<'a>) -> Option<RuleAction> {
        let policy = table.get("policy").map(|field| self.policy_name(&field));
        let unlimited = table.flag("unlimited");
        let blocked = table.flag("blocked");
        match (policy, unlimited, blocked) {
            (Some(policy), false, false) => Some(RuleAction::Limit {
                policy: policy?.to_owned(),
                key: None,
            }),
            (None, true, false) => Some(RuleAction::Unlimited),
            (None, false, true) => Some(RuleAction::Blocked),
            (None, false, false) => {
                table.require("policy", "\"…\"");
                None
            }
            _ => {
                let message = "a rule must have only one of `policy`, `unlimited` and `blocked`";
                self.reporter.error(&table.span, message, None);
                None
            }
        }
    }

    /// Reads a reference to a policy of this file.
    fn policy_name(&self, field: &TomlField<'a>) -> Option<&'a str> {
        let name = field.string()?;
        if !self.policy_names.contains(name) {
            let message = format!("unknown policy `{}`", truncate(name));
            let known = self.policy_names.iter().copied();
            let suggestion = self.reporter.did_you_mean(name, known);
            let hint = suggestion
                .as_deref()
                .unwrap_or("define it as [policy.NAME]");
            self.reporter.error(&field.span, message, Some(hint));
        } else if self.concurrency_policies.contains(name) {
            let message = format!(
                "policy `{name}` has a concurrency limit, which needs reservations, but Envoy \
                 only checks"
            );
            let hint =
                "use a policy with no concurrency limit, also in its tiers and file overrides";
            self.reporter.error(&field.span, message, Some(hint));
        }
        Some(name)
    }

    fn key_template(&self, field: &TomlField<'a>, entries: &[EntryMatch]) -> Option<KeyTemplate> {
        let template = KeyTemplate::parse(field.string()?)
            .inspect_err(|error| self.reporter.error(&field.span, error, None))
            .ok()?;
        let names = entries.iter().map(|entry| entry.key.as_str());
        if let Some(missing) = template.first_missing_entry(&names) {
            let message = format!("`match` has no entry `{}`", truncate(&missing));
            let span = self.reporter.subspan(&field.span, &missing);
            let hint = self.reporter.did_you_mean(&missing, names);
            self.reporter.error(&span, message, hint.as_deref());
        } else if let Some(name) = entry_without_braces(&template, entries) {
            let name = truncate(name);
            let message =
                format!("`key` has `{name}` as plain text, so all its values would share one key");
            let hint = format!(
                "write `{{{name}}}` for the entry's value, or give a shared key another name, \
                 such as \"all\""
            );
            self.refuse_if_new(&field.span, message, &hint);
        }
        Some(template)
    }

    fn rule_entries(&self, rule: &TomlTable<'a>) -> Option<Vec<EntryMatch>> {
        let field = rule.require("match", "[{ key = \"…\" }]")?;
        let expected = "an array of `{ key = \"…\", value = \"…\" }` entries";
        let tables = field.tables(rule, expected);
        let count = field.value.as_array()?.len();
        if !(1..=MAX_ENTRIES).contains(&count) {
            let message = format!("`match` must have 1 to {MAX_ENTRIES} entries, not {count}");
            self.reporter.error(&field.span, message, None);
        }
        let entries: Vec<_> = tables.iter().filter_map(|t| self.rule_entry(t)).collect();
        (entries.len() == tables.len()).then_some(entries)
    }

    fn rule_entry(&self, table: &TomlTable<'a>) -> Option<EntryMatch> {
        table.deny_unknown_keys(ENTRY_KEYS, &[]);
        let value = match (table.get("value"), table.get("exact")) {
            (None, None) => Some(ValueMatch::Any),
            (Some(field), None) => self.value_match(&field),
            (None, Some(field)) => {
                let text = field.string();
                text.map(|text| ValueMatch::Exact(text.to_owned()))
            }
            (Some(_), Some(field)) => {
                let message = "an entry must have only one of `value` and `exact`";
                self.reporter.error(&field.span, message, None);
                None
            }
        };
        let key = table.require("key", "\"…\"")?;
        Some(EntryMatch {
            key: key.non_empty_string()?.to_owned(),
            value: value?,
        })
    }

    fn value_match(&self, field: &TomlField<'a>) -> Option<ValueMatch> {
        let text = field.string()?;
        if text.is_empty() {
            let hint = "omit `value` to match any value";
            self.reporter
                .error(&field.span, "`value` is empty", Some(hint));
            return None;
        }
        let hint = "to match this text literally, write `exact` instead of `value`";
        ValueMatch::parse(text)
            .inspect_err(|error| self.reporter.error(&field.span, error, Some(hint)))
            .ok()
    }
}

/// Shortens text from the file for use in a message.
fn truncate(text: &str) -> String {
    const MAX_CHARS: usize = 40;
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
