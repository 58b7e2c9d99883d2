//! Builds the key under which a descriptor is counted.

use std::fmt;

/// Separates the values in [`join_values`].
const SEPARATOR: char = '|';

/// Replaces an empty key, which would be invalid.
const EMPTY_KEY: &str = "\"\"";

/// A pattern that builds a key from a descriptor's values, such as `"{path}|{user#2}"`.
///
/// `{name}` is the value of the first entry with that key, and `{name#2}` that of the second. A
/// literal brace is doubled. Values are not escaped, so two descriptors can share a key if their
/// values contain the template's separator. [`join_values`] does not have that problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyTemplate {
    text: String,
    segments: Vec<Segment>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Segment {
    Text(String),
    /// The value of the `nth` (zero-based) entry with this key.
    Value {
        key: String,
        nth: usize,
    },
}

/// Why a text is not a valid [`KeyTemplate`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TemplateError {
    /// The template is empty.
    #[error("the key is empty; leave it out to count by all values")]
    Empty,
    /// A brace is unmatched, or a placeholder is empty or nested.
    #[error("unmatched brace; write {{entry}} for a value, and double a brace to use it literally")]
    UnmatchedBrace,
}

impl KeyTemplate {
    /// Parses a template.
    ///
    /// # Errors
    /// [`TemplateError`] if it is empty or its braces are malformed.
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        if text.is_empty() {
            return Err(TemplateError::Empty);
        }

        let mut segments = Vec::new();
        let mut literal = String::new();
        let mut rest = text;
        while let Some(brace) = rest.find(['{', '}']) {
            let (before, after) = rest.split_at(brace);
            literal.push_str(before);
            if let Some(after) = after.strip_prefix("{{") {
                literal.push('{');
                rest = after;
            } else if let Some(after) = after.strip_prefix("}}") {
                literal.push('}');
                rest = after;
            } else {
                let inner = after
                    .strip_prefix('{')
                    .ok_or(TemplateError::UnmatchedBrace)?;
                let (name, after) = inner.split_once('}').ok_or(TemplateError::UnmatchedBrace)?;
                if name.is_empty() || name.contains('{') {
                    return Err(TemplateError::UnmatchedBrace);
                }
                if !literal.is_empty() {
                    segments.push(Segment::Text(std::mem::take(&mut literal)));
                }
                segments.push(Segment::placeholder(name));
                rest = after;
            }
        }

        literal.push_str(rest);
        if !literal.is_empty() {
            segments.push(Segment::Text(literal));
        }
        let text = text.to_owned();
        Ok(Self { text, segments })
    }

    /// The template's source text.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the first placeholder, without its braces, that has no value in a descriptor whose
    /// entries have these `keys`.
    pub fn first_missing_entry<'k>(
        &self,
        keys: &(impl Iterator<Item = &'k str> + Clone),
    ) -> Option<String> {
        self.segments.iter().find_map(|segment| match segment {
            Segment::Text(_) => None,
            Segment::Value { key, nth } => {
                let found = keys.clone().filter(|name| name == key).nth(*nth).is_some();
                (!found).then(|| segment.to_string())
            }
        })
    }

    /// Whether it has a placeholder for an entry with this `name`.
    pub(super) fn uses_entry(&self, name: &str) -> bool {
        let is_placeholder = |it: &Segment| matches!(it, Segment::Value { key, .. } if key == name);
        self.segments.iter().any(is_placeholder)
    }

    /// Builds the key for a descriptor. It is never empty, but may exceed the maximum key length.
    pub fn render(&self, entries: &[(&str, &str)]) -> String {
        let mut out = String::new();
        for segment in &self.segments {
            out.push_str(match segment {
                Segment::Text(text) => text,
                Segment::Value { key, nth } => entries
                    .iter()
                    .filter(|(name, _)| name == key)
                    .nth(*nth)
                    .map_or("", |(_, value)| value),
            });
        }
        non_empty(out)
    }
}

impl Segment {
    /// Parses the text between braces: `user`, or `user#2` for the second entry with that key.
    fn placeholder(name: &str) -> Self {
        let numbered = name.rsplit_once('#').and_then(|(key, number)| {
            let nth = number.parse::<usize>().ok()?.checked_sub(1)?;
            (!key.is_empty()).then(|| Self::Value {
                key: key.to_owned(),
                nth,
            })
        });
        numbered.unwrap_or_else(|| Self::Value {
            key: name.to_owned(),
            nth: 0,
        })
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Value { key, nth: 0 } => f.write_str(key),
            Self::Value { key, nth } => write!(f, "{key}#{}", nth + 1),
        }
    }
}

/// Builds the default key of a descriptor: its values joined by `|`. Any `|` or `\` in a value is
/// escaped with `\`, so different values always give different keys.
pub fn join_values<'v>(values: impl Iterator<Item = &'v str>) -> String {
    let mut out = String::new();
    for (index, value) in values.enumerate() {
        if index > 0 {
            out.push(SEPARATOR);
        }
        for c in value.chars() {
            if c == SEPARATOR || c == '\\' {
                out.push('\\');
            }
            out.push(c);
        }
    }
    non_empty(out)
}

fn non_empty(key: String) -> String {
    if key.is_empty() {
        EMPTY_KEY.to_owned()
    } else {
        key
    }
}
