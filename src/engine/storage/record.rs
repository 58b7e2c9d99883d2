//! The header that storage puts in front of each commit record.
//!
//! Empty commits are not written, so gaps in the journal's sequence numbers are normal. To
//! distinguish such a gap from a lost record, each record names its predecessor.
//!
//! | offset | bytes | content |
//! |---|---|---|
//! | 0 | 8 | sequence number of the previous record, or 0 if there never was one (u64 LE) |
//! | 8 | 4 | CRC-32 of this record's sequence number (u64 LE) and the 8 bytes above (u32 LE) |
//! | 12 | | the record as the table encoded it, with its own checksum |

pub(super) const HEADER_BYTES: usize = 12;

/// Clears `record` and reserves space for the header.
pub(super) fn begin(record: &mut Vec<u8>) {
    record.clear();
    record.resize(HEADER_BYTES, 0);
}

/// Fills in the header that [`begin`] reserved.
pub(super) fn finish(record: &mut [u8], seq: u64, previous: u64) {
    record[..HEADER_BYTES].copy_from_slice(&header(seq, previous));
}

/// Splits the bytes stored under `seq` into the previous sequence number and the payload. Returns
/// `None` if the header is damaged.
pub(super) fn parse(seq: u64, stored: &[u8]) -> Option<(u64, &[u8])> {
    let (stored_header, payload) = stored.split_first_chunk::<HEADER_BYTES>()?;
    let previous = u64::from_le_bytes(*stored_header.first_chunk()?);
    let is_valid = *stored_header == header(seq, previous) && previous < seq;
    is_valid.then_some((previous, payload))
}

fn header(seq: u64, previous: u64) -> [u8; HEADER_BYTES] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&seq.to_le_bytes());
    crc.update(&previous.to_le_bytes());
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&previous.to_le_bytes());
    header[8..].copy_from_slice(&crc.finalize().to_le_bytes());
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_parses_only_undamaged_and_under_its_own_sequence_number() {
        let mut record = vec![9; 40];
        begin(&mut record);
        record.extend_from_slice(b"buckets");
        finish(&mut record, 258, 7);
        assert_eq!(parse(258, &record), Some((7, b"buckets".as_slice())));
        assert_eq!(parse(259, &record), None);
        for offset in 0..HEADER_BYTES {
            let mut damaged = record.clone();
            damaged[offset] ^= 1;
            assert_eq!(parse(258, &damaged), None, "byte {offset}");
            assert_eq!(parse(258, &record[..offset]), None, "{offset} bytes");
        }
    }
}
