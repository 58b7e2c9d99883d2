//! Encodes an `Option<T>` as a plain `T`, with `None` as its default: 0, or an empty string.
//!
//! The frozen formats mark some absent values in this way. `#[serde(with = "none_as_default")]`
//! keeps their bytes and their JSON, while the code sees an `Option`.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
pub(super) fn serialize<T, S>(value: &Option<T>, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Default + Serialize,
    S: Serializer,
{
    match value {
        Some(value) => value.serialize(serializer),
        None => T::default().serialize(serializer),
    }
}

pub(super) fn deserialize<'de, T, D>(deserializer: D) -> Result<Option<T>, D::Error>
where
    T: Default + PartialEq + Deserialize<'de>,
    D: Deserializer<'de>,
{
    let value = T::deserialize(deserializer)?;
    Ok((value != T::default()).then_some(value))
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    #[derive(Serialize, Deserialize)]
    struct Message(#[serde(with = "super")] Option<String>);

    #[test]
    fn an_option_has_the_bytes_of_the_plain_value() {
        for (plain, expected) in [("", None), ("reason", Some("reason"))] {
            let bytes = postcard::to_allocvec(plain).unwrap();
            let message: Message = postcard::from_bytes(&bytes).unwrap();
            assert_eq!(message.0.as_deref(), expected);
            assert_eq!(postcard::to_allocvec(&message).unwrap(), bytes);
        }
    }
}
