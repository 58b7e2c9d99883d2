//! What most groups of a commit say: one state under a single limit has one bucket that is new or has
//! grown. It is read by itself, without room for all that others may say.

use super::codec::{DecodedBuckets, DecodedState, Reader};
use super::commit_record::{CHANGED, CommitEntry, SlotGroup};
use crate::algorithm::layout::{WindowLayout, WindowSpec};
use crate::algorithm::window::Bucket;
use crate::types::StateId;

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SingleBucketUpdate {
    /// Whose.
    pub(crate) id: StateId,
    /// Of the only limit.
    pub(crate) spec: WindowSpec,
    /// The bucket with its absolute count.
    pub(crate) bucket: Bucket,
}

impl SingleBucketUpdate {
    /// What the group says, if it is no more than this.
    pub(crate) fn of(group: &SlotGroup<'_>) -> Option<Self> {
        let mut bytes = Reader(group.entry_bytes());
        let id = StateId::from_bytes(bytes.take().ok()?);
        let [kind, limits] = bytes.take().ok()?;
        if id.slot() != group.slot || kind != CHANGED || limits != 1 {
            return None;
        }
        let span = bytes.span().ok()?;
        let buckets = bytes.byte().ok()?;
        let bucket = bytes.bucket(span).ok()?;
        (buckets == 1 && bytes.is_empty()).then_some(Self {
            id,
            spec: span,
            bucket,
        })
    }
}

impl From<SingleBucketUpdate> for CommitEntry {
    fn from(
        SingleBucketUpdate {
            id,
            spec: span,
            bucket,
        }: SingleBucketUpdate,
    ) -> Self {
        let mut buckets = DecodedBuckets::default();
        buckets.push(0, bucket);
        Self {
            id,
            is_full: false,
            state: DecodedState {
                layout: WindowLayout::from_specs(std::iter::once(span)),
                buckets,
                ..DecodedState::default()
            },
        }
    }
}
