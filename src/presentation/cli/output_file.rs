//! The rule for writing a file that the user has named, for the commands of both binaries.
//!
//! A command replaces only what it could have written itself. So `override export ca.key` is
//! refused, and so is a backup over that of another cluster, unless `--force` is given.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Seek as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use ratelimit_engine::backup::{BackupFileError, cluster_of_backup};
use ratelimit_transport::atomic_file::{AtomicFile, IfExists, Readers};
use serde_json::Value;
use strum::Display;

/// How much of a file is read to recognise it. This holds the longest line of an export.
const HEAD_BYTES: u64 = 16 << 10;

/// The option `--force` of a command that writes a file.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct ReplaceArgs {
    /// Replace an existing file, whatever it contains
    #[arg(long)]
    force: bool,
}

/// What a command writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
pub enum FileKind {
    /// The file of `backup`.
    #[strum(to_string = "a backup")]
    Backup,
    /// The file of `override export`.
    #[strum(to_string = "an export of overrides")]
    Export,
    /// The file of `debug load --history`.
    #[strum(to_string = "a history of checks")]
    History,
    /// A page of `man`.
    #[strum(to_string = "a man page")]
    ManPage,
}

impl FileKind {
    /// Whether a file that starts with `head` is of this kind.
    fn matches(self, head: &[u8]) -> bool {
        match self {
            Self::Backup => cluster_of_backup(head) != Err(BackupFileError::NotABackup),
            Self::Export => first_line_has_field(head, "layer"),
            Self::History => first_line_has_field(head, "sent_ns"),
            Self::ManPage => {
                let mut lines = head.split(|&byte| byte == b'\n');
                lines.any(|line| line.starts_with(b".TH "))
            }
        }
    }
}

