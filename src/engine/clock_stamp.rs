//! The stored clock stamp, which relates the node's slot clock to the machine's clocks. The offsets
//! of individual slots are stored with their states.
//!
//! Format: slot time in ms, monotonic time in ns and wall time in ms, each a little-endian `u64`,
//! followed by the boot ID.

use crate::algorithm::{ClockStamp, StartupClocks};
use crate::storage::store::{Store, StoreError};
use crate::types::{MonoTime, SlotTime};

pub(super) const META_KEY: &str = "clock";

pub(super) fn encode(slot_time: SlotTime, clocks: &StartupClocks) -> Vec<u8> {
    let times = [slot_time.as_ms(), clocks.mono.as_ns(), clocks.wall_ms];
    let times = times.into_iter().flat_map(u64::to_le_bytes);
    times.chain(clocks.boot_id.bytes()).collect()
}

/// Reads the stored stamp, if there is a usable one.
pub(super) fn read(store: &dyn Store) -> Result<Option<ClockStamp>, StoreError> {
    Ok(store.meta(META_KEY)?.as_deref().and_then(decode))
}

fn decode(bytes: &[u8]) -> Option<ClockStamp> {
    let (slot_ms, bytes) = bytes.split_first_chunk()?;
    let (mono_ns, bytes) = bytes.split_first_chunk()?;
    let (wall_ms, boot_id) = bytes.split_first_chunk()?;
    Some(ClockStamp {
        slot: SlotTime::from_ms(u64::from_le_bytes(*slot_ms)),
        mono: MonoTime::from_ns(u64::from_le_bytes(*mono_ns)),
        wall_ms: u64::from_le_bytes(*wall_ms),
        boot_id: String::from_utf8_lossy(boot_id).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::NodeRole;
    use crate::engine::test_util::open;

    #[tokio::test]
    async fn every_start_saves_a_stamp_before_anything_is_granted() {
        let dir = tempfile::tempdir().unwrap();
        let stamp_after_start = || {
            let engine = open(dir.path(), NodeRole::Standalone);
            read(&**engine.store()).unwrap().unwrap()
        };
        let first = stamp_after_start();
        assert!(stamp_after_start().mono > first.mono);
    }

    #[test]
    fn a_stamp_round_trips_and_a_truncated_one_is_ignored() {
        let clocks = StartupClocks {
            mono: MonoTime::from_ns(2),
            wall_ms: 3,
            boot_id: "boot".to_owned(),
        };
        let bytes = encode(SlotTime::from_ms(1), &clocks);
        let stamp = decode(&bytes).unwrap();
        assert_eq!(stamp.slot, SlotTime::from_ms(1));
        assert_eq!((stamp.mono, stamp.wall_ms), (clocks.mono, 3));
        assert_eq!(stamp.boot_id, "boot");
        assert!(decode(&bytes[..23]).is_none());
    }
}
