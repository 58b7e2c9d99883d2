//! The connections over which requests are passed on: one to each owner from each worker, so that
//! an answer wakes no other thread than the one that waits for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::Duration;

use parking_lot::Mutex;

use crate::client::peer::{PeerBacklog, PeerClient, PeerClientConfig};
use crate::client::peer_request::EncodedRequest;
use crate::client::{Error, Handshake};
use crate::cluster::peer::{LocalPeer, decode_requests_welcome};
use crate::protocol::client::ResponseBody;
use crate::protocol::hello::{ALPN_CLIENT, ALPN_PEER};
use crate::transport::CertError;
use crate::transport::endpoint::client_config;
use crate::transport::tls::Credentials;
use crate::types::NodeId;

/// How a node `own` connects to others: what it asks is not passed on again.
///
/// # Errors
/// [`CertError`], if the credentials cannot be used.
pub(crate) fn peer_setup(
    credentials: &Credentials,
    own: &LocalPeer,
) -> Result<PeerClientConfig, CertError> {
    Ok(PeerClientConfig {
        config: client_config(credentials, ALPN_PEER)?,
        handshake: Handshake {
            hello: own.requests_hello().into(),
            decode_reply: decode_requests_welcome,
        },
        bind_ip: own.source_ip,
    })
}

/// How a node `own` connects to others that are to ask an owner for it: as clients do. They know it for a
/// node by its certificate, and pass what it asks on to the owner only.
///
/// # Errors
/// [`CertError`], if the credentials cannot be used.
pub(crate) fn relay_setup(
    credentials: &Credentials,
    own: &LocalPeer,
) -> Result<PeerClientConfig, CertError> {
    Ok(PeerClientConfig {
        config: client_config(credentials, ALPN_CLIENT)?,
        handshake: Handshake::client(),
        bind_ip: own.source_ip,
    })
}

/// The connections of all workers.
#[derive(Debug)]
pub(super) struct PeerPool {
    setup: PeerClientConfig,
    /// Most checks that wait for one node.
    checks_max: usize,
    /// By the thread whose runtime runs it, and the node at the other end.
    clients: Mutex<HashMap<(ThreadId, NodeId), PooledClient>>,
}

#[derive(Debug)]
struct PooledClient {
    address: Arc<str>,
    client: Arc<PeerClient>,
    /// The same for all workers.
    backlog: Arc<PeerBacklog>,
}

/// Why a request has no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum ForwardError {
    /// Too much waits for this owner; nothing was sent.
    #[error("too much waits for the owner")]
    Overloaded,
    /// Nobody knows where the owner is; nothing was sent.
    #[error("the owner's address is not known")]
    NoAddress,
    /// Nothing was sent.
    #[error("the owner was not asked")]
    NotSent(#[source] Error),
    /// The connection was lost with the request on its way: it may have been carried out.
    #[error("the connection was lost before the owner answered")]
    Lost,
    /// It may have been carried out.
    #[error("the owner did not answer")]
    InDoubt(#[source] Error),
}

impl From<Error> for ForwardError {
    fn from(error: Error) -> Self {
        match error {
            Error::Overloaded => Self::Overloaded,
            Error::ConnectionLost => Self::Lost,
            // What was sent before its tasks ended is lost; this was not.
            error @ Error::Closed => Self::NotSent(error),
            error if error.maybe_counted() => Self::InDoubt(error),
            error => Self::NotSent(error),
        }
    }
}

impl PeerPool {
    /// No connections yet; at most `checks_max` checks wait for one node, over all workers.
    pub(super) fn new(setup: PeerClientConfig, checks_max: usize) -> Self {
        Self {
            setup,
            checks_max,
            clients: Mutex::default(),
        }
    }

    /// Asks the node at `address`. Must be awaited inside a tokio runtime that runs on one thread.
    pub(super) async fn ask(
        &self,
        (node, address): (NodeId, Arc<str>),
        request: EncodedRequest,
        after: Duration,
    ) -> Result<ResponseBody, ForwardError> {
        // Held to the end: a node that leaves still answers what it was asked.
        let client = self.client(node, address);
        Ok(client.request(request, after)?.await?)
    }

    /// This thread's connection to the node.
    fn client(&self, node: NodeId, address: Arc<str>) -> Arc<PeerClient> {
        let key = (std::thread::current().id(), node);
        let mut clients = self.clients.lock();
        if let Some(peer) = clients.get(&key)
            && peer.address == address
            && !peer.client.is_closed()
        {
            return Arc::clone(&peer.client);
        }
        let backlog = clients.iter().find(|((_, it), _)| *it == node);
        let backlog = backlog.map_or_else(
            || Arc::new(PeerBacklog::new(self.checks_max)),
            |(_, peer)| Arc::clone(&peer.backlog),
        );
        // Those of threads that have ended go too.
        clients.retain(|_, peer| !peer.client.is_closed());
        let client = PeerClient::new(&address, self.setup.clone(), Arc::clone(&backlog));
        let client = Arc::new(client);
        let peer = PooledClient {
            address,
            client: Arc::clone(&client),
            backlog,
        };
        clients.insert(key, peer);
        client
    }

    /// Says that a node lives: who waits for it need not wait for the next attempt to connect.
    pub(super) fn reconnect_now(&self, node: NodeId) {
        let clients = self.clients.lock();
        let of_node = clients.iter().filter(|((_, it), _)| *it == node);
        of_node.for_each(|(_, peer)| peer.client.reconnect_now());
    }

    /// Closes this thread's connections, of which nobody asks anything any more.
    pub(super) fn leave(&self) {
        let me = std::thread::current().id();
        self.clients.lock().retain(|(thread, _), peer| {
            let stays = *thread != me;
            if !stays {
                peer.client.close();
            }
            stays
        });
    }

    /// Closes the connections to nodes that are not `wanted` any more.
    pub(super) fn retain(&self, wanted: impl Fn(NodeId) -> bool) {
        self.clients.lock().retain(|(_, node), _| wanted(*node));
    }
}
