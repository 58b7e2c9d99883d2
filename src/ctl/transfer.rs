//! What `backup` and `restore` share while they transfer rows.

use std::time::Duration;

use ratelimit_presentation::cli::progress::eprint_status;

use crate::format::{bar, percent};

/// The timeout of a request that carries rows, for which a node reads or writes its disk.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

const BAR_WIDTH: u16 = 30;

/// Draws a progress bar, if stderr is a terminal.
pub(crate) fn show_progress(activity: &str, done: u64, total: u64) {
    let filled = bar(done, total, BAR_WIDTH);
    let width = usize::from(BAR_WIDTH);
    let share = percent(done, total);
    eprint_status(&format!("{activity} [{filled:width$}] {share}"));
}
