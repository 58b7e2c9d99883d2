//! Prints results to stdout, as text, JSON or CSV, and messages to stderr.

use std::fmt::Display;
use std::io::{self, BufWriter, IsTerminal, Write};

use anstream::adapter::strip_str;
use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};
use comfy_table::{CellAlignment, presets};
use ratatui::crossterm::terminal;
use ratelimit_core::types::is_unprintable;
use serde::Serialize;

use crate::format::escape_where;
use crate::{csv, json};

pub(crate) const GREEN: Style = AnsiColor::Green.on_default();
pub(crate) const RED: Style = AnsiColor::Red.on_default();
pub(crate) const YELLOW: Style = AnsiColor::Yellow.on_default();
pub(crate) const BOLD: Style = Style::new().bold();
const DIM: Style = Style::new().dimmed();

const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

/// Spaces between table columns.
const COLUMN_GAP: u16 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable text
    #[default]
    Table,
    /// One JSON object per line
    Json,
    /// Comma-separated values
    Csv,
}

/// The result of a command. Its serialized form is the JSON output, so scripts depend on the names
/// of its fields.
pub(crate) trait Render: Serialize {
    /// Writes the human-readable form.
    fn render(&self, page: &mut Page);

    /// Returns the header and the rows of the CSV form, if the command has one.
    fn records(&self) -> impl Iterator<Item = Vec<String>> {
        std::iter::empty()
    }

    /// Returns the human-readable form without colors.
    fn to_plain_text(&self, width: Option<usize>) -> String {
        let mut page = Page::new(false, width);
        self.render(&mut page);
        page.text
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot write to stdout")]
pub(crate) struct StdoutError(#[source] pub(crate) io::Error);

impl StdoutError {
    pub(crate) fn is_broken_pipe(&self) -> bool {
        self.0.kind() == io::ErrorKind::BrokenPipe
    }
}

/// Prints results in the format that the user selected.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    format: OutputFormat,
    color: bool,
}

impl Output {
    /// Enables colors if stdout is a terminal, honoring `NO_COLOR` and `CLICOLOR_FORCE`.
    pub(crate) fn new(format: OutputFormat) -> Self {
        Self {
            format,
            color: AutoStream::choice(&io::stdout()) != ColorChoice::Never,
        }
    }

    pub(crate) fn is_csv(self) -> bool {
        self.format == OutputFormat::Csv
    }

    pub(crate) fn is_table(self) -> bool {
        self.format == OutputFormat::Table
    }

    /// Returns whether the output is text on a terminal.
    pub(crate) fn is_interactive(self) -> bool {
        self.is_table() && io::stdout().is_terminal()
    }

    /// Prints `value`. A broken pipe is ignored, so that the result still decides the exit code.
    pub(crate) fn print(self, value: &impl Render) -> Result<(), StdoutError> {
        let mut stdout = BufWriter::new(io::stdout().lock());
        let written = self.write(value, &mut stdout).and_then(|()| stdout.flush());
        match written.map_err(StdoutError) {
            Err(error) if error.is_broken_pipe() => Ok(()),
            result => result,
        }
    }

    /// Prints one update of `--watch`. On a terminal it replaces the previous one and is cut to
    /// the terminal's height.
    pub(crate) fn redraw(self, value: &impl Render) -> Result<(), StdoutError> {
        let mut bytes = Vec::new();
        self.write(value, &mut bytes).map_err(StdoutError)?;
        let text = String::from_utf8_lossy(&bytes);
        if self.is_interactive() {
            let size = TerminalSize::current();
            let visible = fit_to_screen(&text, size.width, size.height.unwrap_or(usize::MAX));
            write_stdout(&format!("{CLEAR_SCREEN}{visible}"))
        } else if self.is_table() {
            // A blank line separates the updates.
            write_stdout(&(text + "\n"))
        } else {
            write_stdout(&text)
        }
    }

    /// JSON and CSV are written as they are produced, because a listing can be very long.
    fn write(self, value: &impl Render, writer: &mut impl Write) -> io::Result<()> {
        if self.is_csv() {
            return csv::write(value.records(), writer);
        }
        if self.format == OutputFormat::Json {
            return json::write_line(value, writer);
        }

        let width = if self.is_interactive() {
            TerminalSize::current().width
        } else {
            None
        };
        let mut page = Page::new(self.color, width);
        value.render(&mut page);
        // A policy file that is redirected must stay exactly as it is.
        if self.is_interactive() {
            page.text = for_terminal(&page.text);
        }
        writer.write_all(page.text.as_bytes())
    }
}

/// Escapes what a policy file or a node's message may quote as it is, such as U+009B and U+202E. The
/// control characters of ASCII stay, since they are our own colors and line breaks.
fn for_terminal(text: &str) -> String {
    escape_where(text, |c| !c.is_ascii() && is_unprintable(c))
}

/// In characters, or `None` if unknown.
#[derive(Debug)]
struct TerminalSize {
    width: Option<usize>,
    height: Option<usize>,
}

impl TerminalSize {
    fn current() -> Self {
        let (width, height) = terminal::size().unwrap_or_default();
        // Some terminals report 0 for unknown.
        let non_zero = |length: u16| (length > 0).then_some(usize::from(length));
        Self {
            width: non_zero(width),
            height: non_zero(height),
        }
    }
}

/// Keeps the leading lines of `text` that fit on the screen, leaving the last row for the cursor.
pub(crate) fn fit_to_screen(text: &str, width: Option<usize>, height: usize) -> String {
    let available = height.saturating_sub(1);
    // A line that is wider than the screen wraps onto further rows.
    let rows = |line: &str| width.map_or(1, |width| display_width(line).div_ceil(width).max(1));
    if text.lines().map(rows).sum::<usize>() <= available {
        return text.to_owned();
    }

    // One of the available rows is needed for the note.
    let mut used = 0;
    let fits = |line: &&str| {
        used += rows(line);
        used < available
    };
    let kept = text.lines().take_while(fits).count();
    let head: String = text.split_inclusive('\n').take(kept).collect();
    format!("{head}… {} more lines\n", text.lines().count() - kept)
}

/// Counts the columns of `text`, ignoring color codes.
fn display_width(text: &str) -> usize {
    strip_str(text).map(crate::format::columns).sum()
}

fn write_stdout(text: &str) -> Result<(), StdoutError> {
    let mut stdout = io::stdout().lock();
    stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush())
        .map_err(StdoutError)
}

/// Prints a line to stderr. Unlike `eprintln!`, this does not panic if stderr is closed.
pub(crate) fn eprint_line(line: &str) {
    writeln!(io::stderr(), "{}", for_terminal(line)).ok();
}

/// A table with one row for each `R`. It is built column by column, so that each header stands
/// beside the code for its cells.
#[derive(Debug)]
pub(crate) struct Table<R> {
    rows: Vec<R>,
    columns: Vec<Column>,
}

impl<R: Copy> Table<R> {
    pub(crate) fn new(rows: impl IntoIterator<Item = R>) -> Self {
        Self {
            rows: rows.into_iter().collect(),
            columns: Vec::new(),
        }
    }

