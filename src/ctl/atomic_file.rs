//! A file that replaces its destination only once it is complete.

use std::fs::File;
use std::io;
use std::path::Path;

use tempfile::NamedTempFile;

use crate::error::{CliError, Exit};

/// A temporary file beside its destination, which only its owner can read. Dropping it deletes it.
#[derive(Debug)]
pub(crate) struct AtomicFile<'a> {
    path: &'a Path,
    temporary: NamedTempFile,
}

impl<'a> AtomicFile<'a> {
    pub(crate) fn create(path: &'a Path) -> Result<Self, CliError> {
        // Renaming over a device or a link would replace it instead of writing to it.
        if path.symlink_metadata().is_ok_and(|it| !it.is_file()) {
            let message = format!("{} is not a regular file", path.display());
            let hint = "name a new file, or one that may be replaced";
            return Err(CliError::message(Exit::Usage, message).hint(hint));
        }
        let temporary =
            NamedTempFile::new_in(directory_of(path)).map_err(|error| write_error(path, error))?;
        Ok(Self { path, temporary })
    }

    pub(crate) fn as_file(&self) -> &File {
        self.temporary.as_file()
    }

    pub(crate) fn write_error(&self, error: io::Error) -> CliError {
        write_error(self.path, error)
    }

    /// Replaces the destination durably.
    pub(crate) fn commit(self) -> Result<(), CliError> {
        let Self { path, temporary } = self;
        let replace = || {
            temporary.as_file().sync_all()?;
            temporary.persist(path)?;
            File::open(directory_of(path))?.sync_all()
        };
        replace().map_err(|error| write_error(path, error))
    }
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    parent.unwrap_or_else(|| Path::new("."))
}

fn write_error(path: &Path, error: io::Error) -> CliError {
    let context = format!("cannot write {}", path.display());
    CliError::usage(anyhow::Error::new(error).context(context))
}
