//! Reads the client's certificate again before a dial, so that a renewal needs no restart.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::api::Stopwatch;
use ratelimit_core::runtime::spawn_blocking;
use ratelimit_core::telemetry::{LogThrottle, error_chain};
use ratelimit_core::types::Role;
use ratelimit_transport::tls::{Credentials, is_reloadable};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::reporter::WARNING_INTERVAL;

/// How long a dial waits for the files. The disk may hang, or the runtime's threads for blocking
/// work may all be busy. The read then goes on, and a later dial gets its result.
const MAX_WAIT: Duration = Duration::from_millis(200);

/// Reloads credentials that came from files. Clones share the throttle of its warnings.
#[derive(Debug, Clone)]
pub(crate) struct CertificateReloader {
    credentials: Credentials,
    clock: Stopwatch,
    /// Locked for a whole read, so that a disk that hangs occupies only one thread.
    warnings: Arc<Mutex<LogThrottle>>,
}

impl CertificateReloader {
    /// Returns `None` if there are no files to read, or if the certificate is a node's. A node
    /// shares it with its listeners, and replaces it only on SIGHUP.
    pub(crate) fn new(credentials: &Credentials) -> Option<Self> {
        let is_node = credentials.role() == Some(Role::Node);
        (is_reloadable(credentials) && !is_node).then(|| Self {
            credentials: credentials.clone(),
            clock: Stopwatch::start(),
            warnings: Arc::new(Mutex::new(LogThrottle::new(WARNING_INTERVAL))),
        })
    }

    /// Makes later handshakes use the certificate in the files, if it is usable. Cancel safe.
    pub(super) async fn reload(self) {
        let read = async {
            let mut warnings = Arc::clone(&self.warnings).lock_owned().await;
            spawn_blocking(move || self.read_files(&mut warnings)).await
        };
        if timeout(MAX_WAIT, read).await.is_err() {
            tracing::debug!("the certificate's files are slow to read; dialing with the old one");
        }
    }

    fn read_files(&self, warnings: &mut LogThrottle) {
        match self.credentials.reload() {
            Ok(true) => tracing::info!("reloaded the client certificate"),
            Ok(false) => {}
            Err(error) => {
                if let Some(suppressed) = warnings.check(self.clock.now()) {
                    tracing::warn!(
                        error = error_chain(&error),
                        suppressed,
                        "cannot reload the client certificate; keeping the old one"
                    );
                }
            }
        }
    }
}
