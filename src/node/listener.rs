//! The protocols that a node speaks beside QUIC: where each listens, shared out over the workers.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;

use super::error::StartError;
use crate::server::{Backend, BoxedTask, Server, ShutdownSignal, TcpFrontend, serve_tcp};
use crate::transport::endpoint::bind_tcp;

/// Serves one protocol on one socket until told to stop, inside the caller's runtime. Who calls it while another
/// one serves there shares the connections with that one.
pub(super) type ServeFn<S> =
    Arc<dyn Fn(Arc<Server<S>>, ShutdownSignal) -> BoxedTask<()> + Send + Sync>;

/// One protocol on one address.
pub(super) struct BoundListener<S> {
    address: SocketAddr,
    /// One for each worker that has not begun yet.
    workers: Vec<ServeFn<S>>,
}

impl<S: Backend> BoundListener<S> {
    /// Binds `address` for so many workers, which will serve `protocol` there.
    ///
    /// # Errors
    /// [`StartError::Listen`].
    pub(super) fn bind<P: TcpFrontend<S>>(
        address: SocketAddr,
        workers: usize,
        protocol: &Arc<P>,
    ) -> Result<Self, StartError> {
        let sockets = bind_tcp(address, workers).map_err(StartError::Listen)?;
        let address = sockets
            .first()
            .and_then(|socket| socket.local_addr().ok())
            .unwrap_or(address);
        let workers = sockets.into_iter().map(|socket| -> ServeFn<S> {
            let protocol = Arc::clone(protocol);
            Arc::new(move |server, stopping| {
                let (socket, protocol) = (socket.try_clone(), Arc::clone(&protocol));
                Box::pin(async move {
                    match socket.and_then(TcpListener::from_std) {
                        Ok(listener) => serve_tcp(server, listener, protocol, stopping).await,
                        Err(error) => {
                            tracing::error!(%address, %error, protocol = P::NAME, "cannot listen");
                        }
                    }
                })
            })
        });
        Ok(Self {
            address,
            workers: workers.collect(),
        })
    }

    /// Where it listens.
    pub(super) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// What all workers are to run that have not begun yet.
    pub(super) fn workers(&self) -> &[ServeFn<S>] {
        &self.workers
    }

    /// What the next worker is to run.
    pub(super) fn next_worker(&mut self) -> Option<ServeFn<S>> {
        self.workers.pop()
    }
}

impl<S> std::fmt::Debug for BoundListener<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Edge")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}
