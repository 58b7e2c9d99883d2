//! The stored clock stamp: what the node's slot clock showed at which times of the machine. The
//! offsets of the slots to it are stored with their states.

use super::{Engine, clock};
use crate::algorithm::ClockStamp;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::store::{Store, StoreError};
use crate::types::{MonoTime, SlotTime};

/// Name of the meta value.
const NAME: &str = "clock";

/// Stands before the boot id, and says which clock the monotonic time is of. Earlier versions read another
/// one, whose times compare with none of this one, and wrote the boot id alone.
const CLOCK: &[u8] = b"raw ";

/// Stores what all clocks show now.
pub(crate) fn put(engine: &Engine) -> Result<(), StorageFailed> {
    let now = clock::start_clocks();
    let slot = engine.clock.read(now.mono);
    engine.slot_clocks.publish(slot);
    let mut value = Vec::with_capacity(64);
    for number in [slot.as_ms(), now.mono.as_ns(), now.wall_ms] {
        value.extend_from_slice(&number.to_le_bytes());
    }
    value.extend_from_slice(CLOCK);
    value.extend_from_slice(now.boot_id.as_bytes());
    engine.put_meta(NAME, &value)
}

/// The stored stamp, if there is one. That of another clock has no boot id, as if it was from before a reboot.
pub(crate) fn read(store: &dyn Store) -> Result<Option<ClockStamp>, StoreError> {
    let Some(value) = store.meta(NAME)? else {
        return Ok(None);
    };
    let number = |at: usize| {
        let bytes = value.get(at..)?.first_chunk::<8>()?;
        Some(u64::from_le_bytes(*bytes))
    };
    let (Some(slot), Some(mono), Some(wall_ms)) = (number(0), number(8), number(16)) else {
        return Ok(None);
    };
    let boot_id = value.get(24..).and_then(|rest| rest.strip_prefix(CLOCK));
    let boot_id = String::from_utf8_lossy(boot_id.unwrap_or_default()).into_owned();
    let (slot, mono) = (SlotTime::from_ms(slot), MonoTime::from_ns(mono));
    Ok(Some(ClockStamp {
        slot,
        mono,
        wall_ms,
        boot_id,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::slots_tests::{open_with, policies};
    use crate::policy::Durability;

    #[test]
    fn a_stamp_of_the_clock_of_earlier_versions_is_taken_for_one_of_another_boot() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_with(dir.path(), &policies(Durability::Process));
        let stored = || read(&*engine.store).unwrap().unwrap();
        put(&engine).unwrap();
        assert_eq!(stored().boot_id, clock::start_clocks().boot_id);
        let mut earlier = engine.store.meta(NAME).unwrap().unwrap();
        earlier.drain(24..24 + CLOCK.len());
        engine.store.put_meta(NAME, &earlier).unwrap();
        assert_eq!(stored().boot_id, "");
    }
}
