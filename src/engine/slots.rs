//! Slots as the engine carries out what is decided about them: served, frozen, installed, dropped.
//!
//! What may be done when is the ownership's to decide; here each step is made durable and then true
//! in the table, in the order that a crash in between leaves nothing that may be served.

use std::collections::BTreeSet;
use std::fmt::Display;

use super::Engine;
use crate::storage::checkpoint::POSITIONS_KEY;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::store::{SlotInstall, Store, StoreError, StoreOp};
use crate::table::codec::quarantine_row;
use crate::table::manifest::{InstalledSlot, SlotManifest};
use crate::table::staging::{MAX_CHUNK_BYTES, Row};
use crate::table::{NotInstalled, PreparedSlot, RowStore, Table, positions};
use crate::types::{Epoch, Position, Slot, SlotPosition, SlotSet, SlotTime, StateId};

/// A slot whose state is to be installed.
#[derive(Debug)]
pub(crate) struct Installation {
    /// Which slot.
    pub(crate) slot: Slot,
    /// The commits of the epoch that are part of its state.
    pub(crate) n: u64,
    /// Written with it.
    pub(crate) acceptor_state: Vec<u8>,
    /// The highest slot time that the state has seen.
    pub(crate) clock: SlotTime,
    /// The state.
    pub(crate) state: SlotSource,
}

/// Where the state of an [`Installation`] comes from.
#[derive(Debug)]
pub(crate) enum SlotSource {
    /// It is here.
    Local,
    /// These rows are all of it.
    Rows(Vec<Row>),
    /// The same, and [`Engine::store_ahead`] has stored them, but for those of these states.
    Prestored(Vec<Row>, BTreeSet<StateId>),
    /// Nobody has it: it is empty, and all its keys are denied for one window.
    Lost,
}

impl Engine {
    /// Stops granting in these slots at once, then commits and syncs what was granted. Of each slot
    /// it says how far its state is and the highest slot time that it has seen. A slot that is not
    /// served is just reported.
    ///
    /// # Errors
    /// [`StorageFailed`]; the slots stay frozen.
    pub(crate) async fn freeze(&self, slots: &SlotSet) -> Result<Vec<SlotPosition>, StorageFailed> {
        let now = self.now();
        let since = self.quarantined_since(now);
        for slot in slots.iter() {
            // Whoever gets the state must deny its keys as this node would have.
            if let Some(since) = since {
                let ago_ms = now.ms_since(since);
                let since = self.table.slot_now(slot, now).minus_ms(ago_ms);
                self.table.quarantine_slot(slot, since);
            }
        }
        self.table.freeze(slots, now);
        self.committer.flush().await?;
        let report = |slot| SlotPosition {
            slot,
            position: self.table.position(slot),
            clock: self.table.slot_now(slot, now),
        };
        Ok(slots.iter().map(report).collect())
    }

    /// Makes these states the node's own at `(epoch, n)`, each replacing all that was here of its
    /// slot, written and synced with its register. Each slot is installed whole or not at all, also
    /// by a crash. They are served once [`Engine::serve`] says so. Blocks.
    ///
    /// Whoever owned the slots before has stopped by the time this is called: their clocks run on
    /// from here.
    ///
    /// # Errors
    /// [`StorageFailed`], also if rows cannot be taken in: see [`Engine::cannot_install`].
    pub(crate) fn install(
        &self,
        epoch: Epoch,
        slots: Vec<Installation>,
    ) -> Result<(), StorageFailed> {
        let now = self.now();
        let mut writes = Vec::with_capacity(slots.len());
        let mut taken_in = Vec::with_capacity(slots.len());
        let mut late = Vec::new();
        for installation in slots {
            // The rows of one state must not be judged by the clock of another.
            self.table.unfollow(installation.slot);
            let (write, prepared, installed) =
                self.prepare((epoch, now), installation, &mut late)?;
            taken_in.push((write.slot, prepared, installed));
            writes.push(write);
        }
        self.row_writer().install((&late, &writes), || {
            for (slot, prepared, installed) in taken_in {
                match prepared {
                    Some(prepared) => self.table.install(prepared, &installed),
                    None => self.table.install_local_state(slot, &installed),
                }
            }
        })
    }

