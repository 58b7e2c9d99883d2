//! Whether the node should be asked, told to those who watch it.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::edge::Edge;
use crate::server::Backend;

/// Time between two looks.
const PERIOD: Duration = Duration::from_secs(1);

/// What is told of it, looked at again and again until the node stops; `None` before the first look has
/// ended. Runs on the caller's runtime.
pub(super) fn told<S: Backend>(edge: Edge<S>) -> watch::Receiver<Option<bool>> {
    let (tell, told) = watch::channel(None);
    tokio::spawn(async move {
        let mut stop = std::pin::pin!(edge.stopping.triggered());
        loop {
            let ready = edge.unready().await.is_empty();
            tell.send_if_modified(|before| before.replace(ready) != Some(ready));
            tokio::select! {
                // Both arms are cancel safe.
                () = stop.as_mut() => break,
                () = sleep(PERIOD) => {}
            }
        }
        tell.send_replace(Some(false));
    });
    told
}
