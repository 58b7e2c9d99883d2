//! Formats numbers, IDs and untrusted text for display.

use std::fmt::{self, Display};
use std::time::Duration;

use bytesize::ByteSize;
use distributed_rate_limiter::policy::descriptors::{EntryMatch, ValueMatch};
use serde::{Serialize, Serializer};

/// A node's ID. It displays as its first 8 hex digits and serializes as a full UUID.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeId(pub(crate) u128);

impl NodeId {
    pub(crate) fn uuid(self) -> String {
        let hex = format!("{:032x}", self.0);
        [0..8, 8..12, 12..16, 16..20, 20..32]
            .map(|group| &hex[group])
            .join("-")
    }
}

impl Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0 >> 96)
    }
}

impl Serialize for NodeId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.uuid())
    }
}

/// The hash of a policy set. It displays as its first 8 hex digits and serializes as all 16.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PolicyHash(pub(crate) u64);

impl PolicyHash {
    /// Nodes report 0 for a hash that they do not know.
    pub(crate) const fn is_known(self) -> bool {
        self.0 != 0
    }
}

impl Display for PolicyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0 >> 32)
    }
}

impl Serialize for PolicyHash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:016x}", self.0))
    }
}

/// Formats an integer with thousands separators: `1,234,567`.
pub(crate) fn number(value: impl Into<u64>) -> String {
    let digits = value.into().to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a count with a regular noun: `1 slot`, `4,096 slots`.
pub(crate) fn plural(count: impl Into<u64>, noun: &str) -> String {
    match count.into() {
        1 => format!("1 {noun}"),
        count => format!("{} {noun}s", number(count)),
    }
}

/// Formats `part / total` with one decimal, or returns an empty string if `total` is zero.
pub(crate) fn percent(part: u64, total: u64) -> String {
    if total == 0 {
        return String::new();
    }
    let tenths = (u128::from(part) * 1000 + u128::from(total) / 2) / u128::from(total);
    format!("{}.{} %", tenths / 10, tenths % 10)
}

/// Appends `part / total` in parentheses to `text`, unless `total` is zero.
pub(crate) fn with_percent(text: &str, part: u64, total: u64) -> String {
    match total {
        0 => text.to_owned(),
        _ => format!("{text}  ({})", percent(part, total)),
    }
}

/// Formats milliseconds in at most two units: `250 ms`, `12.5 s`, `1 min 30 s`, `2 d 3 h`.
pub(crate) fn duration(ms: u64) -> String {
    const UNITS: [(u64, &str); 4] = [(86_400, "d"), (3600, "h"), (60, "min"), (1, "s")];
    let seconds = ms / 1000;
    for (&(major, major_unit), &(minor, minor_unit)) in UNITS.iter().zip(&UNITS[1..]) {
        if seconds >= major {
            return match seconds % major / minor {
                0 => format!("{} {major_unit}", seconds / major),
                rest => format!("{} {major_unit} {rest} {minor_unit}", seconds / major),
            };
        }
    }
    match (seconds, ms % 1000) {
        (0, ms) => format!("{ms} ms"),
        (seconds, 0) => format!("{seconds} s"),
        (seconds, ms) => format!("{seconds}.{} s", format!("{ms:03}").trim_end_matches('0')),
    }
}

/// Converts a duration to whole milliseconds, saturating.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a count over `elapsed_ms` to a rate.
pub(crate) fn per_second(count: u64, elapsed_ms: u64) -> u64 {
    let rate = u128::from(count) * 1000 / u128::from(elapsed_ms.max(1));
    u64::try_from(rate).unwrap_or(u64::MAX)
}

/// Formats a size in binary units: `1.5 KiB`.
pub(crate) fn bytes(count: u64) -> String {
    ByteSize(count).display().iec().to_string()
}

/// Draws a bar that is `width` characters long at `max`. Any non-zero value is visible.
pub(crate) fn bar(value: u64, max: u64, width: u16) -> String {
    const PARTIAL_BLOCKS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];
    let eighths = u128::from(value.min(max)) * u128::from(width) * 8 / u128::from(max.max(1));
    let eighths = usize::try_from(eighths).unwrap_or(0);
    let eighths = eighths.max(usize::from(value > 0));
    "█".repeat(eighths / 8) + PARTIAL_BLOCKS[eighths % 8]
}

pub(crate) fn join(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(separator)
}

/// Formats the entries that an Envoy rule matches: `generic_key=login, path=/api*, remote_address`.
pub(crate) fn descriptor_entries(entries: &[EntryMatch]) -> String {
    let format = |EntryMatch { key, value }: &EntryMatch| match value {
        ValueMatch::Any => key.clone(),
        _ if value.needs_quoting() => format!("{key}=\"{value}\""),
        _ => format!("{key}={value}"),
    };
    join(entries.iter().map(format), ", ")
}

/// Escapes control and invisible characters, so that `text` can neither drive the terminal nor
/// pass for a different key, and truncates it to `max_chars`.
pub(crate) fn escape_truncated(text: &str, max_chars: usize) -> String {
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
pub(crate) fn escape(text: &str) -> String {
    escape_truncated(text, 400)
}

/// Matches zero-width and bidirectional control characters.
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
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_thousands_separators() {
        for (value, expected) in [
            (0, "0"),
            (999, "999"),
            (1000, "1,000"),
            (12_345_678, "12,345,678"),
            (u64::MAX, "18,446,744,073,709,551,615"),
        ] {
            assert_eq!(number(value), expected);
        }
    }

    #[test]
    fn percentages_round_to_one_decimal() {
        for (part, total, expected) in [
            (0, 0, ""),
            (0, 5, "0.0 %"),
            (1, 3, "33.3 %"),
            (2, 3, "66.7 %"),
            (u64::MAX, u64::MAX, "100.0 %"),
        ] {
            assert_eq!(percent(part, total), expected);
        }
    }

    #[test]
    fn durations_use_their_two_largest_units() {
        for (ms, expected) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (1000, "1 s"),
            (12_500, "12.5 s"),
            (1001, "1.001 s"),
            (60_000, "1 min"),
            (90_999, "1 min 30 s"),
            (3_600_000, "1 h"),
            (3_725_000, "1 h 2 min"),
            (2 * 86_400_000 + 3 * 3_600_000, "2 d 3 h"),
        ] {
            assert_eq!(duration(ms), expected, "{ms}");
        }
    }

    #[test]
    fn sizes_use_their_largest_binary_unit() {
        for (count, expected) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1536, "1.5 KiB"),
            (1 << 30, "1.0 GiB"),
            (u64::MAX, "16.0 EiB"),
        ] {
            assert_eq!(bytes(count), expected, "{count}");
        }
    }

    #[test]
    fn bars_are_proportional_and_never_exceed_their_width() {
        for (value, max, expected) in [
            (0, 100, ""),
            (1, 1_000_000, "▏"),
            (50, 100, "██"),
            (100, 100, "████"),
            (300, 100, "████"),
            (u64::MAX, u64::MAX, "████"),
        ] {
            assert_eq!(bar(value, max, 4), expected, "{value} of {max}");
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
