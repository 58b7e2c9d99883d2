//! Requests whose owner this node does not reach, though others may: where one link of a network is cut,
//! the owner goes on, and nobody takes over its slots.

use std::sync::atomic::Ordering;

use super::forwarder::Forwarder;
use super::peers::ForwardError;
use crate::client::Error;
use crate::client::peer_request::EncodedRequest;
use crate::engine::clock;
use crate::protocol::client::ResponseBody;
use crate::protocol::error::WireError;
use crate::server::Hop;
use crate::types::{MonoTime, NodeId, Slot};

impl Forwarder {
    /// Asks `owner`, or has another replica of `slot` ask it if the request was certainly not sent. Nobody is
    /// asked after one that may have carried it out.
    pub(super) async fn ask_or_relay(
        &self,
        owner: NodeId,
        slot: Slot,
        request: &(EncodedRequest, usize),
        deadline: MonoTime,
        via: Hop,
    ) -> Result<ResponseBody, ForwardError> {
        let left = deadline.since(clock::mono_now());
        let why = match self.ask(owner, request.clone(), left).await {
            Err(why @ (ForwardError::NoAddress | ForwardError::NotSent(_))) => why,
            answer => return answer,
        };
        // What came from another node goes to the owner or nowhere, or two nodes could ask each other
        // for ever. Who reaches nobody need not wait to find that out again.
        if via != Hop::Client || self.partitioned.load(Ordering::Acquire) {
            return Err(why);
        }
        // If the slot has moved meanwhile, the caller asks its new owner itself.
        let known = self.map().owner_info(slot).filter(|it| it.node == owner);
        let replicas = known.map(|it| it.replicas).unwrap_or_default();
        for &node in replicas.as_slice() {
            if node == owner || node == self.me {
                continue;
            }
            // Two hops more take time: not after a long wait for a connection.
            let still_left = deadline.since(clock::mono_now());
            if still_left <= left / 2 {
                break;
            }
            match self.ask_relay(node, request.clone(), still_left).await {
                // Refused as a whole: nothing was counted.
                Ok(ResponseBody::Failed(WireError::Overloaded { .. } | WireError::Unavailable))
                | Err(
                    ForwardError::Overloaded | ForwardError::NoAddress | ForwardError::NotSent(_),
                ) => {}
                // It may have been passed on: not even a check is sent again.
                Err(ForwardError::Lost) => {
                    return Err(ForwardError::InDoubt(Error::ConnectionLost));
                }
                answer => return answer,
            }
        }
        Err(why)
    }
}
