//! Writes CSV (RFC 4180) that is safe to print or to open in a spreadsheet, although end users
//! choose the keys in it.

use crate::format::escape_truncated;

/// Formats one record, with its line break.
pub(crate) fn record(fields: &[String]) -> String {
    let fields: Vec<_> = fields.iter().map(|text| field(text)).collect();
    fields.join(",") + "\n"
}

fn field(text: &str) -> String {
    // Most fields are numbers or names.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_');
    if text.bytes().all(is_plain) {
        return text.to_owned();
    }

    let printable = escape_truncated(&text.replace('\\', r"\\"), usize::MAX);

    // A spreadsheet evaluates a cell that starts like a formula, even in quotes (CWE-1236), but not
    // after an apostrophe. In many locales it also starts a new cell after each semicolon.
    let mut field = String::new();
    for cell in printable.split_inclusive(';') {
        let content = cell.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
        // A key's own apostrophe gets one too, so that `=1` and `'=1` stay different.
        if content.starts_with(['=', '+', '-', '@', '\'']) {
            field.push('\'');
        }
        field.push_str(cell);
    }

    if field.contains([',', ';', '"', ' ']) {
        format!("\"{}\"", field.replace('"', "\"\""))
    } else {
        field
    }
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
            (" @SUM(A1)", r#""' @SUM(A1)""#),
            ("a;=1+1", r#""a;'=1+1""#),
        ] {
            assert_eq!(field(key), expected);
        }
    }
}
