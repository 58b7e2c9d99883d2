//! Writes JSON that is safe to print, although end users choose the keys in it.

use std::io::{self, Write};

use ratelimit_core::types::escape_in_json;
use serde::Serialize;
use serde_json::Serializer;
use serde_json::ser::Formatter;

/// Writes `value` and a line break.
pub(crate) fn write_line(value: &impl Serialize, mut writer: impl Write) -> io::Result<()> {
    value.serialize(&mut Serializer::with_formatter(&mut writer, Printable))?;
    writeln!(writer)
}

struct Printable;

impl Formatter for Printable {
    fn write_string_fragment<W>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()>
    where
        W: ?Sized + Write,
    {
        writer.write_all(escape_in_json(fragment).as_bytes())
    }
}
