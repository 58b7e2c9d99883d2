//! How a [`KeyState`] is written to rows and commit records, and applied to another copy of its key.
//!
//! Golden vectors pin the format. Sizes are in bytes, and `varint` is LEB128.
//!
//! ```text
//! state   = windows | 0 (1), then an extended state in postcard's encoding
//!                   | 128 (1), then the same, and its margins in postcard's encoding
//! windows = limit count (1), then for each limit:
//!             window_ms (varint) bucket_ms (varint) bucket count (varint),
//!             then for each bucket: start_ms / bucket_ms (varint) permits (varint)
//! ```
//!
//! A *delta* is a state that has only the counts that recent grants have changed. Those counts are
//! absolute, so applying a delta twice is harmless.

use ratelimit_core::policy::MAX_LIMITS;
use ratelimit_core::types::{ByteReader, Epoch, MalformedBytes, SlotTime, put_varint};
use smallvec::SmallVec;

use super::KeyState;
use super::extended::ExtendedState;
use super::layout::WindowLayout;
use super::storage::Form;
use super::window_counts::WindowCounts;
use crate::counters::inheritance::Dating;
use crate::counters::window::{Bucket, WindowSpec};

/// Maximum number of buckets per limit.
const MAX_BUCKETS: u64 = 255;

/// Begins a state that has margins, which needs cluster version 3.
const WITH_MARGINS: u8 = 128;

/// How a delta was written. Its bytes do not say so, and its reader must be told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeltaFormat {
    /// `windows`, with the buckets that have changed.
    Windows,
    /// An extended state that has nothing but counters.
    Counters,
}

// Writing

/// Appends the whole state.
pub fn put_state(out: &mut Vec<u8>, state: &KeyState) {
    match state.0.form() {
        Form::Compact(counts) if !state.0.is_new() => {
            put_windows(out, counts, state.0.windows(), SlotTime::ZERO);
        }
        Form::Extended(extended) if extended.has_margins() => {
            out.push(WITH_MARGINS);
            extended.encode(out);
            extended.encode_margins(out);
        }
        _ => {
            out.push(0);
            state.to_extended().encode(out);
        }
    }
}

/// Appends the delta for a commit of `epoch`, given that only grants have changed the state, the
/// first of them at `since`. Appends nothing, and returns `None`, if the commit needs the whole
/// state.
pub fn put_delta(
    out: &mut Vec<u8>,
    state: &KeyState,
    since: SlotTime,
    epoch: impl FnOnce() -> Epoch,
) -> Option<DeltaFormat> {
    match state.0.form() {
        Form::Compact(_) if state.0.is_new() => None,
        Form::Compact(counts) => {
            put_windows(out, counts, state.0.windows(), since);
            Some(DeltaFormat::Windows)
        }
        Form::Extended(extended) => {
            extended.delta(epoch(), since)?.encode(out);
            Some(DeltaFormat::Counters)
        }
    }
}

/// Appends the buckets that contain or follow the time `since`.
fn put_windows(
    out: &mut Vec<u8>,
    counts: &WindowCounts,
    specs: impl ExactSizeIterator<Item = WindowSpec>,
    since: SlotTime,
) {
    out.push(u8::try_from(specs.len()).expect("a key has at most four limits"));
    for (list, spec) in specs.enumerate() {
        let buckets = counts.buckets_since(list, since.minus_ms(spec.bucket_ms - 1));
        put_varint(out, spec.window_ms);
        put_varint(out, spec.bucket_ms);
        put_varint(out, buckets.len() as u64);
        for bucket in buckets {
            put_varint(out, bucket.start.as_ms() / spec.bucket_ms);
            put_varint(out, bucket.permits);
        }
    }
}

// Reading

pub fn read_state(reader: &mut ByteReader<'_>) -> Result<KeyState, MalformedBytes> {
    match reader.u8()? {
        0 => ExtendedState::decode(reader).map(KeyState::from_extended),
        WITH_MARGINS => ExtendedState::decode_with_margins(reader).map(KeyState::from_extended),
        limit_count => read_windows(limit_count.into(), reader),
    }
}

pub fn read_delta(
    reader: &mut ByteReader<'_>,
    format: DeltaFormat,
) -> Result<KeyState, MalformedBytes> {
    match format {
        DeltaFormat::Windows => read_windows(reader.u8()?.into(), reader),
        DeltaFormat::Counters => match ExtendedState::decode(reader)? {
            delta if delta.is_delta() => Ok(KeyState::from_extended(delta)),
            _ => Err(MalformedBytes),
        },
    }
}

