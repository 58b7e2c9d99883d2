//! Shapes: the windows and bucket widths that a state's buckets were counted under.
//!
//! A state must be readable without its policy (the file may have changed meanwhile), and must
//! say so in two bytes. So shapes are numbered as they are first seen; policies of equal windows
//! and widths share one.
//!
//! A number is given to another shape only when nothing goes by it any more: no state in memory, and nobody
//! who holds [`LayoutPins`]. Rows and commits tell shapes in full.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use crate::policy::{Limit, Limits, MAX_LIMITS};
use crate::types::SlotTime;

/// Window and bucket width of each limit of a policy, in milliseconds; zeros behind the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) struct WindowLayout {
    windows: [WindowSpec; MAX_LIMITS],
}

/// One limit's window and bucket width, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) struct WindowSpec {
    pub(crate) window_ms: u64,
    pub(crate) bucket_ms: u64,
}

impl WindowSpec {
    /// The first time at which the bucket that starts at `start` no longer counts.
    #[inline]
    pub(crate) const fn bucket_expiry(self, start: SlotTime) -> SlotTime {
        start.plus_ms(self.window_ms).plus_ms(self.bucket_ms)
    }

    /// The earliest start that still counts at `now`. It need not be a multiple of the bucket's width: no
    /// bucket starts between it and the oldest one that counts, so that to compare with it needs no division.
    #[inline]
    pub(crate) const fn oldest_live_start(self, now: SlotTime) -> SlotTime {
        now.minus_ms(self.window_ms)
            .minus_ms(self.bucket_ms.saturating_sub(1))
    }
}

impl From<Limit> for WindowSpec {
    #[inline]
    fn from(limit: Limit) -> Self {
        Self {
            window_ms: limit.window_ms(),
            bucket_ms: limit.bucket_ms(),
        }
    }
}

impl WindowLayout {
    /// The shape of states counted under `limits`.
    pub(crate) fn from_limits(limits: &Limits) -> Self {
        Self::from_specs(limits.as_slice().iter().map(|&limit| limit.into()))
    }

    /// A shape of at most [`MAX_LIMITS`] spans; more are left out.
    pub(crate) fn from_specs(spans: impl Iterator<Item = WindowSpec>) -> Self {
        let mut shape = Self::default();
        for (place, span) in shape.windows.iter_mut().zip(spans) {
            *place = span;
        }
        shape
    }

    /// The longest of the windows.
    pub(crate) fn longest_window_ms(&self) -> u64 {
        let windows = self.windows.iter().map(|span| span.window_ms);
        windows.max().unwrap_or(0)
    }

    /// The spans, one a limit.
    pub(crate) fn specs(&self) -> &[WindowSpec] {
        let len = self
            .windows
            .iter()
            .take_while(|span| span.window_ms > 0)
            .count();
        self.windows.get(..len).unwrap_or(&[])
    }
}

/// Number of a shape in this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) struct LayoutId(u16);

impl LayoutId {
    /// Whatever shape was seen first; a placeholder in a state that has counted nothing.
    pub(crate) const FIRST: Self = Self(0);
}

/// The shapes that this process goes by, at most 65,536.
#[derive(Debug, Default)]
pub(crate) struct LayoutRegistry {
    known: RwLock<Known>,
}

#[derive(Debug, Default)]
struct Known {
    by_id: Vec<Numbered>,
    ids: BTreeMap<WindowLayout, LayoutId>,
    /// Numbers that no shape has any more.
    free: Vec<LayoutId>,
}

#[derive(Debug)]
struct Numbered {
    shape: WindowLayout,
    /// Whoever holds [`LayoutPins`] has a clone.
    pin: Arc<()>,
    /// Whether the number was asked for, or seen in a state, since [`LayoutRegistry::release`] last began.
    in_use: AtomicBool,
}

/// Keeps the numbers that were asked for with it from being given to other shapes, until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct LayoutPins {
    last: Option<(WindowLayout, LayoutId, Arc<()>)>,
    earlier: BTreeMap<LayoutId, Arc<()>>,
}

impl LayoutPins {
    /// The shape that was asked for last, and its number.
    pub(crate) fn last(&self) -> Option<(&WindowLayout, LayoutId)> {
        self.last.as_ref().map(|(shape, id, _)| (shape, *id))
    }
}

/// How many shapes there may be before limits that requests bring along get no new ones. The rest is
/// for configured policies, and for what other nodes have counted under limits of their clients.
const MAX_INLINE_LAYOUTS: usize = 4096;

/// More different shapes than there are numbers for; only a flood of carried limits can cause it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "too many different combinations of windows are in use; use fewer, or try again later: one is free \
     some minutes after the last count under it has expired"
)]
pub(crate) struct TooManyLayouts;

