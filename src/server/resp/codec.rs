//! Parses commands and encodes replies, following the Redis serialization protocol specification.
//!
//! | input | command |
//! |---|---|
//! | `*2\r\n$4\r\nECHO\r\n$2\r\nhi\r\n` | `ECHO`, `hi` |
//! | `ECHO "h\x69" \r\n` | the same, inline, with the quoting of redis-cli |
//! | `*0\r\n`, `*-1\r\n`, `\r\n` | empty |
//!
//! The result does not depend on how the input is split into reads, and every length is validated
//! before the parser waits for that many bytes.

use std::fmt::Display;
use std::ops::Range;

/// Including the command's name.
pub(super) const MAX_ARGUMENTS: usize = 64;
pub(super) const MAX_BULK_BYTES: usize = 64 * 1024;
pub(super) const MAX_INLINE_BYTES: usize = 64 * 1024;
pub(super) const MAX_COMMAND_BYTES: usize = 128 * 1024;

/// Enough for a sign, 20 digits and the line ending.
const MAX_LENGTH_LINE_BYTES: usize = 24;

/// A protocol error. The connection must be closed, because the start of the next command is
/// unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    #[error("invalid multibulk length; a command has at most {MAX_ARGUMENTS} arguments")]
    BadArrayLength,
    #[error("expected '$'; a command is an array of bulk strings")]
    ExpectedBulk,
    #[error("invalid bulk length; an argument has at most {MAX_BULK_BYTES} bytes")]
    BadBulkLength,
    #[error("expected CRLF")]
    ExpectedCrlf,
    #[error("too big request; the maximum is {MAX_COMMAND_BYTES} bytes")]
    TooLong,
    #[error("too big inline request; the maximum is {MAX_INLINE_BYTES} bytes")]
    InlineTooLong,
    /// A quote is not closed, or is closed in the middle of an argument.
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    /// An HTTP request, which may be a cross-protocol attack through a browser.
    #[error("received an HTTP request on the Redis protocol port")]
    Http,
}

/// An incremental command parser.
#[derive(Debug, Default)]
pub(super) struct Parser {
    arguments: Vec<Range<usize>>,
    /// The number of bytes of an incomplete inline command that are known to contain no newline.
    scanned: usize,
}

impl Parser {
    /// Parses the command at the start of `input` and returns its length, or `None` if it is
    /// incomplete.
    ///
    /// An inline command is unquoted in place.
    pub(super) fn next(&mut self, input: &mut [u8]) -> Result<Option<usize>, ParseError> {
        self.arguments.clear();
        match input.first() {
            None => Ok(None),
            Some(b'*') => self.parse_array(input),
            Some(_) => self.parse_inline(input),
        }
    }

    /// Returns the positions of the last command's arguments within its input.
    pub(super) fn arguments(&self) -> &[Range<usize>] {
        &self.arguments
    }

    fn parse_array(&mut self, input: &[u8]) -> Result<Option<usize>, ParseError> {
        let Some((count, mut position)) = parse_length(input, 1, ParseError::BadArrayLength)?
        else {
            return Ok(None);
        };

        let count = match usize::try_from(count) {
            Ok(count) if count <= MAX_ARGUMENTS => count,
            // Redis treats the null array as an empty command.
            _ if count == -1 => 0,
            _ => return Err(ParseError::BadArrayLength),
        };
        for _ in 0..count {
            match input.get(position) {
                None => return Ok(None),
                Some(b'$') => {}
                Some(_) => return Err(ParseError::ExpectedBulk),
            }
            let Some((length, start)) =
                parse_length(input, position + 1, ParseError::BadBulkLength)?
            else {
                return Ok(None);
            };
            let end = match usize::try_from(length) {
                Ok(length) if length <= MAX_BULK_BYTES => start + length,
                _ => return Err(ParseError::BadBulkLength),
            };
            position = end + 2;
            if position > MAX_COMMAND_BYTES {
                return Err(ParseError::TooLong);
            }
            match input.get(end..) {
                None | Some([] | [b'\r']) => return Ok(None),
                Some([b'\r', b'\n', ..]) => self.arguments.push(start..end),
                Some(_) => return Err(ParseError::ExpectedCrlf),
            }
        }
        Ok(Some(position))
    }

