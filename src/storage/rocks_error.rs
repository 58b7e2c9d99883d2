//! What RocksDB and the system say, as errors of the store.

use std::error::Error;

use rocksdb::ErrorKind;

use super::store::{StoreError, StoreOp};

/// What RocksDB said, by what can be done about it.
pub(super) fn of_rocks(operation: StoreOp, error: rocksdb::Error) -> StoreError {
    let text = error.to_string();
    if text.contains("No space left on device") || text.contains("Disk quota exceeded") {
        return StoreError::Full {
            operation,
            source: error.into(),
        };
    }
    if operation == StoreOp::Read && error.kind() == ErrorKind::Corruption {
        return StoreError::Unreadable {
            source: error.into(),
        };
    }
    StoreError::Failed {
        operation,
        source: error.into(),
    }
}

/// What RocksDB said when it read the meta value `name`, or those that begin so. Only damage to it asks for
/// a new directory.
pub(super) fn of_meta(name: &str, error: rocksdb::Error) -> StoreError {
    if error.kind() == ErrorKind::Corruption {
        let name = name.to_owned();
        return StoreError::MetaUnreadable { name };
    }
    of_rocks(StoreOp::Read, error)
}

/// What the system said, by what can be done about it.
pub(super) fn of_io(operation: StoreOp, error: std::io::Error) -> StoreError {
    if error.kind() == std::io::ErrorKind::StorageFull {
        return StoreError::Full {
            operation,
            source: error.into(),
        };
    }
    StoreError::Failed {
        operation,
        source: error.into(),
    }
}

/// Whether the system only refused to open a file, which says nothing of what is in it.
pub(super) fn is_no_damage(error: &(dyn Error + 'static)) -> bool {
    let text = error.to_string();
    let barred = ["Permission denied", "Too many open files"];
    barred.iter().any(|words| text.contains(words)) || error.source().is_some_and(is_no_damage)
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, Options};

    use super::*;

    #[test]
    fn a_meta_value_that_cannot_be_read_now_is_not_taken_for_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let read = || {
            let opened = DB::open_for_read_only(&Options::default(), dir.path(), false);
            of_meta("register/", opened.unwrap_err())
        };
        let failed = read();
        assert!(matches!(failed, StoreError::Failed { .. }), "{failed:?}");
        std::fs::write(dir.path().join("CURRENT"), "cut off").unwrap();
        let damaged = read();
        let is_told =
            matches!(&damaged, StoreError::MetaUnreadable { name } if name == "register/");
        assert!(is_told, "{damaged:?}");
    }
}
