//! Looks for other nodes at the seeds while there is no session with any, and now and then while some are
//! missing.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::dial::{MAX_REDIAL_BACKOFF, PeerDialError, PeerDialer, resolve};
use super::event::PeerEvent;
use super::session::ConnectionEvent;
use crate::cluster::gossip::identity::Address;
use crate::transport::Backoff;

/// Reasons to refuse this node that are remembered, so that each is told once: nodes of one cluster
/// have the same one.
const MAX_REMEMBERED_REJECTIONS: usize = 16;

/// How often seeds are asked while only some nodes are missing: most often they are down, and come back
/// to where they were.
const PARTIAL_PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// Which other nodes of the cluster there is a session with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connectivity {
    /// None.
    Isolated,
    /// Some; others are missing, and may have moved.
    Partial,
    /// All that are known.
    Full,
}

/// Asks every address of every seed which node it is, again and again until all nodes are reached. Tells
/// also why one refuses this node: no other may be left who could say that this one was removed.
pub(super) async fn discover_peers(
    dialer: Arc<PeerDialer>,
    seeds: Vec<Address>,
    mut reach: watch::Receiver<Connectivity>,
    arrivals: mpsc::Sender<ConnectionEvent>,
) {
    let mut backoff = Backoff::up_to(MAX_REDIAL_BACKOFF);
    let mut told = VecDeque::new();
    loop {
        let wanting = reach.wait_for(|it| *it != Connectivity::Full);
        let Ok(reached) = wanting.await.map(|it| *it) else {
            return;
        };
        for seed in &seeds {
            let found = match resolve(seed).await {
                Ok(found) => found,
                Err(error) => {
                    tracing::debug!(%seed, %error, "seed not resolved");
                    continue;
                }
            };
            for to in found {
                let arrival = match dialer.identify(seed, to).await {
                    Ok(Some(identity)) => ConnectionEvent::Discovered { identity },
                    Ok(None) => continue,
                    Err(PeerDialError::RejectedByPeer { refusal, .. })
                        if !told.contains(&refusal) =>
                    {
                        told.push_back(refusal.clone());
                        if told.len() > MAX_REMEMBERED_REJECTIONS {
                            told.pop_front();
                        }
                        let seed = seed.clone();
                        ConnectionEvent::Event(PeerEvent::RejectedBySeed {
                            seed,
                            reason: refusal,
                        })
                    }
                    Err(error) => {
                        tracing::debug!(%seed, %to, %error, "seed not reached");
                        continue;
                    }
                };
                if arrivals.send(arrival).await.is_err() {
                    return;
                }
            }
        }
        if reached == Connectivity::Isolated {
            tokio::time::sleep(backoff.next_delay()).await;
        } else {
            let lost = reach.wait_for(|it| *it == Connectivity::Isolated);
            drop(timeout(PARTIAL_PROBE_INTERVAL, lost).await);
        }
    }
}
