//! An override as JSON, as text, and as the command that sets it.

use std::time::Duration;

use ratelimit_core::policy::{KeyOverride, OverrideLimits};
use ratelimit_engine::config::format_duration;
use serde::{Deserialize, Serialize};

use crate::format::{duration, escape};
use crate::output::{Page, Render};

/// The override object of the HTTP API, which is also one line of an export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an override object")]
pub(crate) struct OverrideObject {
    pub(super) policy: String,
    pub(super) key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<LimitList>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tier: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expires_in_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reset_day: Option<u8>,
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

impl OverrideObject {
    pub(crate) fn new(policy: &str, key: &str, value: &KeyOverride) -> Self {
        let (limits, tier) = match &value.limits {
            OverrideLimits::Limits(limits) => (Some(LimitList::Array(limits.to_strings())), None),
            OverrideLimits::Tier(name) => (None, Some(name.clone())),
        };
        Self {
            policy: policy.to_owned(),
            key: key.to_owned(),
            limits,
            tier,
            expires_in_ms: value.expires_in_ms,
            reset_day: value.reset_day,
        }
    }

    /// Parses the limits. The error is a message for the user.
    pub(super) fn value(&self) -> Result<KeyOverride, String> {
        let mut value = match (&self.limits, &self.tier) {
            (Some(limits), None) => {
                let limits = limits.to_text().parse();
                KeyOverride::limits(limits.map_err(|error| format!("{error}"))?)
            }
            (None, Some(tier)) => KeyOverride::tier(tier),
            _ => return Err("an override must have either `limits` or `tier`".to_owned()),
        };
        value.expires_in_ms = self.expires_in_ms;
        value.reset_day = self.reset_day;
        Ok(value)
    }

    /// Returns the limits, or `tier NAME`.
    pub(super) fn describe_limits(&self) -> String {
        match &self.tier {
            Some(tier) => format!("tier {}", escape(tier)),
            None => self.limits.iter().map(LimitList::to_text).collect(),
        }
    }

    /// Describes everything but the policy and the key: `tier pro; expires in 2 h`.
    pub(crate) fn describe(&self) -> String {
        let mut parts = vec![self.describe_limits()];
        if let Some(day) = self.reset_day {
            parts.push(format!("months start on day {day}"));
        }
        if let Some(ms) = self.expires_in_ms {
            parts.push(format!("expires in {}", duration(ms)));
        }
        parts.join("; ")
    }

    /// Returns the shell command that sets this override.
    pub(super) fn set_command(&self) -> String {
        let mut words = vec!["ratelimitctl override set".to_owned()];
        let limits = self.limits.as_ref().map(LimitList::to_text);
        let expiry = self.expires_in_ms.map(Duration::from_millis);
        let flags = [
            ("limit", limits),
            ("tier", self.tier.clone()),
            ("reset-day", self.reset_day.map(|day| day.to_string())),
            ("for", expiry.map(format_duration)),
        ];
        for (flag, value) in flags {
            words.extend(value.map(|value| format!("--{flag}={}", shell_quote(&value))));
        }

        // Without `--`, a key such as `-x` would be taken for an option.
        let target = [self.policy.as_str(), self.key.as_str()];
        if target.iter().any(|word| word.starts_with('-')) {
            words.push("--".to_owned());
        }
        words.extend(target.map(shell_quote));
        words.join(" ")
    }
}

impl Render for OverrideObject {
    fn render(&self, page: &mut Page) {
        page.fields(&[
            ("policy", self.policy.clone()),
            ("key", escape(&self.key)),
            ("override", self.describe()),
        ]);
    }
}

/// Quotes a non-empty `word` for a POSIX shell, unless it is safe as it is.
fn shell_quote(word: &str) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "-_.:/@".contains(c);
    if word.chars().all(is_safe) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_override_round_trips_through_json() {
        let limits = KeyOverride::limits("9/s burst 20, 4 concurrent".parse().unwrap());
        let tier = KeyOverride::tier("pro").reset_day(15);
        for (value, expected) in [
            (limits, r#""limits":["9/s burst 20","4 concurrent"]"#),
            (KeyOverride::blocked(), r#""limits":["blocked"]"#),
            (
                tier.expires_in(Duration::from_secs(2)),
                r#""tier":"pro","expires_in_ms":2000,"reset_day":15"#,
            ),
        ] {
            let json = serde_json::to_string(&OverrideObject::new("api", "k", &value)).unwrap();
            assert_eq!(json, format!(r#"{{"policy":"api","key":"k",{expected}}}"#));
            let object: OverrideObject = serde_json::from_str(&json).unwrap();
            assert_eq!(object.value(), Ok(value));
        }
    }

    #[test]
    fn the_command_is_safe_to_paste_into_a_shell() {
        let command = |key, value| OverrideObject::new("api", key, &value).set_command();
        let tier = KeyOverride::tier("pro").reset_day(15);
        assert_eq!(
            command("user-7", tier.expires_in(Duration::from_secs(90))),
            "ratelimitctl override set --tier=pro --reset-day=15 --for=90s api user-7"
        );
        let limits = KeyOverride::limits("1/s, 9/day".parse().unwrap());
        assert_eq!(
            command("-it's $(x)", limits),
            r"ratelimitctl override set --limit='1/s, 9/day' -- api '-it'\''s $(x)'"
        );
    }
}
