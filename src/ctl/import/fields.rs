//! Reads the fields whose type depends on the program that has written the file. In CSV everything
//! is text, and pandas writes an ID as a number, and a count as `4200.0`.

use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer};
use serde_json::Value;

pub(crate) fn key<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text),
        // A float may have lost digits.
        Value::Number(number) if !number.is_f64() => Ok(number.to_string()),
        _ => Err(D::Error::custom("expected a string or an integer")),
    }
}

pub(crate) fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    whole_number(Value::deserialize(deserializer)?).map_err(D::Error::custom)
}

pub(crate) fn optional_number<'de, D: Deserializer<'de>, T: TryFrom<u64>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let value = Option::<Value>::deserialize(deserializer)?;
    let number = value.map(whole_number).transpose();
    number.map_err(D::Error::custom)
}

/// Refuses `4.000`, which is 4 or 4000 depending on the locale, and `1.23E+06`, which was rounded.
fn whole_number<T: TryFrom<u64>>(value: Value) -> Result<T, String> {
    let text = match value {
        Value::String(text) => text,
        other => other.to_string(),
    };
    let digits = match text.split_once(['.', ',']) {
        Some((digits, "0" | "00")) => digits,
        _ => &text,
    };
    let number: u64 = digits
        .parse()
        .map_err(|_| format!("`{text}` is not a whole number in plain digits, such as 1200"))?;
    T::try_from(number).map_err(|_| format!("{number} is too large"))
}
