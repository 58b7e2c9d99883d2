//! Typed access to a parsed TOML document.
//!
//! An accessor that finds a wrong value reports it and returns `None`, so the caller can continue
//! and find further errors. The result of such a run is discarded.

use std::ops::RangeInclusive;
use std::time::Duration;

use strum::VariantArray;
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};
use toml_writer::ToTomlKey;

use crate::source::{Reporter, Span, TableKeys};
use crate::suggest;
use crate::units::{UnitError, format_duration, parse_duration};

/// A TOML table and its position.
#[derive(Debug, Clone)]
pub(super) struct TomlTable<'a> {
    /// The dotted name, or empty for the top level.
    pub(super) name: String,
    /// The span of the table's header.
    pub(super) span: Span,
    entries: &'a DeTable<'a>,
    reporter: &'a Reporter<'a>,
}

impl<'a> TomlTable<'a> {
    pub(super) const fn root(entries: &'a DeTable<'a>, reporter: &'a Reporter<'a>) -> Self {
        Self {
            name: String::new(),
            span: 0..0,
            entries,
            reporter,
        }
    }

    pub(super) fn get(&self, key: &'static str) -> Option<TomlField<'a>> {
        let value = self.entries.get(key)?;
        Some(TomlField::new(key, value, self.reporter))
    }

    /// Reads a boolean that defaults to `false`.
    pub(super) fn flag(&self, key: &'static str) -> bool {
        self.get(key).and_then(|field| field.boolean()) == Some(true)
    }

    pub(super) fn subtable(&self, key: &'static str) -> Option<Self> {
        self.get(key)?.table(self)
    }

    /// Like [`Self::get`], but reports a missing key. `example` is a sample value for the hint.
    pub(super) fn require(&self, key: &'static str, example: &str) -> Option<TomlField<'a>> {
        let field = self.get(key);
        // The key may be on a line that failed to parse.
        if field.is_none() && !self.reporter.has_syntax_errors() {
            let message = format!("missing `{key}` in [{}]", self.name);
            let hint = format!("add `{key} = {example}`");
            self.reporter.error(&self.span, message, Some(&hint));
        }
        field
    }

    /// Returns the keys and values in file order.
    pub(super) fn entries(&self) -> Vec<(&'a Spanned<DeString<'a>>, TomlField<'a>)> {
        let mut entries: Vec<_> = self
            .entries
            .iter()
            .map(|(key, value)| (key, TomlField::new(key.get_ref(), value, self.reporter)))
            .collect();
        entries.sort_by_key(|(key, _)| key.span().start);
        entries
    }

    /// Reports every key that is not in `known`. `others` lists tables where a key may belong.
    pub(super) fn deny_unknown_keys(&self, known: &[&str], others: &[TableKeys<'_>]) {
        for (key, field) in self.entries() {
            if known.contains(&field.key) {
                continue;
            }
            let hint = self.header_hint(&field);
            self.reporter
                .unknown_key(key, (&self.name, known), others, hint);
        }
    }

    /// Suggests a header for an unknown `field` of this table that seems to define a policy.
    fn header_hint(&self, field: &TomlField<'a>) -> Option<String> {
        // TOML reads `[policy.api.v2]` as a table `v2` inside the policy `api`.
        if let Some(policy) = self.name.strip_prefix("policy.") {
            let name = format!("{policy}.{}", field.key);
            let hint = format!("quote a name that contains dots: [policy.\"{name}\"]");
            return field.value.is_table().then_some(hint);
        }
        if !self.name.is_empty() {
            return None;
        }
        let has_limit =
            |value: &DeValue<'_>| value.get("limit").is_some() || value.get("limits").is_some();
        let first = field.value.as_table().and_then(|table| table.iter().next());
        let name = match (field.key, first) {
            // `[policies]`, either empty or with a limit of its own.
            ("policies", None) => "NAME",
            ("policies", Some(_)) if has_limit(field.value) => "NAME",
            // `[api]`, without the `policy.` in front.
            (name, _) if has_limit(field.value) => name,
            // `[policies.api]`, or a misspelling such as `[polcy.api]`.
            (key, Some((name, value))) if key == "policies" || has_limit(value.get_ref()) => {
                name.get_ref().as_ref()
            }
            _ => return None,
        };
        Some(format!("did you mean `[policy.{}]`?", name.to_toml_key()))
    }
}

/// A value with its key and position.
#[derive(Debug, Clone)]
pub(super) struct TomlField<'a> {
    /// The key that diagnostics mention.
    pub(super) key: &'a str,
    pub(super) value: &'a DeValue<'a>,
    pub(super) span: Span,
    reporter: &'a Reporter<'a>,
}

impl<'a> TomlField<'a> {
    fn new(key: &'a str, value: &'a Spanned<DeValue<'a>>, reporter: &'a Reporter<'a>) -> Self {
        Self {
            key,
            value: value.get_ref(),
            span: value.span(),
            reporter,
        }
    }

    /// Returns the elements if the value is an array. Reports nothing otherwise.
    pub(super) fn elements(&self) -> Option<Vec<Self>> {
        let items = self.value.as_array()?.iter();
        let elements = items.map(|item| Self::new(self.key, item, self.reporter));
        Some(elements.collect())
    }

    pub(super) fn table(&self, parent: &TomlTable<'_>) -> Option<TomlTable<'a>> {
        let Some(entries) = self.value.as_table() else {
            self.wrong_type("a table", None);
            return None;
        };
        Some(TomlTable {
            name: match parent.name.as_str() {
                "" => self.key.to_owned(),
                parent => format!("{parent}.{}", self.key),
            },
            span: self.span.clone(),
            entries,
            reporter: self.reporter,
        })
    }

    /// Returns the tables of an array. `expected` describes the array for the error message.
    pub(super) fn tables(&self, parent: &TomlTable<'_>, expected: &str) -> Vec<TomlTable<'a>> {
        let Some(elements) = self.elements() else {
            self.wrong_type(expected, None);
            return Vec::new();
        };
        elements
            .iter()
            .filter_map(|element| element.table(parent))
            .collect()
    }

    pub(super) fn string(&self) -> Option<&'a str> {
        self.string_expecting("a string")
    }

    /// Like [`Self::string`], with a custom description for the error message.
    pub(super) fn string_expecting(&self, expected: &str) -> Option<&'a str> {
        let text = self.value.as_str();
        if text.is_none() {
            let is_scalar = !self.value.is_array() && !self.value.is_table();
            self.wrong_type(expected, is_scalar.then_some("add quotes"));
        }
        text
    }

    pub(super) fn non_empty_string(&self) -> Option<&'a str> {
        let text = self.string()?;
        if text.is_empty() {
            self.reporter
                .error(&self.span, format!("`{}` is empty", self.key), None);
            return None;
        }
        Some(text)
    }

    pub(super) fn boolean(&self) -> Option<bool> {
        let value = self.value.as_bool();
        if value.is_none() {
            let is_quoted = matches!(self.value.as_str(), Some("true" | "false"));
            let hint = is_quoted.then_some("remove the quotes");
            self.wrong_type("true or false", hint);
        }
        value
    }

    pub(super) fn integer(&self, bounds: RangeInclusive<usize>) -> Option<usize> {
        let Some(integer) = self.value.as_integer() else {
            let is_quoted = self
                .value
                .as_str()
                .is_some_and(|s| s.parse::<u64>().is_ok());
            let hint = is_quoted.then_some("remove the quotes");
            self.wrong_type("an integer", hint);
            return None;
        };
        let value = usize::from_str_radix(integer.as_str(), integer.radix())
            .ok()
            .filter(|value| bounds.contains(value));
        if value.is_none() {
            let (min, max) = bounds.into_inner();
            let message = format!("`{}` must be from {min} to {max}", self.key);
            self.reporter.error(&self.span, message, None);
        }
        value
    }

    /// Returns a duration from 1 ms to `max`.
    pub(super) fn duration(&self, max: Duration) -> Option<Duration> {
        const EXAMPLE: &str = "write a duration such as \"30s\" or \"10min\"";
        let key = self.key;
        let Some(text) = self.value.as_str() else {
            self.wrong_type("a string", Some(EXAMPLE));
            return None;
        };
        let (message, hint) = match parse_duration(text) {
            Ok(duration) if !duration.is_zero() && duration <= max => return Some(duration),
            Ok(_) | Err(UnitError::TooLarge(_)) => (
                format!("`{key}` must be from 1ms to {}", format_duration(max)),
                format!("choose a value in this range, or remove `{key}`"),
            ),
            Err(error) => (
                format!("invalid `{key}`: {error}"),
                match error {
                    UnitError::UnknownUnit {
                        suggestion: Some(unit),
                        ..
                    } => format!("did you mean `{unit}`?"),
                    _ => EXAMPLE.to_owned(),
                },
            ),
        };
        self.reporter.error(&self.span, message, Some(&hint));
        None
    }

    /// Returns the variant whose name equals the value.
    pub(super) fn one_of<T>(&self) -> Option<T>
    where
        T: VariantArray + Copy + Into<&'static str>,
    {
        let names = || T::VARIANTS.iter().copied().map(T::into);
        let expected = suggest::alternatives(names());
        let text = self.string_expecting(&expected)?;
        let variant = T::VARIANTS.iter().find(|&&variant| variant.into() == text);
        if variant.is_none() {
            let message = format!("`{}` must be {expected}, not \"{text}\"", self.key);
            let hint = self.reporter.did_you_mean(text, names());
            self.reporter.error(&self.span, message, hint.as_deref());
        }
        variant.copied()
    }

    pub(super) fn wrong_type(&self, expected: &str, hint: Option<&str>) {
        let actual = match self.value {
            DeValue::String(_) => "a string",
            DeValue::Integer(_) => "an integer",
            DeValue::Float(_) => "a float",
            DeValue::Boolean(_) => "a boolean",
            DeValue::Datetime(_) => "a date",
            DeValue::Array(_) => "an array",
            DeValue::Table(_) => "a table",
        };
        let message = format!("`{}` must be {expected}, not {actual}", self.key);
        self.reporter.error(&self.span, message, hint);
    }
}
