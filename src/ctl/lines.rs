//! Reads lines of bounded length from a file or stdin, plain or gzip.
//!
//! A line ends at LF, CRLF or CR.
//!
//! Gzip is detected by its magic number, and may have several members, as from `cat a.gz b.gz`.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::mem;
use std::path::Path;

use flate2::bufread::MultiGzDecoder;
use ratelimit_core::text;

/// Web servers limit the request line to between 8 and 32 KiB.
pub(crate) const MAX_LINE_BYTES: usize = 64 * 1024;

/// The length of the longest magic number in [`detect_compression`].
const MAX_MAGIC_BYTES: u64 = 6;

/// The magic numbers of `.xlsx` and `.ods`, which are ZIP archives, and of `.xls`.
const WORKBOOK_MAGIC: [&[u8]; 2] = [b"PK\x03\x04", b"\xd0\xcf\x11\xe0"];

const READ_BUFFER_BYTES: usize = 256 * 1024;

#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("cannot read {path}")]
    Io {
        path: String,
        #[source]
        source: io::Error,
    },
    #[error("{path} is compressed with {program}, which is not supported; decompress it first")]
    Compressed { path: String, program: &'static str },
    #[error("{path} is a workbook or a ZIP archive; save it as CSV, or unpack it")]
    Workbook { path: String },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Line<'a> {
    /// The line without its terminator.
    Text(&'a [u8]),
    /// The line exceeded [`MAX_LINE_BYTES`] and was discarded.
    TooLong,
}

pub(crate) struct LineReader<R> {
    reader: R,
    line: Vec<u8>,
    /// If so, an LF that comes next belongs to the previous line.
    is_after_cr: bool,
}

/// Opens `path`, or stdin for `-`.
pub(crate) fn open(path: &Path) -> Result<LineReader<Box<dyn BufRead>>, OpenError> {
    let io_error = |source| OpenError::Io {
        path: path.display().to_string(),
        source,
    };
    let mut raw: Box<dyn Read> = if path == Path::new("-") {
        Box::new(io::stdin().lock())
    } else {
        Box::new(File::open(path).map_err(io_error)?)
    };

    // Stdin cannot seek, so the bytes that reveal the format are put back in front of the rest.
    let mut head = Vec::new();
    raw.by_ref()
        .take(MAX_MAGIC_BYTES)
        .read_to_end(&mut head)
        .map_err(io_error)?;
    if WORKBOOK_MAGIC.iter().any(|magic| head.starts_with(magic)) {
        let path = path.display().to_string();
        return Err(OpenError::Workbook { path });
    }
    let program = detect_compression(&head);
    let input = Cursor::new(head).chain(raw);

    let bytes: Box<dyn Read> = match program {
        None => Box::new(input),
        Some("gzip") => Box::new(MultiGzDecoder::new(BufReader::new(input))),
        Some(program) => {
            let path = path.display().to_string();
            return Err(OpenError::Compressed { path, program });
        }
    };
    let reader = BufReader::with_capacity(READ_BUFFER_BYTES, text::decode(bytes));
    Ok(LineReader::new(Box::new(reader)))
}

fn detect_compression(head: &[u8]) -> Option<&'static str> {
    const MAGIC: [(&[u8], &str); 4] = [
        (b"\x1f\x8b", "gzip"),
        (b"\x28\xb5\x2f\xfd", "zstd"),
        (b"\xfd7zXZ\0", "xz"),
        (b"BZh", "bzip2"),
    ];
    MAGIC
        .iter()
        .find(|(magic, _)| head.starts_with(magic))
        .map(|(_, program)| *program)
}

impl<R: BufRead> LineReader<R> {
    pub(crate) fn new(reader: R) -> Self {
        Self {
            reader,
            line: Vec::new(),
            is_after_cr: false,
        }
    }

    /// Returns the next line, or `None` at the end of the input.
    pub(crate) fn next(&mut self) -> io::Result<Option<Line<'_>>> {
        if mem::take(&mut self.is_after_cr) && self.reader.fill_buf()?.starts_with(b"\n") {
            self.reader.consume(1);
        }
        if self.reader.fill_buf()?.is_empty() {
            return Ok(None);
        }

