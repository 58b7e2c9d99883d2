//! Patterns that select the keys of a file override.

use std::fmt;

use ratelimit_core::types::MAX_KEY_BYTES;

/// An exact string, or a prefix written with a final `*`.
///
/// Directly before a final `*`, a backslash escapes the `*` or another backslash: `5\*` is the
/// exact string `5*`, and `5\\*` is the prefix `5\`. Elsewhere both characters are literal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum KeyPattern {
    Exact(String),
    Prefix(String),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum PatternError {
    #[error("the pattern is empty")]
    Empty,
    #[error("`*` matches every key; change the policy's own limits instead")]
    MatchesAll,
    #[error("the pattern is {0} bytes long; the maximum is {MAX_KEY_BYTES}")]
    TooLong(usize),
}

impl KeyPattern {
    pub(super) fn parse(text: &str) -> Result<Self, PatternError> {
        let pattern = match text.strip_suffix('*') {
            None => Self::Exact(text.to_owned()),
            Some(head) => {
                let backslashes = trailing_backslashes(head);
                let unescaped = &head[..head.len() - backslashes.div_ceil(2)];
                if backslashes.is_multiple_of(2) {
                    Self::Prefix(unescaped.to_owned())
                } else {
                    Self::Exact(format!("{unescaped}*"))
                }
            }
        };
        match &pattern {
            Self::Exact(key) if key.is_empty() => Err(PatternError::Empty),
            Self::Prefix(prefix) if prefix.is_empty() => Err(PatternError::MatchesAll),
            Self::Exact(key) | Self::Prefix(key) if key.len() > MAX_KEY_BYTES => {
                Err(PatternError::TooLong(key.len()))
            }
            _ => Ok(pattern),
        }
    }
}

/// The inverse of [`KeyPattern::parse`].
impl fmt::Display for KeyPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let escape = |head: &str| format!("{head}{}", "\\".repeat(trailing_backslashes(head)));
        match self {
            Self::Prefix(prefix) => write!(f, "{}*", escape(prefix)),
            Self::Exact(key) => match key.strip_suffix('*') {
                Some(head) => write!(f, "{}\\*", escape(head)),
                None => f.write_str(key),
            },
        }
    }
}

fn trailing_backslashes(text: &str) -> usize {
    text.len() - text.trim_end_matches('\\').len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_final_asterisk_makes_a_prefix_unless_it_is_escaped() {
        let exact = |key: &str| Ok(KeyPattern::Exact(key.into()));
        let prefix = |key: &str| Ok(KeyPattern::Prefix(key.into()));
        let longest = "k".repeat(MAX_KEY_BYTES);
        let too_long = Err(PatternError::TooLong(MAX_KEY_BYTES + 1));
        for (text, expected) in [
            ("key:partner-7", exact("key:partner-7")),
            ("ip:10.*", prefix("ip:10.")),
            (r"5\*", exact("5*")),
            (r"5\\*", prefix(r"5\")),
            (r"5\\\*", exact(r"5\*")),
            ("a*b", exact("a*b")),
            (r"a\b", exact(r"a\b")),
            ("a**", prefix("a*")),
            (r"\*", exact("*")),
            ("", Err(PatternError::Empty)),
            ("*", Err(PatternError::MatchesAll)),
            (&longest, exact(&longest)),
            (&format!("{longest}*"), prefix(&longest)),
            (&format!("{longest}k"), too_long.clone()),
            (&format!("{longest}k*"), too_long.clone()),
        ] {
            assert_eq!(KeyPattern::parse(text), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn patterns_round_trip(text in r"[a\\*]{1,6}", exact: bool) {
            let pattern = if exact { KeyPattern::Exact(text) } else { KeyPattern::Prefix(text) };
            prop_assert_eq!(KeyPattern::parse(&pattern.to_string()), Ok(pattern));
        }
    }
}
