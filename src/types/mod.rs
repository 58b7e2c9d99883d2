//! Basic types shared across the crate: ids, slots, times and decisions. This module depends on no
//! other.

mod address;
#[cfg(feature = "server")]
mod atomic_slot_set;
#[cfg(feature = "server")]
mod byte_reader;
mod decision;
#[cfg(feature = "server")]
mod durability;
#[cfg_attr(
    not(feature = "server"),
    expect(dead_code, reason = "a client needs only a key's slot")
)]
mod hash;
mod header_style;
#[cfg(feature = "server")]
mod http;
mod key;
#[cfg(feature = "server")]
mod mutex;
mod node;
#[cfg(feature = "server")]
mod overload;
#[cfg(feature = "server")]
mod random;
#[cfg(feature = "tower")]
mod rate_limit_headers;
#[cfg_attr(
    not(feature = "server"),
    expect(dead_code, reason = "a client needs slots but not their records")
)]
mod slot;
#[cfg(feature = "server")]
mod slot_array;
mod time;
mod wire;

pub(crate) use address::parse_host_port;
#[cfg(feature = "server")]
pub(crate) use atomic_slot_set::AtomicSlotSet;
#[cfg(feature = "server")]
pub(crate) use byte_reader::{ByteReader, MalformedBytes, put_varint};
#[cfg(feature = "server")]
pub(crate) use decision::ReservationId;
pub use decision::{Allowed, Decision, Denied, Grant, Source};
#[cfg(feature = "server")]
pub(crate) use durability::DurabilityLevel;
pub(crate) use hash::KeyHash;
#[cfg(feature = "server")]
pub(crate) use hash::StateId;
#[cfg(feature = "server")]
pub(crate) use hash::policy_tag;
pub use header_style::HeaderStyle;
#[cfg(feature = "server")]
pub use http::{BearerToken, InvalidToken, KeyFrom, TokenRole};
pub(crate) use key::validate_key;
pub use key::{KeyError, MAX_KEY_BYTES};
#[cfg(feature = "server")]
pub(crate) use mutex::GenericMutex;
#[cfg(all(feature = "server", test))]
pub(crate) use mutex::ShuttleMutex;
#[cfg(feature = "server")]
pub(crate) use node::{BootCounter, MAX_WEIGHT};
pub(crate) use node::{MAX_KNOWN_NODES, NodeId};
#[cfg(feature = "server")]
pub(crate) use overload::{has_room, max_queue_wait};
#[cfg(feature = "server")]
pub(crate) use random::SplitMix64;
#[cfg(feature = "tower")]
pub(crate) use rate_limit_headers::{Quota, QuotaUsage, ceil_seconds, render_quotas};
#[cfg(feature = "server")]
pub(crate) use slot::{
    Epoch, MAX_REPLICAS, Position, Replicas, SlotConfig, SlotPosition, SlotRecord, SlotSet,
};
pub(crate) use slot::{MAX_ADVERTISED_REPLICAS, SLOT_COUNT, Slot};
#[cfg(feature = "server")]
pub(crate) use slot_array::SlotArray;
pub use time::{MonoTime, SlotTime};
