//! In-place repair of damage that RocksDB mishandles in its WAL and MANIFEST files.
//!
//! Both kinds of file consist of 32 KiB blocks. A block is a sequence of frames, padded if fewer
//! than 7 bytes remain, and a record that does not fit its block is split across frames. A frame is
//! a masked CRC-32C of type and payload (u32 LE), the payload's length (u16 LE), a type (u8), and
//! the payload.
//!
//! RocksDB 11.8 mishandles three kinds of damage:
//!
//! 1. **A recyclable frame type** in a file that began with a plain one. The reader never gets past
//!    it, and if it is the first frame, drops the whole file as stale. We never recycle files, so
//!    such a type is always damage. [`repair_headers`] substitutes the corresponding plain type.
//!    Then either the checksum matches again, or RocksDB detects the damage normally.
//! 2. **A length that extends past the end** of the last block. RocksDB takes it for a torn tail
//!    and silently drops the rest of the file. If the checksum matches for some other length,
//!    [`repair_headers`] restores that one; otherwise the tail really is torn.
//! 3. **A damaged multi-frame record followed by another multi-frame record.** In the mode
//!    `SkipAnyCorruptedRecord` RocksDB checksums the two together and refuses to open the database.
//!    [`skip_damaged_records`] gives each frame of a damaged record a type that RocksDB ignores.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const BLOCK_BYTES: usize = 32 * 1024;
const HEADER_BYTES: usize = 7;
const LENGTH_OFFSET: usize = 4;
const TYPE_OFFSET: usize = 6;

// Frame types: a whole record, or the first, middle or last fragment of one.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// RocksDB skips frames of an unknown type if its top bit is set.
const SKIPPED: u8 = 0xff;

/// Bytes to overwrite in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Patch {
    offset: u64,
    bytes: Vec<u8>,
}

pub(super) fn is_wal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

fn is_manifest(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    name.as_encoded_bytes().starts_with(b"MANIFEST-")
}

/// The paths of the WAL files in `dir`.
pub(super) fn wal_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if is_wal(&path) {
            paths.push(path);
        }
    }
    Ok(paths)
}

/// Repairs the frame headers of all WAL and MANIFEST files in `dir` (cases 1 and 2).
pub(super) fn repair_headers(dir: &Path) -> io::Result<()> {
    for (path, patches) in find_damaged_headers(dir)? {
        tracing::error!(file = %path.display(), frames = patches.len(), "a log file is damaged");
        apply_patches(&path, &patches)?;
    }
    Ok(())
}

/// The patches that [`repair_headers`] would apply, for each file that needs any. Files that a
/// running node deletes meanwhile are ignored.
pub(super) fn find_damaged_headers(dir: &Path) -> io::Result<BTreeMap<PathBuf, Vec<Patch>>> {
    let mut damaged = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if is_wal(&path) || is_manifest(&path) {
            let file = match File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                result => result?,
            };
            let patches = header_patches(file)?;
            if !patches.is_empty() {
                damaged.insert(path, patches);
            }
        }
    }
    Ok(damaged)
}

/// Makes RocksDB ignore the damaged records in all WAL files in `dir` (case 3). The headers must
/// have been repaired first.
pub(super) fn skip_damaged_records(dir: &Path) -> io::Result<()> {
    for path in wal_files(dir)? {
        let wal = fs::read(&path)?;
        let skip_frame = |frame: Range<usize>| Patch {
            offset: frame.start as u64,
            bytes: frame_header(SKIPPED, &wal[frame.start + HEADER_BYTES..frame.end]).to_vec(),
        };
        let patches: Vec<_> = damaged_frames(&wal).into_iter().map(skip_frame).collect();
        if !patches.is_empty() {
            tracing::error!(
                file = %path.display(),
                frames = patches.len(),
                "skipping damaged records in a log file"
            );
            apply_patches(&path, &patches)?;
        }
    }
    Ok(())
}

/// Applies `patches` to a file and syncs it.
pub(super) fn apply_patches(path: &Path, patches: &[Patch]) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    for patch in patches {
        file.write_all_at(&patch.bytes, patch.offset)?;
    }
    file.sync_all()
}

fn header_patches(mut file: impl Read) -> io::Result<Vec<Patch>> {
    let mut patches = Vec::new();
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut block_offset = 0;
    loop {
        block.clear();
        let mut reader = file.by_ref().take(BLOCK_BYTES as u64);
        if reader.read_to_end(&mut block)? == 0 {
            return Ok(patches);
        }
        patch_block_headers(&block, block_offset, &mut patches);
        block_offset += block.len() as u64;
    }
}

