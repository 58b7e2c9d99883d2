//! Keys that callers do not choose, such as header values, may exceed [`MAX_KEY_BYTES`]. They are
//! counted under their hash. They may also contain any bytes, which are escaped.

use std::borrow::Cow;
use std::fmt::Write as _;

use ratelimit_core::types::MAX_KEY_BYTES;
use ring::digest::{SHA256, digest};

/// Returns `key`, or its hash if it is too long.
pub(crate) fn shorten(key: Cow<'_, str>) -> Cow<'_, str> {
    if key.len() > MAX_KEY_BYTES {
        prefixed_sha256("sha256:", &key).into()
    } else {
        key
    }
}

/// Returns `bytes` as text, with each byte that is not valid UTF-8 written as in `%FF`.
///
/// The rest is kept, so that `/login?` followed by such a byte still matches a rule for `/login*`.
pub(crate) fn escape_invalid_utf8(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            write!(text, "%{byte:02X}").expect("writing to a String cannot fail");
        }
    }
    text.into()
}

/// Returns `prefix` followed by the SHA-256 of `text` in hexadecimal.
pub(crate) fn prefixed_sha256(prefix: &str, text: &str) -> String {
    let mut hashed = prefix.to_owned();
    for byte in digest(&SHA256, text.as_bytes()).as_ref() {
        write!(hashed, "{byte:02x}").expect("writing to a String cannot fail");
    }
    hashed
}

#[cfg(test)]
mod tests {
    use ratelimit_golden::assert_golden;

    use super::*;

    /// Stored counts and overrides are found under these keys.
    #[test]
    fn derived_keys_are_stable() {
        let shortened = shorten("k".repeat(257).into());
        assert_golden("derived", "long key", shortened.as_bytes());
        let escaped = escape_invalid_utf8(b"k\xff");
        assert_golden("derived", "key that is not UTF-8", escaped.as_bytes());
    }
}
