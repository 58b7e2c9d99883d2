//! `deserialize_with` functions that parse and range-check the values of `node.toml`.
//!
//! Bounds are inclusive. Where the result is generic, the field may also be an `Option`.

use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use ratelimit_core::types::MAX_NAME_BYTES;
use serde::de::{Deserialize, Deserializer, Error, Visitor};
use strum::VariantArray;

use crate::units::{UnitError, format_bytes, format_duration, parse_bytes, parse_duration};
use crate::{parse_level, parse_listen_address, suggest};

// Units for the bounds of `duration`, in milliseconds.
pub(super) const SECOND: u64 = 1000;
pub(super) const MINUTE: u64 = 60 * SECOND;
pub(super) const HOUR: u64 = 60 * MINUTE;
pub(super) const DAY: u64 = 24 * HOUR;

pub(super) fn integer<'de, D, T, const MIN: u64, const MAX: u64>(de: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: TryFrom<u64>,
{
    struct IntegerVisitor(RangeInclusive<u64>);

    impl Visitor<'_> for IntegerVisitor {
        type Value = u64;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "an integer from {} to {}", self.0.start(), self.0.end())
        }

        fn visit_i64<E: Error>(self, value: i64) -> Result<u64, E> {
            u64::try_from(value)
                .ok()
                .filter(|value| self.0.contains(value))
                .ok_or_else(|| out_of_range(self.0.start(), self.0.end()))
        }
    }

    let value = de.deserialize_i64(IntegerVisitor(MIN..=MAX))?;
    T::try_from(value).map_err(|_| out_of_range(MIN, MAX))
}

pub(super) fn size<'de, D, T, const MIN: u64, const MAX: u64>(de: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: From<u64>,
{
    let expected = "a size such as \"64MiB\"";
    let text = string(de, expected)?;
    check_quantity(parse_bytes(&text), MIN..=MAX, format_bytes, expected).map(T::from)
}

pub(super) fn duration<'de, D, const MIN_MS: u64, const MAX_MS: u64>(
    de: D,
) -> Result<Duration, D::Error>
where
    D: Deserializer<'de>,
{
    let expected = "a duration such as \"30s\"";
    check_duration(&string(de, expected)?, MIN_MS..=MAX_MS, expected)
}

/// Like [`duration`], but maps `"off"` to `None`.
pub(super) fn duration_or_off<'de, D, const MIN_MS: u64, const MAX_MS: u64>(
    de: D,
) -> Result<Option<Duration>, D::Error>
where
    D: Deserializer<'de>,
{
    let expected = "\"off\" or a duration such as \"30s\"";
    match string(de, expected)?.as_str() {
        "off" => Ok(None),
        text => check_duration(text, MIN_MS..=MAX_MS, expected).map(Some),
    }
}

pub(super) fn path<'de, D: Deserializer<'de>, T: From<PathBuf>>(de: D) -> Result<T, D::Error> {
    let text = string(de, "a path")?;
    if text.is_empty() {
        return Err(Error::custom("the path is empty"));
    }
    Ok(PathBuf::from(text).into())
}

pub(super) fn cluster_id<'de, D: Deserializer<'de>>(de: D) -> Result<Option<u128>, D::Error> {
    let text = string(de, "a cluster id")?;
    match u128::from_str_radix(&text, 16) {
        Ok(id) if text.len() == 32 => Ok(Some(id)),
        _ => Err(Error::custom(
            "expected 32 hexadecimal digits, as in the node's log",
        )),
    }
}

pub(super) fn socket_address<'de, D, T>(de: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: From<SocketAddr>,
{
    let text = string(de, "a host and port such as \"127.0.0.1:7400\"")?;
    let address = parse_listen_address(&text).map_err(Error::custom)?;
    Ok(address.into())
}

/// Deserializes the variant whose name equals the string.
pub(super) fn one_of<'de, D, T>(de: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: VariantArray + Copy + Into<&'static str>,
{
    let names = || T::VARIANTS.iter().copied().map(T::into);
    let expected = suggest::alternatives(names());
    let text = string(de, &expected)?;
    let variant = T::VARIANTS.iter().find(|&&variant| variant.into() == text);
    variant.copied().ok_or_else(|| {
        Error::custom(match suggest::did_you_mean(&text, names()) {
            Some(suggestion) => format!("expected {expected}; {suggestion}"),
            None => format!("expected {expected}"),
        })
    })
}

pub(super) fn log_level<'de, D: Deserializer<'de>>(de: D) -> Result<String, D::Error> {
    let level = String::deserialize(de)?;
    parse_level(&level).map_err(Error::custom)?;
    Ok(level)
}

/// Deserializes the name of a token, which has the same bounds as the name in a certificate.
pub(super) fn token_name<'de, D: Deserializer<'de>, T: From<String>>(de: D) -> Result<T, D::Error> {
    let name = string(de, "a name such as \"search\"")?;
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || name.contains(char::is_control) {
        return Err(D::Error::custom(format!(
            "expected a name of 1 to {MAX_NAME_BYTES} bytes, without control characters"
        )));
    }
    Ok(name.into())
}

/// Deserializes a string. Unlike serde's own error, this one never quotes the value.
pub(super) fn string<'de, D: Deserializer<'de>>(de: D, expected: &str) -> Result<String, D::Error> {
    String::deserialize(de).map_err(|_| Error::custom(format!("expected {expected}, in quotes")))
}

fn check_duration<E: Error>(
    text: &str,
    bounds_ms: RangeInclusive<u64>,
    expected: &str,
) -> Result<Duration, E> {
    let (min, max) = bounds_ms.into_inner();
    let bounds = Duration::from_millis(min)..=Duration::from_millis(max);
    check_quantity(parse_duration(text), bounds, format_duration, expected)
}

fn check_quantity<T: PartialOrd, E: Error>(
    parsed: Result<T, UnitError>,
    bounds: RangeInclusive<T>,
    format: fn(T) -> String,
    expected: &str,
) -> Result<T, E> {
    match parsed {
        Ok(value) if bounds.contains(&value) => Ok(value),
        Ok(_) | Err(UnitError::TooLarge(_)) => {
            let (min, max) = bounds.into_inner();
            Err(out_of_range(format(min), format(max)))
        }
        Err(
            error @ UnitError::UnknownUnit {
                suggestion: Some(unit),
                ..
            },
        ) => Err(E::custom(format!("{error}; did you mean `{unit}`?"))),
        Err(error) => Err(E::custom(format!("{error}; expected {expected}"))),
    }
}

fn out_of_range<E: Error>(min: impl fmt::Display, max: impl fmt::Display) -> E {
    E::custom(format!("must be from {min} to {max}"))
}
