//! Requests and responses on `ratelimit-client/1`.
//!
//! After the [hello](super::hello), each stream carries [`Request`]s one way and [`Response`]s the
//! other. Responses are matched to requests by id and may arrive in any order.
//!
//! Every variant of [`RequestBody`] and [`ResponseBody`] can [gain optional
//! fields](crate::encoding::extensible), because it ends with its frame. So can the types that are
//! marked `extensible!`. A node that forwards a message passes on only the fields that it knows.

use std::iter;
use std::time::Duration;

use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};
use siphasher::sip::SipHasher13;
use strum::{EnumString, IntoStaticStr, VariantArray};

use super::error::WireError;
use super::explanation::KeyExplanation;
use super::frame::{FrameError, decode_extensible};
use super::listing::{Cursor, ListEntry, ListRequest};
use super::provisional::NeededCommit;
use super::report::{Report, ReportOutcome};
use super::routes::ReplicaRoutes;
pub use super::usage::{KeyUsage, WireBlock, WireUsage};
pub use super::wire_decision::{Receipt, WireDecision, WireSource, ceil_millis};
use crate::encoding::bounded;
use crate::encoding::extensible::extensible;
use crate::policy::{
    KeyOverride, OverrideChange, OverrideEntry, OverrideLayer, OverridePatch, Precondition,
    RawLimit,
};
use crate::types::{BY_HASH, Grant, KeyHash, RawKeyHash, Slot};

/// The limit reported for an unlimited key: the largest integer that JavaScript can hold.
pub const UNLIMITED_PERMITS: u64 = (1 << 53) - 1;

/// The maximum number of checks in one request.
pub const MAX_BATCH_SIZE: usize = 1024;

/// The longest that a request may wait for its turn: one day.
pub const MAX_WAIT_MS: u32 = 24 * 60 * 60 * 1000;

/// A request frame. For speed, checks are encoded and decoded field by field instead (see
/// [`super::batch`]), and tests compare those bytes with this struct's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request<'a> {
    /// Chosen by the client; unique among its pending requests on the stream.
    pub id: u64,
    /// The time remaining until the client stops waiting for the response. A waiter's
    /// [`wait_ms`](WaitRequest::wait_ms) comes on top.
    pub deadline_ms: u32,
    #[serde(borrow)]
    pub body: RequestBody<'a>,
}

