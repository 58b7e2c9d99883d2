//! Builds the data directory of a new cluster's first node from a backup file.
//!
//! The node keeps the backup's hash secret, without which no key would find its row. Its node id
//! and cluster id are new, so that no member or reservation token of the old cluster is accepted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratelimit_algorithm::{Quarantine, StartupClocks, real_to_slot_ms};
use ratelimit_core::protocol::backup::{BackupHeader, BackupPolicies, BackupRow, SlotPart};
use ratelimit_core::runtime::simulation;
use ratelimit_core::types::{ClusterVersion, Position, Slot, SlotTime, StateId};

use super::MARKS_ROW;
use super::file::{BackupDecoder, BackupFileError, BackupSummary, Record};
use crate::clock;
use crate::options::NodeRole;
use crate::policy::credentials;
use crate::recovery::startup::{current_boot, new_identity};
use crate::state::clock_stamp;
use crate::storage::NodeIdentity;
use crate::storage::memory::MemoryStore;
use crate::storage::open::OpenError;
use crate::storage::staged::StagedStore;
use crate::storage::store::{Store, StoreError};
use crate::table::codec::manifest::{InstalledSlot, SlotManifest};
use crate::table::codec::{decode_row, quarantine_row};

/// The metadata key of the backup's policies.
const POLICIES_KEY: &str = "restored_policies";

/// The policies with which a restored node must begin. `None` if `store` was not restored.
pub fn restored_policies(store: &dyn Store) -> Result<Option<BackupPolicies>, StoreError> {
    let Some(bytes) = store.meta(POLICIES_KEY)? else {
        return Ok(None);
    };
    let policies = postcard::from_bytes(&bytes).map_err(|_| StoreError::MetaUndecodable {
        name: POLICIES_KEY.to_owned(),
    })?;
    Ok(Some(policies))
}

#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// Must be missing or empty.
    pub data_dir: PathBuf,
    /// Do not quarantine the slots, although the grants since the backup are unknown.
    pub accept_stale_usage: bool,
    /// The Unix time by the operator's clock. The backup's age goes by the earlier of that and this
    /// machine's clock, so that one clock that is ahead cannot end blocks and quotas early.
    pub operator_wall_ms: u64,
    /// With `None`, no time counts as having passed since the backup.
    pub max_clock_error: Option<Duration>,
    /// [`ClusterVersion::NEWEST`], except in tests that imitate another release.
    pub supported_version: ClusterVersion,
}

