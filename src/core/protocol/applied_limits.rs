//! Encodes [`WireDecision::limits`](super::client::WireDecision::limits) as numbers. The ordinary
//! encoding of [`Limits`] is their text, which is too slow to write and parse for every check.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::encoding::bounded;
use crate::policy::{Limit, Limits, MAX_LIMITS, RawLimit};

#[derive(Serialize, Deserialize)]
struct RawLimits(#[serde(deserialize_with = "bounded::at_most::<_, _, MAX_LIMITS>")] Vec<RawLimit>);

impl RawLimits {
    fn new(limits: &Limits) -> Self {
        let limits = limits.as_slice().iter().copied();
        Self(limits.map(RawLimit::from).collect())
    }

    fn validate(self) -> Option<Limits> {
        let limits: Result<_, _> = self.0.into_iter().map(Limit::try_from).collect();
        Limits::new(limits.ok()?)
    }
}

#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
pub(super) fn serialize<S: Serializer>(
    limits: &Option<Box<Limits>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    limits.as_deref().map(RawLimits::new).serialize(serializer)
}

/// Invalid limits become `None`. They only describe the decision, which holds without them.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<Limits>>, D::Error> {
    let limits = Option::<RawLimits>::deserialize(deserializer)?;
    Ok(limits.and_then(RawLimits::validate).map(Box::new))
}
