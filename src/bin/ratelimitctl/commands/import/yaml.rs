//! YAML nodes with line numbers. Scalars keep their source text, so `0123` does not become `123`.

use saphyr::{MarkedYaml, Scalar, YamlData};

#[derive(Debug, Clone, Copy)]
pub(super) struct YamlNode<'y> {
    yaml: &'y MarkedYaml<'y>,
    /// The text of the file. Spans count characters, not bytes.
    source: &'y [char],
}

/// An entry of a mapping.
#[derive(Debug)]
pub(super) struct YamlField<'y> {
    pub(super) name: String,
    /// The line of the name.
    pub(super) line: usize,
    pub(super) value: YamlNode<'y>,
}

impl<'y> YamlNode<'y> {
    pub(super) const fn new(yaml: &'y MarkedYaml<'y>, source: &'y [char]) -> Self {
        Self { yaml, source }
    }

    pub(super) fn line(self) -> usize {
        self.yaml.span.start.line()
    }

    pub(super) const fn is_null(self) -> bool {
        matches!(self.yaml.data, YamlData::Value(Scalar::Null))
    }

    /// Returns the text of a scalar other than null.
    pub(super) fn text(self) -> Option<String> {
        let normalized = match &self.yaml.data {
            YamlData::Value(Scalar::String(text)) | YamlData::Representation(text, ..) => {
                return Some(text.to_string());
            }
            YamlData::Tagged(_, inner) => return self.child(inner).text(),
            YamlData::Value(Scalar::Boolean(value)) => value.to_string(),
            YamlData::Value(Scalar::Integer(value)) => value.to_string(),
            YamlData::Value(Scalar::FloatingPoint(value)) => value.to_string(),
            _ => return None,
        };
        Some(self.source_text().unwrap_or(normalized))
    }

    /// Also accepts the spellings of YAML 1.1.
    pub(super) fn is_true(self) -> bool {
        let text = self.text().unwrap_or_default().to_lowercase();
        matches!(text.as_str(), "true" | "yes" | "on" | "y")
    }

    /// Returns the items of a list. Null counts as an empty list.
    pub(super) fn items(self) -> Option<Vec<Self>> {
        match &self.yaml.data {
            YamlData::Value(Scalar::Null) => Some(Vec::new()),
            YamlData::Sequence(items) => Some(items.iter().map(|item| self.child(item)).collect()),
            _ => None,
        }
    }

    /// Returns the entries of a mapping, with merge keys (`<<`) expanded in place. If a name occurs
    /// twice, the caller should let the last one win, as envoyproxy/ratelimit does.
    pub(super) fn fields(self) -> Option<Vec<YamlField<'y>>> {
        let YamlData::Mapping(mapping) = &self.yaml.data else {
            return None;
        };
        let mut fields = Vec::new();
        for (key, value) in mapping {
            let (key, value) = (self.child(key), self.child(value));
            let (name, line) = (key.text().unwrap_or_default(), key.line());
            if name == "<<" {
                // In a list of merged mappings the first has precedence, so it goes last.
                let merged = value.items().unwrap_or_else(|| vec![value]);
                fields.extend(merged.into_iter().rev().filter_map(Self::fields).flatten());
            } else {
                fields.push(YamlField { name, line, value });
            }
        }
        Some(fields)
    }

    const fn child(self, yaml: &'y MarkedYaml<'y>) -> Self {
        Self { yaml, ..self }
    }

    /// Returns a number or boolean as written, without its anchor. Returns `None` for an alias.
    fn source_text(self) -> Option<String> {
        let span = &self.yaml.span;
        let chars = self.source.get(span.start.index()..span.end.index())?;
        let text = String::from_iter(chars);
        let last_word = text.split_whitespace().next_back()?;
        (!last_word.starts_with('*')).then(|| last_word.to_owned())
    }
}
