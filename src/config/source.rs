//! The text of a configuration file, and the collection of diagnostics that point into it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;

use ratelimit_core::text;
use toml::Spanned;
use toml::de::DeTable;

use super::diagnostic::{ConfigError, Diagnostic, Excerpt, Severity, SourceLocation, Validated};
use super::suggest;

/// Enough for 100,000 file overrides, and keeps a path such as `/dev/zero` from exhausting memory.
const MAX_FILE_BYTES: usize = 16 << 20;

/// Further diagnostics are only counted, so that a file of the wrong kind does not flood the log.
const MAX_DIAGNOSTICS: usize = 100;

/// How much of a long line an excerpt keeps on each side of the position.
const EXCERPT_CONTEXT_BYTES: usize = 200;

/// Excerpts never show the value of these keys, or of misspellings of them.
const SECRET_KEYS: [&str; 5] = ["password", "pass", "requirepass", "secret", "token"];

/// A byte range in a [`SourceFile`].
pub(super) type Span = Range<usize>;

/// The name of a TOML table (empty for the top level) and the keys that it accepts.
pub(super) type TableKeys<'a> = (&'a str, &'a [&'a str]);

/// The name and contents of a configuration file.
#[derive(Debug, Clone)]
pub(super) struct SourceFile {
    name: String,
    text: String,
}

impl SourceFile {
    pub(super) fn new(name: &str, text: &str) -> Self {
        Self {
            name: name.to_owned(),
            text: text.to_owned(),
        }
    }

    pub(super) fn read(path: &Path) -> Result<Self, ConfigError> {
        Self::from_bytes(&path.display().to_string(), &read_file(path)?)
    }

    pub(super) fn from_bytes(name: &str, bytes: &[u8]) -> Result<Self, ConfigError> {
        let source = Self::new(name, &String::from_utf8_lossy(bytes));
        let Err(error) = str::from_utf8(bytes) else {
            return Ok(source);
        };
        let offset = error.valid_up_to();
        let diagnostic = source.diagnostic(
            Severity::Error,
            &(offset..offset),
            &format!("invalid UTF-8 byte 0x{:02x}", bytes[offset]),
            Some("save the file as UTF-8"),
        );
        Err(ConfigError::Invalid {
            diagnostics: vec![diagnostic],
            omitted: 0,
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Parses the text as TOML, recovering from syntax errors. The reporter starts out with those
    /// errors.
    pub(super) fn parse(&self) -> (Spanned<DeTable<'_>>, Reporter<'_>) {
        let (root, errors) = DeTable::parse_recoverable(&self.text);
        let mut reporter = Reporter {
            source: self,
            pending: RefCell::default(),
            broken_lines: BTreeSet::new(),
            suggestions_left: Cell::new(MAX_DIAGNOSTICS),
        };
        for error in errors {
            reporter.syntax_error(&error.span().unwrap_or(0..0), error.message());
        }
        (root, reporter)
    }

    pub(super) fn diagnostic(
        &self,
        severity: Severity,
        span: &Span,
        message: &str,
        hint: Option<&str>,
    ) -> Diagnostic {
        Diagnostic::new(severity, &self.name, Some(self.locate(span)), message, hint)
    }

    fn locate(&self, span: &Span) -> SourceLocation {
        let start = floor_char_boundary(&self.text, span.start);
        let line_start = self.line_start(start);
        let line = self.text[line_start..].lines().next().unwrap_or_default();
        let highlight = start - line_start..span.end.max(start) - line_start;
        SourceLocation::new(
            self.text[..start].matches('\n').count() + 1,
            self.text[line_start..start].chars().count() + 1,
            excerpt(strip_secrets(line), &highlight),
        )
    }

    fn line_start(&self, offset: usize) -> usize {
        self.text[..floor_char_boundary(&self.text, offset)]
            .rfind('\n')
            .map_or(0, |newline| newline + 1)
    }
}

/// Reads a file of at most [`MAX_FILE_BYTES`].
pub(super) fn read_file(path: &Path) -> Result<Vec<u8>, ConfigError> {
    let read = || {
        let mut bytes = Vec::new();
        text::decode(File::open(path)?)
            .take(MAX_FILE_BYTES as u64 + 1)
            .read_to_end(&mut bytes)?;
        if bytes.len() > MAX_FILE_BYTES {
            let message = format!("the file is larger than {MAX_FILE_BYTES} bytes");
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
        }
        Ok(bytes)
    };
    read().map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })
}

fn floor_char_boundary(text: &str, offset: usize) -> usize {
    let mut offset = offset.min(text.len());
    while !text.is_char_boundary(offset) {
        offset -= 1;
    }
    offset
}

/// Cuts `line` after the first key that looks like a secret, also inside an inline table.
/// Diagnostics are logged, and more people can read the log than the file.
fn strip_secrets(line: &str) -> &str {
    let ends_key = |c: char| !(c.is_alphanumeric() || "_-.\"'".contains(c));
    let mut offset = 0;
    for entry in line.split_inclusive(['{', ',']) {
        let trimmed = entry.trim_start();
        let key = trimmed.split(ends_key).next().unwrap_or_default();
        let name = key.rsplit('.').next().unwrap_or_default();
        if suggest::closest(name.trim_matches(['"', '\'']), SECRET_KEYS).is_some() {
            let key_start = offset + entry.len() - trimmed.len();
            return &line[..key_start + key.len()];
        }
        offset += entry.len();
    }
    line
}

/// Extracts the part of `line` around `highlight`, which may extend past the end of the line.
fn excerpt(line: &str, highlight: &Span) -> Excerpt {
    let clamp = |offset| floor_char_boundary(line, offset);
    let start = clamp(highlight.start);
    let from = clamp(start.saturating_sub(EXCERPT_CONTEXT_BYTES));
    let to = clamp(start + EXCERPT_CONTEXT_BYTES);
    let end = clamp(highlight.end).min(to);

    // Control characters could drive the terminal.
    let printable = |text: &str| {
        text.replace('\t', " ")
            .replace(char::is_control, "\u{fffd}")
    };
    let before = printable(&line[from..start]);
    let marked = printable(&line[start..end]);
    let after = printable(&line[end..to]);
    Excerpt {
        highlight: before.len()..before.len() + marked.len(),
        text: [before, marked, after].concat(),
    }
}

/// Collects the diagnostics of one file.
#[derive(Debug)]
pub(super) struct Reporter<'s> {
    source: &'s SourceFile,
    /// In a cell, because every table and field of a document shares the reporter.
    pending: RefCell<Vec<PendingDiagnostic>>,
    /// Start offsets of the lines with a syntax error. The values recovered from such a line are
    /// meaningless, so it gets no further diagnostics.
    broken_lines: BTreeSet<usize>,
    suggestions_left: Cell<usize>,
}

