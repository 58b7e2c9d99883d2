//! The binary format of key states, shared by stored rows and commit records.
//!
//! Golden vectors pin it. Integers are little-endian, sizes are in bytes, and `varint` is LEB128.
//!
//! ```text
//! row            = crc32 (4) KEY_ROW (1) expires_at_ms (8) state reservations
//! quarantine row = crc32 (4) QUARANTINE_ROW (1) expires_at_ms (8) quarantine
//! system row     = crc32 (4) SYSTEM_ROW (1) expires_at_ms (8; never) value
//! value          = length (varint), then that many bytes
//! quarantine     = since_ms (8) until_ms (8; never, after a restore)
//!                  flags (1: overrides lost, 2: power lost) [power_lost_at_ms (8)]
//! reservations   = has reset marker (1) [reset_at_ms (varint) expires_at_ms (varint)]
//!                  count (varint), then for each:
//!                    id (8) flags (1: shared, 2: has key, 4: permit only) [idempotency key (8)]
//!                    granted_at_ms (varint) cost (varint) ttl_ms (varint) expires_at_ms (varint)
//! patch          = at_ms (varint) reservations, count (varint), then each closed id (8)
//! ```
//!
//! [`ratelimit_algorithm::encoding`] defines `state`.
//!
//! The checksum covers the state's id (16 bytes, big-endian) and the rest of the row.
//!
//! A quarantine row replaces the row of a key whose counts were lost. Stored under
//! [`StateId::first_in_slot`], it applies to every key of that slot.
//!
//! The table's other formats are in [`commit_record`], [`manifest`] and [`positions`].

pub mod commit_record;
pub(crate) mod manifest;
pub(crate) mod positions;

use ratelimit_core::runtime::simulation::{self, EncodingEvent};
use ratelimit_core::types::{
    ByteReader, ClusterVersion, GrantedPermits, MalformedBytes, ReservationId, SlotTime, StateId,
    put_varint,
};

use ratelimit_algorithm::encoding::{put_state, read_state};
use ratelimit_algorithm::reservation::{
    MAX_RESERVATIONS, Purpose, ReservationEntry, ReservationPatch, Reservations, ResetMarker,
};
use ratelimit_algorithm::{KeyState, Quarantine, QuarantineEnd};

// The formats of a row. A format never changes: another layout gets another number.
const KEY_ROW: u8 = 1;
const QUARANTINE_ROW: u8 = 2;
const SYSTEM_ROW: u8 = 3;

const CHECKSUM_BYTES: usize = 4;

/// An upper bound on the size of a row or a commit entry: 255 buckets for each of 52 current and
/// retired limits, all layers and the most reservations. Permits take up to 10 bytes, a time to live
/// 4, and any other time 6, which suffices for 139 years.
pub const MAX_ROW_BYTES: usize = (288 << 10) + MAX_RESERVATIONS * (8 + 1 + 8 + 10 + 4 + 2 * 6);

/// The flags of a reservation.
const SHARED: u8 = 1;
const HAS_KEY: u8 = 2;
const PERMIT_ONLY: u8 = 4;

/// The flags of a quarantine.
const OVERRIDES_LOST: u8 = 1;
/// Needs [`ClusterVersion::V2`].
const POWER_LOST: u8 = 2;

/// A state's id and its encoded row.
pub type Row = (StateId, Vec<u8>);

/// Why bytes could not be decoded. No part of them may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The bytes are corrupt, or belong to another state.
    #[error("checksum mismatch")]
    Checksum,
    #[error("unknown format {0}; the data may have been written by a newer release")]
    UnknownFormat(u8),
    /// The bytes are truncated, have trailing data, or contain an out-of-range value.
    #[error("malformed data")]
    Malformed,
}

impl From<MalformedBytes> for CodecError {
    fn from(MalformedBytes: MalformedBytes) -> Self {
        Self::Malformed
    }
}

/// The contents of a row or of a commit entry.
#[derive(Debug, Default)]
pub struct DecodedState {
    pub key: KeyState,
    pub(crate) reservations: Reservations,
    /// Set for a quarantine row, in which case the other fields are empty.
    pub(crate) quarantine: Option<Quarantine>,
    /// Set for a system row, in which case the other fields are empty.
    pub(crate) system: Option<Vec<u8>>,
}

impl DecodedState {
    /// Whether this is a quarantine row, which has no counts.
    pub const fn is_quarantine(&self) -> bool {
        self.quarantine.is_some()
    }
}

/// Reads a row's expiry time without verifying its checksum. Returns `None` if it is too short.
///
/// A row that records a power loss never expires, whatever time it states, because margins refer to it.
pub(crate) fn expires_at(row: &[u8]) -> Option<SlotTime> {
    let mut reader = ByteReader::new(row.get(CHECKSUM_BYTES..)?);
    let format = reader.u8().ok()?;
    let stated = SlotTime::from_ms(reader.u64().ok()?);
    let has_power_loss = format == QUARANTINE_ROW
        && read_quarantine(&mut reader).is_ok_and(|it| it.power_lost_at.is_some());
    Some(if has_power_loss {
        SlotTime::NEVER
    } else {
        stated
    })
}

