//! Conversion of RocksDB and I/O errors to [`StoreError`].

use std::error::Error;
use std::io;

use rocksdb::ErrorKind;

use crate::storage::store::{StoreError, StoreOp};

/// Returns a function for `map_err` that classifies a RocksDB error from `operation`.
pub(super) fn from_rocksdb(operation: StoreOp) -> impl Fn(rocksdb::Error) -> StoreError {
    move |error| {
        // RocksDB exposes the operating system's error only as text.
        let kind = error.kind();
        let message = error.to_string();
        let source = error.into();
        if message.contains("No space left on device") || message.contains("Disk quota exceeded") {
            StoreError::Full { operation, source }
        } else if operation == StoreOp::Read && kind == ErrorKind::Corruption {
            StoreError::Unreadable { source }
        } else {
            StoreError::Failed { operation, source }
        }
    }
}

/// Returns a function for `map_err` that classifies an I/O error from `operation`.
pub(super) fn from_io(operation: StoreOp) -> impl Fn(io::Error) -> StoreError {
    move |error| {
        let is_full = error.kind() == io::ErrorKind::StorageFull;
        let source = error.into();
        if is_full {
            StoreError::Full { operation, source }
        } else {
            StoreError::Failed { operation, source }
        }
    }
}

/// Classifies an error from reading the meta value, or prefix of values, `name`. Only corruption
/// counts as damage, because that error advises the operator to discard the directory.
pub(super) fn from_meta_read(name: &str, error: rocksdb::Error) -> StoreError {
    if error.kind() == ErrorKind::Corruption {
        meta_unreadable(name)
    } else {
        from_rocksdb(StoreOp::Read)(error)
    }
}

pub(super) fn meta_unreadable(name: &str) -> StoreError {
    let name = name.to_owned();
    StoreError::MetaUnreadable { name }
}

pub(super) fn bad_key_length() -> StoreError {
    let source = "a key has the wrong length".into();
    StoreError::Unreadable { source }
}

/// Whether the operating system refused to open a file, which does not mean that it is damaged.
pub(crate) fn is_access_error(error: &(dyn Error + 'static)) -> bool {
    let message = error.to_string();
    message.contains("Permission denied")
        || message.contains("Too many open files")
        || error.source().is_some_and(is_access_error)
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, Options};

    use super::*;

    #[test]
    fn only_corruption_counts_as_a_damaged_meta_value() {
        let dir = tempfile::tempdir().unwrap();
        let read_error = || {
            let result = DB::open_for_read_only(&Options::default(), dir.path(), false);
            from_meta_read("acceptor/", result.unwrap_err())
        };
        let error = read_error();
        assert!(matches!(error, StoreError::Failed { .. }), "{error:?}");
        std::fs::write(dir.path().join("CURRENT"), "truncated").unwrap();
        let error = read_error();
        assert!(
            matches!(&error, StoreError::MetaUnreadable { name } if name == "acceptor/"),
            "{error:?}"
        );
    }
}