fn patch_block_headers(block: &[u8], block_offset: u64, patches: &mut Vec<Patch>) {
    let mut overwrite = |offset: usize, bytes: Vec<u8>| {
        let offset = block_offset + offset as u64;
        patches.push(Patch { offset, bytes });
    };
    let mut offset = 0;
    while let Some(header) = block.get(offset..offset + HEADER_BYTES) {
        let mut length = payload_length(header);
        let frame_type = header[TYPE_OFFSET];
        if frame_type == 0 && length == 0 {
            // Preallocated space. RocksDB skips the rest of the block too.
            return;
        }

        let plain_type = plain_type_for(frame_type);
        let rest = &block[offset + HEADER_BYTES..];
        if usize::from(length) > rest.len() {
            let crc = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
            let Some(actual) = length_from_crc(crc, plain_type.unwrap_or(frame_type), rest) else {
                // A torn tail, or damage that RocksDB detects by itself.
                return;
            };
            length = actual;
            overwrite(offset + LENGTH_OFFSET, length.to_le_bytes().to_vec());
        }
        if let Some(plain_type) = plain_type {
            overwrite(offset + TYPE_OFFSET, vec![plain_type]);
        }
        offset += HEADER_BYTES + usize::from(length);
    }
}

/// The byte ranges of all frames that belong to damaged or incomplete records.
///
/// The rest of a block after a damaged frame counts as part of it, since the next frame boundary is
/// unknown.
fn damaged_frames(wal: &[u8]) -> Vec<Range<usize>> {
    let mut damaged = Vec::new();
    // The fragments seen so far of a record that has not ended yet.
    let mut fragments = Vec::new();
    for block_start in (0..wal.len()).step_by(BLOCK_BYTES) {
        let block_end = wal.len().min(block_start + BLOCK_BYTES);
        let mut offset = block_start;
        while offset + HEADER_BYTES <= block_end {
            let payload_start = offset + HEADER_BYTES;
            let header = &wal[offset..payload_start];
            if header == [0; HEADER_BYTES] {
                // Preallocated space.
                damaged.append(&mut fragments);
                break;
            }

            let frame_type = header[TYPE_OFFSET];
            let end = payload_start + usize::from(payload_length(header));
            if end > block_end || frame_header(frame_type, &wal[payload_start..end]) != header {
                damaged.append(&mut fragments);
                damaged.push(offset..block_end);
                break;
            }

            let frame = offset..end;
            // A record that starts while another is unfinished leaves that one incomplete.
            match frame_type {
                FULL => damaged.append(&mut fragments),
                FIRST => {
                    damaged.append(&mut fragments);
                    fragments.push(frame);
                }
                MIDDLE | LAST if fragments.is_empty() => damaged.push(frame),
                MIDDLE => fragments.push(frame),
                LAST => fragments.clear(),
                _ => {}
            }
            offset = end;
        }
    }
    damaged
}

/// The plain type to substitute if `frame_type` is a recyclable one.
fn plain_type_for(frame_type: u8) -> Option<u8> {
    match frame_type {
        // The recyclable variants of FULL, FIRST, MIDDLE and LAST.
        5..=8 => Some(frame_type - 4),
        // The recyclable variants of two record types that we never write: timestamp sizes and
        // information about the preceding WAL.
        11 | 131 => Some(FULL),
        _ => None,
    }
}

fn payload_length(header: &[u8]) -> u16 {
    u16::from_le_bytes([header[LENGTH_OFFSET], header[LENGTH_OFFSET + 1]])
}

/// The length of the prefix of `bytes` that matches a frame's checksum, if there is one.
fn length_from_crc(masked_crc: u32, frame_type: u8, bytes: &[u8]) -> Option<u16> {
    let mut crc = crc32c_update(!0, frame_type);
    let mut length = 0;
    while mask(!crc) != masked_crc {
        crc = crc32c_update(crc, *bytes.get(length)?);
        length += 1;
    }
    u16::try_from(length).ok()
}

fn frame_header(frame_type: u8, payload: &[u8]) -> [u8; HEADER_BYTES] {
    let length = u16::try_from(payload.len()).expect("a frame lies within one block");
    let initial = crc32c_update(!0, frame_type);
    let crc = payload.iter().copied().fold(initial, crc32c_update);
    let mut header = [0; HEADER_BYTES];
    header[..LENGTH_OFFSET].copy_from_slice(&mask(!crc).to_le_bytes());
    header[LENGTH_OFFSET..TYPE_OFFSET].copy_from_slice(&length.to_le_bytes());
    header[TYPE_OFFSET] = frame_type;
    header
}

