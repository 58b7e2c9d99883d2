//! Makes keys and other untrusted text safe to display.

/// Escapes control and invisible characters, so that `text` can neither drive the terminal nor
/// pass for a different key, and truncates it to `max_chars`.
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

/// Like [`escape_truncated`], with a limit that fits any key or address, and a certificate error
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
