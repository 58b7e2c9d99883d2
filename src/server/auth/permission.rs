//! What each request needs.

use ratelimit_cluster::audit::Protocol;
use ratelimit_core::protocol::client::{Namespace, PolicyRef, RequestBody};

/// Something that a caller may or may not do. Each `&str` is a policy's name, or the name that was
/// sent with an inline limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Permission<'a> {
    /// Connect, and learn which node owns which slot.
    Connect,
    /// Check, reserve, charge and pause the keys of a policy, and reset inline keys.
    Check(&'a str),
    /// Read the usage of one key of a policy, or the policy's traffic. Every role may.
    ReadUsage(&'a str),
    /// Read `/v1/cluster` on the main listener when `probe_listen` is set. Any valid token will do.
    Monitor,
    /// Read the overrides and denials of a policy's keys, and list their usage.
    View(&'a str),
    /// Read something that is then reduced to the caller's own policies, such as the hot keys.
    ViewAny,
    /// Change the usage and the overrides of a policy's keys.
    Administer(&'a str),
    /// Do what concerns all policies, such as replacing the policy file or removing a node.
    AdministerAll,
    /// Take part in the cluster.
    ActAsNode,
}

impl<'a> Permission<'a> {
    /// What it takes to check a key of `policy` over `protocol`. Each protocol has its own inline
    /// keys, and only an admin may touch those of another.
    #[inline]
    pub(crate) const fn for_check(policy: &PolicyRef<'a>, protocol: Protocol) -> Self {
        match *policy {
            PolicyRef::Named(name) => Self::Check(name),
            PolicyRef::Inline {
                namespace, name, ..
            } => match (protocol, namespace) {
                (Protocol::Quic, Namespace::Native)
                | (Protocol::Http, Namespace::Http)
                | (Protocol::Redis, Namespace::Redis) => Self::Check(name),
                _ => Self::Administer(name),
            },
        }
    }

    /// What it takes to send `command` over `protocol`.
    pub(crate) fn for_command(command: &RequestBody<'a>, protocol: Protocol) -> Self {
        let is_configured = |policy: &PolicyRef<'_>| matches!(policy, PolicyRef::Named(_));
        match command {
            // This amounts to a reset without a line in the audit log. Nodes forward it for the
            // Envoy rules that allow it.
            RequestBody::RefundOldest { target, .. } if is_configured(&target.policy) => {
                Self::ActAsNode
            }
            RequestBody::Report(_) => Self::ActAsNode,

            // Only a configured policy's key needs an admin. A client may reset an inline key
            // (below), since it chooses that limit anyway.
            RequestBody::Reset { target } if is_configured(&target.policy) => {
                Self::Administer(target.policy.name())
            }
            RequestBody::SetOverride { target, .. }
            | RequestBody::PatchOverride { target, .. }
            | RequestBody::PatchOverrideIf { target, .. }
            | RequestBody::DeleteOverride { target, .. }
            | RequestBody::DeleteOverrideIf { target, .. }
            | RequestBody::Explain { target }
            | RequestBody::LiftDenialBlock { target }
            | RequestBody::GetOverride { target }
            | RequestBody::SetUsage { target, .. } => Self::Administer(target.policy.name()),

            RequestBody::Refund { target, .. }
            | RequestBody::RefundOldest { target, .. }
            | RequestBody::Reset { target }
            | RequestBody::Settle { target, .. }
            | RequestBody::Cancel { target, .. }
            | RequestBody::Rollback { target, .. }
            | RequestBody::Renew { target, .. }
            | RequestBody::Usage { target }
            | RequestBody::Pause { target, .. } => Self::for_check(&target.policy, protocol),
            RequestBody::Reserve { check, .. }
            | RequestBody::Lease { check, .. }
            | RequestBody::Charge(check) => Self::for_check(&check.target.policy, protocol),
            RequestBody::Wait {
                request: waiter, ..
            } => Self::for_check(&waiter.check.target.policy, protocol),

            // A listing can span all policies. Checks and peeks go through `for_check` instead; if
            // one gets here, require an admin.
            RequestBody::List(_) | RequestBody::Check(_) | RequestBody::Peek(_) => {
                Self::AdministerAll
            }
            RequestBody::ReplicaRoutes { .. } | RequestBody::Abandon { .. } => Self::Connect,
        }
    }
}
