//! The stored clock stamp, which relates the node's slot clock to the machine's clocks. The offsets
//! of individual slots are stored with their states.
//!
//! Format: slot time in ms, monotonic time in ns and wall time in ms, each a little-endian `u64`,
//! followed by the boot ID.

use ratelimit_algorithm::{ClockStamp, StartupClocks};
use ratelimit_core::types::{MonoTime, SlotTime};

use crate::storage::store::{Store, StoreError};

pub(crate) const META_KEY: &str = "clock";

/// Holds one byte, which is 1 while the cluster has other members.
pub(crate) const HAS_PEERS_KEY: &str = "has_peers";

/// Holds one byte, which is 1 from a reboot until the clock is trusted again. Otherwise a second
/// start would find no reboot, and trust the clock.
pub(crate) const UNCONFIRMED_KEY: &str = "clock_unconfirmed";

pub(crate) fn is_marked_unconfirmed(store: &dyn Store) -> Result<bool, StoreError> {
    Ok(store
        .meta(UNCONFIRMED_KEY)?
        .is_some_and(|value| value == [1]))
}

pub(crate) fn has_peers(store: &dyn Store) -> Result<bool, StoreError> {
    Ok(store.meta(HAS_PEERS_KEY)?.is_some_and(|value| value == [1]))
}

/// Whether the machine has rebooted since the stamp was stored, and peers can check its clock.
/// That clock may be wrong by any amount, and no peer has been asked yet.
pub(crate) fn needs_confirmation(store: &dyn Store) -> Result<bool, StoreError> {
    let boot_id = crate::clock::start_clocks().boot_id;
    let has_rebooted =
        read(store)?.is_some_and(|stamp| stamp.boot_id != boot_id || boot_id.is_empty());
    Ok((has_rebooted || is_marked_unconfirmed(store)?) && has_peers(store)?)
}

pub(crate) fn encode(slot_time: SlotTime, clocks: &StartupClocks) -> Vec<u8> {
    [slot_time.as_ms(), clocks.mono.as_ns(), clocks.wall_ms]
        .into_iter()
        .flat_map(u64::to_le_bytes)
        .chain(clocks.boot_id.bytes())
        .collect()
}

/// Reads the stored stamp, if there is a usable one.
pub(crate) fn read(store: &dyn Store) -> Result<Option<ClockStamp>, StoreError> {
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
    use ratelimit_core::policy::Durability;
    use ratelimit_golden::assert_golden;

    use super::*;
    use crate::NodeRole;
    use crate::test_util::{open, open_engine, options, policies};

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

    #[tokio::test]
    async fn a_second_start_after_a_reboot_does_not_confirm_the_clock() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), NodeRole::Bootstrap);
        engine.set_peer_count(2).unwrap();
        let mut clocks = crate::clock::start_clocks();
        clocks.boot_id = "an earlier boot".to_owned();
        let stamp = encode(engine.now(), &clocks);
        engine.put_meta(META_KEY, &stamp).unwrap();
        drop(engine);

        let engine = open(dir.path(), NodeRole::Bootstrap);
        assert!(needs_confirmation(&**engine.store()).unwrap());
    }

    #[tokio::test]
    async fn a_node_with_peers_credits_no_downtime_by_its_own_wall_clock() {
        for (peers, error_ms) in [(2, 7_200_000), (1, 2_592_000_000), (0, 7_200_000)] {
            let dir = tempfile::tempdir().unwrap();
            let mut options = options(Some(dir.path()), NodeRole::Bootstrap);
            options.max_clock_error = Some(std::time::Duration::from_secs(5));
            let open = || open_engine(&options, &policies(Durability::Process)).unwrap();
            let engine = open();
            engine.set_peer_count(peers).unwrap();
            let mut clocks = crate::clock::start_clocks();
            clocks.wall_ms -= error_ms;
            clocks.boot_id = "an earlier boot".to_owned();
            engine
                .put_meta(META_KEY, &encode(engine.now(), &clocks))
                .unwrap();
            drop(engine);
            let is_credited = open().now().as_ms() > error_ms / 2;
            assert_eq!(is_credited, peers == 0, "{peers} peers");
        }
    }

    #[test]
    fn a_stamp_round_trips_and_a_truncated_one_is_ignored() {
        let clocks = StartupClocks {
            mono: MonoTime::from_ns(2),
            wall_ms: 3,
            boot_id: "boot".to_owned(),
        };
        let bytes = encode(SlotTime::from_ms(1), &clocks);
        assert_golden("disk/meta", "clock stamp", &bytes);
        let stamp = decode(&bytes).unwrap();
        assert_eq!(stamp.slot, SlotTime::from_ms(1));
        assert_eq!((stamp.mono, stamp.wall_ms), (clocks.mono, 3));
        assert_eq!(stamp.boot_id, "boot");
        assert!(decode(&bytes[..23]).is_none());
    }
}
