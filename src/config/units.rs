//! Parses and formats durations and sizes such as `"30s"` and `"64MiB"`.

use std::time::Duration;

use ratelimit_core::policy::{CalendarPeriod, UNITS as TIME_UNITS};
use strum::VariantArray as _;

use super::suggest;

/// The accepted units of size. Formatting uses the first one that divides the value.
///
/// `ByteSize::from_str` is not used because it ignores case, so that `Mb` would mean megabytes.
const SIZE_UNITS: &[(&str, u64)] = &[
    ("TiB", bytesize::TIB),
    ("GiB", bytesize::GIB),
    ("MiB", bytesize::MIB),
    ("KiB", bytesize::KIB),
    ("B", 1),
    ("TB", bytesize::TB),
    ("GB", bytesize::GB),
    ("MB", bytesize::MB),
    ("kB", bytesize::KB),
    ("KB", bytesize::KB),
];

/// A duration or size could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnitError {
    /// The input is not an integer followed by a unit.
    #[error("`{0}` is not an integer followed by a unit")]
    Syntax(String),
    /// The unit is unknown.
    #[error("unknown unit `{unit}`")]
    UnknownUnit {
        /// The unit in the input.
        unit: String,
        /// A known unit with a similar spelling.
        suggestion: Option<&'static str>,
    },
    /// The number of bytes or milliseconds does not fit in a `u64`.
    #[error("`{0}` is too large")]
    TooLarge(String),
}

/// Parses an integer followed by `ms`, `s`, `min`, `hour`, `day` or `week`, such as `"500ms"`.
///
/// # Errors
/// Returns [`UnitError`] if the number or the unit is invalid.
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    parse(text, TIME_UNITS, suggest_time_unit).map(Duration::from_millis)
}

/// Parses an integer followed by a binary (`KiB` to `TiB`) or decimal (`kB` to `TB`) unit or by
/// `B`, such as `"64MiB"`.
///
/// # Errors
/// Returns [`UnitError`] if the number or the unit is invalid.
pub fn parse_bytes(text: &str) -> Result<u64, UnitError> {
    parse(text, SIZE_UNITS, suggest_size_unit)
}

/// Formats a duration for [`parse_duration`], truncated to milliseconds.
pub fn format_duration(duration: Duration) -> String {
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    format(millis, TIME_UNITS, "s")
}

/// Formats a size for [`parse_bytes`], in the largest binary unit that divides it.
pub fn format_bytes(bytes: u64) -> String {
    format(bytes, SIZE_UNITS, "B")
}

/// Suggests what to write after the `/` of a limit, instead of the unknown `unit`.
pub(super) fn suggest_period(unit: &str) -> Option<String> {
    if let Some(period) = calendar_period(unit) {
        return Some(format!("calendar-{period}"));
    }
    let periods: Vec<_> = CalendarPeriod::VARIANTS
        .iter()
        .map(|period| format!("calendar-{period}"))
        .collect();
    suggest_time_unit(unit)
        .or_else(|| suggest::closest(unit, periods.iter().map(String::as_str)))
        .map(str::to_owned)
}

/// Recognizes an abbreviation or a misspelling of a month or a year, which no unit stands for.
fn calendar_period(unit: &str) -> Option<&'static str> {
    match unit.to_lowercase().as_str() {
        "mo" | "mos" | "mon" | "mons" | "mth" | "mths" | "monthly" => Some("month"),
        "y" | "yr" | "yrs" | "yearly" => Some("year"),
        _ => suggest::closest(unit, ["month", "year"]),
    }
}

/// People follow a hint, so it must not change what they meant. One letter turns `mo` or `us` into
/// `ms`, and `yr` into `hr`, so units as short as those are suggested only in another case.
fn suggest_time_unit(unit: &str) -> Option<&'static str> {
    // `M` is a month as often as a minute.
    if unit == "M" || calendar_period(unit).is_some() {
        return None;
    }
    let names = || TIME_UNITS.iter().map(|(name, _)| *name);
    names()
        .find(|name| name.eq_ignore_ascii_case(unit))
        .or_else(|| suggest::closest(unit, names().filter(|name| name.len() > 2)))
}

