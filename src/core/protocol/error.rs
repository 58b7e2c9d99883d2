//! The errors that a node can send. Variants are encoded by position: append, never reorder. An
//! older client reads a new one as [`WireError::Unknown`].

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::encoding::extensible::extensible;
use crate::types::{HumanDuration, KeyError, KeyHashError, MAX_KEY_BYTES};

/// The retry delay of an outage that [no failover is about to end](WireError::is_lasting_outage).
pub const LASTING_OUTAGE_RETRY_MS: u64 = 1000;

/// An error response from a node. Unless the variant says otherwise, nothing was counted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(remote = "Self")]
#[non_exhaustive]
#[derive(IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum WireError {
    /// The node has no policy with this name.
    #[error("no policy is named `{name}`; `ratelimitctl policy list` lists them")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    UnknownPolicy {
        /// The requested name.
        name: String,
    },
    /// The key is empty.
    #[error("{}", KeyError::Empty)]
    KeyEmpty,
    /// The key is longer than 256 bytes.
    #[error("{}", KeyError::TooLong { bytes: *bytes as usize })]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    KeyTooLong {
        /// The key's length.
        bytes: u32,
    },
    /// The cost exceeds one of the policy's limits, so it can never be granted.
    #[error("a cost of {cost} can never pass a limit of {limit}; send a smaller cost")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    CostAboveLimit {
        /// The requested cost.
        cost: u64,
        /// The limit that it exceeds.
        limit: u64,
    },
    /// The node is shedding load.
    #[error(
        "the node is overloaded; try again in {}",
        HumanDuration::from_ms(u64::from(*retry_ms))
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Overloaded {
        /// How long to wait before retrying.
        retry_ms: u32,
    },
    /// The deadline passed before the node got to the request, or before it finished a read.
    #[error("the deadline passed before the request was decided")]
    DeadlineExceeded,
    /// The node is starting, draining or stopping.
    #[error("the node is not serving requests; try again or use another node")]
    Unavailable,
    /// The node failed to write or sync and has stopped granting, or it could not read the key's
    /// counts. The request may have been counted.
    #[error("the node's storage failed; see its log")]
    StorageFailed,
    /// The client and the node have no protocol version in common.
    #[error("this node speaks protocol versions {oldest} to {newest}; upgrade the older side")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    VersionMismatch {
        /// The oldest version that the node supports.
        oldest: u16,
        /// The newest version that the node supports.
        newest: u16,
    },
    /// The frame could not be decoded, or was not expected at this point.
    #[error("the node could not read the request: {reason}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Malformed {
        /// A short description of the problem.
        reason: String,
    },
    /// The request has inline limits, which the node's configuration does not allow.
    #[error("inline limits are disabled; set allow_inline_limits in limits.toml")]
    InlineLimitsDisabled,
    /// The request's inline limits, or their name, are invalid.
    #[error("the inline limit `{name}` is invalid: {reason}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    InvalidInlineLimit {
        /// The requested name.
        name: String,
        /// A short description of the problem.
        reason: String,
    },
    /// The key already has the maximum number of open reservations.
    #[error("the key has {max} open reservations already; settle or cancel some")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    TooManyReservations {
        /// The maximum per key.
        max: u32,
    },
    /// The reservation does not exist, or has been settled, cancelled or has expired.
    #[error("no open reservation has this id; it was settled, cancelled or has expired")]
    UnknownReservation,
    /// The request contains too many checks.
    #[error("the request holds {items} checks, at most {max} are allowed; send several requests")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    BatchTooLarge {
        /// The number of checks in the request.
        items: u32,
        /// The maximum per request.
        max: u32,
    },
    /// The caller's certificate does not have the role that the request requires.
    #[error("this requires a certificate with the role `{needed}`")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    RoleRefused {
        /// The required role.
        needed: String,
    },
    /// Another node owns the key's slot.
    #[error("slot {slot} is owned by node {owner:032x} at epoch {epoch}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    NotOwner {
        /// The key's slot.
        slot: u16,
        /// The newest epoch of the slot that the node knows of.
        epoch: u64,
        /// The id of the owner in that epoch.
        owner: u128,
    },
    /// The request was forwarded and the owner's response did not arrive, or it was decided but not
    /// acknowledged by a quorum of replicas. It may have taken effect, so a refund must not be
    /// repeated.
    #[error("the response was lost; the request may have been carried out")]
    ResponseLost,
    /// An admin command is not possible in the cluster's current state. Nothing has changed, unless
    /// the reason says so.
    #[error("{reason}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    CommandRefused {
        /// Why the command was refused, and what to do instead.
        reason: String,
    },
    /// The key's counts are unavailable, so the request was not carried out. A check gets this
    /// error only if its policy has `on_failure = "deny"`, or after a [timeout](Outage::Timeout). It
    /// says nothing about the key's usage.
    #[error(
        "the key's counts are unavailable: {cause}; try again in {}",
        HumanDuration::from_ms(*retry_ms)
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    CountsUnavailable {
        /// Why the counts are unavailable.
        cause: Outage,
        /// How long to wait before retrying.
        retry_ms: u64,
    },
    /// The key has a concurrency limit. Only a reservation can hold one of its permits.
    #[error(
        "the key has a concurrency limit, which a plain check cannot hold; reserve instead, and \
         settle the reservation when the work is done"
    )]
    ReservationRequired,
    /// An override, a usage or a time to live is not valid for its policy.
    #[error("{reason}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    InvalidArgument {
        /// What is wrong, and what to do instead.
        reason: String,
    },
    /// The key has no counts yet, and its owner accepts no more keys for the policy. Existing keys
    /// keep working. This is no outage, so `on_failure` does not apply.
    #[error("the key is new, and {cause}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    NewKeyRefused {
        /// Which resource is exhausted.
        cause: KeyRefusal,
    },
    /// The policies were not replaced, because the active version is not the expected one.
    #[error(
        "the policies have changed in the meantime, and version {version} is active; get them \
         again and repeat your change"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    PoliciesChanged {
        /// The active version.
        version: u64,
    },
    /// The slot that stores the policies, their history and the replica count is out of service.
    /// Nothing has changed, and all nodes keep enforcing their policies.
    #[error("nothing has changed: {reason}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    CatalogUnavailable {
        /// What is wrong, and what to do about it.
        reason: String,
    },
    /// There is no room for another waiter. This is no outage, so `on_failure` does not apply.
    #[error("{scope} has too many waiters; let fewer requests wait at a time")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    QueueFull {
        /// Whose bound has been reached.
        scope: QueueScope,
    },
    /// A bug in the node has made this request fail, and the node keeps serving others. The request
    /// may have been counted. It never fails open, because an end user may be able to provoke it.
    #[error(
        "the node met an internal error, and the request may have been counted; see the node's \
         log, and please report this bug"
    )]
    Internal,
    /// The node is shedding load, and this key has a large share of that load. It never fails open,
    /// because an end user could otherwise switch off their own limit by flooding it.
    #[error(
        "the node is overloaded, and this key has a large share of its load; send fewer checks for \
         the key, and try again in {}",
        HumanDuration::from_ms(u64::from(*retry_ms))
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    KeyOverloaded {
        /// How long to wait before retrying.
        retry_ms: u32,
    },
    /// A newer node has sent an error that this release does not know. The request may have been
    /// counted. It never fails open, because the error may be one that must not.
    #[error(
        "the node sent an error that this release does not know, and the request may have been \
         counted; upgrade to the newest node's release to see the error"
    )]
    Unknown,
}
extensible!(WireError, otherwise Self::Unknown);