impl LayoutRegistry {
    /// The number of `shape`, given out now if it is new. It is for who has locked the stripe of the state
    /// that gets it; all others need [`LayoutRegistry::pinned`].
    pub(crate) fn intern(&self, shape: WindowLayout) -> Result<LayoutId, TooManyLayouts> {
        self.intern_below(usize::MAX, shape, |id, _| id)
    }

    /// The same, and the number stays the shape's as long as there are these `pins`.
    pub(crate) fn intern_pinned(
        &self,
        shape: WindowLayout,
        pins: &mut LayoutPins,
    ) -> Result<LayoutId, TooManyLayouts> {
        if let Some((last, id)) = pins.last()
            && *last == shape
        {
            return Ok(id);
        }
        let pinned = |id, pin: &Arc<()>| (shape, id, Arc::clone(pin));
        let pinned = self.intern_below(usize::MAX, shape, pinned)?;
        let id = pinned.1;
        let before = pins.last.replace(pinned);
        pins.earlier.extend(before.map(|(_, id, pin)| (id, pin)));
        Ok(id)
    }

    /// As [`LayoutRegistry::intern`], for limits that a request brings along: whoever sends ever new ones uses up
    /// their share only.
    pub(crate) fn intern_inline(&self, shape: WindowLayout) -> Result<LayoutId, TooManyLayouts> {
        self.intern_below(MAX_INLINE_LAYOUTS, shape, |id, _| id)
    }

    fn intern_below<T>(
        &self,
        max: usize,
        shape: WindowLayout,
        take: impl FnOnce(LayoutId, &Arc<()>) -> T,
    ) -> Result<T, TooManyLayouts> {
        if let Some((id, pin)) = self.known.read().find(&shape) {
            return Ok(take(id, pin));
        }
        let mut known = self.known.write();
        if let Some((id, pin)) = known.find(&shape) {
            return Ok(take(id, pin));
        }
        if known.ids.len() >= max {
            return Err(TooManyLayouts);
        }
        let id = match known.free.pop() {
            Some(id) => id,
            None => LayoutId(u16::try_from(known.by_id.len()).map_err(|_| TooManyLayouts)?),
        };
        let numbered = Numbered {
            shape,
            pin: Arc::default(),
            in_use: AtomicBool::new(true),
        };
        let taken = take(id, &numbered.pin);
        match known.by_id.get_mut(usize::from(id.0)) {
            Some(free) => *free = numbered,
            None => known.by_id.push(numbered),
        }
        known.ids.insert(shape, id);
        Ok(taken)
    }

    /// Frees the numbers that nothing goes by any more, if requests may soon find none left. `states` tells
    /// the numbers of all states, stripe by stripe, each when it is asked for and under the stripe's lock: a
    /// state that gets one later has asked for it since this began, or somebody had it pinned.
    pub(crate) fn release(&self, states: impl Iterator<Item = Vec<LayoutId>>) {
        let mut known = self.known.write();
        if known.ids.len() < MAX_INLINE_LAYOUTS / 2 {
            return;
        }
        for numbered in &mut known.by_id {
            *numbered.in_use.get_mut() = Arc::strong_count(&numbered.pin) > 1;
        }
        drop(known);
        for of_stripe in states {
            let known = self.known.read();
            for id in of_stripe {
                if let Some(numbered) = known.by_id.get(usize::from(id.0)) {
                    numbered.in_use.store(true, Ordering::Relaxed);
                }
            }
        }
        let mut known = self.known.write();
        let Known { by_id, ids, free } = &mut *known;
        for (id, numbered) in (0..=u16::MAX).map(LayoutId).zip(by_id) {
            // One that is free still tells the shape that it had, which may have another number by now.
            if !*numbered.in_use.get_mut() && ids.get(&numbered.shape) == Some(&id) {
                ids.remove(&numbered.shape);
                free.push(id);
            }
        }
    }

    /// The shape numbered `id`.
    pub(crate) fn get(&self, id: LayoutId) -> WindowLayout {
        let known = self.known.read();
        let numbered = known.by_id.get(usize::from(id.0));
        numbered.map(|it| it.shape).unwrap_or_default()
    }
}

impl Known {
    /// The number of a shape that has one, and its pin; it is in use from now on.
    fn find(&self, shape: &WindowLayout) -> Option<(LayoutId, &Arc<()>)> {
        let id = *self.ids.get(shape)?;
        let numbered = self.by_id.get(usize::from(id.0))?;
        numbered.in_use.store(true, Ordering::Relaxed);
        Some((id, &numbered.pin))
    }
}