/// RocksDB masks stored CRCs, because the CRC of data that contains its own CRC is weak.
const fn mask(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Feeds one byte into a CRC-32C. The slow bitwise form suffices, as it runs only on damaged files.
const fn crc32c_update(crc: u32, byte: u8) -> u32 {
    let mut crc = crc ^ byte as u32;
    let mut bit = 0;
    while bit < 8 {
        let polynomial = if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
        crc = (crc >> 1) ^ polynomial;
        bit += 1;
    }
    crc
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(frame_type: u8, length: usize) -> Vec<u8> {
        let payload = vec![6; length];
        [frame_header(frame_type, &payload).as_slice(), &payload].concat()
    }

    fn frame_with_wrong_length(claimed: u16, actual: usize) -> Vec<u8> {
        let mut frame = frame(FULL, actual);
        frame[LENGTH_OFFSET..TYPE_OFFSET].copy_from_slice(&claimed.to_le_bytes());
        frame
    }

    #[test]
    fn the_checksum_is_crc32c() {
        let crc = b"123456789".iter().copied().fold(!0, crc32c_update);
        assert_eq!(!crc, 0xe306_9283);
    }

    #[test]
    fn exactly_the_damaged_headers_are_patched() {
        #[track_caller]
        fn check(frames: &[Vec<u8>], expected: &[(u64, &[u8])]) {
            let expected = expected.iter().map(|&(offset, bytes)| Patch {
                offset,
                bytes: bytes.to_vec(),
            });
            let patches = header_patches(frames.concat().as_slice()).unwrap();
            assert_eq!(patches, expected.collect::<Vec<_>>());
        }
        // Intact.
        check(&[], &[]);
        check(&[frame(1, 10), frame(1, 0), frame(1, 3)], &[]);
        // Recyclable types.
        check(&[frame(5, 10)], &[(6, &[1])]);
        check(&[frame(1, 10), frame(5, 3), frame(1, 3)], &[(23, &[1])]);
        check(&[frame(6, 10), frame(8, 3)], &[(6, &[2]), (23, &[4])]);
        let full_block = frame(2, BLOCK_BYTES - HEADER_BYTES);
        check(&[full_block, frame(7, 3)], &[(32_774, &[3])]);
        // Preallocated space, a torn payload, and a torn header.
        check(&[frame(1, 10), vec![0; 99], frame(5, 3)], &[]);
        check(&[frame(1, 10)[..12].to_vec()], &[]);
        check(&[frame(1, 10), vec![9; 6]], &[]);
        // Wrong lengths.
        let too_long = frame_with_wrong_length;
        check(
            &[frame(1, 10), too_long(0x110, 16), frame(1, 3)],
            &[(21, &[16, 0])],
        );
        check(&[too_long(300, 16)], &[(4, &[16, 0])]);
        check(
            &[too_long(999, 2), frame(5, 3)],
            &[(4, &[2, 0]), (15, &[1])],
        );
    }

    #[test]
    fn exactly_the_frames_of_damaged_records_are_found() {
        const B: usize = BLOCK_BYTES;
        let max_payload = B - HEADER_BYTES;
        let wal = [
            frame(FULL, 3),
            frame(FIRST, max_payload - 10),
            frame(MIDDLE, max_payload),
            frame(LAST, 10),
            frame(FIRST, max_payload - 17),
            frame(LAST, 20),
            frame(FULL, 1),
        ]
        .concat();
        assert!(damaged_frames(&wal).is_empty());
        let cases: [(usize, &[Range<usize>]); 5] = [
            (9, &[0..B, B..2 * B, 2 * B..2 * B + 17]),
            (12, &[10..B, B..2 * B, 2 * B..2 * B + 17]),
            (B + 99, &[10..B, B..2 * B, 2 * B..2 * B + 17]),
            (
                2 * B + 9,
                &[10..B, B..2 * B, 2 * B..3 * B, 3 * B..3 * B + 27],
            ),
            (3 * B + 9, &[2 * B + 17..3 * B, 3 * B..3 * B + 35]),
        ];
        for (offset, expected) in cases {
            let mut wal = wal.clone();
            wal[offset] ^= 4;
            assert_eq!(damaged_frames(&wal), expected, "bit flip at {offset}");
        }
        assert_eq!(damaged_frames(&wal[..B + 99]), [10..B, B..B + 99]);
        assert!(
            damaged_frames(&wal[..B]).is_empty(),
            "a torn tail is not damage"
        );
    }
}