    /// Adds a left-aligned column.
    pub(crate) fn left<D: Display>(&mut self, header: &str, cell: impl Fn(R) -> D) -> &mut Column {
        self.columns.push(Column {
            header: header.to_owned(),
            cells: self.rows.iter().map(|&row| cell(row).to_string()).collect(),
            alignment: CellAlignment::Left,
            drop_priority: None,
        });
        self.columns.last_mut().expect("a column was just added")
    }

    /// Adds a right-aligned column.
    pub(crate) fn right<D: Display>(&mut self, header: &str, cell: impl Fn(R) -> D) -> &mut Column {
        let column = self.left(header, cell);
        column.alignment = CellAlignment::Right;
        column
    }
}

/// A column of a [`Table`].
#[derive(Debug)]
pub(crate) struct Column {
    header: String,
    cells: Vec<String>,
    alignment: CellAlignment,
    drop_priority: Option<u8>,
}

impl Column {
    /// Lets a narrow terminal hide this column. Higher priorities are hidden first.
    pub(crate) const fn optional(&mut self, drop_priority: u8) {
        self.drop_priority = Some(drop_priority);
    }

    fn padded_width(&self) -> usize {
        let widths = self.cells.iter().map(|cell| display_width(cell));
        widths.fold(display_width(&self.header), usize::max) + usize::from(COLUMN_GAP)
    }
}

/// Builds human-readable output line by line.
#[derive(Debug)]
pub(crate) struct Page {
    text: String,
    color: bool,
    /// The terminal's width, if known.
    width: Option<usize>,
}

impl Page {
    const fn new(color: bool, width: Option<usize>) -> Self {
        Self {
            text: String::new(),
            color,
            width,
        }
    }

    /// Applies `style` to `text` if colors are enabled.
    pub(crate) fn paint(&self, style: Style, text: &str) -> String {
        if self.color {
            format!("{style}{text}{style:#}")
        } else {
            text.to_owned()
        }
    }

    pub(crate) fn line(&mut self, text: &str) {
        self.text.push_str(text.trim_end());
        self.text.push('\n');
    }

    pub(crate) fn styled_line(&mut self, style: Style, text: &str) {
        self.line(&self.paint(style, text));
    }

    /// Starts a section, separated from the previous one by a blank line.
    pub(crate) fn heading(&mut self, text: &str) {
        if !self.text.is_empty() {
            self.text.push('\n');
        }
        self.styled_line(BOLD, text);
    }