fn read_windows(
    limit_count: usize,
    reader: &mut ByteReader<'_>,
) -> Result<KeyState, MalformedBytes> {
    if !(1..=MAX_LIMITS).contains(&limit_count) {
        return Err(MalformedBytes);
    }
    let mut layout = WindowLayout::default();
    // A typical delta has one or two buckets for each limit, which need no allocation.
    let mut lists: [SmallVec<Bucket, 2>; MAX_LIMITS] = Default::default();
    for list in &mut lists[..limit_count] {
        let spec = read_spec(reader)?;
        layout.push(spec);
        let count = reader.varint()?;
        if count > MAX_BUCKETS {
            return Err(MalformedBytes);
        }
        for _ in 0..count {
            list.push(read_bucket(reader, spec)?);
        }
        if !list.is_sorted_by(|a, b| a.start < b.start) {
            return Err(MalformedBytes);
        }
    }

    let counts = WindowCounts::from_lists(lists.each_ref().map(SmallVec::as_slice));
    let mut state = KeyState::new();
    state.0.set_compact(counts, &layout);
    Ok(state)
}

#[inline]
fn read_spec(reader: &mut ByteReader<'_>) -> Result<WindowSpec, MalformedBytes> {
    let window_ms = reader.varint()?;
    let bucket_ms = reader.varint()?;
    WindowSpec::new(window_ms, bucket_ms).ok_or(MalformedBytes)
}

#[inline]
fn read_bucket(reader: &mut ByteReader<'_>, spec: WindowSpec) -> Result<Bucket, MalformedBytes> {
    let start_ms = reader.varint()?.checked_mul(spec.bucket_ms);
    Ok(Bucket {
        start: SlotTime::from_ms(start_ms.ok_or(MalformedBytes)?),
        permits: reader.varint()?,
    })
}

// Applying

/// Replaces `state` with one from a commit record, at slot time `now`.
pub fn apply_state(state: &mut KeyState, mut committed: KeyState, now: SlotTime) {
    *committed.flags_mut() = state.flags();
    *state = committed;

    // Drop the buckets that have expired, as a delta would.
    let layout = state.0.layout();
    if let Form::Compact(counts) = state.0.form_mut() {
        for (list, &spec) in layout.specs().iter().enumerate() {
            counts.merge(list, spec, [], now);
        }
    }
}

/// Raises the counts of `state` to those of `delta`, at slot time `now`.
///
/// During recovery, the state may come from a row that is newer than the delta, and so have another
/// form or other limits.
pub fn apply_delta(state: &mut KeyState, mut delta: KeyState, now: SlotTime) {
    let layout = delta.0.layout();
    match delta.0.form_mut() {
        Form::Compact(changed) => {
            let counts = rewind_to(state, layout.specs(), now);
            for (list, &spec) in layout.specs().iter().enumerate() {
                counts.merge(list, spec, changed.buckets(list), now);
            }
        }
        Form::Extended(changed) => {
            // A state that has since become compact already counts the delta's grants.
            if let Form::Extended(own) = state.0.form_mut() {
                own.merge(std::mem::take(changed), now);
            }
        }
    }
}

/// Returns the buckets of `state` under the windows of a delta. If that undoes a later change of the
/// key, a whole state later in the log restores what is discarded here.
#[inline]
fn rewind_to<'a>(
    state: &'a mut KeyState,
    windows: &[WindowSpec],
    now: SlotTime,
) -> &'a mut WindowCounts {
    if !state.0.windows().eq(windows.iter().copied()) {
        let granted_by = match state.0.form() {
            // The slot's time does not bound when the permits of a newer row were granted.
            Form::Compact(_) => SlotTime::NEVER,
            Form::Extended(_) => now,
        };
        let layout = WindowLayout::from_specs(windows.iter().copied());
        state.make_compact(&layout, Dating::End, granted_by);
    }
    match state.0.form_mut() {
        Form::Compact(counts) => counts,
        Form::Extended(_) => unreachable!("a delta has at least one window"),
    }
}

/// The most common delta: one bucket of a key's only window. It is much cheaper to read and to
/// apply than a [`KeyState`].
#[derive(Debug, Clone, Copy)]
pub struct SingleBucket {
    spec: WindowSpec,
    bucket: Bucket,
}

impl SingleBucket {
    /// Reads a delta of [`DeltaFormat::Windows`], if it is valid and has a single bucket.
    #[inline]
    pub fn read(reader: &mut ByteReader<'_>) -> Option<Self> {
        let limit_count = reader.u8().ok()?;
        if limit_count != 1 {
            return None;
        }
        let spec = read_spec(reader).ok()?;
        let bucket_count = reader.u8().ok()?;
        let bucket = read_bucket(reader, spec).ok()?;
        (bucket_count == 1).then_some(Self { spec, bucket })
    }

    pub const fn window_ms(self) -> u64 {
        self.spec.window_ms
    }

    /// See [`apply_delta`].
    #[inline]
    pub fn apply(self, state: &mut KeyState, now: SlotTime) {
        let counts = rewind_to(state, &[self.spec], now);
        counts.merge(0, self.spec, [self.bucket], now);
    }
}
