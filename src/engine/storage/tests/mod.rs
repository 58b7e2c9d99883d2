//! Tests that span several storage modules.

mod committer;
mod conformance;
mod damage;
mod disks;
mod fixtures;
mod large_journal;
mod open;
mod recovery;
mod repair;
mod replicated;
mod row_writer;
mod schedules;
mod slots;
