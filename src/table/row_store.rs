//! What the table needs of the store behind it, where states that it does not have in memory are copied
//! to another node, or changed by what another node has committed.

use super::staging::Row;
use crate::types::{Slot, StateId};

/// The rows of the store behind the table.
pub(crate) trait RowStore {
    /// Why rows cannot be read.
    type Error;

    /// The row of a state.
    ///
    /// # Errors
    /// If it may be there but cannot be read.
    fn row(&self, id: StateId) -> Result<Option<Vec<u8>>, Self::Error>;

    /// Whether [`RowStore::row`] has failed since the row is damaged. Else it may be read later.
    fn is_corruption(error: &Self::Error) -> bool;

    /// Rows of a slot in order of their ids, behind `after`; few enough for one chunk, none at the
    /// end.
    ///
    /// # Errors
    /// If some cannot be read; the copy has then failed.
    fn rows(&self, slot: Slot, after: Option<StateId>) -> Result<Vec<Row>, Self::Error>;

    /// Has states saved, so that one may be evicted for that of `id`, if it can.
    fn make_room_for(&self, id: StateId);
}