/// The operations that a client can request. Any of them can fail with [`ResponseBody::Failed`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestBody<'a> {
    /// Decides each check independently. Returns [`ResponseBody::Decisions`].
    Check(
        #[serde(borrow, deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")]
        Vec<CheckRequest<'a>>,
    ),
    /// Like `Check`, but counts nothing.
    Peek(
        #[serde(borrow, deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")]
        Vec<CheckRequest<'a>>,
    ),
    /// A check or reservation that waits for its turn in the key's wait queue. Returns
    /// [`ResponseBody::Decisions`] with one result for a check, and [`ResponseBody::Reserved`] for
    /// a reservation.
    Wait {
        #[serde(borrow)]
        request: WaitRequest<'a>,
        context: WaitContext,
    },
    /// Drops a waiter whose caller has gone.
    Abandon {
        /// The id of the `Wait` request on this stream.
        request: u64,
    },
    /// Decides a check and, if it is granted, counts further permits that the client may spend
    /// itself. Returns [`ResponseBody::Leased`].
    Lease {
        #[serde(borrow)]
        check: CheckRequest<'a>,
        /// The most permits to count, including the check's cost.
        want: u64,
    },
    /// Counts the cost of work that has already been done, in every limit and even beyond it, as a
    /// `Settle` counts what exceeds the estimate. Returns [`ResponseBody::Charged`].
    ///
    /// It counts beneath a block too, takes no concurrency permit, and starts no `block_for` block.
    /// It fails if the counts are unavailable, whatever the policy's `on_failure` says. It must not
    /// be resent, because a second copy would count in full as well.
    Charge(#[serde(borrow)] CheckRequest<'a>),
    /// Refunds permits that a check was granted. Returns [`ResponseBody::Refunded`], or
    /// [`ResponseBody::RefundIgnored`] unless the key's counts are still those that the grant was
    /// added to. It is not idempotent, so it must never be resent.
    Refund {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        receipt: Receipt,
        cost: u64,
    },
    /// Refunds the oldest permits that still count, for Envoy, whose refunds name no grant. Returns
    /// [`ResponseBody::Refunded`]. It must never be resent. Under a configured policy, only a node
    /// may send it.
    RefundOldest {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        cost: u64,
    },

    /// Counts an estimated cost, to be settled later. Returns [`ResponseBody::Reserved`].
    ///
    /// If the `id` or the `idempotency_key` matches an open reservation of the key, nothing more
    /// is counted. That reservation is renewed, and returned once it is durable.
    Reserve {
        #[serde(borrow)]
        check: CheckRequest<'a>,
        terms: ReservationTerms,
        /// Reserve only if the key has a concurrency limit, and otherwise make a plain check. In
        /// both cases the cost is final, so denials do not expect it to come back.
        #[serde(default)]
        if_needed: bool,
    },
    /// Restarts the time to live of an open reservation. Returns [`ResponseBody::Done`].
    Renew {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        reservation: u64,
    },
    /// Replaces a reservation's estimate with the actual cost. Returns [`ResponseBody::Done`].
    Settle {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        reservation: u64,
        actual: u64,
    },
    /// Refunds a whole reservation. Returns [`ResponseBody::Done`].
    Cancel {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        reservation: u64,
    },
    /// Undoes the `Reserve` with this `id`, after another key of the same attempt has failed. Like
    /// `Cancel`, but keeps a reservation that has been returned to another attempt, which may have
    /// succeeded. Returns [`ResponseBody::Done`].
    Rollback {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        reservation: u64,
    },

    /// Reads a key's counts. Returns [`ResponseBody::Usage`]. Fails if they are unavailable,
    /// whatever the policy's `on_failure` says.
    Usage {
        #[serde(borrow)]
        target: PolicyKey<'a>,
    },
    /// Replaces the usage of limits, and ends their quarantine. Returns
    /// [`ResponseBody::ReplacedUsage`] once the change is synced. It must not be resent, because a
    /// late copy would erase newer grants.
    SetUsage {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        /// One entry per limit of the key. `None` leaves a limit as it is, and in
        /// quarantine if it was. A concurrency limit must have `None`.
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")]
        used: Vec<Option<u64>>,
        /// Allows a key that looks like a range or a prefix.
        literal: bool,
    },
    /// Clears a key's counts under one policy, and drops its reservations. Returns
    /// [`ResponseBody::Cleared`]. A configured policy needs the admin role.
    Reset {
        #[serde(borrow)]
        target: PolicyKey<'a>,
    },
    /// Blocks a key for a while, without shortening a block that it has. Returns
    /// [`ResponseBody::Paused`]. It may be resent.
    Pause {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        /// Zero does nothing. For a client, it is capped at the policy's `max_pause`.
        duration_ms: u64,
        /// Allows a key that looks like a range or a prefix.
        literal: bool,
    },

    /// Reads a key's overrides. Returns [`ResponseBody::Overrides`], from the top layer down.
    GetOverride {
        #[serde(borrow)]
        target: PolicyKey<'a>,
    },
    /// Replaces the [layer of `value`](KeyOverride::layer), for a key of a configured policy.
    /// Returns [`ResponseBody::ReplacedOverride`] once the change is synced. It must not be resent,
    /// because a late copy could undo a newer change.
    SetOverride {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        value: KeyOverride,
    },
    /// Changes the named fields of one layer, atomically. Unlike `SetOverride`, it refuses a change
    /// that would have no effect. Returns [`ResponseBody::PatchedOverride`] once the change is
    /// synced. It must not be resent.
    PatchOverride {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        patch: OverridePatch,
    },
    /// Lifts one layer of a key. Otherwise like `SetOverride`.
    DeleteOverride {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        layer: OverrideLayer,
    },

    /// Lists overrides or usage. Returns [`ResponseBody::Page`].
    List(ListRequest),
    /// Long-polls for the [slot routes](super::routes). Returns [`ResponseBody::ReplicaRoutes`].
    ReplicaRoutes {
        /// The tag of the routes that the client has, if any.
        known_tag: Option<u64>,
    },
    /// Lifts the block that `block_for` has imposed, even if it is suspended, and no other block.
    /// Otherwise like `DeleteOverride`.
    LiftDenialBlock {
        #[serde(borrow)]
        target: PolicyKey<'a>,
    },

    /// Explains a key, and counts nothing. Returns [`ResponseBody::Explanation`].
    Explain {
        #[serde(borrow)]
        target: PolicyKey<'a>,
    },
    /// Like `PatchOverride`, but returns [`ResponseBody::PreconditionFailed`] unless the layer is
    /// as `expected`. It is a request of its own because an older node, whether it owns the key or
    /// forwards the request, would ignore an added field. It refuses a request that it does not know.
    PatchOverrideIf {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        patch: OverridePatch,
        expected: Box<Precondition>,
    },
    /// Likewise, a conditional `DeleteOverride`, for a key of a configured policy.
    DeleteOverrideIf {
        #[serde(borrow)]
        target: PolicyKey<'a>,
        layer: OverrideLayer,
        expected: Box<Precondition>,
    },

    /// Counts what a replica has granted from memory. Returns [`ResponseBody::Reported`]. Only a node
    /// may send it, and it is not forwarded.
    Report(#[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")] Vec<Report>),
}

impl<'a> RequestBody<'a> {
    /// The waiter and its context, if the request is a waiter.
    pub const fn as_wait(&self) -> Option<(&WaitRequest<'a>, WaitContext)> {
        let Self::Wait { request, context } = self else {
            return None;
        };
        Some((request, *context))
    }

    /// The request that refunds `grant`.
    pub const fn refund(target: PolicyKey<'a>, grant: Grant) -> Self {
        Self::Refund {
            target,
            receipt: Receipt::of(grant),
            cost: grant.cost,
        }
    }

    /// What a conditional request expects of the layer that it changes.
    pub fn precondition(&self) -> Option<&Precondition> {
        let (Self::PatchOverrideIf { expected, .. } | Self::DeleteOverrideIf { expected, .. }) =
            self
        else {
            return None;
        };
        Some(expected)
    }

    /// The check that is part of a reservation, a lease, a charge or a waiter.
    pub const fn claimed_check(&self) -> Option<&CheckRequest<'a>> {
        let (Self::Reserve { check, .. }
        | Self::Lease { check, .. }
        | Self::Charge(check)
        | Self::Wait {
            request: WaitRequest { check, .. },
            ..
        }) = self
        else {
            return None;
        };
        Some(check)
    }

    /// Whether the request is refused if its key [looks like](crate::policy::looks_like_other_keys)
    /// a range or a prefix, because it would store something for a key that no check has.
    pub fn needs_single_key(&self) -> bool {
        match self {
            Self::Pause { literal, .. } | Self::SetUsage { literal, .. } => !*literal,
            // `ValidPatch::new` checks the key along with the rest of an override.
            Self::PatchOverride { .. }
            | Self::PatchOverrideIf { .. }
            | Self::SetOverride { .. }
            // End users choose the keys of checks, and must not be able to make them fail.
            | Self::Check(_)
            | Self::Peek(_)
            | Self::Reserve { .. }
            | Self::Lease { .. }
            | Self::Wait { .. }
            | Self::Charge(_)
            | Self::Report(_)
            // Whatever has been stored for a key can be read, closed and removed.
            | Self::Refund { .. }
            | Self::RefundOldest { .. }
            | Self::Settle { .. }
            | Self::Cancel { .. }
            | Self::Rollback { .. }
            | Self::Renew { .. }
            | Self::Reset { .. }
            | Self::Usage { .. }
            | Self::GetOverride { .. }
            | Self::Explain { .. }
            | Self::DeleteOverride { .. }
            | Self::DeleteOverrideIf { .. }
            | Self::LiftDenialBlock { .. }
            // These have no key.
            | Self::ReplicaRoutes { .. }
            | Self::List(_)
            | Self::Abandon { .. } => false,
        }
    }

    /// The key that a command applies to, or `None` if the request is not a command.
    pub const fn command_target(&self) -> Option<&PolicyKey<'a>> {
        match self {
            Self::Refund { target, .. }
            | Self::RefundOldest { target, .. }
            | Self::Settle { target, .. }
            | Self::Cancel { target, .. }
            | Self::Rollback { target, .. }
            | Self::Renew { target, .. }
            | Self::Reset { target }
            | Self::Usage { target }
            | Self::SetOverride { target, .. }
            | Self::PatchOverride { target, .. }
            | Self::PatchOverrideIf { target, .. }
            | Self::DeleteOverride { target, .. }
            | Self::DeleteOverrideIf { target, .. }
            | Self::Explain { target }
            | Self::LiftDenialBlock { target }
            | Self::GetOverride { target }
            | Self::Pause { target, .. }
            | Self::SetUsage { target, .. } => Some(target),
            Self::Reserve { check, .. } | Self::Lease { check, .. } | Self::Charge(check) => {
                Some(&check.target)
            }
            Self::Wait { request, .. } => Some(&request.check.target),
            Self::Check(_)
            | Self::Peek(_)
            | Self::ReplicaRoutes { .. }
            | Self::List(_)
            | Self::Report(_)
            | Self::Abandon { .. } => None,
        }
    }
}

