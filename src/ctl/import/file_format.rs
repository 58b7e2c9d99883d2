//! Tells JSON Lines from CSV by the start of a file, and parses the lines of either.

use serde::Deserializer;
use serde::de::DeserializeOwned;

use super::csv_reader::{Columns, CsvReader};

#[derive(Debug)]
pub(super) enum Format {
    JsonLines,
    Csv(Box<CsvReader>),
}

impl Format {
    /// Returns `None` if only a later line can tell. Fails if the file cannot be imported at all.
    pub(super) fn detect(
        line: &[u8],
        columns: Columns,
        is_literal: bool,
    ) -> Result<Option<Self>, String> {
        // A brace that stands alone starts an object of several lines.
        if let [b'{', _, ..] = line.trim_ascii() {
            return Ok(Some(Self::JsonLines));
        }
        match CsvReader::from_header(line, columns, is_literal)? {
            Some(table) => Ok(Some(Self::Csv(Box::new(table)))),
            None if CsvReader::is_preamble(line) => Ok(None),
            None => Err(
                "the file must start with a header that has the column `key`, or with a \
                         JSON object on one line"
                    .to_owned(),
            ),
        }
    }

    /// Returns `None` for an empty row. The error is a message for the user.
    pub(super) fn parse<T: DeserializeOwned>(
        &mut self,
        number: u64,
        line: &[u8],
    ) -> Result<Option<T>, String> {
        match self {
            Self::Csv(table) => table.row(number, line)?.map(deserialize).transpose(),
            Self::JsonLines => {
                let mut json = serde_json::Deserializer::from_slice(line);
                let value = deserialize(&mut json)?;
                json.end().map_err(|error| describe(&error))?;
                Ok(Some(value))
            }
        }
    }
}

/// Names the field that is wrong, unless the message does.
fn deserialize<'de, T: DeserializeOwned>(
    object: impl Deserializer<'de, Error = serde_json::Error>,
) -> Result<T, String> {
    serde_path_to_error::deserialize(object).map_err(|error| {
        let field = format!("`{}`", error.path());
        let message = describe(error.inner());
        let is_in_field = error.inner().is_data() && error.path().iter().next().is_some();
        if is_in_field && !message.contains(&field) {
            format!("{field}: {message}")
        } else {
            message
        }
    })
}

fn describe(error: &serde_json::Error) -> String {
    error.to_string().replace(" at line 1 column", " at column")
}