/// Why a restore has failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    File(#[from] BackupFileError),
    #[error(
        "the backup has cluster version {0}, which this release does not support; restore it with \
         the release that the cluster ran"
    )]
    UnsupportedVersion(ClusterVersion),
    #[error(transparent)]
    DataDirectory(#[from] OpenError),
    #[error(transparent)]
    Storage(#[from] StoreError),
}

/// A restore in progress. The data directory stays uninitialized until [`Self::finish`] succeeds,
/// even across a crash. All methods block, and after an error it can only be dropped.
#[derive(Debug)]
pub struct Restore {
    options: RestoreOptions,
    /// The moment at which the new node's clock shows zero.
    started: StartupClocks,
    decoder: BackupDecoder,
    /// `None` until the header has arrived.
    staged: Option<Staged>,
    slots: BTreeMap<Slot, RestoredSlot>,
}

/// The store that a restore fills.
#[derive(Debug)]
enum Staged {
    OnDisk(Box<StagedStore>),
    Simulated(Box<SimulatedRestore>),
}

/// Stands in for the data directory in the simulator, which observes it once it is complete.
#[derive(Debug)]
pub struct SimulatedRestore {
    pub store: MemoryStore,
    pub identity: NodeIdentity,
}

impl Staged {
    fn create(
        data_dir: &Path,
        identity: NodeIdentity,
        version: ClusterVersion,
    ) -> Result<Self, RestoreError> {
        if simulation::is_active() {
            let store = MemoryStore::new();
            store.put_promised_version(version)?;
            // No commits, and closed cleanly.
            store.put_watermark(0, true)?;
            let restore = SimulatedRestore { store, identity };
            return Ok(Self::Simulated(Box::new(restore)));
        }
        let staged = StagedStore::create(data_dir, identity, version, current_boot())?;
        Ok(Self::OnDisk(Box::new(staged)))
    }

    fn store(&self) -> &dyn Store {
        match self {
            Self::OnDisk(staged) => staged.store(),
            Self::Simulated(restore) => &restore.store,
        }
    }

    fn publish(self) -> Result<(), OpenError> {
        match self {
            Self::OnDisk(staged) => staged.publish()?,
            Self::Simulated(restore) => simulation::observe(&*restore),
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct RestoredSlot {
    /// The slot's time when the restore started.
    clock: SlotTime,
    /// The quarantine that the slot had at the time of the backup.
    quarantine: Option<Quarantine>,
}

impl Restore {
    pub fn new(options: RestoreOptions) -> Self {
        Self {
            options,
            started: clock::start_clocks(),
            decoder: BackupDecoder::default(),
            staged: None,
            slots: BTreeMap::new(),
        }
    }

    /// Processes the next bytes of the file.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        for record in self.decoder.decode(bytes)? {
            match record {
                Record::Header(header) => self.create_store(&header)?,
                Record::Part(part) => self.write_part(part)?,
                Record::Policies(policies) => {
                    let encoded = postcard::to_vec(&policies).expect("a vector grows as needed");
                    self.store().put_meta(POLICIES_KEY, &encoded)?;
                }
                Record::End { .. } => {}
            }
        }
        Ok(())
    }

    /// Initializes the data directory, if the file was complete and intact.
    pub fn finish(self) -> Result<BackupSummary, RestoreError> {
        let summary = self.decoder.finish()?;
        if !self.options.accept_stale_usage {
            self.quarantine_slots()?;
        }
        self.write_clocks()?;
        self.staged.expect("a file has a header").publish()?;
        Ok(summary)
    }

    fn store(&self) -> &dyn Store {
        let staged = self.staged.as_ref();
        staged.expect("the header comes first").store()
    }

    fn create_store(&mut self, header: &BackupHeader) -> Result<(), RestoreError> {
        let version = header.cluster_version;
        if !(ClusterVersion::OLDEST..=self.options.supported_version).contains(&version) {
            return Err(RestoreError::UnsupportedVersion(version));
        }
        let identity = NodeIdentity {
            key_secret: header.key_secret,
            ..new_identity(NodeRole::Bootstrap)
        };
        self.staged = Some(Staged::create(&self.options.data_dir, identity, version)?);
        Ok(())
    }

    fn write_part(&mut self, part: SlotPart) -> Result<(), RestoreError> {
        let age_ms = self.certain_age_ms(&part).unwrap_or(0);
        let clock = SlotTime::from_ms(part.clock_ms).plus_ms(real_to_slot_ms(age_ms));
        let restored = self.slots.entry(part.slot).or_default();
        restored.clock = restored.clock.max(clock);

        let mut marks = None;
        let mut rows = Vec::with_capacity(part.rows.len());
        for BackupRow { id, bytes } in part.rows {
            let id = StateId(id);
            if id == MARKS_ROW {
                marks = Some(bytes);
                continue;
            }
            let decoded = decode_row(id, &bytes).map_err(|_| BackupFileError::Damaged)?;
            if id == StateId::first_in_slot(part.slot) {
                restored.quarantine = decoded.quarantine;
            }
            rows.push((id, bytes));
        }
        if let Some(marks) = marks {
            self.store().put_meta(credentials::META_KEY, &marks)?;
        }
        Ok(self.store().put_states(&rows)?)
    }

    /// The time that has certainly passed since `part` was read, or `None` without trusted clocks.
    ///
    /// The slot's clock skips that much, as it skips the downtime of a reboot. A block that had a
    /// day left in a backup of 20 hours ago thus has 4 hours left, plus the errors of the clocks.
    fn certain_age_ms(&self, part: &SlotPart) -> Option<u64> {
        let max_error_ms = u64::try_from(self.options.max_clock_error?.as_millis()).ok()?;
        let now_ms = self.started.wall_ms.min(self.options.operator_wall_ms);
        let earliest_now_ms = now_ms.saturating_sub(max_error_ms);
        Some(earliest_now_ms.saturating_sub(part.latest_wall_ms?))
    }

    /// The old cluster may have granted until just before the restore, so the quarantines begin
    /// then, not at the time of the backup.
    fn quarantine_slots(&self) -> Result<(), StoreError> {
        let mut rows = Vec::new();
        for (&slot, restored) in &self.slots {
            let id = StateId::first_in_slot(slot);
            let new = Quarantine::after_restore(restored.clock);
            let merged = restored.quarantine.map_or(new, |old| old.merge(new));
            rows.push((id, quarantine_row(id, merged)));
        }
        self.store().put_states(&rows)
    }

    fn write_clocks(&self) -> Result<(), StoreError> {
        let start = Position::default();
        let mut manifests = Vec::new();
        for (&slot, restored) in &self.slots {
            let installed = InstalledSlot::owned(start, start, restored.clock, SlotTime::ZERO);
            manifests.push((slot, SlotManifest::Installed(installed).encode()));
        }
        self.store().put_slot_manifests(&manifests)?;

        let stamp = clock_stamp::encode(SlotTime::ZERO, &self.started);
        self.store().put_meta(clock_stamp::META_KEY, &stamp)
    }
}
