//! Makes keys and other untrusted text safe to display.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Writes a key so that no other key looks the same.
///
/// Only visible ASCII characters, and single spaces between other characters, can be trusted to
/// stand for themselves. Many of the others have no shape, or that of another one, such as the
/// Cyrillic `\u{430}` and the Latin `a`. So they are escaped, and a backslash is doubled.
///
/// Nobody can read a name in escapes, so a key with other letters or digits is written twice, as in
/// `josé (jos\u{e9})`.
///
/// The console has this rule as `escapeKey`. Both are tested with `tests/it/cli/shown_keys.json`.
pub fn escape_key(key: &str) -> String {
    let readable = escape_except(key, char::is_alphanumeric);
    let exact = escape_except(key, |_| false);
    if readable == exact {
        return exact;
    }
    format!("{readable} ({exact})")
}

/// Escapes the characters that could make `key` look like another, apart from those that are kept.
fn escape_except(key: &str, is_kept: fn(char) -> bool) -> String {
    let mut out = String::new();
    for (index, c) in key.char_indices() {
        match c {
            ' ' if is_between_words(key, index) => out.push(c),
            ' ' => out.extend(c.escape_unicode()),
            '"' | '\'' => out.push(c),
            _ if is_kept(c) => out.push(c),
            _ => out.extend(c.escape_default()),
        }
    }
    out
}

/// Whether the byte at `index` has a neighbour other than a space on each side.
fn is_between_words(key: &str, index: usize) -> bool {
    let is_in_word = |index| {
        key.as_bytes()
            .get(index)
            .is_some_and(|&byte: &u8| byte != b' ')
    };
    index.checked_sub(1).is_some_and(is_in_word) && is_in_word(index + 1)
}

/// Escapes control and invisible characters, so that `text` cannot drive the terminal, and
/// truncates it to `max_chars`. For a key, use [`escape_key`].
pub fn escape_truncated(text: &str, max_chars: usize) -> String {
    let mut out = String::new();
    for (index, c) in text.chars().enumerate() {
        if index == max_chars {
            out.push('…');
            break;
        }
        if is_unprintable(c) {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    out
}

/// Like [`escape_truncated`], with a limit that fits any name or address, and a certificate error
/// together with its list of host names.
pub fn escape(text: &str) -> String {
    escape_truncated(text, 400)
}

/// Returns `text` as a TOML string that is safe to print, for a line that the user is to copy.
pub fn quote_for_toml(text: &str) -> String {
    let escape = |c: char| match (c, u32::from(c)) {
        ('"' | '\\', _) => format!("\\{c}"),
        _ if !is_unprintable(c) => c.to_string(),
        (_, code @ ..=0xffff) => format!("\\u{code:04X}"),
        (_, code) => format!("\\U{code:08X}"),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

/// Escapes what a JSON writer has left as it is. JSON requires escapes only below U+0020, but a
/// terminal also obeys U+009B and U+202E. The value of `json` stays the same.
pub fn escape_in_json(json: &str) -> Cow<'_, str> {
    let needs_escape = |c| c > ' ' && is_unprintable(c);
    if !json.contains(needs_escape) {
        return Cow::Borrowed(json);
    }
    let mut out = String::new();
    for c in json.chars() {
        if needs_escape(c) {
            for unit in c.encode_utf16(&mut [0; 2]) {
                write!(out, "\\u{unit:04x}").ok();
            }
        } else {
            out.push(c);
        }
    }
    Cow::Owned(out)
}

/// Whether `c` could drive a terminal, or would not be seen in it.
pub fn is_unprintable(c: char) -> bool {
    c.is_control() || is_invisible(c)
}

/// Matches zero-width, bidirectional control and tag characters.
const fn is_invisible(c: char) -> bool {
    matches!(
        c,
        '\u{ad}'
            | '\u{34f}'
            | '\u{61c}'
            | '\u{180e}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{2069}'
            | '\u{3164}'
            | '\u{feff}'
            | '\u{e0000}'..='\u{e007f}'
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_string_has_only_the_escapes_of_toml() {
        let quoted = quote_for_toml("é\"\\\n\u{9b}\u{202e}\u{e0001}");
        assert_eq!(quoted, r#""é\"\\\u000A\u009B\u202E\U000E0001""#);
    }

    #[test]
    fn control_and_invisible_characters_are_escaped() {
        assert_eq!(escape("a\x1b[31mb\n"), "a\\u{1b}[31mb\\n");
        for invisible in [
            '\u{ad}', '\u{34f}', '\u{61c}', '\u{180e}', '\u{200b}', '\u{202e}', '\u{2066}',
            '\u{3164}', '\u{feff}',
        ] {
            let expected = format!("a{}b", invisible.escape_unicode());
            assert_eq!(escape(&format!("a{invisible}b")), expected);
        }
        assert_eq!(escape_truncated("äöüß", 3), "äöü…");
    }
}