    /// Closes the fence because a slot's state cannot be installed. Its register says in memory that it is: the
    /// next promise would store that, and the state that was here before would pass for the new one.
    pub(crate) fn cannot_install(&self, slot: Slot, why: &dyn Display) -> StorageFailed {
        tracing::error!(%slot, %why, "the state of a slot cannot be installed");
        let operation = StoreOp::ReplaceSlots;
        self.fail_stop.trip(StoreError::Abandoned { operation })
    }

    /// What is to be written of a slot, and to be taken into the table. `late` gets rows that its
    /// [`SlotSource::StoredRowReader`] lacks.
    fn prepare(
        &self,
        (epoch, now): (Epoch, SlotTime),
        installation: Installation,
        late: &mut Vec<Row>,
    ) -> Result<(SlotInstall, Option<PreparedSlot>, InstalledSlot), StorageFailed> {
        let Installation {
            slot,
            n,
            acceptor_state: register,
            clock,
            state,
        } = installation;
        let mut is_stored = false;
        let rows = match state {
            SlotSource::Local if self.table.has_slot(slot) => None,
            SlotSource::Local => Some(Vec::new()),
            SlotSource::Rows(rows) => Some(rows),
            SlotSource::Prestored(rows, since) => {
                is_stored = true;
                late.extend(rows.iter().filter(|(id, _)| since.contains(id)).cloned());
                Some(rows)
            }
            SlotSource::Lost => {
                let id = StateId::first_in_slot(slot);
                Some(vec![(id, quarantine_row(id, clock))])
            }
        };
        let prepared = rows
            .as_deref()
            .map(|rows| self.table.prepare_install(slot, rows));
        let prepared = prepared
            .transpose()
            .map_err(|error| self.cannot_install(slot, &error))?;
        let at = Position { epoch, index: n };
        let longest = prepared.as_ref().map_or(0, PreparedSlot::longest_window_ms);
        self.record_window(longest)?;
        let installed = if rows.is_some() {
            self.table.manifest(at, at, clock, now)
        } else {
            let committed = self.committer.committed();
            self.table
                .manifest_for_local_state((slot, at), committed, clock, now)
        };
        // In memory only, the table holds them all.
        let rows = rows.filter(|_| !is_stored).map(|rows| {
            if self.info.persistent {
                rows
            } else {
                Vec::new()
            }
        });
        let write = SlotInstall {
            slot,
            acceptor_state: register,
            manifest: SlotManifest::Installed(installed).encode(),
            rows,
        };
        Ok((write, prepared, installed))
    }

    /// Replaces all that the store has of these slots by `rows`, of a state that is served elsewhere, so
    /// that little is left to be written and synced once that is sealed. Until it is installed as
    /// [`SlotSource::StoredRowReader`] it counts for nothing, also after a crash. Blocks.
    ///
    /// # Errors
    /// [`StorageFailed`].
    pub(crate) fn store_ahead(
        &self,
        slots: &SlotSet,
        rows: impl Iterator<Item = Row>,
    ) -> Result<(), StorageFailed> {
        self.drop_slots(slots)?;
        self.row_writer().put_rows(rows)?;
        // Else it is synced with the next promise: if that takes long, the move is given up.
        self.store
            .sync()
            .map_err(|error| self.fail_stop.trip(error))
    }

    /// Serves slots that were installed at these epochs.
    ///
    /// # Errors
    /// [`NotInstalled`] for the first that was not, or was frozen since; the others are served.
    pub(crate) fn serve(&self, slots: &[(Slot, Epoch)]) -> Result<(), NotInstalled> {
        let served = slots.iter();
        let served = served.map(|(slot, epoch)| self.table.serve(*slot, *epoch));
        served.fold(Ok(()), Result::and)
    }

