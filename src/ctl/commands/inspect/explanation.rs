//! What decides a key's limits, and when its next check would be allowed.

use ratelimit_presentation::json::{
    ExplanationBody, FileOverrideBody, LimitSource, NextCheckBody, OtherKeysBody, SettingsBody,
};

use crate::format::{duration, escape, escape_key};
use crate::output::{Page, RED};

/// The lines that follow the key's name.
pub(super) fn fields(explanation: &ExplanationBody) -> Vec<(&'static str, String)> {
    let next_check = match (&explanation.next_check, &explanation.unknown_because) {
        (Some(next), _) => describe_next_check(next),
        (None, reason) => format!("unknown: {}", escape(reason.as_deref().unwrap_or_default())),
    };
    let mut fields = vec![("next check", next_check)];
    if let Some(settings) = &explanation.settings {
        fields.push(("limits from", describe_source(settings)));
    }
    fields
}

/// Points out what a reader would otherwise misunderstand.
pub(super) fn render_notes(explanation: &ExplanationBody, page: &mut Page) {
    if let Some(other) = &explanation.looks_like {
        render_other_keys(other, page);
    }
    let settings = explanation.settings.iter();
    for layer in settings.flat_map(|settings| &settings.missing_tiers) {
        let note = format!("the tier of the {layer} layer is skipped: the policy no longer has it");
        page.styled_line(RED, &note);
    }
}

fn describe_next_check(next: &NextCheckBody) -> String {
    let verdict = match next.allowed_in_ms {
        _ if next.allowed => return "allowed".to_owned(),
        // Rounded up like `Retry-After`, so that whoever waits this long has waited long enough.
        Some(ms) => {
            let wait = duration(ms.div_ceil(1000).saturating_mul(1000));
            let promise = if next.is_hint {
                "denied; ask again"
            } else {
                "allowed"
            };
            format!("{promise} in {wait}")
        }
        None => "denied until the block is removed".to_owned(),
    };
    match next.cause {
        Some(cause) => format!("{verdict} ({cause})"),
        None => verdict,
    }
}

fn describe_source(settings: &SettingsBody) -> String {
    match (settings.limits_from, &settings.file_override) {
        (LimitSource::Temporary, _) => "the temporary override".to_owned(),
        (LimitSource::Permanent, _) => "the permanent override".to_owned(),
        (LimitSource::FileOverride, Some(entry)) => {
            format!(
                "{} in {} of limits.toml",
                describe_entry(entry),
                entry.table
            )
        }
        (LimitSource::Unknown, _) => "unknown without the key's text".to_owned(),
        (LimitSource::FileOverride | LimitSource::Policy, _) => "the policy".to_owned(),
    }
}

fn describe_entry(entry: &FileOverrideBody) -> String {
    let line = entry.line.as_deref();
    line.map_or_else(|| "the key's line".to_owned(), escape)
}

fn render_other_keys(other: &OtherKeysBody, page: &mut Page) {
    let advice = match (&other.block_with, &other.address) {
        (Some(entry), _) => format!(
            "to block all keys of {}, add {} to {} in limits.toml",
            escape_key(&entry.keys),
            describe_entry(entry),
            entry.table
        ),
        (None, Some(address)) => format!("that address is counted as {}", escape_key(address)),
        (None, None) => "to see another key, name it alone".to_owned(),
    };
    page.styled_line(RED, "this shows only the key with this very text");
    page.line(&advice);
}
