//! The row that [`ClusterVersion::INVENTED`] adds. It holds the same as a key's ordinary row, but has
//! a format that the shipped binaries refuse.
//!
//! Like any new row, it is always read, but written only once its version is active. Both report to
//! the simulator, which checks that the node has promised that version.

use ratelimit_algorithm::KeyState;
use ratelimit_algorithm::encoding::{put_state, read_state};
use ratelimit_algorithm::reservation::Reservations;
use ratelimit_core::runtime::simulation::{self, EncodingEvent};
use ratelimit_core::types::{ByteReader, ClusterVersion, MalformedBytes, StateId};

use super::{DecodedState, build_row, put_reservations, read_reservations};
use crate::table::versions::NodeVersions;

/// Far from the real formats, so that it need not move when one is added.
pub(super) const FORMAT: u8 = 200;

/// Whether this row may be written: no release that lacks it can open or receive it any more.
pub(crate) fn is_active(versions: Option<&NodeVersions>) -> bool {
    versions.is_some_and(|versions| versions.active() >= ClusterVersion::INVENTED)
}

pub(crate) fn encode_row(id: StateId, state: &KeyState, reservations: &Reservations) -> Vec<u8> {
    simulation::observe(&EncodingEvent {
        version: ClusterVersion::INVENTED,
        action: "invented row written",
    });
    let expires_at = state.expires_at().max(reservations.expires_at());
    build_row(id, FORMAT, expires_at, |row| {
        put_state(row, state);
        put_reservations(row, reservations);
    })
}

/// Reads what follows the expiry time.
pub(super) fn read_payload(reader: &mut ByteReader<'_>) -> Result<DecodedState, MalformedBytes> {
    simulation::observe(&EncodingEvent {
        version: ClusterVersion::INVENTED,
        action: "invented row read",
    });
    Ok(DecodedState {
        key: read_state(reader)?,
        reservations: read_reservations(reader)?,
        ..DecodedState::default()
    })
}
