//! The comment in which a policy file records the version that it was edited from.

use std::io;
use std::path::Path;

use ratelimit_client::admin::ActivePolicies;
use ratelimit_core::text;
use ratelimit_transport::atomic_file::{self, IfExists, Readers};

/// Some editors put this in front of the first line.
const BYTE_ORDER_MARK: char = '\u{feff}';

const PREFIX: &str = "# policy-version: ";

/// Returns `text` with the version of `active` as its first line, in place of any earlier one.
pub(super) fn insert(active: &ActivePolicies, text: &str) -> String {
    let tag = active.tag();
    let purpose = "keep this line, so that `policy apply` cannot undo someone else's change";
    format!("{PREFIX}{tag} ({purpose})\n{}", remove(text))
}

/// Returns `text` without its version line.
pub(super) fn remove(text: &str) -> String {
    let lines = text
        .trim_start_matches(BYTE_ORDER_MARK)
        .split_inclusive('\n');
    lines.filter(|line| !line.starts_with(PREFIX)).collect()
}

/// Returns the tag that `text` records, which may be malformed.
pub(super) fn find(text: &str) -> Option<&str> {
    let mut lines = text.trim_start_matches(BYTE_ORDER_MARK).lines();
    let rest = lines.find_map(|line| line.strip_prefix(PREFIX))?;
    rest.split(' ').next()
}

/// Records the version of `active` in the file at `path`, which is replaced atomically.
pub(super) fn update_file(path: &Path, active: &ActivePolicies) -> io::Result<()> {
    let path = path.canonicalize()?;
    let metadata = path.metadata()?;
    let is_writable = metadata.is_file() && !metadata.permissions().readonly();
    if !is_writable {
        return Err(io::Error::other("it is not a writable file"));
    }

    // Read again, because the file may have been edited during the prompt.
    let text = text::read_to_string(&path)?;
    // Under sudo, the directory's owner may have put a link to one of root's files in its place.
    if find(&text).is_none() {
        return Err(io::Error::other("it no longer has a version line"));
    }

    let text = insert(active, &text);
    // The file keeps its mode, and gains no secret.
    atomic_file::write(&path, &text, Readers::Everybody, IfExists::Replace)
}

#[cfg(test)]
mod tests {
    use ratelimit_client::admin::PolicyTag;

    use super::*;

    #[test]
    fn a_link_that_has_taken_the_place_of_the_file_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        let link = dir.path().join("limits.toml");
        std::fs::write(&secret, "root's").unwrap();
        std::os::unix::fs::symlink(&secret, &link).unwrap();

        update_file(&link, &ActivePolicies::default()).unwrap_err();
        assert_eq!(std::fs::read_to_string(&secret).unwrap(), "root's");
    }

    #[test]
    fn a_file_records_exactly_one_version() {
        let active = ActivePolicies {
            version: 7,
            hash: 0xab,
            ..ActivePolicies::default()
        };
        let edited = "\u{feff}# Ours\r\n# policy-version: 6-01\r\nmax_policies = 9\r\n";
        assert_eq!(find(edited), Some("6-01"));
        let text = insert(&active, edited);
        assert_eq!(
            find(&text).and_then(PolicyTag::parse),
            Some(PolicyTag {
                version: 7,
                hash: 0xab
            })
        );
        assert_eq!(remove(&text), "# Ours\r\nmax_policies = 9\r\n");
        assert_eq!(find(&remove(&text)), None);
    }
}