/// A diagnostic whose line and column are not computed yet, because that takes linear time.
#[derive(Debug)]
struct PendingDiagnostic {
    severity: Severity,
    span: Span,
    message: String,
    hint: Option<String>,
}

impl Reporter<'_> {
    pub(super) fn error(&self, span: &Span, message: impl fmt::Display, hint: Option<&str>) {
        self.report(Severity::Error, span, message.to_string(), hint);
    }

    pub(super) fn warn(&self, span: &Span, message: impl fmt::Display, hint: Option<&str>) {
        self.report(Severity::Warning, span, message.to_string(), hint);
    }

    /// Reports that `table` does not accept `key`. The hint is the first that applies of: the table
    /// among `others` where the key belongs, a similar key, `fallback_hint`, and the list of keys.
    pub(super) fn unknown_key(
        &self,
        key: &Spanned<impl AsRef<str>>,
        table: TableKeys<'_>,
        others: &[TableKeys<'_>],
        fallback_hint: Option<String>,
    ) {
        let (table_name, known) = table;
        let name = key.get_ref().as_ref();
        // A key that needs quotes may be a misplaced file override, and rate limit keys are never
        // logged.
        let is_bare = name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
        let hint = match others.iter().find(|(_, keys)| keys.contains(&name)) {
            Some((other, _)) => format!("`{name}` belongs {}", in_table(other)),
            None => self
                .did_you_mean(name, known.iter().copied())
                .or_else(|| fallback_hint.filter(|_| is_bare))
                .unwrap_or_else(|| format!("expected one of {}", known.join(", "))),
        };
        let message = if is_bare {
            format!("unknown key `{name}` {}", in_table(table_name))
        } else {
            format!("unknown key {}", in_table(table_name))
        };
        self.error(&key.span(), message, Some(&hint));
    }

    /// Suggests a word similar to `given`. Stops after [`MAX_DIAGNOSTICS`] calls, because comparing
    /// thousands of errors with thousands of policy names would take minutes.
    pub(super) fn did_you_mean<'k>(
        &self,
        given: &str,
        known: impl IntoIterator<Item = &'k str>,
    ) -> Option<String> {
        let left = self.suggestions_left.get().checked_sub(1)?;
        self.suggestions_left.set(left);
        suggest::did_you_mean(given, known)
    }

    pub(super) fn has_errors(&self) -> bool {
        let pending = self.pending.borrow();
        pending.iter().any(|d| d.severity == Severity::Error)
    }

    pub(super) fn has_syntax_errors(&self) -> bool {
        !self.broken_lines.is_empty()
    }

    /// Returns the source text of `span`.
    pub(super) fn slice(&self, span: &Span) -> &str {
        self.source.text.get(span.clone()).unwrap_or_default()
    }

    /// Narrows `span` to the last occurrence of `part`, unless escapes hide it.
    pub(super) fn subspan(&self, span: &Span, part: &str) -> Span {
        match self.slice(span).rfind(part) {
            Some(at) if !part.is_empty() => span.start + at..span.start + at + part.len(),
            _ => span.clone(),
        }
    }

    /// Returns `value` with the warnings, or all diagnostics if there was an error.
    pub(super) fn finish<T>(self, value: T) -> Result<Validated<T>, ConfigError> {
        let mut pending = self.pending.into_inner();
        let omitted = pending.len().saturating_sub(MAX_DIAGNOSTICS);
        // Errors sort first, so warnings cannot crowd them out.
        pending.sort_by_key(|d| (d.severity, d.span.start));
        pending.truncate(MAX_DIAGNOSTICS);
        pending.sort_by_key(|d| d.span.start);
        let diagnostics = pending.iter().map(|d| {
            self.source
                .diagnostic(d.severity, &d.span, &d.message, d.hint.as_deref())
        });
        match Validated::new(value, diagnostics.collect()) {
            Err(ConfigError::Invalid { diagnostics, .. }) => Err(ConfigError::Invalid {
                diagnostics,
                omitted,
            }),
            result => result,
        }
    }

    fn syntax_error(&mut self, span: &Span, message: &str) {
        let hint = (message == "duplicate key").then_some("remove one of the two");
        self.error(span, message, hint);
        self.broken_lines.insert(self.source.line_start(span.start));
    }

    fn report(&self, severity: Severity, span: &Span, message: String, hint: Option<&str>) {
        let line = self.source.line_start(span.start);
        if !self.broken_lines.contains(&line) {
            self.pending.borrow_mut().push(PendingDiagnostic {
                severity,
                span: span.clone(),
                message,
                hint: hint.map(str::to_owned),
            });
        }
    }
}

