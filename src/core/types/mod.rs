//! Basic types shared by all crates: ids, slots, times and grants. This module depends on no
//! other.

mod address;
mod atomic_slot_set;
mod backoff;
mod byte_reader;
mod credential;
mod durability;
mod escape;
#[warn(missing_docs, reason = "part of the public API")]
mod grant;
mod hash;
#[warn(missing_docs, reason = "part of the public API")]
mod header_style;
#[warn(missing_docs, reason = "part of the public API")]
mod http;
mod human_duration;
mod key;
mod key_hash;
mod node;
mod overload;
mod random;
mod rate_limit_headers;
#[warn(missing_docs, reason = "part of the public API")]
mod role;
mod slot;
mod slot_array;
#[warn(missing_docs, reason = "part of the public API")]
mod source;
mod time;
#[warn(missing_docs, reason = "part of the public API")]
mod version;
mod wire;

pub use address::{DEFAULT_HTTP_PORT, DEFAULT_QUIC_PORT, parse_host_port};
pub use atomic_slot_set::AtomicSlotSet;
pub use backoff::Backoff;
pub use byte_reader::{ByteReader, MalformedBytes, put_varint};
pub(crate) use credential::standard_spelling;
pub use credential::{AmbiguousCredential, header_key, lacks_credential, names_credential};
pub use durability::DurabilityLevel;
pub use escape::{
    escape, escape_in_json, escape_key, escape_truncated, is_unprintable, quote_for_toml,
};
pub use grant::{Grant, GrantedPermits, RefundTag, ReservationId};
pub use hash::{RawKeyHash, StateId, policy_tag};
pub use header_style::HeaderStyle;
pub use http::{BearerToken, InvalidToken, TokenRole};
pub use human_duration::HumanDuration;
pub use key::{KeyError, MAX_KEY_BYTES, validate_key};
pub use key_hash::{BY_HASH, KeyHash, KeyHashError};
pub use node::{BootCounter, MAX_KNOWN_NODES, MAX_WEIGHT, NodeId};
pub use overload::{MAX_QUEUE_WAIT, has_room, max_queue_wait};
pub use random::SplitMix64;
pub use rate_limit_headers::{Quota, QuotaUsage, ceil_seconds, render_quotas};
pub use role::{MAX_NAME_BYTES, Role};
pub use slot::{
    Epoch, MAX_ADVERTISED_REPLICAS, MAX_REPLICAS, Position, Replicas, SLOT_COUNT, Slot, SlotConfig,
    SlotPosition, SlotRecord, SlotSet,
};
pub use slot_array::SlotArray;
pub use source::Source;
pub use time::{MonoTime, SlotTime};
pub use version::{ClusterVersion, VersionRange};
