//! Key validation.

/// Maximum length of a key, in UTF-8 bytes.
pub const MAX_KEY_BYTES: usize = 256;

/// Why a string is not a valid key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The key is empty. This usually means that a header or field was missing, and silently
    /// putting all such requests under one limit would be surprising.
    #[error("the key is empty; send the user, address or API key that is limited")]
    Empty,
    /// The key is longer than [`MAX_KEY_BYTES`].
    #[error("the key has {bytes} bytes, at most {MAX_KEY_BYTES} are allowed; send a hash of it")]
    #[non_exhaustive]
    TooLong {
        /// The key's length in bytes.
        bytes: usize,
    },
}

/// Checks that `key` has 1 to [`MAX_KEY_BYTES`] bytes.
pub const fn validate_key(key: &str) -> Result<(), KeyError> {
    match key.len() {
        0 => Err(KeyError::Empty),
        1..=MAX_KEY_BYTES => Ok(()),
        bytes => Err(KeyError::TooLong { bytes }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_1_to_256_bytes() {
        let cases = [
            (0, Err(KeyError::Empty)),
            (1, Ok(())),
            (256, Ok(())),
            (257, Err(KeyError::TooLong { bytes: 257 })),
        ];
        for (bytes, expected) in cases {
            assert_eq!(validate_key(&"k".repeat(bytes)), expected, "{bytes} bytes");
        }
    }
}