fn in_table(name: &str) -> String {
    if name.is_empty() {
        "at the top level".to_owned()
    } else {
        format!("in [{name}]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(text: &str, span: &Span) -> String {
        let source = SourceFile::new("f", text);
        source
            .diagnostic(Severity::Error, span, "bad", None)
            .to_string()
    }

    #[test]
    fn locations_count_lines_and_characters_from_one() {
        for (text, span, position, excerpt, underline) in [
            ("abc", 0..1, "1:1", "abc", "^"),
            ("ab\ncd\r\nef", 4..5, "2:2", "cd", " ^"),
            ("äöü = x", 9..10, "1:7", "äöü = x", "      ^"),
            ("a\n", 2..2, "2:1", "", "^"),
            ("", 0..0, "1:1", "", "^"),
            ("\tkey\n", 1..4, "1:2", " key", " ^^^"),
            ("two\nlines", 0..9, "1:1", "two", "^^^"),
            ("esc \u{1b}[31m", 0..3, "1:1", "esc \u{fffd}[31m", "^^^"),
            ("x", 900..901, "1:2", "x", " ^"),
        ] {
            let rendered = render(text, &span);
            let lines: Vec<&str> = rendered.lines().collect();
            assert_eq!(lines[0], format!("f:{position}: error: bad"));
            let after_gutter = |line: &str| line.get(4..).unwrap_or_default().to_owned();
            assert_eq!(after_gutter(lines[2]), excerpt, "{rendered}");
            assert_eq!(after_gutter(lines[3]), underline, "{rendered}");
        }
    }

    #[test]
    fn the_excerpt_of_a_long_line_shows_the_highlighted_part() {
        let text = format!("{}HERE{}", "a".repeat(500), "b".repeat(500));
        let rendered = render(&text, &(500..504));
        let lines: Vec<&str> = rendered.lines().collect();
        assert_eq!(lines[0], "f:1:501: error: bad");
        assert!(lines[2].len() < 200, "{rendered}");
        assert_eq!(lines[2].find("HERE"), lines[3].find("^^^^"), "{rendered}");
    }

    #[test]
    fn a_line_without_secrets_is_shown_in_full() {
        let line = "http = { listen = \"here\", token_file = \"there\" }";
        assert_eq!(strip_secrets(line), line);
    }

    #[test]
    fn invalid_utf8_is_reported_with_its_position() {
        let error = SourceFile::from_bytes("f", b"a = 1\nb\xff = 2\n").unwrap_err();
        assert_eq!(
            error.to_string(),
            "f:2:2: error: invalid UTF-8 byte 0xff\n  |\n2 | b\u{fffd} = 2\n  |  ^\n  \
             hint: save the file as UTF-8"
        );
    }

    #[test]
    fn the_number_of_suggestions_is_bounded() {
        let source = SourceFile::new("f", "");
        let (_, reporter) = source.parse();
        let mut comparisons = 0;
        for _ in 0..5000 {
            let known = ["limit"].into_iter().inspect(|_| comparisons += 1);
            reporter.did_you_mean("limt", known);
        }
        assert_eq!(comparisons, MAX_DIAGNOSTICS);
    }
}
