//! Fake clusters of two and three nodes, with a connected client.

use std::sync::Arc;

use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::routes::{ReplicaRoutes, SlotRun};
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::tls::ClientAuth;

use super::fake_node::{
    FakeNode, Frame, NodeStream, RouteWatch, granted, healthy_pools, key_in, routes, slot_of,
};
use crate::{Client, ClientBuilder};

/// Two nodes that own half of the slots each, and a client whose endpoint is the first.
pub(super) struct TwoNodes {
    pub(super) first: FakeNode,
    pub(super) second: FakeNode,
    pub(super) client: Client,
    pub(super) stream: NodeStream,
    pub(super) watch: RouteWatch,
    /// A key owned by each node.
    pub(super) keys: [String; 2],
}

impl TwoNodes {
    pub(super) async fn start() -> Self {
        let first = FakeNode::start();
        let second = first.sibling();
        let (client, stream) = first.connected(first.client()).await;
        let mut watch = stream.watch().await;
        watch.send_routes(1, &routes(5, &[&first, &second])).await;
        Self {
            first,
            second,
            client,
            stream,
            watch,
            keys: [key_in(0, 0..2048), key_in(0, 2048..4096)],
        }
    }

    /// Like `start`, but also connects the client to the second node.
    pub(super) async fn connected() -> (Self, NodeStream) {
        let mut cluster = Self::start().await;
        let Self {
            client,
            second,
            stream,
            keys,
            ..
        } = &mut cluster;
        let forwarded = client.check("api", &keys[1]);
        let script = async {
            let frame = stream.frame().await;
            stream.decide(&frame, |_| Ok(granted(1))).await;
            second.accept_client().await
        };
        let (decision, mut other) = tokio::join!(async { forwarded.await }, script);
        assert_eq!(
            decision.unwrap().remaining,
            1,
            "the endpoint acts as a proxy until the new connection is up"
        );
        // Send checks until the new connection is in use.
        loop {
            let call = async { client.check("api", &keys[1]).await.unwrap().remaining };
            let script = async {
                tokio::select! {
                    frame = stream.frame() => stream.decide(&frame, |_| Ok(granted(1))).await,
                    frame = other.frame() => other.decide(&frame, |_| Ok(granted(2))).await,
                }
            };
            if tokio::join!(call, script).0 == 2 {
                return (cluster, other);
            }
        }
    }
}

pub(super) fn not_owner(owner: &FakeNode, key: &str, epoch: u64) -> WireError {
    WireError::NotOwner {
        slot: slot_of(key).number(),
        epoch,
        owner: owner.node,
    }
}

/// A key owned by the first node.
pub(super) const KEY: &str = "user-7";

/// Three nodes that replicate every slot. The first owns nearly all slots, and the third is the
/// endpoint.
pub(super) struct ThreeNodes {
    pub(super) client: Client,
    pub(super) owner: NodeStream,
    pub(super) next: NodeStream,
    pub(super) endpoint: NodeStream,
    /// The owner, the next replica and the endpoint.
    pub(super) nodes: [FakeNode; 3],
    _watch: RouteWatch,
}

pub(super) fn start_three_nodes() -> [FakeNode; 3] {
    let authority = Arc::new(CertificateAuthority::create("test").unwrap());
    [1, 2, 3].map(|id| FakeNode::new(id, Arc::clone(&authority), ClientAuth::Required))
}

/// Returns routes in which the first node owns all slots but two, and the others own one each.
pub(super) fn replicated_routes(tag: u64, nodes: [&FakeNode; 3]) -> ReplicaRoutes {
    let mut routes = routes(tag, &nodes);
    routes.sets = [[0, 1, 2], [1, 2, 0], [2, 0, 1]]
        .map(|set| set.map(Some))
        .to_vec();
    routes.runs = [(4094, 0), (1, 1), (1, 2)]
        .map(|(slots, set)| SlotRun { slots, set })
        .to_vec();
    routes
}

impl ThreeNodes {
    /// Starts the nodes, and a client that is connected to all of them.
    pub(super) async fn start(change: impl FnOnce(ClientBuilder) -> ClientBuilder) -> Self {
        let nodes = start_three_nodes();
        let [first, second, third] = &nodes;
        let builder = change(third.client());
        let (client, endpoint) = tokio::join!(builder.connect(), third.accept_client());
        let client = client.unwrap();
        let mut watch = endpoint.watch().await;
        watch
            .send_routes(1, &replicated_routes(5, [first, second, third]))
            .await;
        let mut endpoint = endpoint;
        // The check goes through the endpoint instead of waiting for the new connections.
        let call = async { client.check("api", KEY).await.unwrap() };
        let script = async {
            grant(&mut endpoint).await;
            (first.accept_client().await, second.accept_client().await)
        };
        let (_, (owner, next)) = tokio::join!(call, script);
        let mut cluster = Self {
            client,
            owner,
            next,
            endpoint,
            nodes,
            _watch: watch,
        };
        cluster.wait_until_connected().await;
        cluster
    }

    /// Sends checks until they reach the owner and all three connections are up.
    async fn wait_until_connected(&mut self) {
        loop {
            let Self {
                client,
                owner,
                next,
                endpoint,
                ..
            } = self;
            let call = async { client.check("api", KEY).await.unwrap().remaining };
            let script = async {
                tokio::select! {
                    frame = owner.frame() => owner.decide(&frame, |_| Ok(granted(1))).await,
                    frame = next.frame() => next.decide(&frame, |_| Ok(granted(2))).await,
                    frame = endpoint.frame() => endpoint.decide(&frame, |_| Ok(granted(3))).await,
                }
            };
            let by_owner = tokio::join!(call, script).0 == 1;
            if by_owner && healthy_pools(&self.client) == 3 {
                return;
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Grants the checks of the next frame, and returns that frame.
pub(super) async fn grant(stream: &mut NodeStream) -> Frame {
    let frame = stream.frame().await;
    stream.decide(&frame, |_| Ok(granted(1))).await;
    frame
}
