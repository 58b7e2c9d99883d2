//! Describes changes of one key, whichever frontend has received them.

use ratelimit_core::policy::KeyOverride;
use ratelimit_core::protocol::client::{Cleared, RequestBody, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{HumanDuration, KeyHash};

use super::{Actor, AuditEntry};

/// The value of an empty layer.
const NO_OVERRIDE: &str = "none";

/// Whether `request` belongs in the audit log.
pub const fn is_audited(request: &RequestBody<'_>) -> bool {
    action(request).is_some()
}

const fn action(request: &RequestBody<'_>) -> Option<&'static str> {
    Some(match request {
        RequestBody::Reset { .. } => "usage.reset",
        RequestBody::SetUsage { .. } => "usage.set",
        RequestBody::SetOverride { .. }
        | RequestBody::PatchOverride { .. }
        | RequestBody::PatchOverrideIf { .. } => "override.set",
        RequestBody::DeleteOverride { .. }
        | RequestBody::DeleteOverrideIf { .. }
        | RequestBody::LiftDenialBlock { .. } => "override.delete",
        RequestBody::Pause { .. } => "key.pause",
        RequestBody::Check(_)
        | RequestBody::Peek(_)
        | RequestBody::Refund { .. }
        | RequestBody::RefundOldest { .. }
        | RequestBody::Reserve { .. }
        | RequestBody::Settle { .. }
        | RequestBody::Cancel { .. }
        | RequestBody::Rollback { .. }
        | RequestBody::Renew { .. }
        | RequestBody::Lease { .. }
        | RequestBody::Charge(_)
        | RequestBody::Report(_)
        | RequestBody::Wait { .. }
        | RequestBody::Abandon { .. }
        | RequestBody::Usage { .. }
        | RequestBody::GetOverride { .. }
        | RequestBody::Explain { .. }
        | RequestBody::List(_)
        | RequestBody::ReplicaRoutes { .. } => return None,
    })
}

/// Returns the entry for `request`, unless that is not [audited](is_audited). If there is a `hash`,
/// it is logged instead of the key.
pub fn begin(
    actor: &Actor,
    request: &RequestBody<'_>,
    hash: Option<KeyHash>,
) -> Option<AuditEntry> {
    let mut entry = AuditEntry::new(actor, action(request)?);
    if let Some(target) = request.command_target() {
        entry = entry.with_target(target, hash);
    }
    Some(match request {
        RequestBody::Reset { .. } => entry.with_new(0),
        RequestBody::SetUsage { used, .. } => entry.with_new(usage_list(used.iter().copied())),
        RequestBody::SetOverride { value, .. } => entry.with_layer(value.layer()).with_new(value),
        RequestBody::PatchOverride { patch, .. } | RequestBody::PatchOverrideIf { patch, .. } => {
            entry.with_layer(patch.value().layer()).with_new(patch)
        }
        RequestBody::DeleteOverride { layer, .. } | RequestBody::DeleteOverrideIf { layer, .. } => {
            entry.with_layer(*layer).with_new(NO_OVERRIDE)
        }
        RequestBody::Pause { duration_ms, .. } => {
            entry.with_new(HumanDuration::from_ms(*duration_ms))
        }
        _ => entry,
    })
}

/// Writes the line, with the old value that the key's owner has reported in `response`.
pub fn finish(entry: AuditEntry, response: &ResponseBody) {
    match response {
        ResponseBody::Failed(error) => entry.fail(error),
        ResponseBody::PreconditionFailed => {
            let reason = "the override has changed or ended since it was read".to_owned();
            entry.fail(&WireError::CommandRefused { reason });
        }
        ResponseBody::Cleared(cleared) => entry.with_old(describe_usage(*cleared)).succeed(),
        ResponseBody::ReplacedUsage(used) => {
            let old = usage_list(used.iter().copied().map(Some));
            entry.with_old(old).succeed();
        }
        // Only the owner knows which layer was on top.
        ResponseBody::ReplacedOverride(Some(old)) => {
            entry.with_layer(old.layer()).with_old(old).succeed();
        }
        ResponseBody::ReplacedOverride(None) => entry.with_old(NO_OVERRIDE).succeed(),
        ResponseBody::PatchedOverride(change) => {
            let old = describe_layer(change.old.as_ref());
            let new = describe_layer(change.new.as_ref());
            entry.with_old(old).with_new(new).succeed();
        }
        _ => entry.succeed(),
    }
}

/// Formats the usage before a reset, as in `500` or `500; open reservations: 3`.
fn describe_usage(cleared: Cleared) -> String {
    let permits = cleared.permits;
    match cleared.reservations {
        0 => permits.to_string(),
        count => format!("{permits}; open reservations: {count}"),
    }
}

fn describe_layer(value: Option<&KeyOverride>) -> String {
    value.map_or_else(|| NO_OVERRIDE.to_owned(), KeyOverride::to_string)
}

/// Formats one usage per limit, as in `-,500`. A dash stands for a limit that is left as it is.
fn usage_list(used: impl Iterator<Item = Option<u64>>) -> String {
    let values: Vec<String> = used
        .map(|used| used.map_or_else(|| "-".to_owned(), |used| used.to_string()))
        .collect();
    values.join(",")
}
