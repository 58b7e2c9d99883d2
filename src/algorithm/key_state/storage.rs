//! Fits either form of a key's state into 48 bytes, so that a state and its id fill one cache line.
//!
//! This is only a container. The buckets of a compact state take 40 bytes, their
//! [layout](super::layout) takes 7, and the table gets the last one. An extended state keeps its
//! pointers in place of the buckets.

use ratelimit_core::policy::{Limit, Limits};

use super::extended::ExtendedState;
use super::layout::{PackedLayout, WindowLayout};
use super::window_counts::WindowCounts;
use crate::counters::window::WindowSpec;

/// A reference to a state, in the form that it has.
pub(super) enum Form<C, E> {
    Compact(C),
    Extended(E),
}

#[derive(Debug, Clone)]
pub(super) struct Storage {
    contents: Contents,
    /// The layout of [`Contents::Inline`]. It is empty for other contents, and for a new key.
    packed: PackedLayout,
    /// See [`KeyState::flags`](super::KeyState::flags).
    pub(super) flags: u8,
}

#[derive(Debug, Clone)]
enum Contents {
    Inline(WindowCounts),
    Spilled(Box<Spilled>),
    Extended(ExtendedState),
}

/// A compact state whose layout cannot be packed. It behaves like any other.
#[derive(Debug, Clone)]
struct Spilled {
    counts: WindowCounts,
    layout: WindowLayout,
}

impl Storage {
    pub(super) const fn new() -> Self {
        Self {
            contents: Contents::Inline(WindowCounts::new()),
            packed: PackedLayout::EMPTY,
            flags: 0,
        }
    }

    pub(super) fn is_new(&self) -> bool {
        matches!(self.contents, Contents::Inline(_)) && self.packed == PackedLayout::EMPTY
    }

    #[inline]
    pub(super) fn form(&self) -> Form<&WindowCounts, &ExtendedState> {
        match &self.contents {
            Contents::Inline(counts) => Form::Compact(counts),
            Contents::Spilled(spilled) => Form::Compact(&spilled.counts),
            Contents::Extended(state) => Form::Extended(state),
        }
    }

    #[inline]
    pub(super) fn form_mut(&mut self) -> Form<&mut WindowCounts, &mut ExtendedState> {
        match &mut self.contents {
            Contents::Inline(counts) => Form::Compact(counts),
            Contents::Spilled(spilled) => Form::Compact(&mut spilled.counts),
            Contents::Extended(state) => Form::Extended(state),
        }
    }

    pub(super) fn set_compact(&mut self, counts: WindowCounts, layout: &WindowLayout) {
        if let Some(packed) = PackedLayout::new(layout.specs()) {
            self.packed = packed;
            self.contents = Contents::Inline(counts);
        } else {
            let layout = *layout;
            self.packed = PackedLayout::EMPTY;
            self.contents = Contents::Spilled(Box::new(Spilled { counts, layout }));
        }
    }

    pub(super) fn set_extended(&mut self, state: ExtendedState) {
        self.packed = PackedLayout::EMPTY;
        self.contents = Contents::Extended(state);
    }

    /// The windows of a compact state. An extended one has none here, but in its counters.
    #[inline]
    pub(super) fn windows(&self) -> impl ExactSizeIterator<Item = WindowSpec> {
        let spilled = match &self.contents {
            Contents::Spilled(spilled) => Some(spilled.layout.specs()),
            Contents::Inline(_) | Contents::Extended(_) => None,
        };
        let len = spilled.map_or_else(|| self.packed.len(), <[_]>::len);
        (0..len).map(move |index| match spilled {
            Some(specs) => specs[index],
            None => self.packed.get(index),
        })
    }

    /// A copy of [`Self::windows`].
    pub(super) fn layout(&self) -> WindowLayout {
        WindowLayout::from_specs(self.windows())
    }

    /// Whether the state is compact, and has exactly the windows of `limits`.
    #[inline]
    pub(super) fn has_layout_of(&self, limits: &Limits) -> bool {
        if !limits.is_windows_only() {
            return false;
        }
        match limits.as_slice() {
            // Every check asks this, and most have a single limit.
            &[limit] => self.packed.is_only(limit),
            limits => self.has_windows(limits),
        }
    }

    #[inline(never)]
    fn has_windows(&self, windows: &[Limit]) -> bool {
        match &self.contents {
            Contents::Spilled(spilled) => {
                let specs = windows.iter().map(|&window| WindowSpec::from(window));
                specs.eq(spilled.layout.specs().iter().copied())
            }
            Contents::Inline(_) | Contents::Extended(_) => self.packed.consists_of(windows),
        }
    }

    #[inline]
    pub(super) fn prefetch_addresses(&self) -> Option<[usize; 2]> {
        match &self.contents {
            Contents::Inline(counts) => counts.prefetch_addresses(),
            Contents::Spilled(spilled) => Some([std::ptr::from_ref(&**spilled).addr(); 2]),
            Contents::Extended(state) => Some(state.prefetch_addresses()),
        }
    }

    #[inline]
    pub(super) fn heap_bytes(&self) -> usize {
        match &self.contents {
            Contents::Inline(counts) => counts.heap_bytes(),
            Contents::Spilled(spilled) => size_of::<Spilled>() + spilled.counts.heap_bytes(),
            Contents::Extended(state) => state.heap_bytes(),
        }
    }
}
