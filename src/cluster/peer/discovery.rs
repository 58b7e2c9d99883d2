//! Discovers peers by probing the seeds: continuously while isolated, and occasionally while some
//! peers are missing.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::peer::{ConnectionKind, HelloRejection};
use ratelimit_core::types::Backoff;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::dial::{MAX_REDIAL_BACKOFF, PeerDialError, PeerDialer, resolve};
use super::event::{ConnectionEvent, PeerEvent};
use crate::gossip::identity::Address;

/// Maximum distinct rejections remembered, so that each is reported once. Nodes of one cluster give
/// the same reason.
const MAX_REMEMBERED_REJECTIONS: usize = 16;

/// Probe interval while only some peers are missing. Those are usually just down, and return at the
/// same address.
const PARTIAL_PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// Which of the known peers are connected to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connectivity {
    Isolated,
    /// Some are missing, and may have changed address.
    Partial,
    Full,
}

/// Identifies the node behind every address of every seed, and repeats while peers are missing.
///
/// Rejections are reported too: a seed may be the only node left that can tell this node that it
/// was removed.
pub(super) async fn discover_peers(
    dialer: Arc<PeerDialer>,
    seeds: Vec<Address>,
    mut connectivity: watch::Receiver<Connectivity>,
    events: mpsc::Sender<ConnectionEvent>,
) {
    let mut backoff = Backoff::up_to(MAX_REDIAL_BACKOFF);
    let mut reported = VecDeque::new();
    loop {
        let incomplete = connectivity.wait_for(|state| *state != Connectivity::Full);
        let Ok(current) = incomplete.await.map(|state| *state) else {
            return;
        };

        for seed in &seeds {
            let resolved = match resolve(seed).await {
                Ok(resolved) => resolved,
                Err(error) => {
                    tracing::debug!(%seed, %error, "failed to resolve seed");
                    continue;
                }
            };
            for to in resolved {
                let event = match dialer.dial_one(seed, to, ConnectionKind::Probe).await {
                    Ok(link) => ConnectionEvent::Contact {
                        peer: link.peer,
                        inbound: None,
                    },
                    // This node is one of its own seeds.
                    Err(PeerDialError::RejectedByPeer {
                        reason: HelloRejection::SameNode { .. },
                        ..
                    }) => continue,
                    Err(PeerDialError::RejectedByPeer { reason, .. })
                        if !reported.contains(&reason) =>
                    {
                        reported.push_back(reason.clone());
                        if reported.len() > MAX_REMEMBERED_REJECTIONS {
                            reported.pop_front();
                        }
                        let seed = seed.clone();
                        ConnectionEvent::Event(PeerEvent::RejectedBySeed { seed, reason })
                    }
                    Err(error) => {
                        tracing::debug!(%seed, %to, %error, "failed to probe seed");
                        continue;
                    }
                };
                if events.send(event).await.is_err() {
                    return;
                }
            }
        }

        if current == Connectivity::Isolated {
            tokio::time::sleep(backoff.next_jittered_delay(rand::random())).await;
        } else {
            let isolated = connectivity.wait_for(|state| *state == Connectivity::Isolated);
            drop(timeout(PARTIAL_PROBE_INTERVAL, isolated).await);
        }
    }
}
