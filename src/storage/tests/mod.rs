//! What storage promises, shown: over both stores, under every schedule, and on damaged disks.

mod conformance;
mod damage;
mod directory;
mod disks;
mod group_commit;
mod leader;
mod open;
mod recovery;
mod repair;
mod replicated;
mod retained_wal;
mod row_writer;
mod schedules;
mod slots;
