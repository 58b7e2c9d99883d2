//! Keys that callers do not choose, such as header values, may exceed [`MAX_KEY_BYTES`]. They are
//! counted under their hash.

use std::borrow::Cow;
use std::fmt::Write as _;

use ring::digest::{SHA256, digest};

use crate::types::MAX_KEY_BYTES;

/// Returns `key`, or its hash if it is too long.
pub(super) fn shorten(key: Cow<'_, str>) -> Cow<'_, str> {
    if key.len() > MAX_KEY_BYTES {
        prefixed_sha256("sha256:", &key).into()
    } else {
        key
    }
}

/// Returns `prefix` followed by the SHA-256 of `text` in hexadecimal.
pub(super) fn prefixed_sha256(prefix: &str, text: &str) -> String {
    let mut hashed = prefix.to_owned();
    for byte in digest(&SHA256, text.as_bytes()).as_ref() {
        write!(hashed, "{byte:02x}").expect("writing to a String cannot fail");
    }
    hashed
}
