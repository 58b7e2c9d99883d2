//! Writes CSV (RFC 4180) that is safe to print or to open in a spreadsheet, although end users
//! choose the keys in it.

use std::io::{self, Write};

use csv::{ErrorKind, WriterBuilder};

use crate::format::{escape_truncated, escape_where};

pub(crate) fn write(
    records: impl Iterator<Item = Vec<String>>,
    output: impl Write,
) -> io::Result<()> {
    // Some spreadsheets also split at semicolons. The writer quotes a field that contains its
    // comment character.
    let mut writer = WriterBuilder::new().comment(Some(b';')).from_writer(output);
    for record in records {
        let fields = record.iter().map(|text| field(text));
        // The crate's own conversion would hide a broken pipe.
        writer
            .write_record(fields)
            .map_err(|error| match error.kind() {
                ErrorKind::Io(cause) => io::Error::new(cause.kind(), error),
                _ => error.into(),
            })?;
    }
    writer.flush()
}

fn field(text: &str) -> String {
    // Most fields are numbers or names.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_');
    if text.bytes().all(is_plain) {
        return text.to_owned();
    }

    let mut printable = escape_truncated(&text.replace('\\', r"\\"), usize::MAX);
    // Readers trim a cell, which would turn this key into another.
    if printable.trim() != printable {
        printable = escape_where(&printable, char::is_whitespace);
    }

    // A spreadsheet evaluates a cell that starts like a formula, even in quotes (CWE-1236), but not
    // after an apostrophe. In many locales it also starts a new cell after each semicolon.
    let mut field = String::new();
    for cell in printable.split_inclusive(';') {
        if needs_guard(cell) {
            field.push('\'');
        }
        field.push_str(cell);
    }
    field
}

fn needs_guard(cell: &str) -> bool {
    let content = cell.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
    // A key's own apostrophe gets one too, so that `=1` and `'=1` stay different.
    content.starts_with(['=', '+', '-', '@', '\''])
}

/// Removes the apostrophes that [`write()`] and other programs put before a formula.
pub(crate) fn remove_formula_guards(field: &str) -> String {
    let cells = field.split_inclusive(';');
    cells
        .map(|cell| {
            let guarded = cell.strip_prefix('\'').filter(|rest| needs_guard(rest));
            guarded.unwrap_or(cell)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_cannot_add_a_cell_a_line_a_formula_or_a_terminal_command() {
        for (key, expected) in [
            ("ann-7@example.com", "ann-7@example.com"),
            ("a,\"b\"", r#""a,""b""""#),
            ("a\r\nb\t\x1b[2J", r"a\r\nb\t\u{1b}[2J"),
            (r"a\nb", r"a\\nb"),
            ("=1+1", "'=1+1"),
            ("'=1+1", "''=1+1"),
            ("+1", "'+1"),
            ("-1", "'-1"),
            (" @SUM(A1)", r"\u{20}@SUM(A1)"),
            ("a; @SUM(A1)", r#""a;' @SUM(A1)""#),
            ("a;b", r#""a;b""#),
            ("a;=1+1", r#""a;'=1+1""#),
        ] {
            let mut written = Vec::new();
            write([vec![key.to_owned()]].into_iter(), &mut written).unwrap();
            assert_eq!(String::from_utf8(written).unwrap(), format!("{expected}\n"));
        }
    }

    #[test]
    fn a_broken_pipe_keeps_its_kind() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let records = std::iter::repeat(vec!["key".to_owned()]);
        let error = write(records, writer).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