    /// Writes one labeled value per line, with the values aligned.
    pub(crate) fn fields(&mut self, fields: &[(&str, String)]) {
        let widths = fields.iter().map(|(label, _)| label.len());
        let width = widths.max().unwrap_or(0);
        for (label, value) in fields {
            let label = self.paint(DIM, &format!("{label:width$}"));
            self.line(&format!("{label}  {value}"));
        }
    }

    /// Writes a table. Optional columns that do not fit are hidden and listed below it.
    pub(crate) fn table<R>(&mut self, table: &Table<R>) {
        let columns = &table.columns;
        let visible = self.visible_columns(columns);

        let mut grid = comfy_table::Table::new();
        grid.load_style(presets::NOTHING);
        grid.set_header(visible.iter().map(|&index| &columns[index].header));
        let cells_of = |row: usize| visible.iter().map(move |&index| &columns[index].cells[row]);
        grid.add_rows((0..table.rows.len()).map(cells_of));
        for (&index, column) in visible.iter().zip(grid.column_iter_mut()) {
            column
                .set_padding((0, COLUMN_GAP))
                .set_cell_alignment(columns[index].alignment);
        }
        for line in grid.lines() {
            self.line(&line);
        }

        let hidden: Vec<&str> = (0..columns.len())
            .filter(|index| !visible.contains(index))
            .map(|index| columns[index].header.as_str())
            .filter(|header| !header.is_empty())
            .collect();
        if !hidden.is_empty() {
            self.styled_line(DIM, &format!("(hidden: {})", hidden.join(", ")));
        }
    }

    /// Whether [`Self::table`] would hide any column of `table`.
    pub(crate) fn hides_columns_of<R>(&self, table: &Table<R>) -> bool {
        self.visible_columns(&table.columns).len() < table.columns.len()
    }

    /// Returns the indices of the columns that [`Self::table`] would show.
    fn visible_columns(&self, columns: &[Column]) -> Vec<usize> {
        let gap = usize::from(COLUMN_GAP);
        let padded_width = |&index: &usize| columns[index].padded_width();
        let mut visible: Vec<usize> = (0..columns.len()).collect();
        let Some(width) = self.width else {
            return visible;
        };

        // The gap after the last column is trimmed, so it need not fit.
        while visible.iter().map(padded_width).sum::<usize>() > width + gap {
            let least_important = visible
                .iter()
                .copied()
                .filter(|&index| columns[index].drop_priority.is_some())
                .max_by_key(|&index| columns[index].drop_priority);
            let Some(dropped) = least_important else {
                break;
            };
            visible.retain(|&index| index != dropped);
        }
        visible
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_page_has_no_color_codes_or_trailing_spaces() {
        let mut page = Page::new(false, None);
        page.heading("keys");
        page.fields(&[("a", "1".into()), ("bcd", "2".into())]);
        let mut table = Table::new([("x", 10), ("yy", 9)]);
        table.left("KEY", |row| row.0);
        table.right("N", |row| row.1);
        page.table(&table);
        assert_eq!(
            page.text,
            "keys\na    1\nbcd  2\nKEY   N\nx    10\nyy    9\n"
        );
    }

    #[test]
    fn optional_columns_are_hidden_until_the_table_fits() {
        let mut table = Table::new([()]);
        table.left("AAAA", |()| "a");
        table.left("B", |()| "bbbb").optional(1);
        table.left("C", |()| "ccccc").optional(2);
        table.left("D", |()| "d");

        for (width, expected) in [
            (None, &[0, 1, 2, 3][..]),
            (Some(20), &[0, 1, 2, 3]),
            (Some(19), &[0, 1, 3]),
            (Some(12), &[0, 3]),
            (Some(1), &[0, 3]),
        ] {
            let visible = Page::new(false, width).visible_columns(&table.columns);
            assert_eq!(visible, expected, "{width:?}");
        }
    }

    #[test]
    fn text_taller_than_the_screen_is_cut_with_a_note() {
        for (height, expected) in [
            (usize::MAX, "a\nb\nc\nd\n"),
            (5, "a\nb\nc\nd\n"),
            (4, "a\nb\n… 2 more lines\n"),
            (2, "… 4 more lines\n"),
        ] {
            assert_eq!(fit_to_screen("a\nb\nc\nd\n", None, height), expected);
        }
    }

    #[test]
    fn wrapped_lines_take_extra_rows_and_color_codes_do_not() {
        let colored = "\x1b[31mabc\x1b[0m\n".repeat(2);
        let text = format!("{colored}abcd\n\n");
        assert_eq!(fit_to_screen(&text, Some(3), 6), text);
        for height in [4, 5] {
            let expected = format!("{colored}… 2 more lines\n");
            assert_eq!(fit_to_screen(&text, Some(3), height), expected);
        }
    }
}