/// Whether the first line is one of our JSON objects about a key, and has `field`. A line of the
/// audit log can have the same fields, but does not start with the policy.
fn first_line_has_field(head: &[u8], field: &str) -> bool {
    let line = head.split(|&byte| byte == b'\n').next().unwrap_or_default();
    let object = serde_json::from_slice::<Value>(line).unwrap_or_default();
    line.starts_with(br#"{"policy":"#) && object.get(field).is_some()
}

/// Why a file was not written.
#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    /// Replacing the file would lose its contents.
    #[error("{} {reason}; name another file, or pass --force to replace it", path.display())]
    Refused {
        /// The existing file.
        path: PathBuf,
        /// Completes a sentence about the file.
        reason: String,
    },
    /// The path is a directory, a device or a link.
    #[error("{} is not a regular file; name a new file", .0.display())]
    NotAFile(PathBuf),
    /// The file cannot be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// A path at which a command may write a file of its kind.
#[derive(Debug)]
pub struct OutputFile {
    path: PathBuf,
    kind: FileKind,
    replace: ReplaceArgs,
}

impl OutputFile {
    /// Checks that writing at `path` loses nothing, and changes nothing yet. Call it before any
    /// lengthy work.
    ///
    /// # Errors
    /// [`OutputError::Refused`] if the file is of another kind or unreadable, unless it is forced.
    pub fn new(path: &Path, kind: FileKind, replace: ReplaceArgs) -> Result<Self, OutputError> {
        let path = path.to_owned();
        let file = Self {
            path,
            kind,
            replace,
        };
        file.head_to_replace()?;
        Ok(file)
    }

    /// Creates or truncates the file, so that it can be read while it grows. It may be a pipe.
    ///
    /// # Errors
    /// [`OutputError::Write`].
    pub fn create(&self) -> Result<File, OutputError> {
        File::create(&self.path).map_err(|error| self.write_error(error))
    }

    /// Writes the whole file.
    ///
    /// # Errors
    /// [`OutputError::Write`].
    pub fn write(&self, contents: &[u8]) -> Result<(), OutputError> {
        std::fs::write(&self.path, contents).map_err(|error| self.write_error(error))
    }

    /// Begins a file that takes this one's place only once it is complete. If there was none, only
    /// its owner can read it.
    ///
    /// # Errors
    /// [`OutputError::NotAFile`], because renaming would replace a device or a link instead of
    /// writing to it, and [`OutputError::Write`].
    pub fn create_atomic(self) -> Result<PendingOutput, OutputError> {
        let names_directory = self.path.as_os_str().as_encoded_bytes().ends_with(b"/");
        if names_directory || self.path.symlink_metadata().is_ok_and(|it| !it.is_file()) {
            return Err(OutputError::NotAFile(self.path));
        }
        let temporary =
            AtomicFile::new(&self.path, Readers::Owner).map_err(|error| self.write_error(error))?;
        Ok(PendingOutput {
            destination: self,
            temporary,
        })
    }

    /// Returns the start of the existing file, or `None` if there is nothing to protect. Fails if
    /// the file is of another kind.
    fn head_to_replace(&self) -> Result<Option<Vec<u8>>, OutputError> {
        let file_type = match self.path.metadata() {
            Ok(metadata) => metadata.file_type(),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.write_error(error)),
        };
        if file_type.is_fifo() || file_type.is_char_device() {
            return Ok(None);
        }
        if !file_type.is_file() {
            return Err(OutputError::NotAFile(self.path.clone()));
        }
        if self.replace.force {
            return Ok(None);
        }

        let head = File::open(&self.path)
            .and_then(|file| read_head(&file))
            .map_err(|error| self.refusal(format!("exists, and cannot be read ({error})")))?;
        if head.is_empty() {
            Ok(None)
        } else if self.kind.matches(&head) {
            Ok(Some(head))
        } else {
            Err(self.refusal(format!("is not {}", self.kind)))
        }
    }

    /// Fails unless a file that starts with `new` is a later version of the existing one.
    ///
    /// After a cluster has lost its data, a scheduled job would otherwise replace the last good
    /// copy with that of the new, empty cluster.
    fn check_successor(&self, new: &[u8]) -> Result<(), OutputError> {
        let Some(old) = self.head_to_replace()? else {
            return Ok(());
        };
        if new.is_empty() {
            return Err(self.refusal("has entries, but there are none to write now"));
        }
        if self.kind != FileKind::Backup {
            return Ok(());
        }
        match cluster_of_backup(&old) {
            Ok(cluster) if cluster_of_backup(new) == Ok(cluster) => Ok(()),
            Ok(cluster) => {
                Err(self.refusal(format!("is a backup of another cluster, {cluster:032x}")))
            }
            Err(_) => Err(self.refusal("is a backup that this release cannot read")),
        }
    }

    fn refusal(&self, reason: impl Into<String>) -> OutputError {
        OutputError::Refused {
            path: self.path.clone(),
            reason: reason.into(),
        }
    }

    fn write_error(&self, source: io::Error) -> OutputError {
        let path = self.path.clone();
        OutputError::Write { path, source }
    }
}

fn read_head(mut file: &File) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    file.rewind()?;
    file.take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// Output that has not replaced its destination yet. Dropping it discards it.
#[derive(Debug)]
pub struct PendingOutput {
    destination: OutputFile,
    temporary: AtomicFile,
}

impl PendingOutput {
    /// The file to write to.
    pub const fn as_file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Describes a failure to write to [`as_file`](Self::as_file).
    pub fn write_error(&self, error: io::Error) -> OutputError {
        self.destination.write_error(error)
    }

    /// Replaces the destination durably.
    ///
    /// # Errors
    /// [`OutputError::Refused`] if the new file is empty and the old one is not, or if they are
    /// backups of different clusters, unless it is forced. Otherwise [`OutputError::Write`].
    pub fn commit(self) -> Result<(), OutputError> {
        let Self {
            destination,
            temporary,
        } = self;
        let write_error = |error| destination.write_error(error);
        let head = read_head(temporary.as_file()).map_err(write_error)?;
        destination.check_successor(&head)?;
        temporary.commit(IfExists::Replace).map_err(write_error)
    }
}
