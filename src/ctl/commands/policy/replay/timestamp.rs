//! Parses the timestamps of access logs.

use std::str::FromStr;

use time::format_description::{BorrowedFormatItem, OwnedFormatItem, parse_strftime_owned};
use time::macros::format_description;
use time::parsing::Parsable;
use time::{OffsetDateTime, PrimitiveDateTime};

/// `17/May/2015:10:05:03 +0000`. HAProxy adds milliseconds and omits the offset.
const COMMON_LOG: &[BorrowedFormatItem<'_>] = format_description!(
    version = 2,
    "[day]/[month repr:short]/[year]:[hour]:[minute]:[second][optional [.[subsecond]]]\
     [optional [ [offset_hour sign:mandatory][offset_minute]]]"
);

/// RFC 3339, and its variants with another separator or another form of offset.
const ISO_8601: &[BorrowedFormatItem<'_>] = format_description!(
    version = 2,
    "[year]-[month]-[day][first [T][ ][\t]][hour]:[minute]:[second][optional [.[subsecond]]]\
     [optional [[first [Z][[offset_hour sign:mandatory][optional [:]][offset_minute]]]]]"
);

/// The years 2001 to 2286. Within this range, the magnitude of a Unix time identifies its unit,
/// and a duration cannot be mistaken for one.
const UNIX_MS: std::ops::Range<u64> = 1_000_000_000_000..10_000_000_000_000;

/// How timestamps are written. A timestamp without an offset is taken as UTC.
#[derive(Debug, Clone)]
pub(super) enum TimeFormat {
    /// The common log format, ISO 8601, or Unix time in any unit from seconds to nanoseconds.
    Auto,
    Strftime(OwnedFormatItem),
}

impl TimeFormat {
    /// Converts `text` to Unix time in milliseconds.
    pub(super) fn parse(&self, text: &str) -> Option<u64> {
        match self {
            Self::Auto => parse_date_time(text, COMMON_LOG)
                .or_else(|| parse_date_time(text, ISO_8601))
                .or_else(|| parse_unix_time(text)),
            Self::Strftime(format) => parse_date_time(text, format),
        }
    }
}

impl FromStr for TimeFormat {
    type Err = time::error::InvalidFormatDescription;

    fn from_str(format: &str) -> Result<Self, Self::Err> {
        parse_strftime_owned(format).map(Self::Strftime)
    }
}

fn parse_date_time(text: &str, format: &(impl Parsable + ?Sized)) -> Option<u64> {
    let time = OffsetDateTime::parse(text, format)
        .or_else(|_| PrimitiveDateTime::parse(text, format).map(PrimitiveDateTime::assume_utc))
        .ok()?;
    let unix_ms = u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok()?;
    (unix_ms < UNIX_MS.end).then_some(unix_ms)
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates, and the result is checked"
)]
fn parse_unix_time(text: &str) -> Option<u64> {
    let number: f64 = text.parse().ok()?;
    // Try seconds, milliseconds, microseconds and nanoseconds.
    [1e3, 1.0, 1e-3, 1e-6]
        .into_iter()
        .map(|ms_per_unit| (number * ms_per_unit).round() as u64)
        .find(|unix_ms| UNIX_MS.contains(unix_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_the_usual_formats() {
        for (text, expected) in [
            ("17/May/2015:10:05:03 +0000", 1_431_857_103_000),
            ("17/May/2015:12:05:03 +0200", 1_431_857_103_000),
            ("17/May/2015:04:35:03 -0530", 1_431_857_103_000),
            ("17/May/2015:10:05:03.250", 1_431_857_103_250),
            ("29/Feb/2016:00:00:00 +0000", 1_456_704_000_000),
            ("2015-05-17T10:05:03Z", 1_431_857_103_000),
            ("2015-05-17T12:05:03.250999+02:00", 1_431_857_103_250),
            ("2015-05-17T09:35:03-0030", 1_431_857_103_000),
            ("2015-05-17 10:05:03", 1_431_857_103_000),
            ("2015-05-17\t10:05:03", 1_431_857_103_000),
            ("1431857103.25", 1_431_857_103_250),
            ("1431857103250", 1_431_857_103_250),
            ("1431857103250000", 1_431_857_103_250),
            ("1431857103250000000", 1_431_857_103_250),
        ] {
            assert_eq!(TimeFormat::Auto.parse(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_dates_and_numbers_that_are_not_times() {
        for text in [
            "29/Feb/2015:00:00:00 +0000",
            "17/Mai/2015:10:05:03 +0000",
            "17/May/2015:24:05:03 +0000",
            "17/May/2015:10:05:03 +9900",
            "17/May/2015:10:05:03 CEST",
            "31/Dec/1969:23:59:59 +0000",
            "9999-12-31T23:59:59-12:00",
            "0.003",
            "20150517100503",
            "-1431857103",
            "NaN",
            "inf",
            "",
        ] {
            assert_eq!(TimeFormat::Auto.parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_strftime_format_replaces_the_usual_ones() {
        let format: TimeFormat = "%d.%m.%Y %H:%M:%S".parse().unwrap();
        assert_eq!(format.parse("17.05.2015 10:05:03"), Some(1_431_857_103_000));
        assert_eq!(format.parse("2015-05-17 10:05:03"), None);
    }
}
