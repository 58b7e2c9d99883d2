//! Makes keys and other untrusted text safe to display.

/// Writes a key so that no other key looks the same.
///
/// Only visible ASCII characters, and single spaces between other characters, stand for themselves.
/// Many of the others have no shape, or that of another one, such as the Cyrillic `\u{430}` and the
/// Latin `a`. A backslash is doubled, so that a key cannot imitate an escape.
///
/// `escapeKey` in the console's `format.js` must give the same results.
pub fn escape_key(key: &str) -> String {
    let mut out = String::new();
    for (index, c) in key.char_indices() {
        match c {
            ' ' if is_between_words(key, index) => out.push(c),
            ' ' => out.extend(c.escape_unicode()),
            '"' | '\'' => out.push(c),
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
        if c.is_control() || is_invisible(c) {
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
    fn a_key_cannot_pass_for_another() {
        for (key, shown) in [
            ("o'neil \"a\" b", "o'neil \"a\" b"),
            (" acme ", r"\u{20}acme\u{20}"),
            ("a  b", r"a\u{20}\u{20}b"),
            ("acme\u{a0}", r"acme\u{a0}"),
            (r"acme\u{a0}", r"acme\\u{a0}"),
            ("\u{430}cme\u{1f600}", r"\u{430}cme\u{1f600}"),
            ("\t\r\n\0\x7f", r"\t\r\n\u{0}\u{7f}"),
        ] {
            assert_eq!(escape_key(key), shown);
        }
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
