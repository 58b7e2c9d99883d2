//! Reads CSV with a header, as people and spreadsheets save it.
//!
//! A row is one line. A cell may not contain a line break, because a quote that was left open would
//! look the same, and would swallow the rows below it.

use std::io::{Cursor, SeekFrom};
use std::str;

use csv::{ByteRecord, Position, Reader, ReaderBuilder};
use serde_json::{Map, Value};

use super::key_column::KeyColumn;
use crate::format::plural;

const SEPARATORS: [u8; 4] = *b",;\t|";

/// The columns that an import reads, named like the fields of its JSON.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Columns {
    pub(crate) required: &'static [&'static str],
    pub(crate) optional: &'static [&'static str],
    /// Whether other columns are ignored. That is unsafe if one could be meant as an optional
    /// column, as `plan` is meant as `tier`.
    pub(crate) ignores_others: bool,
}

impl Columns {
    fn all(self) -> impl Iterator<Item = &'static str> {
        self.required.iter().chain(self.optional).copied()
    }

    /// Finds `reset_day` by a title such as `Reset day` or `resetDay`.
    fn find(self, title: &str) -> Option<&'static str> {
        let letters = |text: &str| text.replace([' ', '_', '-'], "").to_lowercase();
        self.all().find(|name| letters(name) == letters(title))
    }
}

/// What the header says about a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Column {
    Field(&'static str),
    Ignored,
    /// It must be empty. A value in it may be the rest of a cell that needed quotes, such as `4,200`.
    Unnamed,
}

#[derive(Debug)]
pub(super) struct CsvReader {
    splitter: Splitter,
    header: Vec<Column>,
    required: &'static [&'static str],
    keys: KeyColumn,
}

impl CsvReader {
    /// Whether `line` may stand above the header: an empty row, a comment, or Excel's `sep=;`.
    pub(super) fn is_preamble(line: &[u8]) -> bool {
        let is_empty_row = line.iter().all(|byte| SEPARATORS.contains(byte));
        is_empty_row || line.starts_with(b"#") || line.starts_with(b"sep=")
    }

    /// Returns `None` if `line` is no header, because it has no column for the key.
    pub(super) fn from_header(
        line: &[u8],
        columns: Columns,
        is_literal: bool,
    ) -> Result<Option<Self>, String> {
        let is_key = |title: &String| matches!(columns.find(title), Some("key" | "key_hash"));
        let found = SEPARATORS.into_iter().find_map(|separator| {
            let mut splitter = Splitter::new(separator);
            let cells = splitter.split(line).ok()?.iter();
            let titles: Vec<_> = cells.map(title).collect();
            titles.iter().any(is_key).then_some((splitter, titles))
        });
        let Some((splitter, titles)) = found else {
            return Ok(None);
        };

        let mut header = Vec::new();
        for title in titles {
            header.push(match columns.find(&title) {
                Some(name) if header.contains(&Column::Field(name)) => {
                    return Err(format!("two columns are named `{name}`"));
                }
                Some(name) => Column::Field(name),
                None if title.is_empty() => Column::Unnamed,
                None if columns.ignores_others || title.starts_with('#') => Column::Ignored,
                None => {
                    let names = columns.all().collect::<Vec<_>>().join(", ");
                    return Err(format!(
                        "the column `{title}` is unknown; name it `#{title}` to ignore it, or \
                         give it one of these names: {names}"
                    ));
                }
            });
        }
        let mut required = columns.required.iter().copied();
        if let Some(name) = required.find(|&name| !header.contains(&Column::Field(name))) {
            return Err(format!("no column is named `{name}`"));
        }
        Ok(Some(Self {
            splitter,
            header,
            required: columns.required,
            keys: KeyColumn::new(is_literal),
        }))
    }

    /// Returns an object with the cells that are not empty, or `None` for an empty row.
    pub(super) fn row(&mut self, number: u64, line: &[u8]) -> Result<Option<Value>, String> {
        let cells = self.splitter.split(line)?;
        if cells.iter().all(|cell| cell.trim_ascii().is_empty()) {
            return Ok(None);
        }
        if cells.len() != self.header.len() {
            return Err(format!(
                "the row has {}, but the header has {}; a cell that contains the separator needs \
                 quotes",
                plural(cells.len() as u64, "cell"),
                self.header.len()
            ));
        }

        let mut object = Map::new();
        for (index, cell) in cells.iter().enumerate() {
            let name = match self.header[index] {
                Column::Field(name) => name,
                Column::Unnamed if !cell.trim_ascii().is_empty() => {
                    return Err(format!("the header has no name for column {}", index + 1));
                }
                Column::Unnamed | Column::Ignored => continue,
            };
            let text = str::from_utf8(cell)
                .map_err(|_| format!("`{name}` is not UTF-8; save the file as \"CSV UTF-8\""))?;
            let value = match text.trim() {
                "" if self.required.contains(&name) => return Err(format!("`{name}` is empty")),
                "" => continue,
                text if name == "key" => self.keys.read(number, text)?,
                text => text.to_owned(),
            };
            object.insert(name.to_owned(), value.into());
        }
        Ok(Some(object.into()))
    }

    /// Checks what only the whole table shows.
    pub(super) fn finish(&self) -> Result<(), String> {
        self.keys.finish()
    }
}

fn title(cell: &[u8]) -> String {
    String::from_utf8_lossy(cell).trim().to_owned()
}

/// Splits single lines into cells. It keeps its reader, which is slow to build.
#[derive(Debug)]
struct Splitter {
    reader: Reader<Cursor<Vec<u8>>>,
    cells: ByteRecord,
}

impl Splitter {
    fn new(separator: u8) -> Self {
        let reader = ReaderBuilder::new()
            .delimiter(separator)
            .has_headers(false)
            .flexible(true)
            .from_reader(Cursor::default());
        Self {
            reader,
            cells: ByteRecord::new(),
        }
    }

    fn split(&mut self, line: &[u8]) -> Result<&ByteRecord, String> {
        *self.reader.get_mut() = Cursor::new([line, b"\n"].concat());
        self.reader
            .seek_raw(SeekFrom::Start(0), Position::new())
            .and_then(|()| self.reader.read_byte_record(&mut self.cells))
            .map_err(|error| error.to_string())?;
        if self.cells.as_slice().ends_with(b"\n") {
            return Err("a quote is not closed, or a cell contains a line break".to_owned());
        }
        Ok(&self.cells)
    }
}