    fn parse_inline(&mut self, input: &mut [u8]) -> Result<Option<usize>, ParseError> {
        let newline = (self.scanned..input.len()).find(|&index| input[index] == b'\n');
        if newline.unwrap_or(input.len()) > MAX_INLINE_BYTES {
            return Err(ParseError::InlineTooLong);
        }
        let Some(newline) = newline else {
            self.scanned = input.len();
            return Ok(None);
        };
        self.scanned = 0;
        split_inline(&mut input[..newline], &mut self.arguments)?;
        Ok(Some(newline + 1))
    }
}

/// Parses the integer on the line at `start`. Returns it with the start of the next line, or `None`
/// if the line is incomplete.
#[inline]
fn parse_length(
    input: &[u8],
    start: usize,
    error: ParseError,
) -> Result<Option<(i64, usize)>, ParseError> {
    let digit = |byte: u8| i64::from(byte - b'0');
    // Nearly all lengths have one or two digits.
    match input[start..] {
        [ones @ b'0'..=b'9', b'\r', b'\n', ..] => Ok(Some((digit(ones), start + 3))),
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => {
            Ok(Some((10 * digit(tens) + digit(ones), start + 4)))
        }
        _ => parse_any_length(input, start, error),
    }
}

#[cold]
fn parse_any_length(
    input: &[u8],
    start: usize,
    error: ParseError,
) -> Result<Option<(i64, usize)>, ParseError> {
    let line = &input[start..input.len().min(start + MAX_LENGTH_LINE_BYTES)];
    let Some(newline) = line.iter().position(|&byte| byte == b'\n') else {
        return if line.len() < MAX_LENGTH_LINE_BYTES {
            Ok(None)
        } else {
            Err(error)
        };
    };
    let length = line[..newline]
        .strip_suffix(b"\r")
        .filter(|digits| !digits.starts_with(b"+"))
        .and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok())
        .ok_or(error)?;
    Ok(Some((length, start + newline + 1)))
}

/// Splits a line into arguments. Each is unquoted in place, which can only shorten it.
fn split_inline(line: &mut [u8], arguments: &mut Vec<Range<usize>>) -> Result<(), ParseError> {
    let is_space = |byte: u8| byte.is_ascii_whitespace() || byte == 0;
    let mut read = 0;
    while read < line.len() {
        if is_space(line[read]) {
            read += 1;
            continue;
        }
        if arguments.len() == MAX_ARGUMENTS {
            return Err(ParseError::BadArrayLength);
        }
        let start = read;
        let mut write = read;
        let mut quote = None;
        loop {
            // The byte to add to the argument, if any, and how many bytes of input stand for it.
            let (byte, length) = match (quote, &line[read..]) {
                (Some(_), []) => return Err(ParseError::UnbalancedQuotes),
                (None, []) => break,
                (None, &[byte, ..]) if is_space(byte) => break,
                (None, &[byte @ (b'"' | b'\''), ..]) => {
                    quote = Some(byte);
                    (None, 1)
                }
                (Some(open), &[byte, ref rest @ ..]) if byte == open => {
                    if rest.first().is_some_and(|&next| !is_space(next)) {
                        return Err(ParseError::UnbalancedQuotes);
                    }
                    quote = None;
                    (None, 1)
                }
                // Double quotes allow escapes such as `\n` and `\x41`. Single quotes allow only
                // `\'`.
                (Some(b'"'), &[b'\\', escape, ref rest @ ..]) => match (escape, hex_byte(rest)) {
                    (b'x', Some(byte)) => (Some(byte), 4),
                    _ => (Some(unescape(escape)), 2),
                },
                (Some(b'\''), [b'\\', b'\'', ..]) => (Some(b'\''), 2),
                (_, &[byte, ..]) => (Some(byte), 1),
            };
            read += length;
            if let Some(byte) = byte {
                line[write] = byte;
                write += 1;
            }
        }
        arguments.push(start..write);
    }
    Ok(())
}

