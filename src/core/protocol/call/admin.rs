//! The calls that inspect and control a node. [`AdminRequest`] says what each of them does.

use super::AdminCall;
use crate::protocol::admin::{
    ActivePolicies, AdminRequest, AdminResponse, HotKeys, InitOutcome, InitStep, KeyInspection,
    KeyOwner, NodeActivity, NodeCommand, NodeDenials, NodeStatus, PolicySummary, PolicyTag,
    PolicyVersion, RingStatus,
};
use crate::protocol::backup::{BackupHeader, BackupPage, BackupPageRequest};
use crate::protocol::client::PolicyKey;
use crate::protocol::replicas::SlotView;

pub fn inspect(target: PolicyKey<'_>) -> AdminCall<'_, KeyInspection> {
    call! {
        AdminRequest::Inspect(target),
        AdminResponse::KeyInspection(inspection) => inspection,
    }
}

pub fn policies() -> AdminCall<'static, Vec<PolicySummary>> {
    call! {
        AdminRequest::Policies,
        AdminResponse::Policies(policies) => policies,
    }
}

pub fn node_status() -> AdminCall<'static, NodeStatus> {
    call! {
        AdminRequest::NodeStatus,
        AdminResponse::NodeStatus(status) => *status,
    }
}

pub fn hot_keys(policy: Option<&str>) -> AdminCall<'_, HotKeys> {
    call! {
        AdminRequest::HotKeys { policy },
        AdminResponse::HotKeys(keys) => *keys,
    }
}

pub fn denials<'a>(policy: &'a str, key: &'a str) -> AdminCall<'a, NodeDenials> {
    call! {
        AdminRequest::Denials { policy, key },
        AdminResponse::Denials(denials) => denials,
    }
}

pub fn activity(max_samples: u16) -> AdminCall<'static, NodeActivity> {
    call! {
        AdminRequest::Activity { max_samples },
        AdminResponse::Activity(activity) => *activity,
    }
}

pub fn init(step: InitStep<'_>) -> AdminCall<'_, InitOutcome> {
    call! {
        AdminRequest::Init(step),
        AdminResponse::Init(outcome) => outcome,
    }
}

pub fn backup_header() -> AdminCall<'static, BackupHeader> {
    call! {
        AdminRequest::BackupHeader,
        AdminResponse::BackupHeader(header) => header,
    }
}

pub fn backup_page(request: BackupPageRequest) -> AdminCall<'static, BackupPage> {
    call! {
        AdminRequest::BackupPage(request),
        AdminResponse::BackupPage(page) => page,
    }
}

pub fn ring_status() -> AdminCall<'static, RingStatus> {
    call! {
        AdminRequest::RingStatus,
        AdminResponse::RingStatus(ring) => *ring,
    }
}

pub fn key_owner(key: &str) -> AdminCall<'_, KeyOwner> {
    call! {
        AdminRequest::KeyOwner(key),
        AdminResponse::KeyOwner(owner) => owner,
    }
}

pub fn slot(slot: u16) -> AdminCall<'static, SlotView> {
    call! {
        AdminRequest::Slot(slot),
        AdminResponse::Slot(view) => *view,
    }
}

pub fn node_command(command: NodeCommand) -> AdminCall<'static, ()> {
    call! {
        AdminRequest::Node(command),
        AdminResponse::Done => (),
    }
}

pub fn active_policies() -> AdminCall<'static, ActivePolicies> {
    call! {
        AdminRequest::ActivePolicies,
        AdminResponse::ActivePolicies(active) => active,
    }
}

/// With `expected`, it fails unless the active set has one of those tags. Without `force`, it
/// fails if overrides would stop applying.
pub fn apply_policies(
    text: &str,
    expected: Option<Vec<PolicyTag>>,
    force: bool,
) -> AdminCall<'_, ActivePolicies> {
    call! {
        AdminRequest::ApplyPolicies { text, expected, force },
        AdminResponse::Applied { active, .. } => active,
    }
}

pub fn policy_history() -> AdminCall<'static, Vec<PolicyVersion>> {
    call! {
        AdminRequest::PolicyHistory,
        AdminResponse::PolicyHistory(versions) => versions,
    }
}

/// The result is `None` if the cluster does not keep that version.
pub fn policy_text(version: u64) -> AdminCall<'static, Option<String>> {
    call! {
        AdminRequest::PolicyText(version),
        AdminResponse::PolicyText(text) => text,
    }
}
