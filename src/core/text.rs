//! The one way to read a text file that a person has saved.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Returns the text of `file` as UTF-8, without a byte order mark.
///
/// Notepad and Excel start a file with such a mark, and PowerShell's `>` writes UTF-16 after it.
/// Any other bytes pass unchanged, so that the caller can point to those that are not UTF-8.
pub fn decode<R: Read>(file: R) -> impl Read + use<R> {
    DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(file)
}

/// Like [`std::fs::read`], through [`decode`].
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    decode(File::open(path)?).read_to_end(&mut text)?;
    Ok(text)
}

/// Like [`std::fs::read_to_string`], through [`decode`].
///
/// # Errors
/// Fails if the file cannot be read, or is not text.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    io::read_to_string(decode(File::open(path)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_byte_order_mark_changes_what_is_read() {
        for (saved, expected) in [
            (&b""[..], &b""[..]),
            (b"a", b"a"),
            (b"\xef\xbb\xbfa\r\n", b"a\r\n"),
            (b"\xff\xfea\0\xe9\0", "aé".as_bytes()),
            (b"\xfe\xff\0a\0\xe9", "aé".as_bytes()),
            (b"caf\xe9", b"caf\xe9"),
            (b"\xef\xbb\xbfcaf\xe9", b"caf\xe9"),
        ] {
            let mut text = Vec::new();
            decode(saved).read_to_end(&mut text).unwrap();
            assert_eq!(text, expected, "{saved:?}");
        }
    }
}