/// The bound behind [`WireError::QueueFull`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum QueueScope {
    /// The waiters for one key under one policy.
    #[error("the key")]
    Key,
    /// The waiters of one token, or of one host without a token.
    #[error("this caller")]
    Caller,
    /// All waiters at one node.
    #[error("the node")]
    Node,
}

/// The cause of [`WireError::NewKeyRefused`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum KeyRefusal {
    /// The disk of the key's owner, or of a replica that it needs for a quorum, is nearly full.
    #[error("the limiter is low on disk space; an operator must free or add some")]
    DiskSpace,
    /// The key's owner already has the policy's `max_keys`.
    #[error("its policy has reached max_keys; wait until other keys expire, or raise max_keys")]
    MaxKeys,
}

/// The cause of [`WireError::CountsUnavailable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Outage {
    /// The key's slot has no owner that the node can reach.
    #[error("no owner of the key is reachable")]
    OwnerUnreachable,
    /// The owner cannot reach a quorum of the slot's replicas.
    #[error("the key's owner cannot reach a quorum of replicas")]
    NoQuorum,
    /// Counts may have been lost, and could still count towards a limit.
    #[error("the key is quarantined because counts were lost")]
    Quarantine,
    /// The key has a calendar quota, and its owner cannot trust its wall clock.
    #[error("the owner's wall clock cannot be trusted for calendar quotas; see its log")]
    UntrustedClock,
    /// A check's timeout has passed, although its owner seems to be up. Unlike
    /// [`WireError::DeadlineExceeded`], it never fails open, because a flood can cause it.
    #[error("the timeout passed before the key's owner answered")]
    Timeout,
}

