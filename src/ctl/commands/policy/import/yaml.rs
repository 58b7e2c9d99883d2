//! YAML nodes with line numbers. Scalars keep their source text, so `0123` does not become `123`.

use saphyr::{LoadableYamlNode, MarkedYaml, Scalar, ScanError, YamlData};

use super::allowance::Allowance;

/// The documents of a file, or of a string inside one.
#[derive(Debug)]
pub(super) struct YamlText {
    documents: Vec<MarkedYaml<'static>>,
    /// The source text. Spans count characters, not bytes.
    chars: Vec<char>,
    /// The lines of the file that the text starts and ends on.
    first_line: usize,
    last_line: usize,
    /// For the texts in its strings.
    allowance: Allowance,
}

impl YamlText {
    pub(super) fn parse(text: &str) -> Result<Self, ScanError> {
        Self::parse_within(text, &Allowance::for_file())
    }

    fn parse_within(text: &str, allowance: &Allowance) -> Result<Self, ScanError> {
        let allowance = allowance.admit(text)?;
        Ok(Self {
            documents: MarkedYaml::load_from_str(text)?,
            chars: text.chars().collect(),
            first_line: 1,
            last_line: usize::MAX,
            allowance,
        })
    }

    pub(super) fn documents(&self) -> impl Iterator<Item = YamlNode<'_>> {
        self.documents
            .iter()
            .map(|yaml| YamlNode { yaml, source: self })
    }

    /// Converts a line number of this text to a line number of the file.
    ///
    /// An embedded `"a\nb"` has two lines but takes only one of the file, so the result is capped.
    fn line_in_file(&self, line: usize) -> usize {
        (self.first_line + line.saturating_sub(1)).min(self.last_line)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct YamlNode<'y> {
    yaml: &'y MarkedYaml<'static>,
    source: &'y YamlText,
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
    pub(super) fn line(self) -> usize {
        self.source.line_in_file(self.yaml.span.start.line())
    }

    /// Parses the content of a string as YAML.
    pub(super) fn parse_embedded(self) -> Result<YamlText, ScanError> {
        Ok(YamlText {
            first_line: self.line() + usize::from(self.is_block_scalar()),
            last_line: self.source.line_in_file(self.yaml.span.end.line()),
            ..YamlText::parse_within(&self.text().unwrap_or_default(), &self.source.allowance)?
        })
    }

    /// Whether this string begins with `|` or `>`. Its content then starts on the next line.
    fn is_block_scalar(self) -> bool {
        let first = self.source.chars.get(self.yaml.span.start.index());
        matches!(first, Some('|' | '>'))
    }

    const fn is_null(self) -> bool {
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

    /// Returns a boolean, which may also be spelt as in YAML 1.1.
    pub(super) fn boolean(self) -> Option<bool> {
        match self.text()?.to_lowercase().as_str() {
            "true" | "yes" | "on" | "y" => Some(true),
            "false" | "no" | "off" | "n" => Some(false),
            _ => None,
        }
    }

    /// Rejects a leading zero, which means octal in YAML 1.1 but not in 1.2.
    pub(super) fn integer(self) -> Option<u64> {
        let digits = self.text()?.replace('_', "");
        let is_decimal = digits == "0" || !digits.starts_with('0');
        digits.parse().ok().filter(|_| is_decimal)
    }

    /// Returns whether this is a mapping with such a field, even a null one.
    pub(super) fn has(self, name: &str) -> bool {
        self.fields()
            .into_iter()
            .flatten()
            .any(|field| field.name == name)
    }

    /// Returns a field of a mapping, unless it is null. Of several, the last one wins, as in
    /// envoyproxy/ratelimit.
    pub(super) fn get(self, name: &str) -> Option<YamlField<'y>> {
        let field = self.fields()?.into_iter().rfind(|f| f.name == name)?;
        (!field.value.is_null()).then_some(field)
    }

    /// Returns the items of a list. Null counts as an empty list.
    pub(super) fn items(self) -> Option<Vec<Self>> {
        match &self.yaml.data {
            YamlData::Value(Scalar::Null) => Some(Vec::new()),
            YamlData::Sequence(items) => Some(items.iter().map(|item| self.child(item)).collect()),
            _ => None,
        }
    }

    /// Returns the entries of a mapping, with merge keys (`<<`) expanded in place.
    pub(super) fn fields(self) -> Option<Vec<YamlField<'y>>> {
        let YamlData::Mapping(mapping) = &self.yaml.data else {
            return None;
        };
        let mut fields = Vec::new();
        for (key, value) in mapping {
            let key = self.child(key);
            let value = self.child(value);
            let name = key.text().unwrap_or_default();
            let line = key.line();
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

    const fn child(self, yaml: &'y MarkedYaml<'static>) -> Self {
        Self { yaml, ..self }
    }

    /// Returns a number or boolean as written, without its anchor: `&code 007` gives `007`. Returns
    /// `None` for an alias such as `*code`.
    fn source_text(self) -> Option<String> {
        let span = &self.yaml.span;
        let chars = self
            .source
            .chars
            .get(span.start.index()..span.end.index())?;
        let text = String::from_iter(chars);
        let last_word = text.split_whitespace().next_back()?;
        (!last_word.starts_with('*')).then(|| last_word.to_owned())
    }
}