/// A request for `cost` permits.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(remote = "Self")]
pub struct CheckRequest<'a> {
    #[serde(borrow)]
    pub target: PolicyKey<'a>,
    /// A cost of 0 counts nothing.
    pub cost: u64,
    /// Set by a node that has taken the key from a header or an Envoy entry whose name means a
    /// credential. The key is then secret, unless its policy says otherwise.
    #[serde(default)]
    pub is_credential: bool,
    /// Set for a check that may be refunded, as a part of an atomic check is. Under a policy with a
    /// `tolerance`, other checks may be granted from memory, and then have no [`Receipt`].
    #[serde(default)]
    pub needs_receipt: bool,
}
extensible!(CheckRequest<'a>);

impl<'a> CheckRequest<'a> {
    /// A check of a key that its caller has named.
    pub const fn new(target: PolicyKey<'a>, cost: u64) -> Self {
        Self {
            target,
            cost,
            is_credential: false,
            needs_receipt: false,
        }
    }

    /// Leaves out the flags at the end that are not set, which `serde` can do only for the last.
    #[inline]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_struct("CheckRequest", 4)?;
        fields.serialize_field("target", &self.target)?;
        fields.serialize_field("cost", &self.cost)?;
        if self.is_credential || self.needs_receipt {
            fields.serialize_field("is_credential", &self.is_credential)?;
        }
        if self.needs_receipt {
            fields.serialize_field("needs_receipt", &self.needs_receipt)?;
        }
        fields.end()
    }

    /// A check under a configured policy.
    pub const fn named(policy: &'a str, key: &'a str, cost: u64) -> Self {
        Self::new(PolicyKey::named(policy, key), cost)
    }
}