impl WireError {
    /// Returns whether the key's counts could not be read or stored.
    ///
    /// If a check fails with such an error, reject the request. A policy that fails open turns them
    /// into degraded decisions if the node has evidence of an outage. A mere timeout,
    /// [`Self::Internal`] and [`Self::Unknown`] never fail open.
    pub const fn is_counting_failure(&self) -> bool {
        matches!(
            self,
            Self::CountsUnavailable { .. }
                | Self::ResponseLost
                | Self::StorageFailed
                | Self::Internal
                | Self::Unknown
        )
    }

    /// Returns whether a caller that fails open may allow its request after this error.
    ///
    /// That is so only if this node is out of service, and the policy's `on_failure` was never
    /// consulted. Any other error must not switch off a limit, because an end user may be able to
    /// provoke it, as by a burst. Envoy gets those as a marked `OVER_LIMIT`.
    pub const fn may_fail_open(&self) -> bool {
        matches!(
            self,
            Self::Unavailable | Self::NotOwner { .. } | Self::DeadlineExceeded
        )
    }

    /// Returns whether the node has lost the key's owner or quorum, and expects no failover to end
    /// that. Waiting is then futile, but another node may succeed, because this one may be cut off.
    pub const fn is_lasting_outage(&self) -> bool {
        matches!(
            self,
            Self::CountsUnavailable {
                cause: Outage::OwnerUnreachable | Outage::NoQuorum,
                retry_ms: LASTING_OUTAGE_RETRY_MS..,
            }
        )
    }

    /// Returns how long the node asks the caller to wait before retrying, if it says.
    pub const fn retry_after_ms(&self) -> Option<u64> {
        if let Self::CountsUnavailable { retry_ms, .. } = self {
            Some(*retry_ms)
        } else if let Self::Overloaded { retry_ms } | Self::KeyOverloaded { retry_ms } = self {
            Some(*retry_ms as u64)
        } else {
            None
        }
    }
}

impl From<KeyHashError> for WireError {
    fn from(error: KeyHashError) -> Self {
        let reason = error.to_string();
        Self::InvalidArgument { reason }
    }
}

impl From<KeyError> for WireError {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Empty => Self::KeyEmpty,
            KeyError::TooLong { bytes } => {
                debug_assert!(bytes > MAX_KEY_BYTES);
                Self::KeyTooLong {
                    bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
                }
            }
        }
    }
}