const fn unescape(escape: u8) -> u8 {
    match escape {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 0x08,
        b'a' => 0x07,
        other => other,
    }
}

/// Parses the two hexadecimal digits at the start of `bytes`.
fn hex_byte(bytes: &[u8]) -> Option<u8> {
    let digit = |index| char::from(*bytes.get(index)?).to_digit(16);
    let high = digit(0_usize)?;
    let low = digit(1)?;
    u8::try_from(high * 16 + low).ok()
}

/// A parsed command. Argument 0 is its name.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arguments<'input, 'parser> {
    input: &'input [u8],
    ranges: &'parser [Range<usize>],
}

impl<'input, 'parser> Arguments<'input, 'parser> {
    /// Views the command that `parser` has just parsed from `input`.
    pub(super) fn new(input: &'input [u8], parser: &'parser Parser) -> Self {
        Self {
            input,
            ranges: parser.arguments(),
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Returns an empty slice if there is no such argument.
    pub(super) fn get(&self, index: usize) -> &'input [u8] {
        self.ranges
            .get(index)
            .map_or(&[], |range| &self.input[range.clone()])
    }

    /// Whether an argument equals `keyword`, ignoring case.
    #[inline]
    pub(super) fn is(&self, index: usize, keyword: &str) -> bool {
        self.get(index).eq_ignore_ascii_case(keyword.as_bytes())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RespVersion {
    Resp2 = 2,
    Resp3 = 3,
}

/// `text` must not contain a line break.
pub(super) fn write_simple(out: &mut Vec<u8>, text: &str) {
    out.push(b'+');
    out.extend_from_slice(text.as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Control characters are replaced, because the message may quote client input.
pub(super) fn write_error(out: &mut Vec<u8>, message: impl Display) {
    let sanitize = |byte: u8| if byte.is_ascii_control() { b'?' } else { byte };
    out.push(b'-');
    out.extend(message.to_string().bytes().map(sanitize));
    out.extend_from_slice(b"\r\n");
}

pub(super) fn write_integer(out: &mut Vec<u8>, value: impl itoa::Integer) {
    write_header(out, b':', value);
}

pub(super) fn write_bulk(out: &mut Vec<u8>, bytes: impl AsRef<[u8]>) {
    let bytes = bytes.as_ref();
    write_header(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Starts an array. The caller writes its items.
pub(super) fn write_array(out: &mut Vec<u8>, items: usize) {
    write_header(out, b'*', items);
}

/// Starts a map, which is a flat array in RESP2. The caller writes its keys and values.
pub(super) fn write_map(out: &mut Vec<u8>, version: RespVersion, entries: usize) {
    match version {
        RespVersion::Resp2 => write_array(out, entries * 2),
        RespVersion::Resp3 => write_header(out, b'%', entries),
    }
}

pub(super) fn write_empty_set(out: &mut Vec<u8>, version: RespVersion) {
    match version {
        RespVersion::Resp2 => write_array(out, 0),
        RespVersion::Resp3 => write_header(out, b'~', 0),
    }
}

pub(super) fn write_null(out: &mut Vec<u8>, version: RespVersion) {
    out.extend_from_slice(match version {
        RespVersion::Resp2 => b"$-1\r\n",
        RespVersion::Resp3 => b"_\r\n",
    });
}

fn write_header(out: &mut Vec<u8>, marker: u8, value: impl itoa::Integer) {
    out.push(marker);
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
    out.extend_from_slice(b"\r\n");
}