/// A waiter: a check or reservation that waits for its turn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitRequest<'a> {
    #[serde(borrow)]
    pub check: CheckRequest<'a>,
    /// The reservation that the grant opens, if any.
    pub reservation: Option<ReservationTerms>,
    /// How long it may wait before it is denied, from 0 to [`MAX_WAIT_MS`].
    pub wait_ms: u32,
    /// `None` from a client, and within one process. The node that a client reaches overwrites it,
    /// and it is believed only from peers.
    pub caller: Option<CallerId>,
}

impl<'a> WaitRequest<'a> {
    /// A client's waiter. `max_wait` is rounded up, and capped at [`MAX_WAIT_MS`].
    pub fn new(
        check: CheckRequest<'a>,
        reservation: Option<ReservationTerms>,
        max_wait: Duration,
    ) -> Self {
        let wait_ms = u32::try_from(ceil_millis(max_wait)).unwrap_or(u32::MAX);
        Self {
            check,
            reservation,
            wait_ms: wait_ms.min(MAX_WAIT_MS),
            caller: None,
        }
    }
}

/// What a waiter's queue needs to know about the call that the waiter belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitContext {
    /// How long the call has waited so far. A queue is ordered by when its calls began to wait, so
    /// a call keeps its rank in another key's queue, or at a new owner.
    pub waited_ms: u32,
    pub kind: WaiterKind,
}

