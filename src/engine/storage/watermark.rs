//! The watermark: a small file that records the last synced commit.
//!
//! RocksDB cannot distinguish a torn tail of its WAL from a damaged one, and silently drops both.
//! So the last synced sequence number is written here about once a second and at a clean close. If
//! the database later opens with a lower last commit, acknowledged writes were lost (see
//! [`super::recovery`]). The file also records whether the close was clean, and the boot id.
//!
//! Its magic number is that of the whole data directory.
//!
//! The file has two entries, at offsets 0 and 4096 so that they share no sector. They are written
//! alternately and the valid one with the higher generation wins, so a torn write damages only the
//! older entry.
//!
//! | offset | bytes | content |
//! |---|---|---|
//! | 0 | 8 | the magic number, `watermrk` |
//! | 8 | 1 | format version, 1 |
//! | 9 | 1 | 1 if the close was clean, else 0 |
//! | 10 | 8 | generation, incremented by each write (u64 LE) |
//! | 18 | 8 | sequence number of the last synced commit (u64 LE) |
//! | 26 | 16 | boot id (u128 LE) |
//! | 42 | 4 | CRC-32 of the preceding bytes (u32 LE) |

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{fmt, io};

const MAGIC: &[u8; 8] = b"watermrk";
const VERSION: u8 = 1;
const ENTRY_BYTES: usize = 46;
const ENTRY_OFFSETS: [u64; 2] = [0, 4096];

/// Identifies one boot of the machine: `/proc/sys/kernel/random/boot_id` as a number.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct BootId(pub(crate) u128);

impl BootId {
    /// Differs from every real boot id.
    const NONE: Self = Self(u128::MAX);

    /// Parses 32 hexadecimal digits, with or without dashes.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let digits: String = text.trim().chars().filter(|&c| c != '-').collect();
        if digits.len() != 32 {
            return None;
        }
        u128::from_str_radix(&digits, 16).ok().map(Self)
    }
}

impl fmt::Debug for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BootId({:032x})", self.0)
    }
}

/// The contents of the watermark file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watermark {
    /// The sequence number of the last commit record that survives a power loss, or 0.
    pub(crate) synced: u64,
    /// The store was closed cleanly, and nothing was written after this watermark.
    pub clean: bool,
    /// The boot during which it was written.
    pub boot: BootId,
}

impl Watermark {
    /// The watermark of a directory whose database has not been created yet.
    pub(super) const fn uninitialized(boot: BootId) -> Self {
        Self {
            synced: 0,
            clean: true,
            boot,
        }
    }

    pub(super) fn is_uninitialized(self) -> bool {
        self == Self::uninitialized(self.boot)
    }

    /// This watermark as it would look after a power loss: unclean, and from another boot.
    pub(super) const fn as_power_loss(self) -> Self {
        Self {
            clean: false,
            boot: BootId::NONE,
            ..self
        }
    }
}

/// The watermark file, open for writing.
#[derive(Debug)]
pub(crate) struct WatermarkFile {
    file: File,
    generation: u64,
    /// Set by [`Self::mark_unsynced_lost`].
    unsynced_lost: bool,
}

impl WatermarkFile {
    /// Opens or creates the file. Also returns its watermark, unless it has no valid entry.
    pub(crate) fn open(path: &Path) -> io::Result<(Self, Option<Watermark>)> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        let newest = newest_entry(&file)?;
        let opened = Self {
            file,
            generation: newest.map_or(0, |(generation, _)| generation),
            unsynced_lost: false,
        };
        Ok((opened, newest.map(|(_, watermark)| watermark)))
    }

    /// Reads the watermark without modifying the file. Returns `None` if there is no valid entry.
    ///
    /// # Errors
    /// Fails if the file is missing or cannot be read.
    pub(crate) fn read(path: &Path) -> io::Result<Option<Watermark>> {
        Ok(newest_entry(&File::open(path)?)?.map(|(_, watermark)| watermark))
    }

    /// Whether an entry has a valid checksum, but not our magic number. Damage cannot explain that.
    ///
    /// # Errors
    /// Fails if the file is missing or cannot be read.
    pub(super) fn has_other_magic(path: &Path) -> io::Result<bool> {
        let entries = intact_entries(&File::open(path)?)?;
        Ok(entries.iter().any(|entry| !entry.starts_with(MAGIC)))
    }

    /// Writes and syncs `watermark`. If this fails, the previous watermark remains valid.
    pub(crate) fn put(&mut self, mut watermark: Watermark) -> io::Result<()> {
        if self.unsynced_lost {
            watermark = watermark.as_power_loss();
        }
        let generation = self.generation.saturating_add(1);
        let offset = ENTRY_OFFSETS[usize::from(generation % 2 == 1)];
        let entry = encode(generation, watermark);
        self.file.write_all_at(&entry, offset)?;
        self.file.sync_data()?;
        self.generation = generation;
        Ok(())
    }

    /// Makes the current watermark, and all that this handle writes later, indicate a power loss.
    pub(super) fn mark_unsynced_lost(&mut self) -> io::Result<()> {
        self.unsynced_lost = true;
        match newest_entry(&self.file)? {
            Some((_, watermark)) => self.put(watermark),
            None => Ok(()),
        }
    }

    /// Durably erases the watermark. Until a new one is written, recovery assumes that commits
    /// were lost.
    pub(super) fn clear(&self) -> io::Result<()> {
        self.file.set_len(0)?;
        self.file.sync_all()
    }
}

