//! What a data directory looks like, judged by the names in it before anything is opened.
//!
//! ```text
//! DIR/lock        held by the process that uses the directory
//! DIR/watermark   see `watermark.rs`
//! DIR/db/         RocksDB
//! ```

use std::io;
use std::path::{Path, PathBuf};

/// Names that an otherwise empty directory may hold: ours before the database was made, the
/// certificates that are looked for here by default, and what file systems put at the root of a
/// disk.
const NEGLIGIBLE: [&str; 4] = ["lock", "watermark", "certs", "lost+found"];

/// The paths in a data directory.
#[derive(Debug, Clone)]
pub(super) struct DataDir {
    pub(super) root: PathBuf,
    pub(super) lock: PathBuf,
    pub(super) watermark: PathBuf,
    pub(super) db: PathBuf,
}

/// What is at the path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DirContent {
    /// Nothing at all.
    Missing,
    /// A file, or something else that is no directory.
    NotADirectory,
    /// A directory without a database.
    Empty,
    /// A directory that somebody else uses for something else; a name in it.
    Foreign(String),
    /// A database without one of the files that it cannot be without.
    Incomplete(&'static str),
    /// A database that has no file of rows: its creation was interrupted before it was written whose it
    /// is, which goes into one at once.
    Uninitialized,
    /// A database, as far as names can tell.
    Database,
}

impl DataDir {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            lock: root.join("lock"),
            watermark: root.join("watermark"),
            db: root.join("db"),
        }
    }

    /// Looks at the names.
    ///
    /// # Errors
    /// The system's.
    pub(super) fn content(&self) -> io::Result<DirContent> {
        match std::fs::metadata(&self.root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(DirContent::Missing);
            }
            Err(error) => return Err(error),
            Ok(found) if !found.is_dir() => return Ok(DirContent::NotADirectory),
            Ok(_) => {}
        }
        let mut names = names_in(&self.root)?;
        if !names.iter().any(|name| name == "db") {
            names.retain(|name| !NEGLIGIBLE.contains(&name.as_str()));
            return Ok(names.pop().map_or(DirContent::Empty, DirContent::Foreign));
        }
        let names = names_in(&self.db)?;
        Ok(if names.iter().any(|name| name == "CURRENT") {
            if names.iter().any(|name| has_extension(name, "sst")) {
                DirContent::Database
            } else {
                DirContent::Uninitialized
            }
        } else if names.iter().any(|name| is_database_file(name)) {
            DirContent::Incomplete("db/CURRENT")
        } else {
            // The creation was interrupted before RocksDB had written anything that counts.
            DirContent::Empty
        })
    }
}

/// Whether no node has begun to keep anything at `path`, as far as names can tell.
pub(crate) fn is_new(path: &Path) -> bool {
    let content = DataDir::new(path).content();
    matches!(
        content,
        Ok(DirContent::Missing | DirContent::Empty | DirContent::Uninitialized)
    )
}

fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let names: io::Result<Vec<String>> = std::fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect();
    let mut names = names?;
    names.sort();
    Ok(names)
}

fn is_database_file(name: &str) -> bool {
    has_extension(name, "sst") || has_extension(name, "log")
}

fn has_extension(name: &str, wanted: &str) -> bool {
    let extension = Path::new(name).extension();
    extension.is_some_and(|extension| extension.eq_ignore_ascii_case(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_judged_by_the_names_in_it() {
        let cases: [(&[&str], DirContent); 11] = [
            (&[], DirContent::Empty),
            (&["lost+found/x", "lock", "watermark"], DirContent::Empty),
            (&["certs/ca.key"], DirContent::Empty),
            (&["notes.txt"], DirContent::Foreign("notes.txt".into())),
            (
                &["PG_VERSION", "lock"],
                DirContent::Foreign("PG_VERSION".into()),
            ),
            (&["db/LOG"], DirContent::Empty),
            (&["db/MANIFEST-000001"], DirContent::Empty),
            (
                &["db/000012.sst", "db/MANIFEST-000005"],
                DirContent::Incomplete("db/CURRENT"),
            ),
            (&["db/000012.log"], DirContent::Incomplete("db/CURRENT")),
            (&["db/CURRENT", "db/000004.log"], DirContent::Uninitialized),
            (
                &["db/CURRENT", "db/000009.sst", "anything"],
                DirContent::Database,
            ),
        ];
        for (files, expected) in cases {
            let dir = tempfile::tempdir().unwrap();
            for file in files {
                let path = dir.path().join(file);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, b"").unwrap();
            }
            let content = DataDir::new(dir.path()).content().unwrap();
            assert_eq!(content, expected, "{files:?}");
        }
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, b"").unwrap();
        assert_eq!(
            DataDir::new(&file).content().unwrap(),
            DirContent::NotADirectory
        );
        let missing = dir.path().join("missing");
        assert_eq!(
            DataDir::new(&missing).content().unwrap(),
            DirContent::Missing
        );
    }
}