/// What a waiter does when its turn comes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaiterKind {
    /// It takes its permits, for a call that has no other key.
    Single,
    /// It takes its permits, but they are rolled back if another key of its call refuses.
    Atomic,
    /// It takes nothing, and only keeps younger waiters from passing while its call waits for
    /// another key. It gets [`ResponseBody::Done`] when its time is up.
    Placeholder,
    /// Like `Atomic`, but its call will wait if it is denied. So that is not recorded as one of the
    /// key's recent denials.
    WillRetry,
}

impl WaitContext {
    /// A call of one key that begins to wait now.
    pub const NEW: Self = Self {
        waited_ms: 0,
        kind: WaiterKind::Single,
    };

    /// The context once the call has waited for `time` more.
    #[must_use]
    pub fn after(self, time: Duration) -> Self {
        let time_ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        Self {
            waited_ms: self.waited_ms.saturating_add(time_ms),
            ..self
        }
    }
}

/// The reservation that a grant is to open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationTerms {
    /// How long the reservation stays open, measured from the grant. The node caps it at one day.
    /// With `None`, the node chooses a time that the policy allows.
    pub ttl_ms: Option<u64>,
    /// The id of the new reservation: random for each attempt, and the same if it is resent.
    pub id: u64,
    /// The same for all attempts to make one reservation, if there may be several.
    pub idempotency_key: Option<u64>,
}

/// A reservation that a grant has opened or repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireReservation {
    /// It is an earlier attempt's if the idempotency key matched.
    pub id: u64,
    /// The reservation stays open for at least this long after the grant, and after each renewal.
    pub ttl_ms: u64,
}

/// The token or client host whose bound a waiter counts towards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CallerId(pub u64);

impl CallerId {
    /// The id of the token with this name, which is the same on all nodes.
    pub fn of_token(name: &str) -> Self {
        // A host's id is its address or its IPv6 network. Only multicast ones start with 0xff.
        const PREFIX: u64 = 0xff << 56;
        Self(PREFIX | SipHasher13::new().hash(name.as_bytes()))
    }
}

/// A key under a policy, which together identify one set of counts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyKey<'a> {
    #[serde(borrow)]
    pub policy: PolicyRef<'a>,
    pub key: &'a str,
}

impl<'a> PolicyKey<'a> {
    /// A key under a configured policy.
    pub const fn named(policy: &'a str, key: &'a str) -> Self {
        let policy = PolicyRef::Named(policy);
        Self { policy, key }
    }

    /// Whether the key is named [by its hash](BY_HASH).
    pub fn is_by_hash(&self) -> bool {
        matches!(self.policy, PolicyRef::Named(name) if name.starts_with(BY_HASH))
    }

    /// The policy, without the prefix [`BY_HASH`].
    pub fn plain_policy(&self) -> PolicyRef<'a> {
        match self.policy {
            PolicyRef::Named(name) => PolicyRef::Named(name.strip_prefix(BY_HASH).unwrap_or(name)),
            PolicyRef::Inline { .. } => self.policy.clone(),
        }
    }

    /// The key's slot, whether the key is named by its hash or by its text.
    pub fn slot(&self, slot_of_text: impl FnOnce(&str) -> Slot) -> Slot {
        match self.key.parse::<KeyHash>() {
            Ok(shown) if self.is_by_hash() => RawKeyHash::of(shown).slot(),
            _ => slot_of_text(self.key),
        }
    }
}

/// How a request specifies its policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyRef<'a> {
    /// A policy configured on the node.
    Named(&'a str),
    /// Limits supplied by the request, if `allow_inline_limits` is set. The counts belong to the
    /// namespace and the name, so they carry over when the limits change.
    Inline {
        namespace: Namespace,
        name: &'a str,
        /// One to four limits. A reset or an unblock may leave them out.
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")]
        limits: Vec<RawLimit>,
    },
}