/// The valid entry with the highest generation, and that generation.
fn newest_entry(file: &File) -> io::Result<Option<(u64, Watermark)>> {
    let entries = intact_entries(file)?;
    let decoded = entries.iter().filter_map(decode);
    Ok(decoded.max_by_key(|&(generation, _)| generation))
}

/// The entries that are complete and have a valid checksum.
fn intact_entries(file: &File) -> io::Result<Vec<[u8; ENTRY_BYTES]>> {
    let mut entries = Vec::new();
    for offset in ENTRY_OFFSETS {
        let mut entry = [0; ENTRY_BYTES];
        match file.read_exact_at(&mut entry, offset) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => continue,
            Err(error) => return Err(error),
        }
        if entry[42..] == crc32fast::hash(&entry[..42]).to_le_bytes() {
            entries.push(entry);
        }
    }
    Ok(entries)
}

fn encode(generation: u64, watermark: Watermark) -> [u8; ENTRY_BYTES] {
    let mut entry = [0; ENTRY_BYTES];
    entry[..8].copy_from_slice(MAGIC);
    entry[8] = VERSION;
    entry[9] = u8::from(watermark.clean);
    entry[10..18].copy_from_slice(&generation.to_le_bytes());
    entry[18..26].copy_from_slice(&watermark.synced.to_le_bytes());
    entry[26..42].copy_from_slice(&watermark.boot.0.to_le_bytes());
    let crc = crc32fast::hash(&entry[..42]);
    entry[42..].copy_from_slice(&crc.to_le_bytes());
    entry
}

fn decode(entry: &[u8; ENTRY_BYTES]) -> Option<(u64, Watermark)> {
    if !entry.starts_with(MAGIC) || entry[8] != VERSION {
        return None;
    }
    let generation = u64::from_le_bytes(entry[10..18].try_into().ok()?);
    let watermark = Watermark {
        synced: u64::from_le_bytes(entry[18..26].try_into().ok()?),
        clean: entry[9] == 1,
        boot: BootId(u128::from_le_bytes(entry[26..42].try_into().ok()?)),
    };
    Some((generation, watermark))
}

#[cfg(test)]
mod tests {
    use ratelimit_golden::assert_golden;

    use super::*;

    fn watermark(synced: u64) -> Watermark {
        Watermark {
            synced,
            clean: synced.is_multiple_of(2),
            boot: BootId(7 << 100),
        }
    }

    #[test]
    fn the_last_watermark_written_is_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watermark");
        let (mut file, stored) = WatermarkFile::open(&path).unwrap();
        assert_eq!(stored, None);
        for synced in 1..6 {
            file.put(watermark(synced)).unwrap();
            assert_eq!(WatermarkFile::read(&path).unwrap(), Some(watermark(synced)));
            let (reopened, stored) = WatermarkFile::open(&path).unwrap();
            assert_eq!(stored, Some(watermark(synced)));
            file = reopened;
        }
    }

    #[test]
    fn a_damaged_entry_falls_back_to_the_previous_watermark() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watermark");
        let (mut file, _) = WatermarkFile::open(&path).unwrap();
        file.put(watermark(1)).unwrap();
        file.put(watermark(2)).unwrap();
        let read_copy = |bytes: &[u8]| {
            let copy = dir.path().join("copy");
            std::fs::write(&copy, bytes).unwrap();
            WatermarkFile::read(&copy).unwrap()
        };
        for offset in 0..ENTRY_BYTES {
            let mut bytes = std::fs::read(&path).unwrap();
            bytes[offset] ^= 0x10;
            assert_eq!(read_copy(&bytes), Some(watermark(1)), "byte {offset}");
            bytes[4096 + offset] ^= 0x10;
            assert_eq!(read_copy(&bytes), None, "byte {offset}");
            let is_foreign = WatermarkFile::has_other_magic(&dir.path().join("copy"));
            assert!(!is_foreign.unwrap(), "byte {offset}");
        }
    }

    #[test]
    fn the_entry_format_is_stable() {
        let entry = encode(3, watermark(258));
        assert_golden("disk/watermark", "entry", &entry);
        assert_eq!(decode(&entry), Some((3, watermark(258))));
    }

    #[test]
    fn boot_ids_parse_in_the_kernels_format() {
        let id = Some(BootId((10 << 120) | 255));
        let cases = [
            ("0a000000-0000-0000-0000-0000000000ff\n", id),
            ("0a0000000000000000000000000000ff", id),
            ("0a00", None),
            ("", None),
            ("zz000000-0000-0000-0000-0000000000ff", None),
        ];
        for (text, expected) in cases {
            assert_eq!(BootId::parse(text), expected, "{text:?}");
        }
    }
}
