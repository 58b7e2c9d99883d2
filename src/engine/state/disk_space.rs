//! How many new keys the disks of this node and of its peers have room for.
//!
//! A full disk stops a node, so new keys are refused well before that, in two stages:
//!
//! | free space | policies that get no new keys |
//! |---|---|
//! | below twice the watermark | the largest ones |
//! | below the watermark | all |
//!
//! The first stage stops a flood of keys while the other policies still have room. Elasticsearch's
//! disk watermarks work similarly.
//!
//! Both stages apply to this node's disk, and to those of the peers that its quorums depend on.

use parking_lot::Mutex;
use ratelimit_core::protocol::admin::DiskSpace;

use crate::storage::store::DiskUsage;

/// A generous estimate of the disk space that a new key costs until the next measurement. A key is
/// written to the log twice and to an SST file, and other owners send their keys too.
const BYTES_PER_NEW_KEY: u64 = 1024;

/// The size of the row that the next checkpoint writes for a changed key, in the log and an SST
/// file.
const BYTES_PER_UNSAVED_KEY: u64 = 200;

/// More keys than a node can create between two measurements. Such a bound is not enforced.
const AMPLE_KEYS: u64 = 4_000_000;

/// How many keys a policy may create until the next measurement. `None` means any number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KeyRoom {
    pub(crate) large_policy: Option<u64>,
    pub(crate) small_policy: Option<u64>,
}

/// The latest measurement of this node's disk, and of the disks that its quorums depend on.
#[derive(Debug, Default)]
pub struct DiskSpaceMonitor {
    local: Mutex<Option<DiskSpace>>,
    needed_peers: Mutex<Vec<DiskSpace>>,
}

impl DiskSpaceMonitor {
    pub fn latest(&self) -> Option<DiskSpace> {
        *self.local.lock()
    }

    /// Sets the disks of the peers that must not fill up, because a slot would lose its quorum.
    pub fn set_needed_peers(&self, disks: Vec<DiskSpace>) {
        *self.needed_peers.lock() = disks;
    }

    /// Records a measurement. `min_free_bytes` is the configured watermark, which 0 turns off.
    pub(crate) fn update(
        &self,
        disk: DiskUsage,
        min_free_bytes: u64,
        unsaved_keys: u64,
    ) -> KeyRoom {
        let space = DiskSpace {
            free_bytes: disk.free_bytes,
            watermark_bytes: min_free_bytes.min(disk.total_bytes / 4),
        };
        *self.local.lock() = Some(space);
        if min_free_bytes == 0 {
            return KeyRoom::default();
        }

        let room_for_keys = |bytes: u64| {
            let uncommitted = bytes.saturating_sub(unsaved_keys * BYTES_PER_UNSAVED_KEY);
            let keys = uncommitted / BYTES_PER_NEW_KEY;
            (keys < AMPLE_KEYS).then_some(keys)
        };
        let peers = self.needed_peers.lock();
        let least = |bytes: fn(DiskSpace) -> u64| {
            peers
                .iter()
                .copied()
                .map(bytes)
                .fold(bytes(space), u64::min)
        };
        let above_watermark =
            |disk: DiskSpace| disk.free_bytes.saturating_sub(disk.watermark_bytes);
        KeyRoom {
            large_policy: room_for_keys(least(DiskSpace::headroom_bytes)),
            small_policy: room_for_keys(least(above_watermark)),
        }
    }
}