impl<'a> PolicyRef<'a> {
    /// Names an inline policy for a reset or an unblock, which need not know its limits.
    pub fn with_unknown_limits(namespace: Namespace, name: &'a str) -> Self {
        Self::Inline {
            namespace,
            name,
            limits: Vec::new(),
        }
    }

    /// Whether this is the result of [`Self::with_unknown_limits`].
    pub fn has_unknown_limits(&self) -> bool {
        matches!(self, Self::Inline { limits, .. } if limits.is_empty())
    }

    pub const fn name(&self) -> &'a str {
        match self {
            Self::Named(name) | Self::Inline { name, .. } => name,
        }
    }
}

/// The frontend that an inline policy belongs to. Each has its own access control, so inline
/// policies share no counts with those of another frontend, nor with configured policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
// The names are the prefixes of inline policies.
#[derive(EnumString, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Namespace {
    /// The QUIC client and the embedded limiter.
    Native,
    Http,
    Envoy,
    Redis,
}

impl Namespace {
    /// Splits the full name of an inline policy, such as `redis/throttle`.
    pub fn split(full_name: &str) -> Option<(Self, &str)> {
        let (prefix, name) = full_name.split_once('/')?;
        Some((prefix.parse().ok()?, name))
    }

    /// The name that operators see and type, as in `redis/throttle`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The response to the request with the same id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    pub id: u64,
    pub body: ResponseBody,
}

impl Response {
    /// Decodes the body of a frame, which may come from an older or a newer node.
    pub fn decode(frame: &[u8]) -> Result<Self, FrameError> {
        let (id, after_id) = postcard::take_from_bytes(frame).map_err(FrameError::Undecodable)?;
        let body = decode_extensible(after_id)?;
        Ok(Self { id, body })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResponseBody {
    /// One result per check, in request order.
    Decisions(
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")]
        Vec<Result<WireDecision, WireError>>,
    ),
    /// Results that are ready while other checks of the request are slow. Each is sent early at
    /// most once, and again in the [`Self::Decisions`] that still follow.
    EarlyDecisions(
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")] Vec<EarlyDecision>,
    ),
    /// Precedes the [`Self::Decisions`] of a forwarded request. It is never sent to a client.
    Provisional(Box<ProvisionalDecisions>),
    /// The change was made, and is as durable as the policy requires.
    Done,
    /// The whole request failed.
    Failed(WireError),

    Leased {
        decision: WireDecision,
        /// The permits that were counted beyond the check's cost, under the decision's
        /// `receipt`. The client refunds those that it does not spend.
        extra: u64,
        /// How long `extra` may be spent, measured from before the request was sent.
        valid_for_ms: u64,
    },
    /// A charge was counted, unless the key's limits are `unlimited` or `blocked`.
    Charged {
        /// It is `allowed` if the cost has fitted and the key is not blocked. Its numbers include
        /// the charge. It has no receipt, because work that was done cannot be refunded.
        decision: WireDecision,
    },
    Refunded {
        /// The number of permits refunded; 0 if the grant no longer counts towards any limit.
        permits: u64,
    },
    /// A `Refund` has changed nothing, and its permits may stay counted.
    RefundIgnored,
    Reserved {
        decision: WireDecision,
        /// `None` if no permits are counted for it.
        reservation: Option<WireReservation>,
    },

    Usage {
        /// One entry per limit, in the policy's order, even while a block lies on top of them.
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")]
        limits: Vec<WireUsage>,
        block: Option<WireBlock>,
        /// The tier from which the key has its limits.
        tier: Option<String>,
    },
    /// The usage of each limit before a `SetUsage`, in the policy's order.
    ReplacedUsage(#[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")] Vec<u64>),
    Cleared(Cleared),
    Paused {
        /// How long this request's pause lasts, which is 0 for an unlimited key. The key may be
        /// blocked for longer.
        duration_ms: u64,
    },

    Overrides {
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")]
        entries: Vec<OverrideEntry>,
    },
    /// A layer was set or lifted. This is what it held before.
    ReplacedOverride(Option<KeyOverride>),
    PatchedOverride(Box<OverrideChange>),

    Page {
        /// A page can be empty even if it is not the last.
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")]
        entries: Vec<ListEntry>,
        /// The cursor of the next page, or `None` after the last.
        next: Option<Cursor>,
    },
    ReplicaRoutes(Box<ReplicaRoutes>),

    Explanation(Box<KeyExplanation>),
    /// A conditional request has changed nothing, because the layer is not as it expects.
    PreconditionFailed,

    /// One outcome per report, in request order.
    Reported(
        #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")] Vec<ReportOutcome>,
    ),
}

/// What a reset has removed from a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Cleared {
    /// The highest usage of any limit, apart from concurrency limits.
    pub permits: u64,
    /// The reservations that were open. They can no longer be settled, and new ones take their
    /// places under a concurrency limit even if their work goes on.
    pub reservations: u64,
    /// Whether the key was paused, or blocked by `block_for`.
    pub lifted_block: bool,
    /// Whether the key was quarantined.
    pub ended_quarantine: bool,
}
extensible!(Cleared);

impl Cleared {
    pub const NOTHING: Self = Self {
        permits: 0,
        reservations: 0,
        lifted_block: false,
        ended_quarantine: false,
    };
}

/// The result of one check of a request that has not finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlyDecision {
    /// The check's position in the request.
    pub index: u32,
    pub result: Result<WireDecision, WireError>,
}

/// The results of a request, which hold only once their recipient has stored all of `commits`.
/// [`super::provisional`] explains why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProvisionalDecisions {
    /// One result per check, in request order.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")]
    pub results: Vec<Result<WireDecision, WireError>>,
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")]
    pub commits: Vec<NeededCommit>,
}

