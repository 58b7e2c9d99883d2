//! The `--watch` flag.

use std::time::Duration;

use tokio::select;
use tokio::signal::ctrl_c;
use tokio::time::sleep;

use crate::error::{CliError, Exit};
use crate::output::{self, Output, Render};

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct WatchArgs {
    /// Refresh the output until you press Ctrl-C, every 2 seconds or every SECONDS
    #[arg(
        long,
        value_name = "SECONDS",
        num_args = 0..=1,
        default_missing_value = "2",
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    watch: Option<u64>,
}

impl WatchArgs {
    /// Prints the result of `fetch` once, or repeatedly with `--watch`. Only an error of the first
    /// call ends the command; later errors are printed.
    pub(crate) async fn print<R: Render>(
        self,
        output: Output,
        mut fetch: impl AsyncFnMut() -> Result<R, CliError>,
    ) -> Result<Exit, CliError> {
        let Some(seconds) = self.watch else {
            output.print(&fetch().await?)?;
            return Ok(Exit::Success);
        };

        let mut is_first = true;
        loop {
            let result = select! {
                result = fetch() => result,
                _ = ctrl_c() => return Ok(Exit::Success),
            };
            match result {
                Ok(value) => output.redraw(&value)?,
                Err(error) if is_first => return Err(error),
                Err(error) => output::eprint_line(&format!("error: {error}")),
            }
            is_first = false;

            select! {
                () = sleep(Duration::from_secs(seconds)) => {}
                _ = ctrl_c() => return Ok(Exit::Success),
            }
        }
    }
}
