//! Confirmation prompts.

use std::io::{self, IsTerminal};

use ratelimit_presentation::cli::progress::eprint_status;

use crate::error::{CliError, Exit};

/// Prompts with `question` unless `--yes` was passed.
///
/// # Errors
/// Fails if the user declines, or if there is no terminal to prompt on.
pub(crate) async fn confirm(question: &str, yes: bool) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        let message = "confirmation required, but stdin or stderr is not a terminal";
        return Err(CliError::message(Exit::Usage, message).hint("pass --yes to confirm"));
    }

    eprint_status(&format!("{question} [y/N] "));
    let reply = read_in_background(|| io::stdin().lines().next().transpose()).await?;
    if is_yes(&reply.unwrap_or_default()) {
        Ok(())
    } else {
        let message = "aborted; nothing was changed";
        Err(CliError::message(Exit::Negative, message))
    }
}

/// Runs `read` on another thread, so that the runtime keeps its connections alive meanwhile.
async fn read_in_background<T: Send + 'static>(
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, CliError> {
    tokio::task::spawn_blocking(read)
        .await
        .map_err(CliError::internal)?
        .map_err(CliError::internal)
}

fn is_yes(reply: &str) -> bool {
    matches!(reply.trim().to_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_tasks_run_while_waiting_for_input() {
        let (tx, rx) = std::sync::mpsc::sync_channel(1);
        tokio::spawn(async move { tx.send(()).unwrap() });
        let wait_for_task = move || rx.recv().map_err(io::Error::other);
        assert!(read_in_background(wait_for_task).await.is_ok());
    }

    #[tokio::test]
    async fn only_y_and_yes_confirm() {
        for reply in ["y\n", "YES\n"] {
            assert!(is_yes(reply), "{reply:?}");
        }
        for reply in ["", "\n", "n\n", "yeah\n"] {
            assert!(!is_yes(reply), "{reply:?}");
        }
        assert!(confirm("?", true).await.is_ok());
    }
}
