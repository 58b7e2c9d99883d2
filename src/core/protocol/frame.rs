//! Framing: a body length (u32 LE), followed by exactly one `postcard` message.
//!
//! Invariant: memory is allocated only for bytes that have arrived, never for an announced length.

use std::convert::Infallible;

use postcard::ser_flavors::Flavor;
use postcard::{BufferFull, SerializerError};
use serde::de::Error as _;
use serde::{Deserialize, Serialize};

use crate::encoding::extensible::{DecodeError, Reader};

/// The default limit on a frame's body. It fits a full batch of checks with ordinary keys, and
/// bounds the memory that a misbehaving client can tie up.
pub const MAX_FRAME_BYTES: usize = 64 * 1024;

/// The limit for the responses that a client reads. It fits a full batch of the largest decisions,
/// each of which names the limit that has denied it.
pub const MAX_RESPONSE_BYTES: usize = 128 * 1024;

/// The limit for admin requests, which may contain a whole policy file.
pub const MAX_ADMIN_REQUEST_BYTES: usize = 1024 * 1024;

/// The limit for admin responses. It fits all policies of the largest file that a node reads (16
/// MiB) with every setting spelled out. Only admins receive these, on a few streams per connection.
pub const MAX_ADMIN_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// An empty [`FrameBuffer`] shrinks to this capacity, so that thousands of streams that were once
/// busy do not hold on to their memory.
const MAX_IDLE_CAPACITY: usize = 32 * 1024;

const LENGTH_BYTES: usize = 4;

/// Why a frame cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The body exceeds the limit. On a receiving stream this is fatal.
    #[error("frame exceeds {max} bytes")]
    TooLarge { max: usize },
    /// The body is not the expected message.
    #[error("frame cannot be decoded")]
    Undecodable(#[source] DecodeError),
    #[error("frame has {bytes} trailing bytes")]
    Trailing { bytes: usize },
}

/// Calls [`encode_within`] with [`MAX_FRAME_BYTES`].
pub fn encode(message: &impl Serialize, out: &mut Vec<u8>) -> Result<(), FrameError> {
    encode_within(MAX_FRAME_BYTES, message, out)
}

/// Appends `message` to `out` as one frame.
///
/// # Errors
/// [`FrameError::TooLarge`] if the body would exceed `max_body_bytes`. `out` is then unchanged.
pub fn encode_within(
    max_body_bytes: usize,
    message: &impl Serialize,
    out: &mut Vec<u8>,
) -> Result<(), FrameError> {
    let frame_start = out.len();
    out.extend_from_slice(&[0; LENGTH_BYTES]);
    let body_start = out.len();
    let max_len = body_start + max_body_bytes;
    if let Err(error) = postcard::serialize_with_flavor(message, BoundedVec { out, max_len }) {
        out.truncate(frame_start);
        return Err(if matches!(error, SerializerError::PushError(BufferFull)) {
            FrameError::TooLarge {
                max: max_body_bytes,
            }
        } else {
            FrameError::Undecodable(DecodeError::custom(error))
        });
    }

    let length = u32::try_from(out.len() - body_start).expect("frame limits are below 4 GiB");
    out[frame_start..body_start].copy_from_slice(&length.to_le_bytes());
    Ok(())
}

/// Decodes a frame's body, which must be exactly one message.
pub fn decode<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, FrameError> {
    let (message, rest) = postcard::take_from_bytes(body).map_err(FrameError::Undecodable)?;
    if rest.is_empty() {
        Ok(message)
    } else {
        Err(FrameError::Trailing { bytes: rest.len() })
    }
}

/// Decodes a frame's body as a struct or an enum that
/// [can gain fields](crate::encoding::extensible).
#[inline]
pub fn decode_extensible<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, FrameError> {
    T::deserialize(Reader::new(body)).map_err(FrameError::Undecodable)
}

/// A `postcard` output that appends to a vector, up to a maximum length.
struct BoundedVec<'a> {
    out: &'a mut Vec<u8>,
    max_len: usize,
}