        self.line.clear();
        loop {
            let buffer = self.reader.fill_buf()?;
            let end = buffer.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            let length = end.unwrap_or(buffer.len());
            if self.line.len() <= MAX_LINE_BYTES {
                self.line.extend_from_slice(&buffer[..length]);
            }
            self.is_after_cr = buffer.get(length) == Some(&b'\r');
            let is_complete = end.is_some() || buffer.is_empty();
            self.reader.consume(end.map_or(length, |end| end + 1));
            if is_complete {
                break;
            }
        }
        if self.line.len() > MAX_LINE_BYTES {
            return Ok(Some(Line::TooLong));
        }
        Ok(Some(Line::Text(&self.line)))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    /// Returns the lines of `bytes`, with `<long>` for each that is too long.
    fn lines(bytes: &[u8]) -> Vec<String> {
        let whole = collect(LineReader::new(bytes)).unwrap();
        let bytewise = LineReader::new(BufReader::with_capacity(1, bytes));
        assert_eq!(collect(bytewise).unwrap(), whole);
        whole
    }

    fn collect(mut lines: LineReader<impl BufRead>) -> io::Result<Vec<String>> {
        let mut all = Vec::new();
        while let Some(line) = lines.next()? {
            all.push(match line {
                Line::Text(text) => String::from_utf8_lossy(text).into_owned(),
                Line::TooLong => "<long>".to_owned(),
            });
        }
        Ok(all)
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    fn temp_file(bytes: &[u8]) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    #[test]
    fn lines_end_at_a_newline_or_at_eof() {
        for (bytes, expected) in [
            (&b""[..], vec![]),
            (b"a", vec!["a"]),
            (b"a\r\nb\n\nc", vec!["a", "b", "", "c"]),
            (b"a\rb\r\rc\r", vec!["a", "b", "", "c"]),
            (b"\xff\n", vec!["\u{fffd}"]),
        ] {
            assert_eq!(lines(bytes), expected);
        }
    }

    #[test]
    fn an_overlong_line_does_not_affect_its_neighbors() {
        let longest = "x".repeat(MAX_LINE_BYTES);
        for end in ["\n", "\r\n", "\r"] {
            for (extra, expected) in [
                (0, longest.as_str()),
                (1, "<long>"),
                (2, "<long>"),
                (9999, "<long>"),
            ] {
                let text = format!("a{end}{longest}{}{end}b{end}", "x".repeat(extra));
                assert_eq!(
                    lines(text.as_bytes()),
                    ["a", expected, "b"],
                    "{extra} {end:?}"
                );
            }
        }
    }

    #[test]
    fn reads_concatenated_gzip_members() {
        let file = temp_file(&[gzip(b"a\nb"), gzip(b"c\nd\n")].concat());
        assert_eq!(
            collect(open(file.path()).unwrap()).unwrap(),
            ["a", "bc", "d"]
        );
    }

    #[test]
    fn a_truncated_gzip_file_yields_its_lines_and_then_an_error() {
        let mut bytes = gzip(b"one\ntwo\n");
        bytes.truncate(bytes.len() - 4);
        let file = temp_file(&bytes);
        let mut lines = open(file.path()).unwrap();
        assert_eq!(lines.next().unwrap(), Some(Line::Text(b"one")));
        assert_eq!(lines.next().unwrap(), Some(Line::Text(b"two")));
        assert_eq!(
            lines.next().unwrap_err().kind(),
            io::ErrorKind::UnexpectedEof
        );
    }

    #[test]
    fn other_compression_formats_are_named_in_the_error() {
        for (head, expected) in [
            (&b"\x28\xb5\x2f\xfdrest"[..], "zstd"),
            (b"\xfd7zXZ\0rest", "xz"),
            (b"BZh9", "bzip2"),
        ] {
            match open(temp_file(head).path()) {
                Err(OpenError::Compressed { program, .. }) => assert_eq!(program, expected),
                Err(other) => panic!("{other}"),
                Ok(_) => panic!("{expected} was read as plain text"),
            }
        }
    }
}
