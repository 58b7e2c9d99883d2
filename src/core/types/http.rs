//! Settings of the HTTP frontend that are shared with the configuration.

use std::fmt;

use strum::{IntoStaticStr, VariantArray};

/// What a bearer token permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum TokenRole {
    /// Check, reserve and read usage.
    Client,
    /// Read usage, overrides, denials and policies, but neither change nor count anything.
    Viewer,
    /// Do all of that, set and reset usage, manage overrides, and replace the policies.
    Admin,
}

/// A secret that authorizes HTTP and gRPC requests. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct BearerToken(String);

/// The text is not a valid [`BearerToken`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a token has {} to {} letters, digits or any of `-._~+/=`",
    BearerToken::MIN_BYTES,
    BearerToken::MAX_BYTES
)]
pub struct InvalidToken;

impl BearerToken {
    /// Minimum length. Shorter tokens could be guessed.
    pub const MIN_BYTES: usize = 16;
    /// Maximum length.
    pub const MAX_BYTES: usize = 512;

    /// Parses a token, ignoring surrounding whitespace such as a file's trailing newline.
    ///
    /// # Errors
    /// [`InvalidToken`] if its length is out of range or it contains other characters than letters,
    /// digits and `-._~+/=`.
    pub fn parse(text: &str) -> Result<Self, InvalidToken> {
        let text = text.trim();
        let valid_length = (Self::MIN_BYTES..=Self::MAX_BYTES).contains(&text.len());
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"-._~+/=".contains(&b);
        if valid_length && text.bytes().all(is_allowed) {
            Ok(Self(text.to_owned()))
        } else {
            Err(InvalidToken)
        }
    }

    /// Returns the secret itself, which must not be logged.
    pub const fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BearerToken(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_validated_and_redacted() {
        let secret = "0123456789abcdef";
        let token = BearerToken::parse(&format!(" {secret}\n")).unwrap();
        assert_eq!(token.as_bytes(), secret.as_bytes());
        assert!(!format!("{token:?}").contains(secret));
        let long = "a".repeat(BearerToken::MAX_BYTES + 1);
        for bad in ["", "short", "has a space in it", "ünüsual-letters-1", &long] {
            assert_eq!(BearerToken::parse(bad), Err(InvalidToken), "{bad}");
        }
    }
}