impl ResponseBody {
    /// The response to a `Reserve` that has opened no reservation.
    pub const fn unreserved(decision: WireDecision) -> Self {
        Self::Reserved {
            decision,
            reservation: None,
        }
    }

    /// The response to a `Lease` that has leased nothing.
    pub const fn unleased(decision: WireDecision) -> Self {
        Self::Leased {
            decision,
            extra: 0,
            valid_for_ms: 0,
        }
    }

    /// Removes the [limits](WireDecision::limits) from all decisions of the response.
    pub fn remove_limits(&mut self) {
        for decision in self.decisions_mut() {
            decision.limits = None;
        }
    }

    fn decisions_mut(&mut self) -> Box<dyn Iterator<Item = &mut WireDecision> + '_> {
        match self {
            Self::Decisions(results) => Box::new(results.iter_mut().flatten()),
            Self::Provisional(provisional) => Box::new(provisional.results.iter_mut().flatten()),
            Self::EarlyDecisions(early) => {
                Box::new(early.iter_mut().flat_map(|early| &mut early.result))
            }
            Self::Reserved { decision, .. }
            | Self::Leased { decision, .. }
            | Self::Charged { decision } => Box::new(iter::once(decision)),
            Self::Refunded { .. }
            | Self::Cleared(_)
            | Self::Done
            | Self::Failed(_)
            | Self::ReplicaRoutes(_)
            | Self::Usage { .. }
            | Self::Overrides { .. }
            | Self::ReplacedOverride(_)
            | Self::PatchedOverride(_)
            | Self::ReplacedUsage(_)
            | Self::Page { .. }
            | Self::Explanation(_)
            | Self::PreconditionFailed
            | Self::Reported(_)
            | Self::Paused { .. }
            | Self::RefundIgnored => Box::new(iter::empty()),
        }
    }

    /// Turns [`Self::Failed`] into an error.
    pub fn into_result(self) -> Result<Self, WireError> {
        if let Self::Failed(error) = self {
            Err(error)
        } else {
            Ok(self)
        }
    }

    /// Returns the error if this is [`Self::Failed`].
    pub fn into_error(self) -> Option<WireError> {
        if let Self::Failed(error) = self {
            Some(error)
        } else {
            None
        }
    }
}
