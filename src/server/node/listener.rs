//! The TCP listeners of the HTTP and Redis frontends. Each worker gets its own socket for each
//! address.

use std::net::SocketAddr;
use std::sync::Arc;

use ratelimit_cluster::StartError;
use ratelimit_cluster::proxy::BoxedTask;
use ratelimit_transport::endpoint::bind_tcp;
use tokio::net::TcpListener;

use crate::frontend::tcp;
use crate::{Dispatcher, ShutdownSignal, TcpFrontend};

/// Serves one frontend on one socket until the signal fires. If several threads call it at once,
/// they share the incoming connections.
pub(super) type ServeFn = Arc<dyn Fn(Dispatcher, ShutdownSignal) -> BoxedTask<()> + Send + Sync>;

/// Bound sockets that are not being served yet.
pub(super) struct Listeners {
    by_worker: Vec<Vec<ServeFn>>,
}

impl Listeners {
    pub(super) fn new(workers: usize) -> Self {
        Self {
            by_worker: vec![Vec::new(); workers],
        }
    }

    /// Binds `address` for `frontend` and returns the actual address, which differs if the port is
    /// 0.
    pub(super) fn bind<F: TcpFrontend>(
        &mut self,
        address: SocketAddr,
        frontend: &Arc<F>,
    ) -> Result<SocketAddr, StartError> {
        let sockets = bind_tcp(address, self.by_worker.len()).map_err(StartError::Listen)?;
        let address = sockets[0].local_addr().unwrap_or(address);
        for (worker, socket) in self.by_worker.iter_mut().zip(sockets) {
            let frontend = Arc::clone(frontend);
            worker.push(Arc::new(move |dispatcher, shutdown| {
                let socket = socket.try_clone();
                let frontend = Arc::clone(&frontend);
                Box::pin(async move {
                    match socket.and_then(TcpListener::from_std) {
                        Ok(listener) => tcp::serve(listener, frontend, dispatcher, shutdown).await,
                        Err(error) => {
                            tracing::error!(%address, %error, protocol = F::NAME, "cannot listen");
                        }
                    }
                })
            }));
        }
        Ok(address)
    }

    /// The sockets of all workers.
    pub(super) fn all(&self) -> Vec<ServeFn> {
        self.by_worker.concat()
    }

    pub(super) fn into_per_worker(self) -> Vec<Vec<ServeFn>> {
        self.by_worker
    }
}
