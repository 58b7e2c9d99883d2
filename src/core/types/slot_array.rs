//! An array with one element per slot.

use std::ops::{Index, IndexMut};

use super::Slot;

/// One `T` per slot, on the heap. Indexing by [`Slot`] cannot go out of bounds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotArray<T>(Box<[T]>);

impl<T> SlotArray<T> {
    pub fn from_fn(init: impl FnMut(Slot) -> T) -> Self {
        Self(Slot::all().map(init).collect())
    }

    /// Creates an array with a clone of `value` for every slot.
    pub(crate) fn filled(value: T) -> Self
    where
        T: Clone,
    {
        Self(vec![value; Slot::count()].into())
    }

    /// Iterates over the elements, in slot order.
    pub fn values(&self) -> std::slice::Iter<'_, T> {
        self.0.iter()
    }
}

impl<T: Default> Default for SlotArray<T> {
    fn default() -> Self {
        Self::from_fn(|_| T::default())
    }
}

impl<T> Index<Slot> for SlotArray<T> {
    type Output = T;

    #[inline]
    fn index(&self, slot: Slot) -> &T {
        &self.0[slot.index()]
    }
}

impl<T> IndexMut<Slot> for SlotArray<T> {
    #[inline]
    fn index_mut(&mut self, slot: Slot) -> &mut T {
        &mut self.0[slot.index()]
    }
}