fn suggest_size_unit(unit: &str) -> Option<&'static str> {
    let names = || SIZE_UNITS.iter().map(|(name, _)| *name);
    names()
        .find(|name| name.eq_ignore_ascii_case(unit))
        .or_else(|| suggest::closest(unit, names()))
}

fn parse(
    text: &str,
    units: &[(&str, u64)],
    suggest_unit: fn(&str) -> Option<&'static str>,
) -> Result<u64, UnitError> {
    let trimmed = text.trim();
    let unit = trimmed.trim_start_matches(|c: char| c.is_ascii_digit() || c == '_');
    let number = trimmed[..trimmed.len() - unit.len()].replace('_', "");
    let unit = unit.trim();
    if number.is_empty() || unit.is_empty() || unit.starts_with(['.', ',', '-', '+']) {
        return Err(UnitError::Syntax(text.to_owned()));
    }

    let Some((_, factor)) = units.iter().find(|(name, _)| *name == unit) else {
        return Err(UnitError::UnknownUnit {
            unit: unit.to_owned(),
            suggestion: suggest_unit(unit),
        });
    };
    number
        .parse::<u64>()
        .ok()
        .and_then(|number| number.checked_mul(*factor))
        .ok_or_else(|| UnitError::TooLarge(text.to_owned()))
}

fn format(amount: u64, units: &[(&str, u64)], zero_unit: &str) -> String {
    units
        .iter()
        .find(|(_, factor)| amount > 0 && amount.is_multiple_of(*factor))
        .map_or_else(
            || format!("{amount}{zero_unit}"),
            |(unit, factor)| format!("{}{unit}", amount / factor),
        )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_common_spellings() {
        for (text, millis) in [
            ("1s", 1000),
            ("500 ms", 500),
            ("2min", 120_000),
            ("1_000ms", 1000),
            ("0s", 0),
            ("1week", 604_800_000),
            ("2w", 1_209_600_000),
            ("3 hours", 10_800_000),
        ] {
            let expected = Duration::from_millis(millis);
            assert_eq!(parse_duration(text), Ok(expected), "{text}");
        }
        for (text, bytes) in [
            ("64MiB", 64 << 20),
            ("2GiB", 2 << 30),
            ("5 kB", 5000),
            ("7B", 7),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn errors_identify_the_invalid_part() {
        for text in ["64", "MiB", "", "1.5GiB", "-1GiB"] {
            assert_eq!(parse_bytes(text), Err(UnitError::Syntax(text.into())));
        }
        let unknown = |unit: &str, suggestion| UnitError::UnknownUnit {
            unit: unit.into(),
            suggestion,
        };
        assert_eq!(parse_bytes("64mib"), Err(unknown("mib", Some("MiB"))));
        assert_eq!(parse_bytes("64MibB"), Err(unknown("MibB", Some("MiB"))));
        assert_eq!(parse_duration("5sek"), Err(unknown("sek", Some("sec"))));
        let huge = "99999999TiB";
        assert_eq!(parse_bytes(huge), Err(UnitError::TooLarge(huge.into())));
    }

    proptest! {
        #[test]
        fn formatting_round_trips(amount: u64) {
            prop_assert_eq!(parse_bytes(&format_bytes(amount)), Ok(amount));
            let duration = Duration::from_millis(amount);
            prop_assert_eq!(parse_duration(&format_duration(duration)), Ok(duration));
        }

        #[test]
        fn no_text_is_both_a_size_and_a_duration(text in ".*") {
            prop_assert!(parse_bytes(&text).is_err() || parse_duration(&text).is_err());
        }
    }
}
