//! Keys that look like a range or a prefix, such as `203.0.113.0/24` or `crawler-*`.
//!
//! Every command applies to one key. The node refuses to store anything for such a key, unless it
//! is `--literal`. It does check, read and remove it, so those commands must not leave the
//! impression that they have covered a range.

use clap::ArgMatches;
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::policy::looks_like_other_keys;

use crate::error::Exit;
use crate::format::escape_key;
use crate::output::{Page, eprint_line};

/// The ids of the arguments that hold keys. `pairs` alternates between policies and keys.
const KEY_ARGUMENTS: [&str; 2] = ["key", "pairs"];

pub(crate) const EXACT_NAMES: &str = "names must match exactly: a hash needs --key-hash, and a \
    prefix or a range covers no other keys";

/// Only the node knows the cluster's `ipv6_prefix`. With another, what we say is still true.
fn is_pattern(key: &str) -> bool {
    looks_like_other_keys(key, Ipv6Prefix::default())
}

/// Prints a note for each such key of a command that has succeeded, whichever command that is.
pub(crate) fn note_keys(mut matches: &ArgMatches) {
    while let Some((_, subcommand)) = matches.subcommand() {
        matches = subcommand;
    }
    if matches!(matches.try_get_one("literal"), Ok(Some(true))) {
        return;
    }
    let values_of = |id| matches.try_get_many::<String>(id).ok().flatten();
    let keys = KEY_ARGUMENTS.into_iter().filter_map(values_of).flatten();
    for key in keys.filter(|key| is_pattern(key)) {
        let key = escape_key(key);
        eprint_line(&format!(
            "note: {key} was taken literally, as one key; it covers no other keys"
        ));
    }
}

/// Whether a command that removes something from a key has done what was typed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    /// It has removed something, or the key is an ordinary one that had nothing.
    Done,
    /// It has removed nothing, and the keys that were meant still have theirs.
    MissedPattern,
}

impl Removal {
    pub(crate) fn of(key: &str, has_removed: bool) -> Self {
        if !has_removed && is_pattern(key) {
            Self::MissedPattern
        } else {
            Self::Done
        }
    }

    /// Explains why the command has failed, if it has.
    pub(crate) fn render(self, page: &mut Page) {
        if self == Self::MissedPattern {
            page.line(EXACT_NAMES);
        }
    }

    pub(crate) fn exit(self) -> Exit {
        Exit::success_if(self == Self::Done)
    }
}
