//! Bounds-checked decoding for the hand-written binary formats.

use super::{Epoch, NodeId, Slot};

/// The input is truncated, has trailing bytes, or contains an out-of-range value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed bytes")]
pub struct MalformedBytes;

/// A cursor over untrusted bytes. Fixed-width integers are little-endian.
///
/// Every method returns [`MalformedBytes`] instead of reading past the end.
#[derive(Debug, Clone, Copy)]
pub struct ByteReader<'a> {
    remaining: &'a [u8],
}

impl<'a> ByteReader<'a> {
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { remaining: bytes }
    }

    /// The bytes that have not been read yet.
    pub const fn remaining(&self) -> &'a [u8] {
        self.remaining
    }

    pub const fn is_empty(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Fails if there are trailing bytes.
    pub fn finish(self) -> Result<(), MalformedBytes> {
        self.is_empty().then_some(()).ok_or(MalformedBytes)
    }

    pub fn bytes(&mut self, len: usize) -> Result<&'a [u8], MalformedBytes> {
        self.remaining.split_off(..len).ok_or(MalformedBytes)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], MalformedBytes> {
        let (head, tail) = self.remaining.split_first_chunk().ok_or(MalformedBytes)?;
        self.remaining = tail;
        Ok(*head)
    }

    pub fn u8(&mut self) -> Result<u8, MalformedBytes> {
        self.array().map(u8::from_le_bytes)
    }

    pub fn u16(&mut self) -> Result<u16, MalformedBytes> {
        self.array().map(u16::from_le_bytes)
    }

    pub fn u32(&mut self) -> Result<u32, MalformedBytes> {
        self.array().map(u32::from_le_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, MalformedBytes> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads an unsigned LEB128 integer, as written by [`put_varint`].
    #[inline]
    pub fn varint(&mut self) -> Result<u64, MalformedBytes> {
        if let [byte @ ..0x80, tail @ ..] = self.remaining {
            self.remaining = tail;
            return Ok(u64::from(*byte));
        }
        self.multi_byte_varint()
    }

    fn multi_byte_varint(&mut self) -> Result<u64, MalformedBytes> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);

            // Reject a value that does not fit 64 bits.
            if (bits << shift) >> shift != bits {
                return Err(MalformedBytes);
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(MalformedBytes)
    }

    /// Reads a slot number (2 bytes).
    pub fn slot(&mut self) -> Result<Slot, MalformedBytes> {
        Slot::new(self.u16()?).ok_or(MalformedBytes)
    }

    /// Reads a node id (16 bytes).
    pub fn node_id(&mut self) -> Result<NodeId, MalformedBytes> {
        self.array().map(u128::from_le_bytes).map(NodeId)
    }

    /// Reads an epoch: its counter (8 bytes), then its node id.
    pub fn epoch(&mut self) -> Result<Epoch, MalformedBytes> {
        Ok(Epoch {
            counter: self.u64()?,
            node: self.node_id()?,
        })
    }
}

/// Appends `value` as an unsigned LEB128 integer (at most 10 bytes).
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push((value & 0x7f) as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_and_reject_overflow() {
        for value in [0, 0x7f, 0x80, 300, u64::MAX] {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, value);
            let mut reader = ByteReader::new(&bytes);
            assert_eq!(reader.varint(), Ok(value));
            assert_eq!(reader.finish(), Ok(()));
        }
        assert_eq!(ByteReader::new(&[0xff; 10]).varint(), Err(MalformedBytes));
    }

    #[test]
    fn truncated_input_and_trailing_bytes_are_errors() {
        let mut reader = ByteReader::new(&[1, 0, 2]);
        assert_eq!(reader.u32(), Err(MalformedBytes));
        assert_eq!(reader.bytes(4), Err(MalformedBytes));
        assert_eq!(reader.u16(), Ok(1));
        assert_eq!(reader.finish(), Err(MalformedBytes));
    }
}
