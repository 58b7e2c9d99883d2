//! The file format of `override export` and `override import`.

use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::policy::{KeyOverride, OverrideLayer, looks_like_other_keys};
use ratelimit_core::types::KeyHash;
use ratelimit_presentation::json::OverrideBody;
use serde::{Deserialize, Serialize};

use crate::import::fields;

/// An [`OverrideBody`] that also says how to read its key. People write such lines too, so an
/// import accepts some shorter forms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an override object")]
pub(super) struct ExportLine {
    /// An import may name it with `--policy` instead.
    #[serde(default)]
    pub(super) policy: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(deserialize_with = "fields::key")]
    pub(super) key: String,
    /// Replaces `key` in the export of a secret key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) key_hash: Option<String>,
    /// It follows from the other fields, so an import can do without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    layer: Option<OverrideLayer>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<LimitList>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tier: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "fields::optional_number")]
    expires_in_ms: Option<u64>,
    /// The Unix time from which `expires_in_ms` counts. Without it, that counts from the import.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "fields::optional_number")]
    exported_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "fields::optional_number")]
    reset_day: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timezone: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    automatic: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    /// The entries of `GET /v1/overrides` have it. An import ignores it.
    #[serde(skip_serializing)]
    etag: Option<String>,
    /// Lets an import accept a key that looks like a range or a prefix.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) literal: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "`limits` must be a string or an array of strings"
)]
enum LimitList {
    Array(Vec<String>),
    Text(String),
}

impl LimitList {
    fn to_text(&self) -> String {
        match self {
            Self::Array(limits) => limits.join(", "),
            Self::Text(text) => text.clone(),
        }
    }
}

impl ExportLine {
    /// Moves a hash to its own field. Marks a text as literal if an import could refuse it,
    /// whatever its cluster's `ipv6_prefix`. The `body` was read at the Unix time `read_at_ms`.
    pub(super) fn new(body: OverrideBody, read_at_ms: u64) -> Self {
        let is_hash = KeyHash::matches(&body.key);
        let is_refused = |prefix| looks_like_other_keys(&body.key, prefix);
        let literal = !is_hash && (is_refused(Ipv6Prefix::MIN) || is_refused(Ipv6Prefix::MAX));
        let (key, key_hash) = if is_hash {
            (String::new(), Some(body.key))
        } else {
            (body.key, None)
        };
        Self {
            policy: body.policy,
            key,
            key_hash,
            layer: Some(body.layer),
            limits: body.limits.map(LimitList::Array),
            tier: body.tier,
            expires_in_ms: body.expires_in_ms,
            exported_at_ms: body.expires_in_ms.map(|_| read_at_ms),
            reset_day: body.reset_day,
            timezone: body.timezone,
            automatic: body.automatic,
            note: body.note,
            etag: None,
            literal,
        }
    }

    /// The time that has passed since the export, which the override no longer has left.
    pub(super) fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.exported_at_ms.unwrap_or(now_ms))
    }

    /// Parses the limits. The error is a message for the user.
    pub(super) fn value(&self) -> Result<KeyOverride, String> {
        let mut value = match (&self.limits, &self.tier) {
            (Some(limits), None) => {
                let limits = limits.to_text().parse();
                KeyOverride::limits(limits.map_err(|error| format!("{error}"))?)
            }
            (None, Some(tier)) => KeyOverride::tier(tier),
            (None, None) => KeyOverride::default(),
            (Some(_), Some(_)) => {
                return Err("an override cannot have both `limits` and `tier`".to_owned());
            }
        };
        value.expires_in_ms = self.expires_in_ms;
        value.reset_day = self.reset_day;
        value.timezone.clone_from(&self.timezone);
        value.automatic = self.automatic;
        value.note.clone_from(&self.note);

        let actual = value.layer();
        match self.layer {
            Some(stated) if stated != actual => Err(format!(
                "`layer` is `{stated}`, but the other fields set the {actual} layer; correct or \
                 remove it"
            )),
            _ => Ok(value),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_override_round_trips_through_json() {
        let limits = KeyOverride::limits("9/s burst 20, 4 concurrent".parse().unwrap());
        let tier = KeyOverride::tier("pro").reset_day(15);
        for (value, expected) in [
            (
                KeyOverride::default().timezone("Asia/Tokyo"),
                r#""layer":"permanent","timezone":"Asia/Tokyo""#,
            ),
            (
                limits,
                r#""layer":"permanent","limits":["9/s burst 20","4 concurrent"]"#,
            ),
            (
                KeyOverride::blocked(),
                r#""layer":"block","limits":["blocked"]"#,
            ),
            (
                KeyOverride::blocked().note("fraud"),
                r#""layer":"block","limits":["blocked"],"note":"fraud""#,
            ),
            (
                tier.expires_in(Duration::from_secs(2)),
                r#""layer":"temporary","tier":"pro","expires_in_ms":2000,"reset_day":15"#,
            ),
        ] {
            let body = OverrideBody::new("api", "k", value.clone());
            let json = serde_json::to_string(&body).unwrap();
            let exported = serde_json::to_string(&ExportLine::new(body, 7)).unwrap();
            assert_eq!(
                exported,
                json.replace("2000,", r#"2000,"exported_at_ms":7,"#)
            );
            assert_eq!(json, format!(r#"{{"policy":"api","key":"k",{expected}}}"#));
            let object: ExportLine = serde_json::from_str(&json).unwrap();
            assert_eq!(object.value(), Ok(value));
        }
    }
}
