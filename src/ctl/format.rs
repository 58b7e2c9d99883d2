//! Formats numbers, IDs and untrusted text for display.

use std::hash::{DefaultHasher, Hasher as _};
use std::time::Duration;

use bytesize::ByteSize;
use ratatui::text::Span;
use ratelimit_core::policy::descriptors::{EntryMatch, ValueMatch};
use ratelimit_core::types::HumanDuration;
pub(crate) use ratelimit_core::types::escape_key;
pub(crate) use ratelimit_presentation::overview::format::{
    DisplayNodeId, PolicyHash, escape, escape_truncated, join, number, per_second, plural,
};
use time::OffsetDateTime;

/// Formats a Unix time as `2015-05-17 10:05:03 UTC`.
pub(crate) fn format_utc(unix_ms: u64) -> String {
    let time = OffsetDateTime::UNIX_EPOCH + Duration::from_millis(unix_ms);
    let (hour, minute, second) = time.to_hms();
    format!("{} {hour:02}:{minute:02}:{second:02} UTC", time.date())
}

/// Formats a Unix time as `2015-05-17 10:05 UTC`.
pub(crate) fn format_utc_minute(unix_ms: u64) -> String {
    let time = OffsetDateTime::UNIX_EPOCH + Duration::from_millis(unix_ms);
    let (hour, minute, _) = time.to_hms();
    format!("{} {hour:02}:{minute:02} UTC", time.date())
}

/// Formats `part / total` with one decimal, or returns an empty string if `total` is zero.
pub(crate) fn percent(part: u64, total: u64) -> String {
    if total == 0 {
        return String::new();
    }
    // Adding half of the divisor rounds to the nearest tenth of a percent.
    let tenths = (u128::from(part) * 1000 + u128::from(total) / 2) / u128::from(total);
    format!("{}.{} %", tenths / 10, tenths % 10)
}

/// Formats a value that may be absent, as an empty string in that case.
pub(crate) fn or_blank(value: Option<impl ToString>) -> String {
    value.map_or_else(String::new, |value| value.to_string())
}

/// Appends `part / total` in parentheses to `text`, unless `total` is zero.
pub(crate) fn with_percent(text: &str, part: u64, total: u64) -> String {
    match total {
        0 => text.to_owned(),
        _ => format!("{text}  ({})", percent(part, total)),
    }
}

/// Formats the share of a node's checks that it forwarded instead of deciding them itself.
pub(crate) fn forwarded_share(decided: u64, forwarded: u64) -> String {
    match decided.saturating_add(forwarded) {
        0 => "-".to_owned(),
        total => percent(forwarded, total),
    }
}

/// Formats milliseconds as a [`HumanDuration`].
pub(crate) fn duration(ms: u64) -> String {
    HumanDuration::from_ms(ms).to_string()
}

/// Like [`duration`], for microseconds: `250 µs`, `1.9 ms`, `26 ms`, `1.2 s`.
pub(crate) fn latency(us: u64) -> String {
    match (us / 1000, us % 1000 / 100) {
        (0, _) => format!("{us} µs"),
        (ms @ 1..1000, tenths @ 1..) => format!("{ms}.{tenths} ms"),
        (ms, _) => duration(ms),
    }
}

/// Converts a duration to whole milliseconds, saturating.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a size in binary units: `1.5 KiB`.
pub(crate) fn bytes(count: u64) -> String {
    ByteSize(count).display().iec().to_string()
}

/// Draws a bar that is `width` characters long at `max`. Any non-zero value is visible.
pub(crate) fn bar(value: u64, max: u64, width: u16) -> String {
    const PARTIAL_BLOCKS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];

    // Block characters come in eighths of a character's width.
    let full_eighths = u128::from(width) * 8;
    let scaled = full_eighths * u128::from(value.min(max)) / u128::from(max.max(1));
    let min_eighths = usize::from(value > 0);
    let eighths = usize::try_from(scaled).unwrap_or(0).max(min_eighths);
    "█".repeat(eighths / 8) + PARTIAL_BLOCKS[eighths % 8]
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

/// Escapes `key`, and shortens it to `width` columns. A key that is too long ends with a checksum,
/// as in `customer-…#5c0e19a7`, which tells it from others that begin alike.
pub(crate) fn abbreviate_key(key: &str, width: usize) -> String {
    let mut shown = escape_key(key);
    if columns(&shown) <= width {
        return shown;
    }
    let mut hasher = DefaultHasher::new();
    hasher.write(key.as_bytes());
    let ending = format!("…#{:08x}", hasher.finish() >> 32);
    let room = width.saturating_sub(columns(&ending));
    while columns(&shown) > room {
        shown.pop();
    }
    shown + &ending
}

/// Writes the characters that `is_escaped` selects like `\u{202e}`.
pub(crate) fn escape_where(text: &str, is_escaped: impl Fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_escaped(c) {
            escaped.extend(c.escape_unicode());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// The width of `text` in a terminal, where a character such as `田` takes two columns.
pub(crate) fn columns(text: &str) -> usize {
    Span::raw(text).width()
}

/// Escapes `text`, and ends it with an ellipsis if it has more than `width` characters.
pub(crate) fn ellipsize(text: &str, width: u16) -> String {
    let text = escape(text);
    let width = usize::from(width);
    let ellipsis = usize::from(text.chars().count() > width);
    escape_truncated(&text, width.saturating_sub(ellipsis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_of_a_key_with_wide_letters_fits_its_column() {
        let shown = abbreviate_key("田中太郎田中太郎", 18);
        assert!(shown.starts_with("田中太郎…#"), "{shown}");
        assert_eq!(columns(&shown), 18);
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
    fn latencies_keep_a_tenth_of_a_millisecond() {
        for (us, expected) in [
            (950, "950 µs"),
            (1900, "1.9 ms"),
            (26_000, "26 ms"),
            (1_200_000, "1.2 s"),
        ] {
            assert_eq!(latency(us), expected, "{us}");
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
}