/// Whether a row has not yet expired at slot time `now`.
pub(crate) fn is_live_at(row: &[u8], now: SlotTime) -> bool {
    expires_at(row).is_some_and(|expiry| expiry > now)
}

pub(crate) fn encode_row(id: StateId, state: &KeyState, reservations: &Reservations) -> Vec<u8> {
    let expires_at = state.expires_at().max(reservations.expires_at());
    build_row(id, KEY_ROW, expires_at, |row| {
        put_state(row, state);
        put_reservations(row, reservations);
    })
}

/// Encodes the row which records that the counts of `id` were lost.
pub fn quarantine_row(id: StateId, quarantine: Quarantine) -> Vec<u8> {
    build_row(id, QUARANTINE_ROW, quarantine.expires_at(), |row| {
        put_quarantine(row, quarantine);
    })
}

/// Encodes one of the [system rows](super::system_rows).
pub(super) fn system_row(id: StateId, value: &[u8]) -> Vec<u8> {
    build_row(id, SYSTEM_ROW, SlotTime::NEVER, |row| {
        put_value(row, value);
    })
}

pub(super) fn put_value(out: &mut Vec<u8>, value: &[u8]) {
    put_varint(out, value.len() as u64);
    out.extend_from_slice(value);
}

pub(super) fn read_value(reader: &mut ByteReader<'_>) -> Result<Vec<u8>, MalformedBytes> {
    let length = usize::try_from(reader.varint()?).map_err(|_| MalformedBytes)?;
    Ok(reader.bytes(length)?.to_vec())
}

/// A valid row that expires at `expires_ms`.
#[cfg(test)]
pub(crate) fn row_expiring_at(id: StateId, expires_ms: u64) -> Vec<u8> {
    let mut quarantine = Quarantine::new(SlotTime::ZERO);
    quarantine.until = QuarantineEnd::At(SlotTime::from_ms(expires_ms));
    quarantine_row(id, quarantine)
}

pub(super) fn put_quarantine(out: &mut Vec<u8>, quarantine: Quarantine) {
    out.extend_from_slice(&quarantine.since.as_ms().to_le_bytes());
    out.extend_from_slice(&quarantine.until.time().as_ms().to_le_bytes());
    let flags = if quarantine.overrides_lost {
        OVERRIDES_LOST
    } else {
        0
    };
    match quarantine.power_lost_at {
        None => out.push(flags),
        Some(at) => {
            observe_power_loss("power loss written");
            out.push(flags | POWER_LOST);
            out.extend_from_slice(&at.as_ms().to_le_bytes());
        }
    }
}

pub(super) fn read_quarantine(reader: &mut ByteReader<'_>) -> Result<Quarantine, MalformedBytes> {
    let since = SlotTime::from_ms(reader.u64()?);
    let until = match SlotTime::from_ms(reader.u64()?) {
        SlotTime::NEVER => QuarantineEnd::RestoreAcknowledged,
        time => QuarantineEnd::At(time),
    };
    let flags = reader.u8()?;
    if flags & !(OVERRIDES_LOST | POWER_LOST) != 0 {
        return Err(MalformedBytes);
    }
    let power_lost_at = if flags & POWER_LOST == 0 {
        None
    } else {
        observe_power_loss("power loss read");
        Some(SlotTime::from_ms(reader.u64()?))
    };
    Ok(Quarantine {
        since,
        until,
        overrides_lost: flags & OVERRIDES_LOST != 0,
        power_lost_at,
    })
}

/// Lets the simulator check that the node has promised the version with this field.
fn observe_power_loss(action: &'static str) {
    let version = ClusterVersion::V2;
    simulation::observe(&EncodingEvent { version, action });
}

pub fn decode_row(id: StateId, row: &[u8]) -> Result<DecodedState, CodecError> {
    let mut reader = ByteReader::new(row);
    if reader.u32().ok() != Some(row_checksum(id, reader.remaining())) {
        return Err(CodecError::Checksum);
    }
    let format = reader.u8()?;
    let _expires_at_ms = reader.u64()?;
    let mut decoded = DecodedState::default();
    match format {
        KEY_ROW => {
            decoded.key = read_state(&mut reader)?;
            decoded.reservations = read_reservations(&mut reader)?;
        }
        QUARANTINE_ROW => decoded.quarantine = Some(read_quarantine(&mut reader)?),
        SYSTEM_ROW if id.is_system() => decoded.system = Some(read_value(&mut reader)?),
        #[cfg(any(test, feature = "test-util"))]
        invented::FORMAT => decoded = invented::read_payload(&mut reader)?,
        _ => return Err(CodecError::UnknownFormat(format)),
    }
    reader.finish()?;
    Ok(decoded)
}