impl Flavor for BoundedVec<'_> {
    type Output = ();
    type PushError = BufferFull;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), BufferFull> {
        self.try_extend(&[byte])
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        if self.out.len() + bytes.len() > self.max_len {
            return Err(BufferFull);
        }
        self.out.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

/// Reassembles frames from the chunks of a stream.
///
/// Either [`take`](Self::take) frames one at a time, or borrow them all with
/// [`frames`](Self::frames) and then [`consume`](Self::consume) them.
#[derive(Debug)]
pub struct FrameBuffer {
    bytes: Vec<u8>,
    /// The number of consumed bytes at the front of `bytes`.
    consumed: usize,
    max_body_bytes: usize,
}

impl Default for FrameBuffer {
    fn default() -> Self {
        Self::with_max(MAX_FRAME_BYTES)
    }
}

impl FrameBuffer {
    /// Creates a buffer that rejects bodies above `max_body_bytes`.
    pub const fn with_max(max_body_bytes: usize) -> Self {
        Self {
            bytes: Vec::new(),
            consumed: 0,
            max_body_bytes,
        }
    }

    /// Changes the limit, keeping the buffered bytes.
    #[must_use]
    pub fn with_limit(self, max_body_bytes: usize) -> Self {
        Self {
            max_body_bytes,
            ..self
        }
    }

    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        // Compacting only when half the buffer is consumed keeps the copying cost linear.
        if self.consumed > 0 && self.consumed >= self.bytes.len() / 2 {
            self.bytes.drain(..self.consumed);
            self.consumed = 0;
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// The number of unconsumed bytes.
    pub const fn len(&self) -> usize {
        self.bytes.len() - self.consumed
    }

    /// If this is false at the end of a stream, the last frame was truncated.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[cfg(test)]
    pub(super) const fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Consumes the next frame and returns its body, or `None` if it is incomplete.
    ///
    /// # Errors
    /// [`FrameError::TooLarge`]. Every later call fails too, since the frame cannot be skipped.
    pub fn take(&mut self) -> Result<Option<&[u8]>, FrameError> {
        let Some(body) = self.frames().next().transpose()? else {
            // Frees the excess capacity if the buffer is empty.
            self.consume(0);
            return Ok(None);
        };
        let body_len = body.len();
        let body_start = self.consumed + LENGTH_BYTES;
        self.consumed = body_start + body_len;
        Ok(Some(&self.bytes[body_start..self.consumed]))
    }

    /// Iterates over the bodies of all complete frames, without consuming them.
    pub fn frames(&self) -> Frames<'_> {
        Frames {
            rest: &self.bytes[self.consumed..],
            max_body_bytes: self.max_body_bytes,
            bytes_read: 0,
        }
    }

    /// Consumes `bytes` bytes, as reported by [`Frames::bytes_read`]. If that empties the buffer,
    /// its excess capacity is freed.
    pub fn consume(&mut self, bytes: usize) {
        assert!(bytes <= self.len(), "consumed more than was buffered");
        self.consumed += bytes;
        if self.is_empty() {
            self.bytes.clear();
            self.bytes.shrink_to(MAX_IDLE_CAPACITY);
            self.consumed = 0;
        }
    }
}

/// The iterator returned by [`FrameBuffer::frames`].
#[derive(Debug)]
pub struct Frames<'a> {
    rest: &'a [u8],
    max_body_bytes: usize,
    bytes_read: usize,
}

impl Frames<'_> {
    /// The total size of the frames yielded so far, including their length prefixes.
    pub const fn bytes_read(&self) -> usize {
        self.bytes_read
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = Result<&'a [u8], FrameError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (length, rest) = self.rest.split_first_chunk::<LENGTH_BYTES>()?;
        let body_len = u32::from_le_bytes(*length) as usize;
        if body_len > self.max_body_bytes {
            let max = self.max_body_bytes;
            return Some(Err(FrameError::TooLarge { max }));
        }
        let (body, rest) = rest.split_at_checked(body_len)?;
        self.rest = rest;
        self.bytes_read += LENGTH_BYTES + body_len;
        Some(Ok(body))
    }
}
