//! What the commands of `ratelimitd` and `ratelimitctl` share.
//!
//! | module | responsibility |
//! |---|---|
//! | [`data_dir_owner`] | keeps root out of a data directory that belongs to a service |
//! | [`output_file`] | writes a file that the user has named |
//! | [`pages`] | the commands `completions` and `man` |
//! | [`progress`] | shows what a command is waiting for |

pub mod data_dir_owner;
pub mod output_file;
pub mod pages;
pub mod progress;
