//! The programs under test. Every test finds them here, so that all can run on a release's binaries.

use std::env;
use std::path::{Path, PathBuf};

/// The directory in `RATELIMIT_TEST_BINARIES`, or else that of the programs built with the tests.
pub(crate) fn bin_dir() -> PathBuf {
    let built = Path::new(env!("CARGO_BIN_EXE_ratelimitd"))
        .parent()
        .unwrap();
    env::var_os("RATELIMIT_TEST_BINARIES").map_or_else(|| built.to_owned(), PathBuf::from)
}

pub(crate) fn ratelimitd() -> PathBuf {
    Binaries::current().ratelimitd
}

pub(crate) fn ratelimitctl() -> PathBuf {
    Binaries::current().ratelimitctl
}

/// A node's `--workers`: `RATELIMIT_TEST_WORKERS`, or else two even on a small machine, to exercise
/// the state that workers share.
pub(super) fn workers() -> String {
    env::var("RATELIMIT_TEST_WORKERS").unwrap_or_else(|_| "2".to_owned())
}

/// The programs of one release.
#[derive(Debug, Clone)]
pub(crate) struct Binaries {
    pub(crate) ratelimitd: PathBuf,
    pub(crate) ratelimitctl: PathBuf,
}

impl Binaries {
    pub(crate) fn in_directory(directory: &Path) -> Self {
        Self {
            ratelimitd: directory.join("ratelimitd"),
            ratelimitctl: directory.join("ratelimitctl"),
        }
    }

    /// Those in [`bin_dir`].
    pub(crate) fn current() -> Self {
        Self::in_directory(&bin_dir())
    }
}
