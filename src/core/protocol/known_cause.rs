//! Encodes [`WireDecision::cause`](super::client::WireDecision::cause) with its length, so that a
//! later release can add causes. A denial whose cause is unknown is still a denial.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::wire_cause::WireCause;
use crate::encoding::extensible::serialize_with_length;
use crate::policy::DenialCause;

#[derive(Serialize)]
struct WithLength(#[serde(serialize_with = "serialize_with_length")] DenialCause);

#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
pub(super) fn serialize<S: Serializer>(
    cause: &Option<WireCause>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let cause = cause.as_ref().map(DenialCause::from);
    cause.map(WithLength).serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<WireCause>, D::Error> {
    let cause: Option<DenialCause> = if deserializer.is_human_readable() {
        Option::deserialize(deserializer)?
    } else {
        let bytes = Option::<&[u8]>::deserialize(deserializer)?;
        bytes.and_then(|bytes| postcard::from_bytes(bytes).ok())
    };
    Ok(cause.map(WireCause::from))
}
