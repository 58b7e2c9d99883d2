//! The buckets of up to four limits: in 40 bytes while they are few, which are 3, or 12 of a single
//! limit; when they are not, in more steps or as a run with a ring if they are one limit's, else in one
//! vector.
//!
//! Only a container: it keeps each limit's buckets in order of start and none with zero permits.
//! What they mean is [`super::window`]'s and [`super::key_state`]'s.

#![expect(
    clippy::inline_always,
    reason = "they are part of the one run of code that is a check under a single limit"
)]

mod cell;
mod edit;
mod list;
mod lists;
mod run;
mod steps;
#[cfg(test)]
mod tests;

pub(super) use lists::BucketLists;
pub(super) use steps::Steps;