fn build_row(
    id: StateId,
    format: u8,
    expires_at: SlotTime,
    put_payload: impl FnOnce(&mut Vec<u8>),
) -> Vec<u8> {
    let mut row = Vec::with_capacity(64);
    row.extend_from_slice(&[0; CHECKSUM_BYTES]);
    row.push(format);
    row.extend_from_slice(&expires_at.as_ms().to_le_bytes());
    put_payload(&mut row);
    let (checksum, rest) = row.split_at_mut(CHECKSUM_BYTES);
    checksum.copy_from_slice(&row_checksum(id, rest).to_le_bytes());
    row
}

fn row_checksum(id: StateId, rest: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&id.to_bytes());
    crc.update(rest);
    crc.finalize()
}

pub(super) fn put_reservations(out: &mut Vec<u8>, reservations: &Reservations) {
    put_entries(out, reservations.reset_marker(), reservations.entries());
}

pub(super) fn put_patch(out: &mut Vec<u8>, patch: &ReservationPatch) {
    put_varint(out, patch.at.as_ms());
    put_entries(out, patch.reset_marker, patch.open.iter());
    put_varint(out, patch.closed.len() as u64);
    for id in &patch.closed {
        out.extend_from_slice(&id.0.to_le_bytes());
    }
}

fn put_entries<'a>(
    out: &mut Vec<u8>,
    reset_marker: Option<ResetMarker>,
    entries: impl ExactSizeIterator<Item = &'a ReservationEntry>,
) {
    out.push(reset_marker.is_some().into());
    if let Some(marker) = reset_marker {
        put_varint(out, marker.at.as_ms());
        put_varint(out, marker.expires_at.as_ms());
    }
    put_varint(out, entries.len() as u64);
    for entry in entries {
        out.extend_from_slice(&entry.id.0.to_le_bytes());
        let mut flags = 0;
        if entry.shared {
            flags |= SHARED;
        }
        if entry.idempotency_key.is_some() {
            flags |= HAS_KEY;
        }
        if entry.purpose == Purpose::ConcurrencyPermit {
            flags |= PERMIT_ONLY;
        }
        out.push(flags);
        if let Some(key) = entry.idempotency_key {
            out.extend_from_slice(&key.to_le_bytes());
        }
        put_varint(out, entry.grant.at.as_ms());
        put_varint(out, entry.grant.cost);
        put_varint(out, entry.ttl_ms);
        put_varint(out, entry.expires_at.as_ms());
    }
}

pub(super) fn read_reservations(
    reader: &mut ByteReader<'_>,
) -> Result<Reservations, MalformedBytes> {
    let reset_marker = read_reset_marker(reader)?;
    let entries = read_list(reader, read_reservation)?;
    Ok(Reservations::from_parts(reset_marker, entries))
}

pub(super) fn read_patch(reader: &mut ByteReader<'_>) -> Result<ReservationPatch, MalformedBytes> {
    Ok(ReservationPatch {
        at: SlotTime::from_ms(reader.varint()?),
        reset_marker: read_reset_marker(reader)?,
        open: read_list(reader, read_reservation)?,
        closed: read_list(reader, |reader| reader.u64().map(ReservationId))?,
    })
}

fn read_reset_marker(reader: &mut ByteReader<'_>) -> Result<Option<ResetMarker>, MalformedBytes> {
    match reader.u8()? {
        0 => Ok(None),
        1 => Ok(Some(ResetMarker {
            at: SlotTime::from_ms(reader.varint()?),
            expires_at: SlotTime::from_ms(reader.varint()?),
        })),
        _ => Err(MalformedBytes),
    }
}

/// Reads a list that has at most one item per reservation.
fn read_list<T>(
    reader: &mut ByteReader<'_>,
    read_item: fn(&mut ByteReader<'_>) -> Result<T, MalformedBytes>,
) -> Result<Vec<T>, MalformedBytes> {
    let count = reader.varint()?;
    if count > MAX_RESERVATIONS as u64 {
        return Err(MalformedBytes);
    }
    (0..count).map(|_| read_item(reader)).collect()
}

fn read_reservation(reader: &mut ByteReader<'_>) -> Result<ReservationEntry, MalformedBytes> {
    let id = ReservationId(reader.u64()?);
    let flags = reader.u8()?;
    if flags & !(SHARED | HAS_KEY | PERMIT_ONLY) != 0 {
        return Err(MalformedBytes);
    }
    let idempotency_key = if flags & HAS_KEY == 0 {
        None
    } else {
        Some(reader.u64()?)
    };
    let purpose = if flags & PERMIT_ONLY == 0 {
        Purpose::Estimate
    } else {
        Purpose::ConcurrencyPermit
    };
    Ok(ReservationEntry {
        id,
        idempotency_key,
        shared: flags & SHARED != 0,
        purpose,
        grant: GrantedPermits::new(SlotTime::from_ms(reader.varint()?), reader.varint()?),
        ttl_ms: reader.varint()?,
        expires_at: SlotTime::from_ms(reader.varint()?),
    })
}

#[cfg(feature = "test-util")]
pub mod fuzz;
#[cfg(any(test, feature = "test-util"))]
pub(super) mod invented;
#[cfg(test)]
mod tests;
