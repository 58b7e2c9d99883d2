//! An override as text.

use ratelimit_presentation::json::OverrideBody;

use crate::format::{duration, escape, escape_key};
use crate::output::{Page, Render};

/// Returns the limits, `tier NAME`, or nothing if the override has neither.
pub(super) fn describe_limits(body: &OverrideBody) -> String {
    match &body.tier {
        Some(tier) => format!("tier {}", escape(tier)),
        None if body.automatic => "paused, or blocked after a denial".to_owned(),
        None => body.limits.as_deref().unwrap_or_default().join(", "),
    }
}

/// Describes everything but the key and the layer: `tier pro; expires in 2 h`.
pub(crate) fn describe_override(body: &OverrideBody) -> String {
    let mut parts = vec![describe_limits(body)];
    if let Some(day) = body.reset_day {
        parts.push(format!("months start on day {day}"));
    }
    if let Some(zone) = &body.timezone {
        parts.push(format!("time zone {}", escape(zone)));
    }
    if let Some(ms) = body.expires_in_ms {
        parts.push(format!("expires in {}", duration(ms)));
    }
    if let Some(note) = &body.note {
        parts.push(format!("note: {}", escape(note)));
    }
    parts.retain(|part| !part.is_empty());
    parts.join("; ")
}

impl Render for OverrideBody {
    fn render(&self, page: &mut Page) {
        page.fields(&[
            ("policy", self.policy.clone()),
            ("key", escape_key(&self.key)),
            ("layer", self.layer.to_string()),
            ("override", describe_override(self)),
        ]);
    }
}