    /// Deletes all that there is of these slots but their registers. Blocks.
    ///
    /// # Errors
    /// [`StorageFailed`].
    pub(crate) fn drop_slots(&self, slots: &SlotSet) -> Result<(), StorageFailed> {
        self.table.freeze(slots, self.now());
        let mark = SlotManifest::Dropped.encode();
        self.row_writer().drop_slots((slots, &mark), || {
            slots.iter().for_each(|slot| self.table.drop_slot(slot));
        })
    }

    /// The rows behind the table, for copies of slots.
    pub(crate) fn stored_rows(&self) -> StoredRowReader<'_> {
        StoredRowReader(self)
    }

    /// What a node does whose slots nobody else may own: it serves all that it holds, by right of
    /// having been started, at an epoch above all that it ever had.
    ///
    /// A node of a cluster runs the ownership's procedure instead.
    pub(crate) fn serve_standalone(&self) {
        let counter = self.table.max_epoch_counter().saturating_add(1);
        let epoch = Epoch {
            counter: counter.max(self.info.boot_counter),
            node: self.info.node,
        };
        for slot in self.table.local_slots().iter() {
            self.table.serve_standalone(slot, epoch);
        }
    }
}

/// Takes the slots for the node's own whose marks say so, or that have none, and how far they are.
pub(crate) fn hold(table: &Table, store: &dyn Store) -> Result<(), StoreError> {
    let mut marks = store.slot_manifests()?.into_iter().peekable();
    for slot in Slot::all() {
        let Some((_, mark)) = marks.next_if(|(of, _)| *of == slot) else {
            table.load_without_manifest(slot);
            continue;
        };
        match SlotManifest::decode(&mark) {
            Ok(SlotManifest::Installed(installed)) => table.load_manifest(slot, &installed),
            Ok(SlotManifest::Dropped) => {}
            Err(_) => {
                let name = format!("slot/{slot}");
                return Err(StoreError::MetaUnreadable { name });
            }
        }
    }
    let stored = store.meta(POSITIONS_KEY)?.unwrap_or_default();
    let stored = Some(stored).filter(|stored| !stored.is_empty());
    let positions = stored.map(|stored| positions::decode(&stored)).transpose();
    let positions = positions.map_err(|_| StoreError::MetaUnreadable {
        name: POSITIONS_KEY.to_owned(),
    })?;
    for it in positions.into_iter().flatten() {
        table.restore_position(it.slot, it.position, it.clock);
    }
    Ok(())
}

/// See [`Engine::stored_rows`].
pub(crate) struct StoredRowReader<'a>(&'a Engine);

impl RowStore for StoredRowReader<'_> {
    type Error = StoreError;

    fn row(&self, id: StateId) -> Result<Option<Vec<u8>>, StoreError> {
        self.0.store.state(id)
    }

    fn is_corruption(error: &StoreError) -> bool {
        matches!(error, StoreError::Unreadable { .. })
    }

    fn rows(&self, slot: Slot, after: Option<StateId>) -> Result<Vec<Row>, StoreError> {
        self.0.store.slot_rows(slot, after, MAX_CHUNK_BYTES)
    }

    fn make_room_for(&self, id: StateId) {
        // If there is none, the table says so.
        self.0.make_room_for(id).ok();
    }
}

impl std::fmt::Debug for StoredRowReader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stored").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::slots_tests::{open_with, policies};
    use crate::policy::Durability;

    #[tokio::test]
    async fn a_node_that_cannot_install_a_state_stores_nothing_more() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_with(dir.path(), &policies(Durability::Process));
        let slot = Slot::new(9).unwrap();
        let installation = Installation {
            slot,
            n: 0,
            acceptor_state: b"register".to_vec(),
            clock: SlotTime::ZERO,
            state: SlotSource::Rows(vec![(StateId::first_in_slot(slot), b"no row".to_vec())]),
        };
        let epoch = Epoch {
            counter: 10,
            node: engine.info.node,
        };
        engine.install(epoch, vec![installation]).unwrap_err();
        assert!(engine.fail_stop.is_tripped());
        assert_eq!(engine.store.acceptor_states().unwrap(), []);
    }
}
